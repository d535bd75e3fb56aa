//! Summarizes a forest in one line that names the cause of a problem and leaves out its consequences. The module is pure.
//!
//! When a node dies, every other node warns about it. Counting the nodes that pass their checks would therefore suggest
//! that the whole forest has failed.

use std::collections::BTreeMap;
use std::fmt;

use super::{HealthCheckName, HealthReport, HealthStatus, ReportedHealthCheckResult, nimsforest_status};
use crate::reason::{Reason, ReceivedReasonCode};
use crate::sanitize;
use crate::streams::{InventoryCompleteness, StreamHealthReport, StreamProblem, format_count};
use crate::time::format_duration;

/// Maximum number of nodes that are named for one cause. More are only counted.
const MAX_NAMED_NODES: usize = 2;

/// The reasons that a working node reports because other nodes are down.
pub const CONSEQUENCES_OF_AN_OUTAGE: [Reason; 8] = [
    Reason::PeerUnreachable,
    Reason::PeerNoRoute,
    Reason::MemberNotCurrent,
    Reason::JetstreamNoLeader,
    Reason::JetstreamApiUnreachable,
    Reason::QuorumLost,
    Reason::WitnessDown,
    Reason::NimsforestUnderReplicated,
];

/// The result of asking one node for its health.
#[derive(Debug, Clone, Copy)]
pub enum NodeObservation<'a> {
    /// The agent returned this report.
    Reported(&'a HealthReport),
    /// The node's server responds, but its agent returned no report.
    Responding,
    /// The agent responds, but could not be authenticated, so the state of its server is unknown.
    Unverified,
    /// The node returned no report, and its server is not known to respond.
    Silent,
}

impl<'a> From<Option<&'a HealthReport>> for NodeObservation<'a> {
    fn from(report: Option<&'a HealthReport>) -> Self {
        report.map_or(Self::Silent, Self::Reported)
    }
}

impl<'a> NodeObservation<'a> {
    /// Returns the report of the agent, if there is one.
    #[must_use]
    pub fn report(self) -> Option<&'a HealthReport> {
        match self {
            Self::Reported(report) => Some(report),
            Self::Responding | Self::Unverified | Self::Silent => None,
        }
    }

    fn is_up(self) -> bool {
        match self {
            Self::Reported(report) => report.status != HealthStatus::Fail,
            Self::Responding => true,
            Self::Unverified | Self::Silent => false,
        }
    }
}

/// A summary such as `2 of 3 nodes up; grove-node-2 unreachable for 40 s; all streams available`. It names no stream,
/// path or address, so any caller may see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForestHeadline {
    /// Number of nodes whose server works.
    pub nodes_up: usize,
    /// Number of nodes whose state is unknown, because their agents could not be authenticated.
    pub nodes_unverified: usize,
    /// Number of nodes in the forest.
    pub nodes_total: usize,
    /// The problems of the nodes, beginning with those that are down.
    pub causes: Vec<String>,
    /// The availability of the streams.
    pub streams: String,
}

impl ForestHeadline {
    /// Returns the first part of the headline, such as `2 of 3 nodes up`.
    #[must_use]
    pub fn node_summary(&self) -> String {
        let state = if self.nodes_unverified == 0 { "up" } else { "known to be up" };
        format!("{} of {} {state}", self.nodes_up, format_count(self.nodes_total as u64, "node"))
    }
}

impl fmt::Display for ForestHeadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.node_summary())?;
        self.causes.iter().chain([&self.streams]).try_for_each(|part| write!(f, "; {part}"))
    }
}

