//! Turns `RIVER` into a queue. It has NimsForest's own form when it is new, after the restore of a backup of release 0.1, and
//! after the import of a store.
//!
//! Every step can be repeated, and works while NimsForest runs as well as before its start.

use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::StreamDetail;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::monitor::MonitoringClient;
use futures::future::join_all;

use super::store::EventStore;
use super::{EVENT_SUBJECTS, history, is_queue, make_queue};
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::nimsforest::streams::{self, NIMSFOREST_STREAMS, RIVER};
use crate::node::ObservedShare;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between attempts at a conversion while NimsForest runs.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a failed step is retried. It covers an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for NimsForest's own consumers to finish. They never acknowledge an event that they cannot decode.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a running NimsForest may lack the queue before that is reported.
const RISK_THRESHOLD: Duration = Duration::from_mins(10);

/// Makes sure that a starting NimsForest, whose trees consume before its nims listen, finds no event. NimsForest must be
/// held on every node.
///
/// # Errors
/// Fails if a request keeps failing. No event is lost, and the next call continues the work.
pub async fn prepare_start(
    nats: &NatsClient,
    settings: &AgentSettings,
    share: &ObservedShare,
) -> NatsResult<()> {
    Poller::new(STEP_TIMEOUT, POLL_INTERVAL).until(|| create_missing_streams(nats)).await?;
    Poller::new(STEP_TIMEOUT, POLL_INTERVAL).until(|| convert(nats, settings, share)).await
}

/// Creates the streams that a forest without a lease still lacks.
///
/// Until the meta leader counts a new server as online, it would put them on the witness. The history comes first, because it
/// has a size limit for which the witness has no room.
async fn create_missing_streams(nats: &NatsClient) -> NatsResult<()> {
    let state = streams::fetch_state(nats, &NIMSFOREST_STREAMS).await?;
    let history = history::ensure_stream(nats).await;
    if state.streams.len() < NIMSFOREST_STREAMS.len() {
        history?;
        return streams::create_streams(nats, 1).await;
    }

    if let Err(err) = history {
        tracing::warn!(%err, "failed to create the stream that keeps finished events");
    }
    Ok(())
}

/// Returns once `RIVER` is a queue. Until then, the running NimsForest consumes it itself.
pub(super) async fn await_queue(nats: &NatsClient, context: &NodeContext) {
    let poller = Poller::without_timeout(RETRY_INTERVAL);
    loop {
        let share = context.observed.borrow().share.clone();
        let Err(err) = convert(nats, &context.settings, &share).await else { return };
        if poller.elapsed() >= RISK_THRESHOLD {
            let risk = format!("{RIVER} cannot be converted: {err}");
            context.observed.borrow().nimsforest.queue.set_risk(Some(risk));
        }
        poller.pause().await;
    }
}

/// Converts `RIVER` as far as necessary.
async fn convert(nats: &NatsClient, settings: &AgentSettings, share: &ObservedShare) -> NatsResult<()> {
    let river = hedge_request(|| nats.stream_info(RIVER)).await?;
    if !is_queue(&river.config) {
        nats.update_stream(RIVER, make_queue).await?;
        tracing::info!("{RIVER} now keeps each event until it is finished");
        wait_for_replicas(settings, share).await;
        wait_for_observers(nats).await;
    }

    // The transform applies to the copies of the events that were stored before it.
    while EventStore::river(nats).move_batch(EVENT_SUBJECTS, str::to_owned).await? > 0 {}
    Ok(())
}

/// Waits until the servers that respond have the new configuration. Each replica applies the transform by itself, so one
/// without it would offer an event to NimsForest's own consumers.
async fn wait_for_replicas(settings: &AgentSettings, share: &ObservedShare) {
    let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT) else { return };
    let is_outdated = |stream: StreamDetail| stream.name == RIVER && !is_queue(&stream.config.unpacked());
    let wait_for_server = async |address: SocketAddr| {
        let is_done =
            async || !monitor.streams_with_config(address).await.into_iter().flatten().any(is_outdated);
        Poller::new(STEP_TIMEOUT, POLL_INTERVAL).until_true(is_done).await;
    };

    let peers = share.peers();
    let addresses = peers.peers.iter().map(|peer| SocketAddr::new(peer.address.ip(), peer.ports.monitor));
    join_all(addresses.chain([settings.listen.monitor]).map(wait_for_server)).await;
}

/// Waits until NimsForest's own consumers, if it has any, have delivered the events that were stored before the transform.
async fn wait_for_observers(nats: &NatsClient) {
    let are_done = async || {
        let observers = streams::fetch_observers(nats).await;
        observers.is_ok_and(|observers| observers.iter().all(|it| it.num_pending + it.num_ack_pending == 0))
    };
    Poller::new(OBSERVER_TIMEOUT, POLL_INTERVAL).until_true(are_done).await;
}
