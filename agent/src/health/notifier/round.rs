//! Decides which node sends, which problems it reports, and which it may call resolved. It does no I/O.

use std::collections::BTreeMap;

use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;
use forest_core::diagnosis::suggested_command::adapt_commands;
use forest_core::diagnosis::{
    Diagnosis, ForestReach, ForestState, Problem, ProblemSubject, Remedy, diagnose,
};
use forest_core::health::{ForestProblem, HealthCheckName, NimsforestExitReport};
use forest_core::streams::{InventoryCompleteness, StreamHealthReport, StreamProblem};

/// Seconds that an agent needs after a start or a reload to find the problems of its checks and its backups again.
const REDISCOVERY_SECONDS: u64 = 75;
const NODE_ID_PREFIX: &str = "node_down/";
/// The problems that are notified for each object, so that one neglected application cannot hide the next.
const REASONS_BY_OBJECT: [Reason; 4] =
    [Reason::LimitReached, Reason::ConsumerStuck, Reason::JobsFailed, Reason::StreamCopyStuck];

/// The forest as the notifier sees it in one round.
pub(super) struct NotifierRound<'a> {
    pub(super) state: ForestState<'a>,
    diagnosis: Diagnosis,
    /// Whether a node responds to another one, although not to this one.
    has_broken_link: bool,
}

impl<'a> NotifierRound<'a> {
    pub(super) fn new(mut state: ForestState<'a>) -> Self {
        // A node that responds to another one is not down. Without it, the broken link remains as the problem.
        let others = state.reports().filter_map(|report| report.notifications.as_ref());
        let responding: Vec<_> =
            others.flat_map(|other| &other.responding_nodes).map(String::as_str).collect();
        let count = state.nodes.len();
        state.nodes.retain(|node| node.observation.report().is_some() || !responding.contains(&node.name));
        Self { diagnosis: diagnose(&state), has_broken_link: state.nodes.len() < count, state }
    }

    /// Returns the node that sends the notifications.
    pub(super) fn sender(&self) -> Option<&str> {
        let candidates = self.state.reports().filter_map(|report| {
            Some((report.notifications.as_ref()?.last_error.is_some(), report.node_id.as_str()))
        });
        candidates.min().map(|(_, node)| node)
    }

    /// Returns whether JetStream works, whatever problems single nodes or applications have.
    pub(super) fn is_serving(&self) -> bool {
        self.state.has_quorum() && self.state.reports().any(|report| report.leader.is_some())
    }

    /// Returns whether the forest has another engine, or a NimsForest that runs with all of its forest.yaml.
    pub(super) fn is_application_operational(&self) -> bool {
        let has_nimsforest = self.state.reports().any(|report| report.nimsforest_events.is_some());
        let mut starts = self.state.reports().filter_map(|report| report.nimsforest_start.as_ref());
        !has_nimsforest || starts.any(|start| start.error.is_none())
    }

    /// Includes the states that a command accounts for, because the ledger reports those if they last for minutes.
    fn all_problems(&self) -> impl Iterator<Item = &Problem> {
        let expected =
            self.diagnosis.expected.iter().filter(|problem| problem.subject == ProblemSubject::Node);
        let of_members =
            |problem: &&Problem| !problem.nodes.iter().any(|node| self.state.is_in_transition(node));
        self.diagnosis.problems.iter().chain(expected.filter(of_members))
    }

    /// Returns the problems by id. An id is `node_down/NODE`, `share`, `REASON/OBJECT`, or else a reason code.
    pub(super) fn problems(&self) -> BTreeMap<String, ForestProblem> {
        // Running NimsForest without an AI service is a choice, and a failed request is repeated anyway.
        let is_news = |problem: &&Problem| {
            !problem.has_reason(Reason::NimsforestNoKey)
                && !problem.has_reason(Reason::NotificationFailed)
                && !problem.awaits_first_certificate(self.state.now)
        };
        let mut by_id = BTreeMap::new();
        for problem in self.all_problems().filter(is_news) {
            if let Some(shared) = self.problem_by_object(problem.reason.known()) {
                by_id.extend(self.split_by_object(shared));
                continue;
            }

            let ids = match problem.subject {
                ProblemSubject::Node => {
                    problem.nodes.iter().map(|node| format!("{NODE_ID_PREFIX}{node}")).collect()
                }
                // One outage of the share, or of the place for backups, goes through several reasons.
                ProblemSubject::Share => vec!["share".to_owned()],
                ProblemSubject::Backups if !problem.has_reason(Reason::BackupLost) => {
                    vec![Reason::BackupOverdue.to_string()]
                }
                _ => vec![problem.reason.to_string()],
            };
            for id in ids {
                by_id.entry(id).or_insert_with(|| ForestProblem {
                    reason: problem.reason.clone(),
                    nodes: problem.nodes.clone(),
                    message: format!("{}\nEffect: {}", problem.describe(), problem.effect),
                    remedy: problem.remedy.next.clone(),
                });
            }
        }

        let reach = ForestReach::of(&self.state);
        for ForestProblem { remedy, .. } in by_id.values_mut() {
            *remedy =
                adapt_commands(remedy, |command| reach.adapt_nats_command(command.line, self.state.forest));
        }
        by_id
    }

