//! The state of the dashboard. It is updated by probe results, events and key presses, and does no I/O.

use std::cmp::Reverse;
use std::collections::VecDeque;

use crossterm::event::KeyCode;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::NodeId;
use forest_core::output::AgentEventLogEntry;
use forest_core::streams::StreamInventory;

use super::DashboardNodeList;
use super::feed::{self, DashboardFeedUpdate, NodeEventHistory};
use crate::commands::events::sort_and_filter_events;
use crate::machines::discovery::NodeWithoutAddress;
use crate::transport::probe::{NodeProbeError, NodeProbeResult};
use crate::ui::suggestions::SuggestionContext;

/// Number of load samples that the dashboard keeps per node, at one sample per second.
const MAX_SAMPLES: usize = 300;
/// Number of log lines that the dashboard keeps.
const MAX_LOG_LINES: usize = 1000;

/// The load measurements from one probe of a node. A field is `None` if the node did not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct NodeLoadSample {
    /// The engine's CPU load, in percent of one core.
    pub(super) cpu_percent: Option<f64>,
    /// The engine's memory use, in MB.
    pub(super) memory_mb: Option<f64>,
    /// Messages that the node's clients send per second.
    pub(super) messages_per_sec: Option<f64>,
    /// Round-trip time from the agent to its NATS server, in milliseconds.
    pub(super) round_trip_ms: Option<f64>,
}

#[derive(Debug)]
pub(super) struct TerminalDashboardNodeState {
    pub(super) probe: NodeProbeResult,
    /// The node's recent load samples, oldest first.
    pub(super) samples: VecDeque<NodeLoadSample>,
}

/// The sort order of the dashboard's node table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DashboardSortColumn {
    #[default]
    Node,
    Health,
    Cpu,
    Memory,
    Messages,
    Clients,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TerminalDashboardScreen {
    /// The dashboard page with the table of all nodes, and the recent events.
    #[default]
    Forest,
    /// The dashboard page with the health checks and load charts of one node.
    Node,
    /// The dashboard page with the log of one node.
    Log,
}

/// An action that a key press in the dashboard triggers, and that the event loop must perform.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DashboardKeyPressAction {
    Quit,
    /// Start following the log of this node.
    FollowLog(NodeId),
    StopFollowingLog,
}

#[derive(Debug, Default)]
pub(super) struct TerminalDashboardState {
    pub(super) forest: String,
    pub(super) suggestions: SuggestionContext,
    pub(super) sort: DashboardSortColumn,
    pub(super) page: TerminalDashboardScreen,
    pub(super) log: VecDeque<String>,
    /// Nodes without a known address.
    pub(super) absent: Vec<NodeWithoutAddress>,
    /// Whether a probe has finished. Only then does an empty list mean that the forest has no nodes.
    pub(super) has_probed: bool,
    /// The last reading of the streams.
    pub(super) streams: Option<Result<StreamInventory, NodeProbeError>>,
    nodes: Vec<TerminalDashboardNodeState>,
    history: NodeEventHistory,
    /// The node that is selected in the dashboard.
    selected: Option<NodeId>,
}

impl TerminalDashboardState {
    pub(super) fn new(forest: &str, absent: Vec<NodeWithoutAddress>) -> Self {
        Self { forest: forest.to_owned(), absent, ..Self::default() }
    }

    pub(super) fn apply_update(&mut self, update: DashboardFeedUpdate) {
        match update {
            DashboardFeedUpdate::Probes(probes) => self.record_probes(probes),
            DashboardFeedUpdate::Streams(streams) => self.streams = Some(streams),
            DashboardFeedUpdate::History(node, events) => _ = self.history.record(&node, events),
            DashboardFeedUpdate::Event(node, event) => _ = self.history.record(&node, vec![event]),
        }
    }

    fn record_probes(&mut self, probes: Vec<NodeProbeResult>) {
        self.has_probed = true;
        for probe in probes {
            let existing = self.nodes.iter_mut().find(|node| node.probe.target.node == probe.target.node);
            match existing {
                Some(node) => node.record_probe(probe),
                None => {
                    let mut node =
                        TerminalDashboardNodeState { probe: probe.clone(), samples: VecDeque::new() };
                    node.record_probe(probe);
                    self.nodes.push(node);
                }
            }
        }
    }

    /// Removes from the dashboard the nodes that are not in the given set.
    pub(super) fn retain_nodes(&mut self, nodes: &DashboardNodeList) {
        self.nodes.retain(|node| nodes.targets.iter().any(|target| target.node == node.probe.target.node));
        self.absent.clone_from(&nodes.absent);
    }

    /// Returns whether the nodes report a different set of peers than the one being watched.
    pub(super) fn has_membership_changed(&self) -> bool {
        feed::has_membership_changed(self.nodes.iter().map(|node| &node.probe), &self.absent)
    }

