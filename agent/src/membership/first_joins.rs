//! Shortens the wait of the servers that join a meta group right after its bootstrap.
//!
//! A meta leader learns of a new server only when that server answers a Raft message. An idle leader sends its first
//! heartbeat two seconds after its last entry (`findings/nats-server-admits-a-server-only-at-a-heartbeat.sh`). While
//! planted servers are connected but not yet members, the founder therefore gives the leader something to commit: it
//! creates an empty memory stream and deletes it again. This starts no server and changes no vote. If it fails, the
//! servers join at the next heartbeat.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_jetstream::api::{BOOTSTRAP_STREAM, node_tag};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::monitor::MonitoringClient;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::AgentSettings;
use crate::membership::plan::MIN_NODES_WITHOUT_WITNESS;
use crate::node::ObservedNodeState;
use crate::servers::engine::EngineProperties;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Time after the first election for which the founder watches for the planted servers.
const JOIN_WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two readings of the local server, for each planted node.
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(7);
/// Minimum interval between two commits. A new server reads its Raft messages up to 100 ms after its first route is up.
const MIN_COMMIT_INTERVAL: Duration = Duration::from_millis(250);
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Speeds up the joins of the planted nodes if this node is bootstrapping the forest, and returns when they are done.
/// A founder also deletes the stream if an interrupted agent has left it behind.
pub async fn expedite_first_joins(
    settings: Arc<AgentSettings>,
    mut observed: watch::Receiver<ObservedNodeState>,
) {
    let Some(state) = wait_for_state(&mut observed, |state| state.share.cluster_record().is_some()).await
    else {
        return;
    };
    let own_record = state.share.cluster_record().filter(|record| record.founder == settings.node.as_str());
    let Some(is_bootstrapping) = own_record.map(|record| record.is_pair_bootstrap) else { return };

    let Some(state) =
        wait_for_state(&mut observed, |state| state.cluster.view.reported_leader.is_some()).await
    else {
        return;
    };
    let planted = state.share.signed_members(&settings);
    if planted.len() < MIN_NODES_WITHOUT_WITNESS || !EngineProperties::of(&settings).reads_generated_config {
        return;
    }

    if is_bootstrapping {
        // A node that arrives later joins at a heartbeat.
        let _ = timeout(JOIN_WATCH_TIMEOUT, commit_until_joined(&settings, &planted)).await;
    }

    let is_deleted = || async { delete_leftover_stream(&settings).await.is_ok() };
    Poller::without_timeout(CLEANUP_RETRY_DELAY).until_true(is_deleted).await;
}

/// Returns the first observed state that satisfies `predicate`, or `None` if the agent stops.
async fn wait_for_state(
    observed: &mut watch::Receiver<ObservedNodeState>,
    predicate: fn(&ObservedNodeState) -> bool,
) -> Option<ObservedNodeState> {
    observed.wait_for(predicate).await.ok().map(|state| state.clone())
}

async fn commit_until_joined(settings: &AgentSettings, planted: &BTreeSet<String>) {
    let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT) else { return };
    let poller =
        Poller::without_timeout(POLL_INTERVAL_PER_NODE * u32::try_from(planted.len()).unwrap_or(u32::MAX));
    let mut previous_members = 0;
    let mut next_commit_at = Instant::now();

    while poller.pause().await {
        let Some(counts) = count_servers(&monitor, settings, planted).await else { continue };
        if counts.members >= planted.len() {
            return;
        }

        // Each new member is itself an entry, which the other waiting servers answer.
        let is_leader_idle = counts.members == previous_members;
        previous_members = counts.members;
        if counts.connected > counts.members && is_leader_idle && Instant::now() >= next_commit_at {
            if let Err(err) = create_and_delete_stream(settings).await {
                tracing::debug!(%err, "failed to make the meta leader contact the joining servers");
            }
            next_commit_at = Instant::now() + MIN_COMMIT_INTERVAL;
        }
    }
}

/// The progress of the planted servers, as the founder's server sees it. Both numbers include that server.
struct PlantedServerCounts {
    connected: usize,
    members: usize,
}

/// Returns `None` unless the local server responds and has a meta leader.
async fn count_servers(
    monitor: &MonitoringClient,
    settings: &AgentSettings,
    planted: &BTreeSet<String>,
) -> Option<PlantedServerCounts> {
    let routes = monitor.routez(settings.listen.monitor).await.ok()?.routes;
    let routed: BTreeSet<String> = routes.into_iter().map(|route| route.remote_name).collect();
    let jsz = monitor.jsz(settings.listen.monitor).await.ok()?;
    let meta_group = jsz.meta_cluster.filter(|meta_group| !meta_group.leader.is_empty())?;
    Some(PlantedServerCounts {
        connected: routed.intersection(planted).count() + 1,
        members: usize::try_from(meta_group.cluster_size).ok()?,
    })
}

async fn create_and_delete_stream(settings: &AgentSettings) -> NatsResult<()> {
    let nats = NatsClient::connect(settings.listen.client, QUICK_REQUEST_TIMEOUT).await?;
    let config = json!({
        "name": BOOTSTRAP_STREAM,
        "storage": "memory",
        "max_msgs": 1,
        "placement": {"tags": [node_tag(settings.node.as_str())]},
    });
    let subject = format!("$JS.API.STREAM.CREATE.{BOOTSTRAP_STREAM}");
    nats.request(&subject, config.to_string().into(), QUICK_REQUEST_TIMEOUT).await?;
    delete_stream(&nats).await
}

async fn delete_leftover_stream(settings: &AgentSettings) -> NatsResult<()> {
    let nats = NatsClient::connect(settings.listen.client, QUICK_REQUEST_TIMEOUT).await?;
    let names = nats.stream_names().await?;
    if names.iter().all(|name| name != BOOTSTRAP_STREAM) {
        return Ok(());
    }
    let info = nats.jetstream_request(&format!("STREAM.INFO.{BOOTSTRAP_STREAM}"), &Value::Null).await?;
    // A stream that has ever held a message is somebody else's.
    if info["state"]["last_seq"] == 0 { delete_stream(&nats).await } else { Ok(()) }
}

async fn delete_stream(nats: &NatsClient) -> NatsResult<()> {
    nats.jetstream_request(&format!("STREAM.DELETE.{BOOTSTRAP_STREAM}"), &Value::Null).await.map(drop)
}