    /// Returns the recent exits of NimsForest by id, which is `nimsforest_exited/NODE/TIME`.
    pub(super) fn exits(&self) -> BTreeMap<String, ForestProblem> {
        let reason = Reason::NimsforestExited;
        let events = self.state.reports().flat_map(|report| &report.nimsforest_events);
        let to_notification = |exit: &NimsforestExitReport| {
            let problem = ForestProblem {
                reason: reason.into(),
                nodes: vec![exit.node.clone()],
                message: exit.describe(),
                remedy: Remedy::manual(self.state.forest, reason.remedy()).next,
            };
            (format!("{reason}/{}/{}", exit.node, exit.time), problem)
        };
        events.flat_map(|events| &events.exits).map(to_notification).collect()
    }

    /// Returns the problem of the streams that has `reason`, if that is one of [`REASONS_BY_OBJECT`].
    fn problem_by_object(&self, reason: Option<Reason>) -> Option<&StreamProblem> {
        if !REASONS_BY_OBJECT.contains(&reason?) {
            return None;
        }
        self.state.streams?.problems.iter().find(|problem| problem.reason.known() == reason)
    }

    /// Returns a problem for each object that `shared` names. If it has more objects than names, it is returned as a whole too.
    fn split_by_object(&self, shared: &StreamProblem) -> BTreeMap<String, ForestProblem> {
        let forest = self.state.forest;
        let to_notification = |problem: &StreamProblem, remedy: String| {
            // Clients choose the names, which must not be displayed as commands.
            let description = sanitize::line(&problem.describe()).replace('`', "'");
            ForestProblem {
                reason: problem.reason.clone(),
                nodes: Vec::new(),
                message: format!("{description}\nEffect: {}", problem.effect()),
                remedy,
            }
        };
        let general_advice = shared.reason.known().map(Reason::remedy).unwrap_or_default();
        let general_remedy = Remedy::manual(forest, general_advice).next;

        let mut by_id = BTreeMap::new();
        for (index, name) in shared.names.iter().enumerate() {
            let single = StreamProblem { count: 1, names: vec![name.clone()], ..shared.clone() };
            // The detail and the facts are those of the first object.
            let notification = if index == 0 {
                to_notification(&single, single.remedy(forest, false).next)
            } else {
                to_notification(&StreamProblem { detail: None, ..single }, general_remedy.clone())
            };
            by_id.insert(format!("{}/{}", shared.reason, sanitize::line(name)), notification);
        }

        if lacks_names(shared) {
            by_id.insert(shared.reason.to_string(), to_notification(shared, general_remedy));
        }
        by_id
    }

    /// Returns whether [`Self::problems`] would list `problem` if it still existed. Otherwise its absence is no recovery.
    pub(super) fn would_show(&self, id: &str, problem: &ForestProblem) -> bool {
        let Self { state, diagnosis, has_broken_link } = self;
        // The state of the events moves with NimsForest, so it does not matter which node has reported the problem.
        if problem.reason.known().is_some_and(Reason::holds_events_back) {
            let mut counting = state
                .reports()
                .filter(|report| report.checks[HealthCheckName::EngineProcess].status != HealthStatus::Fail);
            return counting
                .any(|report| report.nimsforest_events.as_ref().is_some_and(|it| it.waiting.is_some()));
        }

        let is_unobserved = state.nodes.iter().any(|node| {
            let has_no_report = node.observation.report().is_none() || state.is_down(node);
            has_no_report
                && problem.nodes.iter().any(|name| name == node.name)
                && id != Reason::QuorumLost.code()
        });
        // The node at the other end of a broken link may be a sender too, and would report again what only it can see.
        if *has_broken_link || is_unobserved || !self.is_serving() {
            return false;
        }
        if id.starts_with(NODE_ID_PREFIX) || id == Reason::QuorumLost.code() {
            return true;
        }
        // The object may only have been pushed off the end of the list.
        if self.problem_by_object(problem.reason.known()).is_some_and(lacks_names) {
            return false;
        }

        // The further objects of a problem are listed as symptoms with its own reason.
        let others = diagnosis.problems.iter().filter(|other| {
            other.reason != problem.reason || self.problem_by_object(other.reason.known()).is_none()
        });
        let mut symptoms = others.flat_map(|other| &other.symptoms);
        let concerns_streams =
            StreamHealthReport::REASONS.iter().any(|(other, _)| problem.reason.known() == Some(*other));
        let is_gone_from_streams = state.streams.is_some_and(|health| {
            health.completeness != InventoryCompleteness::Unknown
                && !health.unconfirmed.contains(&problem.reason)
        });
        let has_had_time = state.reports().all(|report| report.uptime_seconds >= REDISCOVERY_SECONDS);

        // After a start, streams have yet to be loaded and clients to return.
        if problem.reason.known() == Some(Reason::LimitReached) {
            let object = id.split_once('/').map_or(id, |(_, object)| object);
            if !has_had_time || state.streams.is_some_and(|health| health.may_hide_limit_of(object)) {
                return false;
            }
        }

        !state.is_command_running
            && symptoms.all(|symptom| symptom.reason != problem.reason)
            && if concerns_streams { is_gone_from_streams } else { has_had_time }
    }
}