    /// Appends a line to the node log that the dashboard shows. Late lines from a previously selected node are dropped.
    pub(super) fn append_log_line(&mut self, node: &NodeId, line: String) {
        if self.page != TerminalDashboardScreen::Log || self.selected.as_ref() != Some(node) {
            return;
        }
        self.log.push_back(line);
        while self.log.len() > MAX_LOG_LINES {
            self.log.pop_front();
        }
    }

    /// Returns the dashboard's nodes in the selected sort order.
    pub(super) fn nodes(&self) -> Vec<&TerminalDashboardNodeState> {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        // Nodes without a measurement sort last.
        let descending_by = |metric: fn(&NodeLoadSample) -> Option<f64>| {
            let value =
                move |node: &&TerminalDashboardNodeState| metric(&node.latest_sample()).unwrap_or(-1.0);
            move |a: &&TerminalDashboardNodeState, b: &&TerminalDashboardNodeState| {
                value(b).total_cmp(&value(a))
            }
        };
        match self.sort {
            DashboardSortColumn::Node => {}
            DashboardSortColumn::Health => {
                nodes.sort_by_key(|node| {
                    Reverse(node.report().map_or(HealthStatus::Fail, |report| report.status))
                });
            }
            DashboardSortColumn::Cpu => nodes.sort_by(descending_by(|sample| sample.cpu_percent)),
            DashboardSortColumn::Memory => nodes.sort_by(descending_by(|sample| sample.memory_mb)),
            DashboardSortColumn::Messages => nodes.sort_by(descending_by(|sample| sample.messages_per_sec)),
            DashboardSortColumn::Clients => nodes.sort_by_key(|node| Reverse(node.probe.load().connections)),
        }
        nodes
    }

    /// Returns the index of the selected node in [`Self::nodes`].
    pub(super) fn selected(&self) -> usize {
        let is_selected =
            |node: &&TerminalDashboardNodeState| Some(&node.probe.target.node) == self.selected.as_ref();
        self.nodes().iter().position(is_selected).unwrap_or_default()
    }

    /// Returns the latest `limit` events of all nodes, newest first.
    pub(super) fn events(&self, limit: usize) -> Vec<(&str, AgentEventLogEntry)> {
        let latest = self.history.latest(limit).map(|(node, event)| (node, event.clone())).collect();
        let mut latest = sort_and_filter_events(latest, None);
        latest.reverse();
        latest.truncate(limit);
        latest
    }

    pub(super) fn handle_key(&mut self, key: KeyCode) -> Option<DashboardKeyPressAction> {
        match key {
            KeyCode::Char('q') => return Some(DashboardKeyPressAction::Quit),
            KeyCode::Down | KeyCode::Char('j') => return self.move_selection(1),
            KeyCode::Up | KeyCode::Char('k') => return self.move_selection(-1),
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Enter | KeyCode::Right if self.page == TerminalDashboardScreen::Forest => {
                self.pin_selection()?;
                self.page = TerminalDashboardScreen::Node;
            }
            KeyCode::Char('l') => return self.open_log_page(),
            KeyCode::Esc | KeyCode::Left | KeyCode::Backspace => {
                let previous_page = std::mem::take(&mut self.page);
                return (previous_page == TerminalDashboardScreen::Log)
                    .then_some(DashboardKeyPressAction::StopFollowingLog);
            }
            _ => {}
        }
        None
    }

    fn move_selection(&mut self, offset: isize) -> Option<DashboardKeyPressAction> {
        let last = self.nodes.len().checked_sub(1)?;
        let next = self.selected().saturating_add_signed(offset).min(last);
        let node = self.nodes().get(next)?.probe.target.node.clone();
        if self.selected.replace(node.clone()) == Some(node) || self.page != TerminalDashboardScreen::Log {
            return None;
        }
        self.open_log_page()
    }

    /// Pins the dashboard's selection to the highlighted node, so that it follows that node when the order changes.
    fn pin_selection(&mut self) -> Option<NodeId> {
        let node = self.nodes().get(self.selected())?.probe.target.node.clone();
        self.selected = Some(node.clone());
        Some(node)
    }

    fn open_log_page(&mut self) -> Option<DashboardKeyPressAction> {
        let node = self.pin_selection()?;
        self.page = TerminalDashboardScreen::Log;
        self.log.clear();
        Some(DashboardKeyPressAction::FollowLog(node))
    }
}

impl DashboardSortColumn {
    /// Returns the header of the column that the dashboard's node table is sorted by.
    pub(super) fn column(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Health => "health",
            Self::Cpu => "cpu %",
            Self::Memory => "MB",
            Self::Messages => "msg/s",
            Self::Clients => "clients",
        }
    }

    fn next(self) -> Self {
        match self {
            Self::Node => Self::Health,
            Self::Health => Self::Cpu,
            Self::Cpu => Self::Memory,
            Self::Memory => Self::Messages,
            Self::Messages => Self::Clients,
            Self::Clients => Self::Node,
        }
    }
}

