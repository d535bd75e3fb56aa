//! Gathers the stream inventory periodically and publishes its lasting problems for `/health`.
//!
//! An inventory costs every server a response, so only two nodes of a forest do this: the first two by id among those
//! whose servers are connected. The second one covers for an agent that is down while its server runs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::{HealthCheckName, HealthStatus};
use forest_core::streams::{InventoryCompleteness, StreamHealthReport, StreamProblemTracker};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::StreamInventoryGatherer;
use super::stalled_origins::StalledOriginGuard;
use super::suspect_leaders::SuspectLeaderGuard;
use crate::node::NodeStatusSnapshot;

/// Number of nodes of a forest that monitor its streams.
const MONITORING_NODES: usize = 2;
/// Minimum interval between two inventories. It applies while a problem is new or a failure, or the forest is changing.
const MIN_GATHER_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum ratio of the pause after an inventory to its duration, which limits the load on a large or slow forest.
const PAUSE_FACTOR: u32 = 10;
/// Upper limit of that pause. An inventory is also slow when a node has just frozen, which must be reported soon.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Interval between two inventories while nothing changes.
const IDLE_GATHER_INTERVAL: Duration = Duration::from_secs(30);

/// The latest stream health, or `None` if this node does not monitor the streams.
pub type StreamHealthReceiver = watch::Receiver<Option<StreamHealthReport>>;

/// The facts from the regular health probe whose change suggests that the state of the streams has changed.
#[derive(Debug, PartialEq, Eq)]
struct StreamChangeIndicators {
    is_monitoring_node: bool,
    routed_peers: Vec<String>,
    meta_leader: Option<String>,
    local_streams: Option<u64>,
    /// Whether the file store and the memory store are nearly full, and whether they are full.
    store_pressure: Option<[(bool, bool); 2]>,
}

impl StreamChangeIndicators {
    fn from_snapshot(snapshot: &NodeStatusSnapshot) -> Self {
        let peers = snapshot.checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        let routed_peers: Vec<_> =
            peers.filter(|peer| peer.has_route).map(|peer| peer.node.clone()).collect();
        let rank = routed_peers.iter().filter(|peer| peer.as_str() < snapshot.agent.node.as_str()).count();
        let usage = snapshot.cluster.jetstream.as_deref();
        let is_serving =
            usage.is_some() && snapshot.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail;
        Self {
            is_monitoring_node: is_serving && rank < MONITORING_NODES,
            routed_peers,
            meta_leader: snapshot.cluster.leader.clone(),
            local_streams: usage.map(|usage| usage.streams),
            store_pressure: usage
                .map(|usage| usage.stores().map(|(_, store)| (store.is_nearly_full(), store.is_full()))),
        }
    }
}

/// Monitors the forest's streams until the task is aborted, and publishes their health on `health`.
#[expect(clippy::disallowed_methods, reason = "monitoring is a periodic task")]
pub async fn run_stream_monitor(
    gatherer: StreamInventoryGatherer,
    mut snapshots: watch::Receiver<Arc<NodeStatusSnapshot>>,
    health: watch::Sender<Option<StreamHealthReport>>,
) {
    let mut tracker = StreamProblemTracker::default();
    let mut suspects = SuspectLeaderGuard::default();
    let mut stalls = StalledOriginGuard::default();
    loop {
        let indicators = StreamChangeIndicators::from_snapshot(&snapshots.borrow());
        let started_at = Instant::now();
        let report = if indicators.is_monitoring_node {
            let inventory = gatherer.gather().await;
            suspects.observe(&inventory);
            stalls.observe(&inventory);
            Some(tracker.observe(&inventory, Instant::now()))
        } else {
            // Nothing is known about the time in between, so no problem can count as having lasted through it.
            tracker = StreamProblemTracker::default();
            None
        };
        let pause = pause_after(started_at.elapsed());
        // A failure makes `doctor` fail, so its end must be noticed soon, however long it has lasted.
        let has_failure = report
            .as_ref()
            .is_some_and(|report| report.problems.iter().any(|problem| problem.status == HealthStatus::Fail));
        // The listing fails while a server starts, and the streams count as unknown until it is repeated.
        let is_unlisted =
            report.as_ref().is_some_and(|report| report.completeness == InventoryCompleteness::Unknown);
        if *health.borrow() != report {
            health.send_replace(report);
        }
        if indicators.is_monitoring_node {
            suspects.transfer_leadership(&gatherer).await;
            stalls.restart_stalled(&gatherer).await;
            sleep(pause).await;
        }
        if !has_failure && !is_unlisted && !tracker.has_recent_problem(Instant::now()) {
            let change =
                snapshots.wait_for(|snapshot| StreamChangeIndicators::from_snapshot(snapshot) != indicators);
            let is_stopping =
                matches!(timeout(IDLE_GATHER_INTERVAL.saturating_sub(pause), change).await, Ok(Err(_)));
            if is_stopping {
                return;
            }
        }
    }
}

/// Returns the minimum pause after an inventory that took `duration`.
fn pause_after(duration: Duration) -> Duration {
    duration.saturating_mul(PAUSE_FACTOR).clamp(MIN_GATHER_INTERVAL, MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_ten_times_the_duration_of_an_inventory_within_two_to_ten_seconds() {
        assert_eq!(pause_after(Duration::from_millis(5)), Duration::from_secs(2));
        assert_eq!(pause_after(Duration::from_millis(500)), Duration::from_secs(5));
        assert_eq!(pause_after(Duration::from_secs(4)), Duration::from_secs(10));
    }
}