fn lacks_names(problem: &StreamProblem) -> bool {
    problem.count > problem.names.len() as u64
}

#[cfg(test)]
mod tests {
    use forest_core::health::{HealthReport, NimsforestEventsReport, NimsforestStartResult};
    use forest_core::streams::RemedyFacts;

    use super::*;
    use crate::health::forest_state::forest_state;
    use crate::health::report::full_report;
    use crate::health::report::tests::status_with_supplied_certificate;

    /// Returns the health of the streams, as `/health` has it, when the consumers with these `numbers` are stuck.
    fn stuck_consumers(numbers: std::ops::Range<u64>) -> StreamHealthReport {
        let mut problem = StreamProblem {
            reason: Reason::ConsumerStuck.into(),
            status: HealthStatus::Warn,
            count: numbers.end - numbers.start,
            names: numbers.map(|number| format!("JOBS > {number}")).collect(),
            nodes: Vec::new(),
            detail: None,
            since: None,
            facts: RemedyFacts::default(),
        };
        problem.abridge();
        StreamHealthReport {
            completeness: InventoryCompleteness::Complete,
            problems: vec![problem],
            ..StreamHealthReport::default()
        }
    }

    #[test]
    fn each_stuck_consumer_is_notified_and_resolved_by_itself() {
        const ID: &str = "consumer_stuck/JOBS > 20";
        let node_status = status_with_supplied_certificate(80);
        let mut report = full_report(&node_status);
        report.leader = Some("grove-node-1".to_owned());
        let timeline = [19..20, 19..21, 0..21, 0..5].map(stuck_consumers);

        let [before, second, crowded, recovered] = timeline.each_ref().map(|health| {
            let state = forest_state(&node_status, [("grove-node-1", Some(&report))].into_iter());
            NotifierRound::new(ForestState { streams: Some(health), ..state })
        });

        assert!(!before.problems().contains_key(ID));
        let notified = second.problems().remove(ID).unwrap();
        let remedy = &before.problems()["consumer_stuck/JOBS > 19"].remedy;
        assert!(remedy.contains("`nats consumer rm JOBS 19 --no-context --server "), "{remedy}");
        assert!(crowded.problems().contains_key("consumer_stuck") && !crowded.would_show(ID, &notified));
        assert!(!recovered.problems().contains_key(ID) && recovered.would_show(ID, &notified));
    }

    #[test]
    fn outage_is_not_resolved_while_no_node_counts_the_events() {
        let node_status = status_with_supplied_certificate(80);
        let reason = Reason::NimsforestAiUnavailable;
        let problem = ForestProblem {
            reason: reason.into(),
            nodes: Vec::new(),
            message: String::new(),
            remedy: String::new(),
        };
        let would_show = |waiting| {
            let nimsforest_events = Some(NimsforestEventsReport { waiting, ..Default::default() });
            let report = HealthReport { nimsforest_events, ..full_report(&node_status) };
            NotifierRound::new(forest_state(&node_status, [("grove-node-1", Some(&report))].into_iter()))
                .would_show(reason.code(), &problem)
        };

        assert!(would_show(Some(0)) && !would_show(None));
    }

    #[test]
    fn application_is_operational_only_while_a_node_runs_all_of_nimsforest() {
        let node_status = status_with_supplied_certificate(80);
        let is_operational = |nimsforest_events, nimsforest_start| {
            let report = HealthReport { nimsforest_events, nimsforest_start, ..full_report(&node_status) };
            NotifierRound::new(forest_state(&node_status, [("grove-node-1", Some(&report))].into_iter()))
                .is_application_operational()
        };
        let events = || Some(NimsforestEventsReport::default());
        let start = |error: Option<&str>| Some(NimsforestStartResult { error: error.map(str::to_owned) });

        assert!(is_operational(None, None) && is_operational(events(), start(None)));
        assert!(
            !is_operational(events(), None) && !is_operational(events(), start(Some("it keeps exiting")))
        );
    }

    #[test]
    fn expiring_supplied_certificate_is_notified_although_no_command_waits_for_it() {
        let node_status = status_with_supplied_certificate(10);
        let report = full_report(&node_status);

        let round =
            NotifierRound::new(forest_state(&node_status, [("grove-node-1", Some(&report))].into_iter()));

        assert!(round.problems().contains_key("supplied_certificate_expiring"), "{:?}", round.problems());
        assert!(report.is_settled(), "{report:?}");
    }
}