impl TerminalDashboardNodeState {
    pub(super) fn report(&self) -> Option<&HealthReport> {
        self.probe.health.as_ref().ok().map(|health| &health.report)
    }

    pub(super) fn latest_sample(&self) -> NodeLoadSample {
        self.samples.back().copied().unwrap_or_default()
    }

    fn record_probe(&mut self, probe: NodeProbeResult) {
        let load = probe.load();
        let round_trip_ms = probe
            .health
            .as_ref()
            .ok()
            .and_then(|health| health.report.checks[HealthCheckName::NatsServer].observed_value.as_f64());
        let sample = NodeLoadSample {
            cpu_percent: load.cpu_percent,
            memory_mb: load.mem_mb,
            messages_per_sec: load.client_messages_per_second,
            round_trip_ms,
        };
        self.samples.push_back(sample);
        while self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.probe = probe;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use forest_core::nats_monitor::Varz;

    use super::*;
    use crate::transport::probe::NodeProbeAddress;

    fn fake_probe(n: u64, cpu: Option<f64>) -> NodeProbeResult {
        let node: NodeId = format!("grove-node-{n}").parse().unwrap();
        let ip = format!("127.0.0.{n}").parse().unwrap();
        let varz = cpu.map(|cpu| Varz { cpu, connections: n, ..Varz::default() });
        NodeProbeResult {
            target: NodeProbeAddress::with_default_ports(node, ip),
            health: Err(NodeProbeError::refused()),
            varz: varz.ok_or_else(NodeProbeError::refused),
        }
    }

    /// Returns a dashboard with two samples of three nodes, the third of which is down.
    pub(in crate::commands::watch) fn sample_dashboard() -> TerminalDashboardState {
        let mut dashboard = TerminalDashboardState::new("grove", Vec::new());
        for _ in 0..2 {
            dashboard.record_probes(vec![
                fake_probe(1, Some(3.0)),
                fake_probe(2, Some(40.0)),
                fake_probe(3, None),
            ]);
        }
        dashboard.nodes[0].samples[1].messages_per_sec = Some(100.0);
        let event = AgentEventLogEntry {
            time: "2026-11-22T20:16:55Z".to_owned(),
            step: "engine".to_owned(),
            ..AgentEventLogEntry::default()
        };
        dashboard.apply_update(DashboardFeedUpdate::Event("grove-node-2".parse().unwrap(), event));
        dashboard
    }

    #[test]
    fn dashboard_has_empty_samples_for_an_unreachable_node() {
        let dashboard = sample_dashboard();
        assert_eq!(dashboard.nodes()[2].samples, [NodeLoadSample::default(); 2]);
    }

    #[test]
    fn dashboard_keeps_the_same_node_selected_when_the_sort_order_changes() {
        let mut dashboard = sample_dashboard();
        assert_eq!(dashboard.selected(), 0);
        assert_eq!(dashboard.handle_key(KeyCode::Down), None);
        assert_eq!(dashboard.selected(), 1);
        dashboard.handle_key(KeyCode::Char('s'));
        dashboard.handle_key(KeyCode::Char('s'));
        assert_eq!((dashboard.sort, dashboard.selected()), (DashboardSortColumn::Cpu, 0));
        let first: NodeId = "grove-node-1".parse().unwrap();
        let second: NodeId = "grove-node-2".parse().unwrap();
        assert_eq!(
            dashboard.handle_key(KeyCode::Char('l')),
            Some(DashboardKeyPressAction::FollowLog(second.clone()))
        );
        dashboard.append_log_line(&second, "a line".to_owned());
        dashboard.append_log_line(&first, "too late".to_owned());
        assert_eq!(dashboard.log, ["a line"]);
        assert_eq!(
            dashboard.handle_key(KeyCode::Down),
            Some(DashboardKeyPressAction::FollowLog(first)),
            "the log follows the selection"
        );
        assert!(dashboard.log.is_empty());
        assert_eq!(dashboard.handle_key(KeyCode::Esc), Some(DashboardKeyPressAction::StopFollowingLog));
        assert_eq!(
            (dashboard.page, dashboard.handle_key(KeyCode::Esc)),
            (TerminalDashboardScreen::Forest, None)
        );
        assert_eq!(dashboard.handle_key(KeyCode::Char('q')), Some(DashboardKeyPressAction::Quit));
    }

    #[test]
    fn dashboard_drops_nodes_that_have_left_the_cluster() {
        let mut dashboard = sample_dashboard();
        dashboard.handle_key(KeyCode::Down);
        let remaining = dashboard.nodes()[0].probe.target.clone();
        dashboard.retain_nodes(&DashboardNodeList { targets: vec![remaining], absent: Vec::new() });
        assert_eq!((dashboard.nodes().len(), dashboard.selected()), (1, 0));
        assert!(!dashboard.has_membership_changed(), "no node reports other peers");
    }
}
