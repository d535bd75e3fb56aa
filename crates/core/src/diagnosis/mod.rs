//! Turns the desired and the observed state of a forest into a list of problems. The module does no I/O, and only
//! `ForestState::new` reads the clock.
//!
//! ```text
//!   ForestState ──► everything that is wrong ──► causes with their symptoms ──► remedies that can run now
//!                   nodes, checks, streams,      causes.rs                      waiting.rs, feasibility.rs
//!                   operations, upkeep
//! ```
//!
//! `status`, `doctor`, `stream list`, the status page, the notifications and a metric all render the result of
//! [`diagnose`]. They differ only in how much they have observed.

mod causes;
mod certificates;
mod checks;
mod feasibility;
mod inboxes;
mod liveness;
mod lost_quorum;
pub mod node_hosts;
mod nodes;
mod operations;
mod outage;
mod overridden_limits;
mod path_mtu;
mod problem;
mod quorum;
mod reach;
mod remedy;
mod state;
mod streams;
pub mod suggested_command;
mod tunnel;
mod upkeep;
mod waiting;

use std::cmp::Reverse;
use std::time::Duration;

pub use checks::{describe_cause, describe_fault};
pub use liveness::{NodeLiveness, NodeObservation};
pub use lost_quorum::LostQuorum;
pub use operations::describe_operation;
pub use problem::{Problem, ProblemSubject, Symptom};
pub use reach::ForestReach;
pub use remedy::{Remedy, RemedyAction, RemedyCommand};
pub use state::{ForestState, MachineState, NodeState};

use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;

use self::outage::{ALL_STREAMS_AVAILABLE, predates_growth, reflects_outages, summarize_streams};
use crate::health::{HealthCheckName, HealthReport};
use crate::streams::{StreamProblem, format_count};

/// Time that the forest may need to show the outcome of a recent event. It covers an election, and the grace period of a
/// consumer.
const RECENT_EVENT_SETTLING_TIME: Duration = Duration::from_secs(35);
/// Time in which even an idle agent repeats its checks.
const RECHECK_TIME: Duration = Duration::from_secs(6);
/// Age in seconds from which a problem is no longer a recent event.
const LASTING_PROBLEM_SECONDS: u64 = 45;

/// The problems of a forest, with a summary of its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// `pass` without problems, `fail` if the forest has no quorum or no node reports, and otherwise `warn`. The
    /// [problems of applications](StreamProblem::WORKLOAD_REASONS) do not count.
    pub status: HealthStatus,
    /// The problems, in the order in which to cure them.
    pub problems: Vec<Problem>,
    /// The states that would be problems if no running command accounted for them.
    pub expected: Vec<Problem>,
    /// Advice that requires no action.
    pub notices: Vec<Problem>,
    /// A summary such as `2 of 3 nodes up`.
    pub node_summary: String,
    /// A summary such as `all streams available`. It names no stream.
    pub stream_summary: String,
    /// Whether no problem of the forest was found, but some stream or consumer is not known to work.
    pub is_inconclusive: bool,
    /// The time for which it is worth observing the forest again, because the result may change by itself.
    pub settling_time: Duration,
    /// Number of streams that are offline while a command is running.
    streams_offline_during_command: u64,
}

impl Diagnosis {
    /// Returns one line, such as `2 of 3 nodes up; all streams available`.
    #[must_use]
    pub fn headline(&self) -> String {
        format!("{}; {}", self.node_summary, self.stream_summary)
    }

    /// Makes an inconclusive result or an expected outage of streams a problem, for a command whose success must mean that
    /// `forest` works.
    #[must_use]
    pub fn require_certainty(mut self, forest: &str) -> Self {
        let problem = |reason: Reason, message: &str, effect: &str, next: &str| {
            Problem::new(ProblemSubject::Streams, reason, message, effect, Remedy::manual(forest, next))
        };
        if self.problems.iter().all(Problem::is_of_workload) && self.streams_offline_during_command > 0 {
            let streams = format_count(self.streams_offline_during_command, "stream");
            self.problems.push(problem(
                Reason::StreamOffline,
                &format!("{streams} offline while a command is running"),
                "an offline stream accepts and delivers no messages",
                "let the command continue, and run `morpheus status FOREST --wait`",
            ));
        } else if self.is_inconclusive {
            let reason = Reason::StateUnknown;
            let message = "not all streams and consumers are known to work";
            self.problems.push(problem(reason, message, "not known yet", reason.remedy()));
        }
        if !self.problems.iter().all(Problem::is_of_workload) {
            self.status = self.status.max(HealthStatus::Warn);
        }
        self
    }