/// Summarizes a forest from the id of each of its nodes and what that node returned.
#[must_use]
pub fn forest_headline(nodes: &[(&str, NodeObservation<'_>)]) -> ForestHeadline {
    let reports: Vec<_> = nodes.iter().filter_map(|(_, observation)| observation.report()).collect();
    let nodes_up = nodes.iter().filter(|(_, observation)| observation.is_up()).count();
    let nodes_unverified =
        nodes.iter().filter(|(_, observation)| matches!(observation, NodeObservation::Unverified)).count();
    let nodes_down = nodes.len() - nodes_up - nodes_unverified;
    let has_outage = nodes_down > 0;
    let mut nodes_by_problem = BTreeMap::<_, Vec<&str>>::new();
    for (node, observation) in nodes {
        if let Some(problem) = NodeProblem::find(*observation, has_outage) {
            nodes_by_problem.entry(problem).or_default().push(node);
        }
    }
    let mut causes: Vec<_> =
        nodes_by_problem.iter().map(|(problem, nodes)| problem.describe(nodes, &reports)).collect();
    if nodes.is_empty() {
        causes.push("the forest has no nodes".to_owned());
    }
    if nimsforest_status(nodes.iter().map(|(_, observation)| observation.report())) != HealthStatus::Pass {
        causes.push("no node runs NimsForest".to_owned());
    }
    if has_outage && nodes_up > 0 && reports.iter().any(|report| has_lost_quorum(report)) {
        causes.push("no quorum".to_owned());
    }
    let stream_health = StreamHealthReport::select(reports).map(|(_, health)| health);
    let streams = describe_streams(stream_health, nodes_down as u64);
    ForestHeadline { nodes_up, nodes_unverified, nodes_total: nodes.len(), causes, streams }
}

/// Returns the seconds for which the nodes of `reports` have been unable to reach `node`. It is the longest of their
/// times, because an agent that has restarted knows only a part of the outage.
pub fn unreachable_seconds<'a>(
    node: &str,
    reports: impl IntoIterator<Item = &'a HealthReport>,
) -> Option<u64> {
    let peers = reports
        .into_iter()
        .flat_map(|report| report.checks[HealthCheckName::PeersReachable].peers.iter().flatten());
    peers.filter(|peer| peer.node_id == node).filter_map(|peer| peer.unreachable_seconds).max()
}

fn has_lost_quorum(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::NatsJetstream].has_reason(Reason::QuorumLost)
}

/// The main problem of a node, ordered by urgency. A reason is `None` if this build does not know its code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NodeProblem {
    Unreachable,
    Down(Option<Reason>),
    Starting,
    Unverified,
    NoReport,
    Degraded(Option<Reason>),
}

impl NodeProblem {
    fn find(observation: NodeObservation<'_>, has_outage: bool) -> Option<Self> {
        let report = match observation {
            NodeObservation::Silent => return Some(Self::Unreachable),
            NodeObservation::Unverified => return Some(Self::Unverified),
            NodeObservation::Responding => return Some(Self::NoReport),
            NodeObservation::Reported(report) => report,
        };
        let reason_of =
            |check: &ReportedHealthCheckResult| check.reason.as_ref().and_then(ReceivedReasonCode::known);
        // A check comes before those that depend on it, so the first that does not pass has the cause.
        let mut checks = report.checks.iter().into_iter().map(|(_, check)| check);
        if !observation.is_up() {
            return Some(match checks.find(|check| check.status == HealthStatus::Fail).and_then(reason_of) {
                Some(Reason::Starting | Reason::EngineStarting) => Self::Starting,
                reason => Self::Down(reason),
            });
        }
        let is_consequence = |reason: &Option<Reason>| {
            reason.is_some_and(|reason| CONSEQUENCES_OF_AN_OUTAGE.contains(&reason))
        };
        let reasons = checks.filter(|check| check.status != HealthStatus::Pass).map(reason_of);
        let reason = reasons.min_by_key(is_consequence)?;
        (!has_outage || !is_consequence(&reason)).then_some(Self::Degraded(reason))
    }

    fn describe(self, nodes: &[&str], reports: &[&HealthReport]) -> String {
        let subject = match nodes.len() <= MAX_NAMED_NODES {
            true => sanitize::line(&nodes.join(" and ")),
            false => format!("{} nodes", nodes.len()),
        };
        // The duration must hold for each of the nodes.
        let seconds =
            nodes.iter().map(|node| unreachable_seconds(node, reports.iter().copied())).min().flatten();
        let duration =
            seconds.map(|seconds| format!(" for {}", format_duration(seconds))).unwrap_or_default();
        let cause = |reason: Option<Reason>| reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
        match self {
            Self::Unreachable => format!("{subject} unreachable{duration}"),
            Self::Down(reason) => format!("{subject} down{duration}{}", cause(reason)),
            Self::Starting => format!("{subject} starting"),
            Self::Unverified => format!("{subject} cannot be authenticated"),
            Self::NoReport => format!("no health report from {subject}"),
            Self::Degraded(reason) => format!("{subject} degraded{}", cause(reason)),
        }
    }
}

