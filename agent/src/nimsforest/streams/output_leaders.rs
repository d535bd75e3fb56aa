//! Keeps the leaders of NimsForest's output streams, `HUMUS` and `KV_SOIL`, on the active node.
//!
//! A change of either leader drops the write in flight, which repeats a batch of events or leaves a task out of `KV_SOIL`. The stop
//! or death of a standby would cause one if it led. A switchover hands the leaders to the successor, but an election may
//! put them anywhere.
//!
//! ```text
//!   watch ──► pause feeding ──► wait until NimsForest is idle ──► transfer ──► resume feeding ──► watch
//!                   └─────────────────── failure or timeout ─────────────────────────┘
//! ```
//!
//! A standby node that still leads one of the streams asks for a transfer before a planned stop. If the active node has
//! no replica, which takes more than five nodes, another standby becomes the leader. The same pause also serves to move
//! the leader of `RIVER` off that node ([`super::leader_evacuation`]).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use async_nats::client::RequestErrorKind;
use forest_basics::wait::Poller;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::leadership::{GroupName, LeaderMover, TransferOutcome};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::leader_evacuation::{ServerStop, evacuate_leaders, leads_input};
use super::{HUMUS, SOIL, fetch_stream};
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::nimsforest::internals;
use crate::node::ObservedNodeState;
use crate::placement::stream_status::StreamStatus;

/// The subject on which a standby node announces its stop. The payload is its name. A notice gets no reply, and is a
/// request only so that the server reports when NimsForest does not run.
const STOP_NOTICE_SUBJECT: &str = "_FOREST_AGENT.stopping";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for NimsForest to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for a new leader. A transfer takes milliseconds, but the election after a failed one takes up to 9 s.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time by which the transfer delays the stop of a standby.
const STOP_DELAY_LIMIT: Duration = IDLE_TIMEOUT.saturating_add(ELECTION_TIMEOUT);
/// Number of failed queries that a stopping node repeats. Without a quorum, none would succeed.
const MAX_QUERY_RETRIES: u32 = 2;
/// Delay after the first failed attempt. It grows quickly, because every attempt holds up NimsForest's input.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY_FACTOR: u32 = 4;
const MAX_RETRY_DELAY: Duration = Duration::from_mins(30);

/// Places the leaders during one run of NimsForest.
pub(crate) struct OutputLeaderKeeper<'a> {
    address: SocketAddr,
    client: CachedNatsClient,
    context: &'a NodeContext,
    gatherer: &'a StreamInventoryGatherer,
    events: &'a mpsc::UnboundedSender<String>,
    leaders: LeaderMover,
    next_attempt_at: Instant,
    retry_delay: Duration,
}

