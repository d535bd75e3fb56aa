//! Finds the problems in the health reports of all nodes, and leaves out those that follow from another. It is pure.

use std::collections::BTreeMap;

use forest_core::health::{
    CONSEQUENCES_OF_AN_OUTAGE, ForestProblem, HealthCheckName, HealthReport, HealthStatus,
    ReportedHealthCheckResult, ScheduledVerificationReport, forest_headline,
};
use forest_core::reason::{Reason, ReceivedReasonCode};
use forest_core::streams::{InventoryCompleteness, StreamHealthReport, StreamProblem};
use forest_core::suggested_command::fill_placeholder;

/// The further reasons that a node that is down explains.
const CONSEQUENCES_FOR_DATA: [Reason; 5] = [
    Reason::ShareHostUnreachable,
    Reason::StreamUnreadable,
    Reason::StreamUnderReplicated,
    Reason::StreamSourceStalled,
    Reason::ConsumerMissing,
];

/// The responses of one round.
pub(super) struct ForestObservation {
    pub(super) name: String,
    /// The report of each member, or `None` if its agent did not respond.
    pub(super) nodes: BTreeMap<String, Option<HealthReport>>,
    pub(super) has_interrupted_operation: bool,
}

impl ForestObservation {
    pub(super) fn reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.nodes.values().flatten()
    }

    /// Returns the node that sends the notifications.
    pub(super) fn sender(&self) -> Option<&str> {
        let candidates = self.nodes.iter().filter_map(|(node, report)| {
            Some((report.as_ref()?.notifications.as_ref()?.last_error.is_some(), node.as_str()))
        });
        candidates.min().map(|(_, node)| node)
    }

    /// Returns whether `node` responds to another node, although not to this one.
    fn is_behind_broken_link(&self, node: &String) -> bool {
        let mut others = self.reports().filter_map(|report| report.notifications.as_ref());
        self.nodes[node].is_none() && others.any(|other| other.responding_nodes.contains(node))
    }

    fn down_nodes(&self) -> Vec<String> {
        let down = self.nodes.iter().filter(|(node, report)| match report {
            Some(report) => report.status == HealthStatus::Fail,
            None => !self.is_behind_broken_link(node),
        });
        down.map(|(node, _)| node.clone()).collect()
    }

    /// A single node that is down is reported as such, even in a forest of one or two.
    fn has_lost_majority(&self) -> bool {
        let down = self.down_nodes().len();
        down > 1 && down * 2 >= self.nodes.len()
    }

    fn stream_health(&self) -> Option<&StreamHealthReport> {
        StreamHealthReport::select(self.reports()).map(|(_, health)| health)
    }

    fn is_consequence(&self, reason: &ReceivedReasonCode) -> bool {
        let mut consequences = CONSEQUENCES_OF_AN_OUTAGE
            .iter()
            .chain(&CONSEQUENCES_FOR_DATA)
            .chain(&StreamProblem::NOT_RUNNING_REASONS);
        consequences.any(|other| reason.known() == Some(*other)) && !self.down_nodes().is_empty()
    }

    /// Returns whether [`Self::problems`] would list `problem` if it still existed. Otherwise its absence is no recovery.
    pub(super) fn would_show(&self, problem: &ForestProblem) -> bool {
        let reason = problem.reason.known();
        let concerns_streams = StreamHealthReport::REASONS.iter().any(|(other, _)| reason == Some(*other));
        let are_streams_known =
            self.stream_health().is_some_and(|health| health.completeness != InventoryCompleteness::Unknown);
        match reason {
            _ if self.has_lost_majority() => false,
            // The node at the other end may be a sender too, and would report again what only it can see.
            _ if self.nodes.keys().any(|node| self.is_behind_broken_link(node)) => false,
            Some(Reason::QuorumLost) => self.reports().any(|report| report.leader.is_some()),
            _ if self.is_consequence(&problem.reason) || concerns_streams && !are_streams_known => false,
            _ => self.down_nodes().iter().all(|node| !problem.nodes.contains(node)),
        }
    }

    /// Returns the problems by id. An id is `node_down/NODE`, `share`, or else a reason code.
    pub(super) fn problems(&self) -> BTreeMap<String, ForestProblem> {
        let down = self.down_nodes();
        let observations: Vec<_> =
            self.nodes.iter().map(|(node, report)| (node.as_str(), report.as_ref().into())).collect();
        let headline = forest_headline(&observations);
        if self.has_lost_majority() {
            let message = format!("{} are down or do not respond", down.join(", "));
            let mut problem = self.describe(Reason::QuorumLost, down, message);
            problem.remedy = format!("run `morpheus doctor {}`, and {}", self.name, problem.remedy);
            return [(Reason::QuorumLost.to_string(), problem)].into();
        }
        let mut problems = BTreeMap::new();
        for node in &down {
            let mut checks = self.nodes[node].iter().flat_map(|report| report.checks.iter());
            let mut problem = match checks.find(|(_, check)| check.status == HealthStatus::Fail) {
                Some((_, check)) => self.describe_check(node, check),
                None => self.describe(
                    Reason::AgentUnreachable,
                    vec![node.clone()],
                    format!("{node} does not respond"),
                ),
            };
            problem.message =
                format!("{}\n{}; {}", problem.message, headline.node_summary(), headline.streams);
            problems.insert(format!("node_down/{node}"), problem);
        }
        let streams = self.stream_health().into_iter().flat_map(|health| &health.problems);
        let streams = streams.filter(|problem| !problem.is_notice()).map(|problem| ForestProblem {
            reason: problem.reason.clone(),
            nodes: problem.nodes.clone(),
            message: problem.describe_with_nodes(),
            remedy: problem.remedy(&self.name, false).next,
        });
        let of_forest =
            streams.chain(self.job_problems()).map(|problem| (problem.reason.to_string(), problem));
        let working = self.reports().filter(|report| report.status != HealthStatus::Fail);
        for (id, problem) in of_forest.chain(working.flat_map(|report| self.check_problems(report))) {
            if !self.is_consequence(&problem.reason) {
                let nodes = &mut problems.entry(id).or_insert_with(|| problem.clone()).nodes;
                nodes.extend(problem.nodes);
                nodes.sort();
                nodes.dedup();
            }
        }
        problems
    }

    fn check_problems(&self, report: &HealthReport) -> Vec<(String, ForestProblem)> {
        let has_share = report.checks[HealthCheckName::ShareMounted].status == HealthStatus::Pass;
        let problems = report.checks.iter().into_iter().filter_map(|(name, check)| {
            let reason = check.reason.as_ref()?;
            let id = match name {
                // Running NimsForest without an AI service is a choice.
                _ if check.has_reason(Reason::NimsforestNoKey) => return None,
                HealthCheckName::RegistryEntry if !has_share => return None,
                // One outage of the share goes through several reasons.
                HealthCheckName::ShareMounted => "share".to_owned(),
                _ => reason.to_string(),
            };
            Some((id, self.describe_check(report.node_id.as_str(), check)))
        });
        problems.collect()
    }

    /// Returns the problems of backups, verifications and commands.
    fn job_problems(&self) -> impl Iterator<Item = ForestProblem> {
        let backups = || self.reports().filter_map(|report| report.backup.as_ref());
        let newest = backups().min_by_key(|backup| backup.last_good_age_seconds.unwrap_or(u64::MAX));
        let overdue = newest
            .filter(|backup| backup.overdue)
            .map(|_| "there has been no good backup for two intervals".to_owned());
        let lost = backups()
            .find_map(|backup| Some(format!("the backup of {} has disappeared", backup.lost.as_ref()?)));
        let unverified = ScheduledVerificationReport::newest(self.reports())
            .and_then(ScheduledVerificationReport::describe_error);
        let interrupted = self
            .has_interrupted_operation
            .then(|| "a command that changes the forest was interrupted".to_owned());
        let messages = [
            (Reason::BackupOverdue, overdue),
            (Reason::BackupLost, lost),
            (Reason::ScheduledVerificationFailed, unverified),
            (Reason::OperationInterrupted, interrupted),
        ];
        messages.into_iter().filter_map(|(reason, message)| Some(self.describe(reason, Vec::new(), message?)))
    }

    fn describe_check(&self, node: &str, check: &ReportedHealthCheckResult) -> ForestProblem {
        let reason = check.reason.as_ref().and_then(ReceivedReasonCode::known).unwrap_or(Reason::NotHealthy);
        let remedy = format!("; {}", fill_placeholder(reason.remedy(), "FOREST", &self.name));
        self.describe(
            reason,
            vec![node.to_owned()],
            format!("{node}: {}", check.output.trim_end_matches(&remedy)),
        )
    }

    fn describe(&self, reason: Reason, nodes: Vec<String>, message: String) -> ForestProblem {
        let mut remedy = fill_placeholder(reason.remedy(), "FOREST", &self.name);
        if let [node] = &nodes[..] {
            remedy = fill_placeholder(&remedy, "NODE", node);
        }
        ForestProblem { reason: reason.into(), nodes, message, remedy }
    }
}
