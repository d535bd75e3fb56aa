//! Watches the leaders of NimsForest's [output streams](crate::placement::rules::output_leaders), and has them moved while
//! NimsForest is idle.
//!
//! ```text
//!   watch ──► pause feeding ──► wait until NimsForest is idle ──► transfer ──► resume feeding ──► watch
//!                   └─────────────────── failure or timeout ─────────────────────────┘
//! ```
//!
//! A standby node that still leads one of the streams asks for a transfer before a planned stop. The same pause also serves
//! to move the leader of `RIVER` off that node ([`super::leader_evacuation`]).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use async_nats::client::RequestErrorKind;
use forest_basics::wait::Poller;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::leadership::LeaderMover;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::leader_evacuation::{ServerStop, evacuate_leaders, leads_input};
use super::{HUMUS, SOIL, fetch_decomposer_info, fetch_stream};
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::data::wish_executor::ELECTION_TIMEOUT;
use crate::nimsforest::internals;
use crate::node::ObservedNodeState;
use crate::node::nimsforest::queue::EventQueueHandle;
use crate::placement::rules::output_leaders;
use crate::placement::stream_status::StreamStatus;
use crate::placement::wish::Rule;

/// The subject on which a standby node announces its stop. The payload is its name. A notice gets no reply, and is a
/// request only so that the server reports when NimsForest does not run.
const STOP_NOTICE_SUBJECT: &str = "_FOREST_AGENT.stopping";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for NimsForest to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time by which the transfer delays the stop of a standby.
const STOP_DELAY_LIMIT: Duration = IDLE_TIMEOUT.saturating_add(ELECTION_TIMEOUT);
/// Number of failed queries that a stopping node repeats. Without a quorum, none would succeed.
const MAX_QUERY_RETRIES: u32 = 2;

/// Places the leaders during one run of NimsForest.
pub(crate) struct OutputLeaderKeeper<'a> {
    address: SocketAddr,
    client: CachedNatsClient,
    context: &'a NodeContext,
    gatherer: &'a StreamInventoryGatherer,
    leaders: LeaderMover,
}

impl<'a> OutputLeaderKeeper<'a> {
    /// `address` is the client port of NimsForest's server.
    pub(crate) fn new(
        address: SocketAddr,
        context: &'a NodeContext,
        gatherer: &'a StreamInventoryGatherer,
    ) -> Self {
        Self {
            address,
            client: CachedNatsClient::default(),
            context,
            gatherer,
            leaders: LeaderMover::default(),
        }
    }

    /// Serves a NimsForest that is operational.
    pub(crate) async fn run(mut self) -> ! {
        let poller = Poller::without_timeout(CHECK_INTERVAL);
        loop {
            let Err(err) = self.watch_leaders().await;
            tracing::debug!("failed to watch the leaders of {HUMUS} and {SOIL}; retrying: {err:#}");
            poller.pause().await;
        }
    }

    async fn watch_leaders(&mut self) -> anyhow::Result<!> {
        // The subscription outlasts failed queries, because a standby node stops at once if there is none.
        let nats = self.connect().await?;
        let mut notices = nats.client().subscribe(STOP_NOTICE_SUBJECT).await?;

        loop {
            let is_replicated = has_replicated_streams(&self.context.observed.borrow());
            if is_replicated && let Ok(outputs) = self.fetch_outputs().await {
                self.place_leaders(&outputs, None).await;
            }

            let Ok(notice) = timeout(CHECK_INTERVAL, notices.next()).await else { continue };
            let notice = notice.context("the connection was closed")?;
            if let Ok(outputs) = self.fetch_outputs().await {
                let stopping_node = String::from_utf8_lossy(&notice.payload);
                self.place_leaders(&outputs, Some(&stopping_node)).await;
            }

            // Each waiting notice could cause another pause. A node that still leads sends a new one.
            while notices.next().now_or_never().flatten().is_some() {}
        }
    }

    async fn connect(&mut self) -> NatsResult<NatsClient> {
        self.client.get_or_connect(self.address, None, CONNECT_TIMEOUT).await
    }

    async fn fetch_outputs(&mut self) -> NatsResult<Vec<StreamStatus>> {
        fetch_output_streams(&self.connect().await?).await
    }

    /// Makes one attempt to move those leaders of the `outputs` that are misplaced. Then takes the other leaders off
    /// `stopping_node`.
    async fn place_leaders(&mut self, outputs: &[StreamStatus], stopping_node: Option<&str>) {
        let NodeContext { settings, observed, placement, .. } = self.context;
        let active_node = settings.node.as_str();
        let rule = if stopping_node.is_some() { Rule::StoppingStandby } else { Rule::OutputLeaders };

        let mut misplaced = Vec::new();
        for stream in outputs {
            if let Ok(Some(wish)) = output_leaders::wish(stream, active_node, stopping_node, None)
                && placement.pause_cause(rule, &wish).is_none()
            {
                misplaced.push((stream, wish));
            }
        }
        if misplaced.is_empty() && stopping_node.is_none() {
            return;
        }

        let nimsforest = observed.borrow().nimsforest.clone();
        let _pause = nimsforest.queue.pause();
        let nats = match self.wait_until_idle(&nimsforest.queue, rule).await {
            Ok(nats) => nats,
            Err(err) => {
                for (_, wish) in &misplaced {
                    placement.record_failure(rule, wish, &format!("{err:#}"));
                }
                return;
            }
        };

        let replicas = self.gatherer.gather_replicas(&[HUMUS, SOIL], &BTreeSet::new()).await;
        let mut wishes = Vec::new();
        for (stream, unchecked) in &misplaced {
            match output_leaders::wish(stream, active_node, stopping_node, Some(&replicas)) {
                Ok(wish) => wishes.extend(wish),
                Err(refusal) => placement.record_failure(rule, unchecked, &refusal.to_string()),
            }
        }
        let has_refusal = wishes.len() < misplaced.len();
        let unfulfilled = placement.fulfil(rule, wishes).await;

        if let Some(node) = stopping_node
            && !has_refusal
            && unfulfilled.is_empty()
        {
            let stop = ServerStop { node, successor: None };
            drop(evacuate_leaders(&nats, &self.leaders, stop, &nimsforest.webhooks).await);
        }
    }