    /// Returns the most urgent problem whose cause is on `node`. The symptoms that the node reports do not count.
    #[must_use]
    pub fn problem_of(&self, node: &str) -> Option<&Problem> {
        let of_nodes = |problem: &&Problem| problem.subject != ProblemSubject::Streams;
        self.problems.iter().chain(&self.expected).filter(of_nodes).find(|problem| problem.concerns(node))
    }
}

/// Returns the problems of the forest in `state`. Each cause is one problem with one remedy.
#[must_use]
pub fn diagnose(state: &ForestState<'_>) -> Diagnosis {
    let low_disks = StreamProblem::of_low_disks(state.reports());
    let of_streams = state.streams.iter().flat_map(|health| &health.problems).chain(&low_disks);
    let (mut notices, of_streams): (Vec<_>, Vec<_>) = of_streams
        .map(|problem| stream_problem(state, problem))
        .partition(|problem| problem.status == HealthStatus::Pass);
    notices.extend(checks::find_exits(state));

    // Of two problems with one reason, the earlier one supplies the wording.
    let found = match &state.halt {
        Some(halt) => vec![halt.clone()],
        None => [
            upkeep::find_clock_skew(state),
            Vec::from_iter(path_mtu::find(state)),
            nodes::find(state),
            of_streams,
            tunnel::find(state),
            checks::find(state),
            operations::find(state),
            upkeep::find(state),
            Vec::from_iter(inboxes::find(state)),
            state.other_problems.clone(),
        ]
        .concat(),
    };

    let operations::SeparatedProblems { mut expected, others: mut problems } =
        operations::separate_expected(state, causes::group(state, found));
    for problem in &mut problems {
        waiting::adjust(state, problem);
        feasibility::adjust(state, problem);
    }
    problems.sort_by_key(|problem| (urgency(state, problem), Reverse(problem.status)));
    for problem in problems.iter_mut().chain(&mut expected).chain(&mut notices) {
        problem.hosts.clone_from(&state.hosts);
    }

    let are_streams_known = match state.streams {
        Some(health) => {
            // The inventory can be the first to miss a node that has just died, and the last to miss one that is back.
            let down = state.nodes.iter().filter(|node| state.is_down(node)).count() as u64;
            // Just after a growth, only one inventory may have shown that replicas are missing.
            let may_lack_replicas = health.unconfirmed.contains(&Reason::StreamUnderReplicated.into());
            reflects_outages(state, health)
                && health.unread_nodes <= down
                && !predates_growth(state, health)
                && !may_lack_replicas
                && !health.settling
        }
        None => state.reports().all(|report| report.jetstream.is_none()),
    };

    // A running command accounts for an outage, which is then missing from the problems.
    let during_command = if state.is_command_running { state.streams } else { None };
    let stream_summary = summarize_streams(state);
    let has_outage =
        !state.has_quorum() || during_command.is_some() && stream_summary != ALL_STREAMS_AVAILABLE;

    let is_forest_sound = problems.iter().all(Problem::is_of_workload);
    let status = if !state.has_quorum() || state.reports().next().is_none() {
        HealthStatus::Fail
    } else if is_forest_sound {
        HealthStatus::Pass
    } else {
        HealthStatus::Warn
    };

    Diagnosis {
        status,
        settling_time: settling_time(state, &problems, are_streams_known),
        node_summary: summarize_nodes(state),
        stream_summary,
        is_inconclusive: is_forest_sound && (!are_streams_known || has_outage),
        streams_offline_during_command: during_command.map_or(0, |health| health.streams_offline),
        problems,
        expected,
        notices,
    }
}

