//! Line output for `watch` when it cannot draw a dashboard: one line per change, for pipes and programs.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;

use forest_core::health::HealthStatus;
use forest_core::id::NodeId;
use forest_core::output::AgentEventLogEntry;
use forest_core::streams::{StreamHealthReport, StreamProblem};
use forest_core::time::rfc3339;
use jiff::Timestamp;

use super::feed::{DashboardFeedUpdate, LiveDashboardFeed, NodeEventHistory, has_membership_changed};
use super::{DashboardDataSource, DashboardNodeList};
use crate::commands::events::{NodeEventOutput, format_event};
use crate::commands::status::node_health_summary;
use crate::error::CliError;
use crate::observe::report;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Ui;

/// Minimum number of probes between registry reads that look for added or removed nodes.
const PROBES_PER_LOCATE: usize = 10;

pub(super) async fn print_changes(
    source: &DashboardDataSource<'_>,
    mut nodes: DashboardNodeList,
    ui: &Ui,
    interrupted: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let mut interrupted = pin!(interrupted);
    let mut feed = LiveDashboardFeed::spawn(source.http(), &nodes.targets, false);
    let mut history = NodeEventHistory::default();
    let mut health_tracker = HealthChangeTracker::default();
    let mut stream_tracker = StreamProblemChangeTracker::default();
    let mut last_stream_summary = String::new();
    let mut probe_count = 0;
    loop {
        let update = tokio::select! {
            () = &mut interrupted => return Ok(()),
            Some(update) = feed.next() => update,
        };
        let changes: Vec<(NodeId, AgentEventLogEntry)> = match update {
            DashboardFeedUpdate::Probes(probes) => {
                probe_count += 1;
                if probe_count >= PROBES_PER_LOCATE && has_membership_changed(&probes, &nodes.absent) {
                    probe_count = 0;
                    if let Some(located) = source.nodes().await.filter(|located| *located != nodes) {
                        feed = LiveDashboardFeed::spawn(source.http(), &located.targets, false);
                        nodes = located;
                    }
                }
                let node_changes = probes.iter().filter_map(|probe| health_tracker.detect_change(probe));
                let changes: Vec<_> = node_changes.chain(stream_tracker.detect_changes(&probes)).collect();
                // The causes include a duration, which changes with every probe.
                let headline = report::headline(&probes, &nodes.absent);
                if !changes.is_empty() || headline.streams != last_stream_summary {
                    ui.print_info(&headline.to_string());
                }
                last_stream_summary = headline.streams;
                changes
            }
            DashboardFeedUpdate::Streams(_) => continue,
            DashboardFeedUpdate::History(node, events) => {
                // Skip the history from before the watch began. `morpheus events` shows it.
                let is_first = !history.contains_node(&node);
                let missed = history.record(&node, events);
                missed.into_iter().filter(|_| !is_first).map(|event| (node.clone(), event)).collect()
            }
            DashboardFeedUpdate::Event(node, event) => {
                history.record(&node, vec![event]).into_iter().map(|event| (node.clone(), event)).collect()
            }
        };
        for (node, event) in changes {
            let text = ui.suggestion_context().adapt(&format_event(node.as_str(), &event));
            if !ui.print_stream_item(&NodeEventOutput { node_id: node.as_str(), event }, &text)? {
                return Ok(());
            }
        }
    }
}

/// The stream problems that were last printed.
#[derive(Default)]
struct StreamProblemChangeTracker(Vec<StreamProblem>);

impl StreamProblemChangeTracker {
    /// Returns an event for each stream problem that has appeared, changed or cleared, under the node that reports it.
    fn detect_changes(&mut self, probes: &[NodeProbeResult]) -> Vec<(NodeId, AgentEventLogEntry)> {
        let reports =
            probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report);
        let Some((node, health)) = StreamHealthReport::select(reports) else { return Vec::new() };
        let Ok(node) = node.parse::<NodeId>() else { return Vec::new() };
        let current = health.problems.iter().filter(|problem| !problem.is_notice()).cloned().collect();
        let previous = std::mem::replace(&mut self.0, current);
        let event = |problem: &StreamProblem, status: HealthStatus, prefix: &str| AgentEventLogEntry {
            time: rfc3339(Timestamp::now()),
            step: "streams".to_owned(),
            status: status.as_str().to_owned(),
            reason: Some(problem.reason.clone()),
            message: format!("{prefix}{}", problem.describe_with_nodes()),
        };
        let raised = self.0.iter().filter(|problem| !previous.contains(problem));
        let cleared = previous.iter().filter(|old| self.0.iter().all(|problem| problem.reason != old.reason));
        let raised = raised.map(|problem| event(problem, problem.status, ""));
        let cleared = cleared.map(|problem| event(problem, HealthStatus::Pass, "resolved: "));
        raised.chain(cleared).map(|event| (node.clone(), event)).collect()
    }
}

/// The last printed health status and reason of each node.
#[derive(Default)]
struct HealthChangeTracker(BTreeMap<NodeId, (&'static str, String)>);

impl HealthChangeTracker {
    /// Returns a health event if the probed status or reason of the node has changed.
    fn detect_change(&mut self, probe: &NodeProbeResult) -> Option<(NodeId, AgentEventLogEntry)> {
        let node = probe.target.node.clone();
        let summary = node_health_summary(probe);
        if self.0.insert(node.clone(), summary.clone()) == Some(summary.clone()) {
            return None;
        }
        let event = AgentEventLogEntry {
            time: rfc3339(Timestamp::now()),
            step: "health".to_owned(),
            status: summary.0.to_owned(),
            reason: None,
            message: summary.1,
        };
        Some((node, event))
    }
}