    /// Waits until NimsForest has finished what it got from the paused `queue`, and returns the connection to its server.
    async fn wait_until_idle(&mut self, queue: &EventQueueHandle, rule: Rule) -> anyhow::Result<NatsClient> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let nats = self.connect().await?;
        anyhow::ensure!(queue.wait_for_open_batches(deadline).await, "NimsForest did not become idle");

        if let Err(err) =
            internals::wait_until_idle(&nats, self.context.settings.listen.monitor, deadline).await
        {
            // A standby stops in any case, and the election that follows would lose more writes than a transfer.
            if rule != Rule::StoppingStandby {
                ensure_tasks_are_written(&nats).await?;
            }
            tracing::info!("NimsForest may still be working while its leaders move: {err:#}");
        }
        Ok(nats)
    }
}

/// Asks the active node to take the leaders of NimsForest's streams off this standby's server, which is about to stop.
///
/// It does nothing on any other node, and takes at most 30 seconds. A failure is logged, and does not prevent the stop.
pub(crate) async fn hand_over_before_stop(
    settings: &AgentSettings,
    observed: &watch::Receiver<ObservedNodeState>,
) {
    let may_lead = {
        let observed = observed.borrow();
        observed.engine.pid().is_some()
            && observed.nimsforest.is_standby_node(settings, &observed.share)
            && has_replicated_streams(&observed)
    };
    if !may_lead {
        return;
    }

    match timeout(STOP_DELAY_LIMIT, announce_stop(settings)).await {
        Ok(Ok(())) => {}
        Ok(Err(err)) => tracing::info!("failed to hand over the leaders of NimsForest's streams: {err:#}"),
        Err(_) => tracing::warn!("timed out handing over the leaders of NimsForest's streams"),
    }
}

/// Repeats the notice until this node leads no input or output, or NimsForest does not run. One notice is not enough, because
/// under traffic there are moments at which no follower is current.
async fn announce_stop(settings: &AgentSettings) -> anyhow::Result<()> {
    let node = settings.node.as_str();
    let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await?;

    let can_hand_over = |stream: &StreamStatus| {
        let has_successor =
            stream.followers.iter().any(|(follower, _)| !stream.failed_replicas.contains(follower));
        stream.leader.as_deref() == Some(node) && has_successor
    };
    let mut failed_queries = 0;
    loop {
        match tokio::try_join!(fetch_output_streams(&nats), leads_input(&nats, node)) {
            Ok((outputs, leads_input)) if leads_input || outputs.iter().any(can_hand_over) => {}
            Ok(_) => return Ok(()),
            Err(err) if failed_queries == MAX_QUERY_RETRIES => return Err(err.into()),
            Err(_) => failed_queries += 1,
        }

        let notice = async_nats::Request::new().payload(node.to_owned().into()).timeout(Some(CHECK_INTERVAL));
        let Err(err) = nats.client().send_request(STOP_NOTICE_SUBJECT, notice).await else { return Ok(()) };
        match err.kind() {
            RequestErrorKind::TimedOut => {}
            RequestErrorKind::NoResponders => return Ok(()),
            _ => return Err(err.into()),
        }
    }
}

/// Returns whether the forest is large enough for NimsForest's streams to have replicas on standby nodes.
pub(super) fn has_replicated_streams(observed: &ObservedNodeState) -> bool {
    observed.share.peers().node_ids().len() >= MIN_NODES_FOR_FAILOVER
}

/// Fails unless NimsForest has copied every task from `HUMUS` to `KV_SOIL`. It would not repeat a write that meets an election.
async fn ensure_tasks_are_written(nats: &NatsClient) -> anyhow::Result<()> {
    let decomposer = hedge_request(|| fetch_decomposer_info(nats)).await?;
    let is_written = decomposer.is_none_or(|info| info.num_pending == 0 && info.num_ack_pending == 0);
    anyhow::ensure!(is_written, "NimsForest is still writing tasks to {SOIL}");
    Ok(())
}

async fn fetch_output_streams(nats: &NatsClient) -> NatsResult<Vec<StreamStatus>> {
    let mut outputs = Vec::new();
    for name in [HUMUS, SOIL] {
        outputs.extend(hedge_request(|| fetch_stream(nats, name)).await?);
    }
    Ok(outputs)
}
