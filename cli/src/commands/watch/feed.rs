//! The live data of the dashboard: a probe of all nodes every second, and each node's events as they occur.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::health::HealthCheckName;
use forest_core::id::NodeId;
use forest_core::output::AgentEventLogEntry;
use forest_core::streams::{InventoryCompleteness, StreamInventory};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::machines::discovery::NodeWithoutAddress;
use crate::transport::probe::{
    FetchedAgentHealthReport, NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeResult,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between two readings of the streams.
const STREAMS_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum ratio of that pause to the duration of a successful reading, which limits the load on a large forest.
const STREAMS_PAUSE_FACTOR: u32 = 5;
/// Delay before reconnecting to the event stream of a node.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

pub(super) enum DashboardFeedUpdate {
    /// The results of one probe of all nodes.
    Probes(Vec<NodeProbeResult>),
    /// A reading of the streams.
    Streams(Result<StreamInventory, NodeProbeError>),
    /// The event history of a node, fetched on connecting. It may repeat known events.
    History(NodeId, Vec<AgentEventLogEntry>),
    /// A live event of a node. It may repeat an event from the history.
    Event(NodeId, AgentEventLogEntry),
}

/// A live stream of the nodes' probe results and events for `morpheus watch`. Dropping it stops all requests.
pub(super) struct LiveDashboardFeed {
    updates: mpsc::Receiver<DashboardFeedUpdate>,
    _tasks: JoinSet<()>,
}

impl LiveDashboardFeed {
    pub(super) fn spawn(
        http: &NodeProbeHttpClient,
        targets: &[NodeProbeAddress],
        with_streams: bool,
    ) -> Self {
        let (sender, updates) = mpsc::channel(16);
        let mut tasks = JoinSet::new();
        for target in targets {
            tasks.spawn(follow_events(http.clone(), target.clone(), sender.clone()));
        }
        if with_streams {
            tasks.spawn(read_streams_periodically(http.clone(), targets.to_vec(), sender.clone()));
        }
        tasks.spawn(probe_periodically(http.clone(), targets.to_vec(), sender));
        Self { updates, _tasks: tasks }
    }

    pub(super) async fn next(&mut self) -> Option<DashboardFeedUpdate> {
        self.updates.recv().await
    }
}

async fn probe_periodically(
    http: NodeProbeHttpClient,
    targets: Vec<NodeProbeAddress>,
    sender: mpsc::Sender<DashboardFeedUpdate>,
) {
    let mut ticker = interval(PROBE_INTERVAL);
    // A hung node delays a probe. Do not catch up on the missed ticks afterwards.
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if sender.send(DashboardFeedUpdate::Probes(http.probe_for_display(&targets).await)).await.is_err() {
            return;
        }
    }
}

/// Asks one node for the streams, and the next one whenever that cannot list them.
#[expect(clippy::disallowed_methods, reason = "reading the streams is a periodic task")]
async fn read_streams_periodically(
    http: NodeProbeHttpClient,
    mut targets: Vec<NodeProbeAddress>,
    sender: mpsc::Sender<DashboardFeedUpdate>,
) {
    while let Some(target) = targets.first() {
        let started_at = Instant::now();
        let result = http.streams(target).await;
        let mut pause = STREAMS_INTERVAL;
        match result.as_ref().is_ok_and(|streams| streams.completeness != InventoryCompleteness::Unknown) {
            true => pause = pause.max(started_at.elapsed() * STREAMS_PAUSE_FACTOR),
            false => targets.rotate_left(1),
        }
        if sender.send(DashboardFeedUpdate::Streams(result)).await.is_err() {
            return;
        }
        sleep(pause).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "the delay limits the rate of reconnects")]
async fn follow_events(
    http: NodeProbeHttpClient,
    target: NodeProbeAddress,
    sender: mpsc::Sender<DashboardFeedUpdate>,
) {
    loop {
        // Subscribe before fetching the history, so that an event in between is duplicated instead of lost.
        let stream = http.subscribe_events(&target).await;
        if let Ok(history) = http.events(&target).await
            && sender.send(DashboardFeedUpdate::History(target.node.clone(), history)).await.is_err()
        {
            return;
        }
        if let Ok(mut stream) = stream {
            while let Some(event) = stream.next().await {
                if sender.send(DashboardFeedUpdate::Event(target.node.clone(), event)).await.is_err() {
                    return;
                }
            }
        }
        sleep(RECONNECT_DELAY).await;
    }
}

/// Returns whether the set of nodes in the health reports differs from the watched nodes and those without a known
/// address (`absent`).
pub(super) fn has_membership_changed<'a>(
    probes: impl IntoIterator<Item = &'a NodeProbeResult>,
    absent: &[NodeWithoutAddress],
) -> bool {
    let mut watched: BTreeSet<_> = absent.iter().map(|absent| absent.node_id.as_str()).collect();
    let mut reported = BTreeSet::new();
    for probe in probes {
        watched.insert(probe.target.node.as_str());
        if let Ok(FetchedAgentHealthReport { report, .. }) = &probe.health {
            let peers = report.checks[HealthCheckName::PeersReachable].peers.iter().flatten();
            reported.extend(peers.map(|peer| peer.node_id.as_str()).chain([report.node_id.as_str()]));
        }
    }
    !reported.is_empty() && reported != watched
}

/// The events received from each node, without duplicates.
#[derive(Debug, Default)]
pub(super) struct NodeEventHistory(BTreeMap<NodeId, Vec<AgentEventLogEntry>>);

impl NodeEventHistory {
    /// Number of events kept per node, which matches the agent's own limit.
    const MAX_EVENTS_PER_NODE: usize = 500;

    pub(super) fn contains_node(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Records a node's events and returns those that are new.
    pub(super) fn record(
        &mut self,
        node: &NodeId,
        events: Vec<AgentEventLogEntry>,
    ) -> Vec<AgentEventLogEntry> {
        let known = self.0.entry(node.clone()).or_default();
        let unseen: Vec<_> = events.into_iter().filter(|event| !known.contains(event)).collect();
        known.extend(unseen.iter().cloned());
        known.drain(..known.len().saturating_sub(Self::MAX_EVENTS_PER_NODE));
        unseen
    }

    /// Returns the latest `limit` events of each node.
    pub(super) fn latest(&self, limit: usize) -> impl Iterator<Item = (&str, &AgentEventLogEntry)> {
        let first_index = move |events: &'_ [AgentEventLogEntry]| events.len().saturating_sub(limit);
        self.0.iter().flat_map(move |(node, events)| {
            events[first_index(events)..].iter().map(|event| (node.as_str(), event))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_event_history_drops_duplicates_and_is_capped_per_node() {
        let event = |n: usize| AgentEventLogEntry { time: n.to_string(), ..AgentEventLogEntry::default() };
        let mut history = NodeEventHistory::default();
        let node = "a".parse().unwrap();
        assert_eq!(history.record(&node, vec![event(1), event(2)]).len(), 2);
        assert_eq!(history.record(&node, vec![event(2), event(3)]), [event(3)]);
        history.record(&node, (0..600).map(event).collect());
        assert_eq!(history.latest(1000).count(), NodeEventHistory::MAX_EVENTS_PER_NODE);
        assert!(history.contains_node(&node) && !history.contains_node(&"b".parse().unwrap()));
    }
}