/// Describes the streams. They are called available only if an inventory that reflects the outage shows that.
fn describe_streams(health: Option<&StreamHealthReport>, nodes_down: u64) -> String {
    const UNKNOWN: &str = "stream availability unknown";
    let Some(health) = health else { return UNKNOWN.to_owned() };
    let describe = |problem: &StreamProblem| {
        sanitize::line(&StreamProblem { names: Vec::new(), ..problem.clone() }.describe())
    };
    let with_status = |status| health.problems.iter().filter(move |problem| problem.status == status);
    let failures: Vec<_> = with_status(HealthStatus::Fail).map(describe).collect();
    if !failures.is_empty() {
        return failures.join("; ");
    }
    // These counts have no grace period, so that a stream that has just failed is not called available.
    let electing = health.streams_without_leader.saturating_sub(health.streams_offline);
    let counts = [(health.streams_offline, "offline"), (electing, "without a known leader")].into_iter();
    let unavailable: Vec<_> = counts
        .filter(|(count, _)| *count > 0)
        .map(|(count, state)| format!("{} {state}", format_count(count, "stream")))
        .collect();
    if !unavailable.is_empty() {
        return unavailable.join("; ");
    }
    // An inventory that missed fewer nodes than are down was gathered before the latest failure.
    let is_outdated = nodes_down > health.unread_nodes;
    if is_outdated || health.completeness == InventoryCompleteness::Unknown {
        return UNKNOWN.to_owned();
    }
    let is_own_cause = |problem: &&StreamProblem| {
        nodes_down == 0 || problem.reason.known() != Some(Reason::StreamReplicaDown)
    };
    match with_status(HealthStatus::Warn).find(is_own_cause) {
        Some(warning) => format!("all streams available, but {}", describe(warning)),
        None => "all streams available".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::HealthCheckName::{EngineProcess, NatsJetstream, PeersReachable, ShareMounted};
    use super::NodeObservation::{Reported, Responding, Silent};
    use super::*;
    use crate::health::{JetStreamUsageReport, PerHealthCheck};

    fn healthy() -> HealthReport {
        let check = json!({"status": "pass", "time": "", "observedValue": null, "observedUnit": ""});
        let stream_health =
            StreamHealthReport { completeness: InventoryCompleteness::Complete, ..Default::default() };
        let jetstream = JetStreamUsageReport { stream_health: Some(stream_health), ..Default::default() };
        serde_json::from_value(json!({
            "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": "n1", "forest_id": "grove",
            "node_id": "n1", "uptime_seconds": 1, "step": "ready", "role": "none", "load": {}, "cpu_history": [],
            "routes_encrypted": true, "founder": false, "witness": false, "notes": [], "jetstream": jetstream,
            "engine": {"kind": "nats-server", "restarts": 0, "log_tail": []},
            "checks": PerHealthCheck::new(|_| &check),
        }))
        .unwrap()
    }

    fn with_problem(mut report: HealthReport, name: HealthCheckName, reason: Reason) -> HealthReport {
        report.checks[name].status = HealthStatus::Fail;
        report.checks[name].reason = Some(reason.into());
        report.status = report.checks.overall_status();
        report
    }

    fn streams_of(report: &mut HealthReport) -> &mut StreamHealthReport {
        report.jetstream.as_mut().unwrap().stream_health.as_mut().unwrap()
    }

    fn stream_problem(reason: Reason, status: HealthStatus) -> StreamProblem {
        StreamProblem {
            reason: reason.into(),
            status,
            count: 1,
            names: vec!["ORDERS".to_owned()],
            nodes: Vec::new(),
            detail: None,
            since: None,
            facts: crate::streams::RemedyFacts::default(),
        }
    }

    /// Returns the report of a node that lost `n2` 40 seconds ago.
    fn survivor() -> HealthReport {
        let report = with_problem(healthy(), NatsJetstream, Reason::MemberNotCurrent);
        let mut report = with_problem(report, PeersReachable, Reason::PeerUnreachable);
        let peers = json!([{"node_id": "n2", "tcp": false, "route": false, "unreachable_seconds": 40}]);
        report.checks[PeersReachable].peers = serde_json::from_value(peers).unwrap();
        streams_of(&mut report).completeness = InventoryCompleteness::Partial;
        streams_of(&mut report).unread_nodes = 1;
        streams_of(&mut report).problems.push(stream_problem(Reason::StreamReplicaDown, HealthStatus::Warn));
        report
    }

    /// Returns the headline of three nodes, of which the first and the third return `others`.
    fn headline(others: &HealthReport, second: NodeObservation<'_>) -> String {
        forest_headline(&[("n1", Reported(others)), ("n2", second), ("n3", Reported(others))]).to_string()
    }

    #[test]
    fn headline_of_a_healthy_forest_has_no_cause() {
        assert_eq!(headline(&healthy(), Reported(&healthy())), "3 of 3 nodes up; all streams available");
    }

    #[test]
    fn headline_names_a_dead_node_and_omits_the_warnings_that_it_causes() {
        assert_eq!(
            headline(&survivor(), Silent),
            "2 of 3 nodes up; n2 unreachable for 40 s; all streams available"
        );
        let crashed = HealthReport {
            jetstream: None,
            ..with_problem(healthy(), EngineProcess, Reason::EngineCrashLoop)
        };
        assert!(
            headline(&survivor(), Reported(&crashed)).contains("; n2 down for 40 s (engine_crash_loop); all")
        );
    }

    #[test]
    fn headline_keeps_a_warning_that_no_outage_explains() {
        let no_share = with_problem(survivor(), ShareMounted, Reason::ShareHung);
        assert!(headline(&no_share, Silent).contains("for 40 s; n1 and n3 degraded (share_hung);"));
        let partitioned = with_problem(healthy(), PeersReachable, Reason::PeerNoRoute);
        assert!(
            headline(&partitioned, Reported(&partitioned)).contains("; 3 nodes degraded (peer_no_route);")
        );
    }

    #[test]
    fn node_that_cannot_be_authenticated_does_not_count_as_down() {
        assert_eq!(
            headline(&healthy(), NodeObservation::Unverified),
            "2 of 3 nodes known to be up; n2 cannot be authenticated; all streams available"
        );
    }

    #[test]
    fn server_without_an_agent_counts_as_up() {
        assert!(headline(&healthy(), Responding).starts_with("3 of 3 nodes up; no health report from n2;"));
    }

    #[test]
    fn streams_are_not_called_available_at_any_stage_of_losing_one() {
        assert!(headline(&healthy(), Silent).ends_with("n2 unreachable; stream availability unknown"));
        let mut report = survivor();
        streams_of(&mut report).streams_without_leader = 1;
        assert!(headline(&report, Silent).ends_with("; 1 stream without a known leader"));
        assert!(headline(&report, Reported(&report)).ends_with("; 1 stream without a known leader"));
        streams_of(&mut report).streams_offline = 1;
        assert!(headline(&report, Silent).ends_with("; 1 stream offline"));
        streams_of(&mut report).problems.push(stream_problem(Reason::StreamOffline, HealthStatus::Fail));
        assert!(headline(&report, Silent).ends_with("; 1 stream is offline"));
    }

    #[test]
    fn headline_reports_a_lost_quorum_after_its_cause() {
        // The inventory is still the one from when only n2 was down.
        let report = with_problem(survivor(), NatsJetstream, Reason::QuorumLost);
        assert_eq!(
            forest_headline(&[("n1", Reported(&report)), ("n2", Silent), ("n3", Silent)]).to_string(),
            "1 of 3 nodes up; n2 and n3 unreachable; no quorum; stream availability unknown"
        );
    }
}