impl<'a> OutputLeaderKeeper<'a> {
    /// `address` is the client port of NimsForest's server. `events` receives the cause of each failed attempt.
    pub(crate) fn new(
        address: SocketAddr,
        context: &'a NodeContext,
        gatherer: &'a StreamInventoryGatherer,
        events: &'a mpsc::UnboundedSender<String>,
    ) -> Self {
        Self {
            address,
            client: CachedNatsClient::default(),
            context,
            gatherer,
            events,
            leaders: LeaderMover::default(),
            next_attempt_at: Instant::now(),
            retry_delay: INITIAL_RETRY_DELAY,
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
            if is_replicated
                && Instant::now() >= self.next_attempt_at
                && let Ok(outputs) = self.fetch_outputs().await
            {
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

    /// Makes one attempt to move those leaders of the `outputs` that are misplaced.
    async fn place_leaders(&mut self, outputs: &[StreamStatus], stopping_node: Option<&str>) {
        let active_node = self.context.settings.node.as_str();
        let mut transfers = Vec::new();
        for stream in outputs {
            let successors = list_successors(stream, active_node, stopping_node);
            if !successors.is_empty() {
                transfers.push((stream, successors));
            }
        }
        if transfers.is_empty() && stopping_node.is_none() {
            return;
        }

        let result = self.transfer_when_idle(&transfers, stopping_node).await;

        let Err(err) = result else {
            self.retry_delay = INITIAL_RETRY_DELAY;
            return;
        };
        // A node that stops repeats its notice every second, whatever the delay is.
        if Instant::now() < self.next_attempt_at {
            return tracing::debug!("failed again to move the leaders of {HUMUS} and {SOIL}: {err:#}");
        }

        let message = format!(
            "failed to move the leaders of {HUMUS} and {SOIL}, so a write of NimsForest can fail if a standby node \
             stops; retrying in {} s: {err:#}",
            self.retry_delay.as_secs()
        );
        tracing::warn!("{message}");
        // Sending fails only while the agent shuts down.
        let _ = self.events.send(message);

        self.next_attempt_at = Instant::now() + self.retry_delay;
        self.retry_delay = (self.retry_delay * RETRY_DELAY_FACTOR).min(MAX_RETRY_DELAY);
    }

    /// Pauses the feeding of NimsForest, and gives each stream in `transfers` one of the leaders that it is paired with. Then
    /// takes the other leaders off `stopping_node`.
    async fn transfer_when_idle(
        &mut self,
        transfers: &[(&StreamStatus, Vec<&str>)],
        stopping_node: Option<&str>,
    ) -> anyhow::Result<()> {
        let nimsforest = self.context.observed.borrow().nimsforest.clone();
        let _pause = nimsforest.queue.pause();

        let deadline = tokio::time::Instant::now() + IDLE_TIMEOUT;
        let nats = &self.connect().await?;
        anyhow::ensure!(
            nimsforest.queue.wait_for_open_batches(deadline).await,
            "NimsForest did not become idle"
        );
        if let Err(err) =
            internals::wait_until_idle(nats, self.context.settings.listen.monitor, deadline).await
        {
            tracing::info!("NimsForest may still be working while its leaders move: {err:#}");
        }

        let replicas = self.gatherer.gather_replicas(&[HUMUS, SOIL], &BTreeSet::new()).await;
        let mut result = Ok(());
        for (stream, successors) in transfers {
            let transfer = match stream.choose_leader(successors.iter().copied(), Some(&replicas)) {
                Ok(successor) => transfer_leader(nats, &self.leaders, &stream.name, successor).await,
                Err(refusal) => Err(anyhow::anyhow!("{} keeps its leader, because {refusal}", stream.name)),
            };
            result = result.and(transfer);
        }

        if let Some(node) = stopping_node.filter(|_| result.is_ok()) {
            drop(
                evacuate_leaders(
                    nats,
                    &self.leaders,
                    ServerStop { node, successor: None },
                    &nimsforest.webhooks,
                )
                .await,
            );
        }
        result
    }
}

/// Returns the nodes that should take over as the leader of `stream`, in the order of preference. There are none if the
/// leader should stay for now, so that NimsForest's input is not paused in vain.
pub(crate) fn list_successors<'a>(
    stream: &'a StreamStatus,
    active_node: &'a str,
    stopping_node: Option<&str>,
) -> Vec<&'a str> {
    let Some(leader) = stream.leader.as_deref() else { return Vec::new() };
    if leader == active_node || stream.is_reconfiguring {
        return Vec::new();
    }

    let mut successors = vec![active_node];
    if stopping_node == Some(leader) {
        let followers = stream.followers.iter().map(|(node, _)| node.as_str());
        successors.extend(followers.filter(|node| *node != active_node));
    }
    successors.retain(|node| stream.choose_leader([*node], None).is_ok());
    successors
}

/// Makes `successor` the leader of the stream `name`, and waits until it responds as such.
async fn transfer_leader(
    nats: &NatsClient,
    leaders: &LeaderMover,
    name: &str,
    successor: &str,
) -> anyhow::Result<()> {
    // The request can be dropped, and another replica can win the election.
    let attempt = || async {
        let outcome = leaders.transfer(nats, GroupName::stream(name), successor).await?;
        anyhow::ensure!(outcome == TransferOutcome::Confirmed, "{successor} does not lead {name}");
        Ok(())
    };
    Poller::new(ELECTION_TIMEOUT, ELECTION_POLL_INTERVAL).until(attempt).await?;

    tracing::info!("moved the leader of {name} to {successor}");
    Ok(())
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
fn has_replicated_streams(observed: &ObservedNodeState) -> bool {
    observed.share.peers().node_ids().len() >= MIN_NODES_FOR_FAILOVER
}

async fn fetch_output_streams(nats: &NatsClient) -> NatsResult<Vec<StreamStatus>> {
    let mut outputs = Vec::new();
    for name in [HUMUS, SOIL] {
        outputs.extend(hedge_request(|| fetch_stream(nats, name)).await?);
    }
    Ok(outputs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a stream that `n1` leads. The replica on `n2` is behind, and that on `n3` is current.
    fn humus() -> StreamStatus {
        StreamStatus {
            name: HUMUS.to_owned(),
            leader: Some("n1".to_owned()),
            followers: vec![("n2".to_owned(), false), ("n3".to_owned(), true)],
            last_seq: 9,
            ..StreamStatus::default()
        }
    }

    #[test]
    fn active_node_takes_over_once_its_replica_is_current() {
        assert_eq!(list_successors(&humus(), "n3", None), ["n3"]);
        assert!(list_successors(&humus(), "n2", None).is_empty());
        assert!(list_successors(&humus(), "n1", None).is_empty());
    }

    #[test]
    fn stream_is_left_alone_during_an_election_and_a_change_of_replicas() {
        assert!(list_successors(&StreamStatus { leader: None, ..humus() }, "n3", None).is_empty());
        assert!(list_successors(&StreamStatus { is_reconfiguring: true, ..humus() }, "n3", None).is_empty());
    }

    #[test]
    fn input_is_not_paused_for_a_replica_that_has_failed_verification() {
        let stream = StreamStatus { failed_replicas: vec!["n3".to_owned()], ..humus() };

        assert!(list_successors(&stream, "n3", Some("n1")).is_empty());
    }

    #[test]
    fn standby_takes_over_only_from_a_standby_that_stops() {
        assert_eq!(list_successors(&humus(), "n4", Some("n1")), ["n3"]);
        assert!(list_successors(&humus(), "n4", Some("n2")).is_empty());
        assert!(list_successors(&humus(), "n4", None).is_empty());
        assert!(list_successors(&humus(), "n1", Some("n1")).is_empty());
    }
}
