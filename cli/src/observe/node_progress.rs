//! Decides from health reports whether a node that is not ready is merely slow. A wait then starts its timeout again.
//!
//! Each kind of progress is finite, so a node that keeps failing cannot prolong a wait forever. This module does no I/O.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{AgentStep, HealthCheckName, HealthReport, ReconcileStepName};
use tokio::time::Instant;

/// Number of processes that may load a node's store in one wait: two that time out, and the one that repairs it.
const MAX_LOADING_PROCESSES: usize = 3;
/// Time after which a reload counts as slow. A server that keeps exiting is configured again and again, but only briefly.
const SLOW_RELOAD_DELAY: Duration = Duration::from_secs(3);
/// Time for which a node's reloads count. Its agent allows four minutes for one, and a change of accounts takes two.
const RELOAD_TIMEOUT: Duration = Duration::from_mins(8);

/// Follows the nodes' reports during one wait. The concurrent requests of that wait share it.
#[derive(Debug, Default)]
pub(crate) struct NodeProgressWatch {
    nodes: RefCell<BTreeMap<NodeId, NodeProgress>>,
}

#[derive(Debug, Default)]
struct NodeProgress {
    loading_pids: BTreeSet<Option<u32>>,
    first_reload_at: Option<Instant>,
    reloading_since: Option<Instant>,
    /// The size of the node's file streams in its first report, and the largest size since.
    initial_bytes: Option<u64>,
    most_bytes: u64,
    reports_lagging_replicas: bool,
}

impl NodeProgressWatch {
    /// Takes a node's latest report, and describes the slow work with which it is making progress, if there is any.
    pub(crate) fn observe(&self, report: &HealthReport) -> Option<String> {
        let mut nodes = self.nodes.borrow_mut();
        let has_lagging_replicas = nodes.values().any(|node| node.reports_lagging_replicas);
        let forest_bytes = nodes.values().filter_map(|node| node.initial_bytes).fold(0, u64::saturating_add);

        let node = nodes.entry(report.node_id.clone()).or_default();
        let is_reloading = node.record_reload(report);
        let has_grown = node.record_store_size(report);

        if node.record_store_load(report) {
            Some(report.checks[HealthCheckName::NatsServer].cause().to_owned())
        } else if is_reloading {
            Some("a server is still reloading its configuration".to_owned())
        } else if has_grown && has_lagging_replicas && node.most_bytes <= forest_bytes {
            // NimsForest does not start until its streams have been copied. Growth beyond all data is no copy.
            Some("it is receiving replicas".to_owned())
        } else {
            None
        }
    }

    /// Takes the latest reports of several nodes, and returns whether any of them is making progress.
    pub(crate) fn observe_all(&self, reports: &[&HealthReport]) -> bool {
        let mut is_advancing = false;
        for report in reports {
            is_advancing |= self.observe(report).is_some();
        }
        is_advancing
    }
}

impl NodeProgress {
    /// Returns whether the engine is loading its store, and has not died of that too often.
    fn record_store_load(&mut self, report: &HealthReport) -> bool {
        if !report.checks[HealthCheckName::NatsServer].has_reason(Reason::StoreLoading) {
            return false;
        }
        self.loading_pids.insert(report.engine.pid);
        self.loading_pids.len() <= MAX_LOADING_PROCESSES
    }

    /// Returns whether the agent is waiting for a slow reload.
    fn record_reload(&mut self, report: &HealthReport) -> bool {
        // These steps reload the ingress server, which has the external clients. The check warns once they have failed.
        let is_reloading = matches!(
            report.step,
            AgentStep::Reconciling(ReconcileStepName::Ingress | ReconcileStepName::Certificates)
        );
        if !is_reloading || !report.checks[HealthCheckName::NatsServer].passes_or_is_advisory() {
            self.reloading_since = None;
            return false;
        }

        let first = *self.first_reload_at.get_or_insert_with(Instant::now);
        let current = *self.reloading_since.get_or_insert_with(Instant::now);
        current.elapsed() >= SLOW_RELOAD_DELAY && first.elapsed() < RELOAD_TIMEOUT
    }

    /// Returns whether the store has grown by another block of messages, which the agents' own traffic does not fill.
    fn record_store_size(&mut self, report: &HealthReport) -> bool {
        const BLOCK_BYTES: u64 = 8 << 20;

        let stream_health = report.jetstream.as_ref().and_then(|usage| usage.stream_health.as_ref());
        self.reports_lagging_replicas = stream_health.is_some_and(|health| health.replicas_behind > 0);

        let Some(usage) = &report.jetstream else { return false };
        let previous = self.most_bytes.max(*self.initial_bytes.get_or_insert(usage.storage_bytes));
        self.most_bytes = previous.max(usage.storage_bytes);
        self.most_bytes / BLOCK_BYTES > previous / BLOCK_BYTES
    }
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::HealthStatus;
    use forest_core::health::JetStreamUsageReport;
    use forest_core::streams::StreamHealthReport;

    use super::*;
    use crate::transport::probe::samples::{healthy_probe, report_mut, set_check};

    #[test]
    fn loading_a_store_is_progress_unless_the_server_keeps_starting_over() {
        let watch = NodeProgressWatch::default();
        let mut probe = healthy_probe(1);
        set_check(&mut probe, HealthCheckName::NatsServer, HealthStatus::Fail, Reason::StoreLoading);

        let results = [7, 7, 8, 9, 10].map(|pid| {
            report_mut(&mut probe).engine.pid = Some(pid);
            watch.observe(report_mut(&mut probe)).is_some()
        });

        assert_eq!(results, [true, true, true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_reload_is_progress_for_a_limited_time() {
        let watch = NodeProgressWatch::default();
        let mut probe = healthy_probe(1);
        report_mut(&mut probe).step = AgentStep::Reconciling(ReconcileStepName::Ingress);

        for (pause, expected) in [(Duration::ZERO, false), (SLOW_RELOAD_DELAY, true), (RELOAD_TIMEOUT, false)]
        {
            tokio::time::advance(pause).await;
            assert_eq!(watch.observe(report_mut(&mut probe)).is_some(), expected, "{pause:?}");
        }
    }

    #[test]
    fn growing_store_is_progress_only_while_replicas_lag_and_there_is_more_to_copy() {
        let report = |node: u8, gib: u64, replicas_behind: u64| {
            let stream_health = Some(StreamHealthReport { replicas_behind, ..StreamHealthReport::default() });
            let usage =
                JetStreamUsageReport { storage_bytes: gib << 30, stream_health, ..Default::default() };
            HealthReport { jetstream: Some(usage), ..report_mut(&mut healthy_probe(node)).clone() }
        };
        let watch = NodeProgressWatch::default();

        let results = [(0, 1), (10, 1), (10, 1), (20, 0), (30, 1), (60, 1)]
            .map(|(gib, behind)| watch.observe_all(&[&report(1, 50, behind), &report(2, gib, 0)]));

        assert_eq!(results, [false, true, false, false, true, false]);
    }
}