fn stream_problem(state: &ForestState<'_>, problem: &StreamProblem) -> Problem {
    // Clients choose the names of streams, which must not be displayed as commands.
    let message = problem.describe().replace('`', "'");

    let mut remedy = overridden_limits::remedy(state, problem)
        .unwrap_or_else(|| problem.remedy(state.forest, state.needs_machine()));
    let is_partial = match remedy.action() {
        Some(RemedyAction::Restore { streams, .. }) => problem.count > streams.len() as u64,
        _ => problem.count > 1 && remedy.command.iter().all(|command| command.precondition.is_some()),
    };
    if is_partial {
        remedy = remedy.followed_by("; then check again, because each of them may need a step of its own");
    }

    // The message has room for only the first names.
    let others = problem.names.iter().skip(streams::MAX_DESCRIBED_NAMES);
    let others = others.map(|name| sanitize::line(&format!("{name} is affected too")).replace('`', "'"));
    let to_symptom = |message| Symptom { reason: problem.reason.clone(), nodes: Vec::new(), message };

    Problem {
        symptoms: others.map(to_symptom).collect(),
        status: problem.status,
        nodes: problem.nodes.clone(),
        suspects: problem.nodes.clone(),
        since: problem.since,
        ..Problem::new(ProblemSubject::Streams, problem.reason.clone(), &message, problem.effect(), remedy)
    }
}

/// The order of the problems. Each kind would stop the remedies of those after it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    Share,
    Quorum,
    Node,
    Fork,
    FailedGate,
    Operation,
    Other,
    Workload,
}

fn urgency(state: &ForestState<'_>, problem: &Problem) -> Urgency {
    let is_doubtful_share = problem.subject == ProblemSubject::Share && state.is_view_doubtful;
    let is_share_outage = state.share_outage().is_some_and(|reason| problem.has_reason(reason));

    if is_doubtful_share || is_share_outage {
        Urgency::Share
    } else if problem.has_reason(Reason::QuorumLost) {
        Urgency::Quorum
    } else if problem.subject == ProblemSubject::Node {
        Urgency::Node
    } else if problem.has_reason(Reason::DocumentForked) {
        Urgency::Fork
    } else if problem.has_reason(Reason::GateFailed) {
        Urgency::FailedGate
    } else if problem.subject == ProblemSubject::Operation {
        Urgency::Operation
    } else if problem.is_of_workload() {
        Urgency::Workload
    } else {
        Urgency::Other
    }
}

fn settling_time(state: &ForestState<'_>, problems: &[Problem], are_streams_known: bool) -> Duration {
    let is_lasting =
        |problem: &Problem| problem.age_seconds(state.now).is_some_and(|age| age >= LASTING_PROBLEM_SECONDS);
    let is_outcome_open = if state.has_quorum() {
        !are_streams_known
    } else {
        let has_unread_nodes = state.lost_quorum.as_ref().is_some_and(|lost| !lost.unread.is_empty());
        // The survivors name a leader and list their routes for some seconds after the others have died.
        has_unread_nodes || state.reports().any(|report| report.leader.is_some())
    };

    // A partition keeps the streams unknown for as long as it lasts.
    let of_forest = || problems.iter().filter(|problem| !problem.is_of_workload());
    let has_lasting_cause = of_forest().next().is_some()
        && of_forest().all(|problem| is_lasting(problem) && !problem.symptoms.is_empty());
    let transient = || problems.iter().filter(|problem| problem.is_transient());
    if state.halt.is_some() || state.is_command_running {
        Duration::ZERO
    } else if is_outcome_open && !has_lasting_cause || !transient().all(is_lasting) {
        RECENT_EVENT_SETTLING_TIME
    } else if transient().next().is_some() || state.reports().any(may_be_outdated) {
        RECHECK_TIME
    } else {
        Duration::ZERO
    }
}

/// An agent notices only at its next check that the share is back, and a node that was frozen has only stale results.
fn may_be_outdated(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::RegistryEntry].status != HealthStatus::Pass
        || report.checks.iter().into_iter().any(|(_, check)| check.has_reason(Reason::Stale))
}

fn summarize_nodes(state: &ForestState<'_>) -> String {
    let is_verified = |node: &&NodeState<'_>| !matches!(node.observation, NodeObservation::Unverified);
    let verified = || state.nodes.iter().filter(is_verified);
    let up = verified().filter(|node| !state.is_down(node)).count();
    let certainty = if verified().count() == state.nodes.len() { "" } else { "known to be " };
    format!("{up} of {} {certainty}up", format_count(state.nodes.len() as u64, "node"))
}
