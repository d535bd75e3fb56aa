//! Separates causes from consequences. When a node dies, every other node and every stream reports something, and all of
//! that is one problem.

use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::sanitize;

use super::certificates::ACME_REASONS;
use super::problem::add_names;
use super::{ForestState, Problem, ProblemSubject};
use crate::streams::StreamProblem;

/// The reasons that a node reports about a peer that it has lost. If that peer works, this is the cause of the rest.
const LOST_LINKS: [Reason; 2] = [Reason::PeerUnreachable, Reason::PeerNoRoute];

/// The faults that cut a working node off from its peers.
const ISOLATION_CAUSES: [Reason; 7] = [
    Reason::PathMtu,
    Reason::TunnelUnavailable,
    Reason::TunnelNoHandshake,
    Reason::FirewallBlockedByOther,
    Reason::FirewallFailed,
    Reason::ClockSkew,
    Reason::PeerSourceMismatch,
];

/// The other reasons that working nodes report while others are down or cut off, besides replicas that do not run.
const CONSEQUENCES_OF_AN_OUTAGE: [Reason; 13] = [
    Reason::MemberNotCurrent,
    Reason::JetstreamNoLeader,
    Reason::JetstreamApiUnreachable,
    Reason::QuorumLost,
    Reason::WitnessDown,
    Reason::WaitsForFounder,
    Reason::ShareHostUnreachable,
    Reason::StreamUnreadable,
    Reason::ConsumerMissing,
    Reason::NimsforestUnderReplicated,
    Reason::NimsforestNoFailover,
    Reason::NimsforestNotReady,
    Reason::NimsforestStalled,
];

/// The reasons, besides the transient ones, with which a node is reported while its large transfers stall.
const STALLED_TRANSFERS: [Reason; 7] = [
    Reason::AgentUnreachable,
    Reason::QuorumLost,
    Reason::ShareHung,
    Reason::ShareUnreachable,
    Reason::RegistryHung,
    Reason::RegistryUnreachable,
    Reason::ServerSlow,
];

/// The position of a problem in a chain of causes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    Root,
    LostLink,
    Consequence,
}

fn is_any_of(problem: &Problem, reasons: &[Reason]) -> bool {
    reasons.iter().any(|reason| problem.has_reason(*reason))
}

fn depth(problem: &Problem) -> Depth {
    if problem.subject == ProblemSubject::Forest {
        Depth::Root
    } else if is_any_of(problem, &LOST_LINKS) {
        Depth::LostLink
    } else if is_any_of(problem, &CONSEQUENCES_OF_AN_OUTAGE)
        || is_any_of(problem, &StreamProblem::NOT_RUNNING_REASONS)
    {
        Depth::Consequence
    } else {
        Depth::Root
    }
}

/// Returns the causes among `found`, with the rest as their symptoms.
pub(super) fn group(state: &ForestState<'_>, mut found: Vec<Problem>) -> Vec<Problem> {
    // A node that is down because of another one explains its peers' reports too, so it comes before them.
    found.sort_by_key(|problem| (depth(problem) != Depth::Root, !is_outage(state, problem), depth(problem)));
    let mut causes: Vec<Problem> = Vec::new();
    for problem in found {
        if let Some(index) = find_cause(state, &causes, &problem) {
            let cause = &mut causes[index];
            // Streams that have stopped must not hide behind a warning.
            if problem.status > cause.status {
                cause.status = problem.status;
                cause.effect.clone_from(&problem.message);
            }
            cause.explain(problem);
        } else if let Some(same) = causes.iter_mut().find(|other| is_same_cause(other, &problem)) {
            // A clock or a link is blamed by comparison with all nodes, not by the peers that report it.
            if !is_any_of(same, &[Reason::ClockSkew, Reason::PathMtu]) {
                add_names(&mut same.nodes, &problem.nodes);
            }
            add_names(&mut same.suspects, &problem.suspects);
            same.since = same.since.into_iter().chain(problem.since).min();
            same.status = same.status.max(problem.status);
            same.explain(problem);
        } else {
            causes.push(problem);
        }
    }

    for link in causes.iter_mut().filter(|cause| depth(cause) == Depth::LostLink) {
        name_unknown_firewalls(state, link);
    }
    causes
}

/// Adds the firewalls that may be the cause of a lost `link` to its message.
fn name_unknown_firewalls(state: &ForestState<'_>, link: &mut Problem) {
    for report in state.reports() {
        let node = report.node_id.as_str();
        if let Some(rules) = &report.unknown_firewall
            && link.suspects.iter().any(|suspect| suspect == node)
        {
            link.message +=
                &format!("; it is unknown whether {} on {node} admits its peers", sanitize::line(rules));
        }
    }
}

fn is_same_cause(first: &Problem, second: &Problem) -> bool {
    match second.subject {
        // The message and the remedy of one node that is down would not be true for another.
        ProblemSubject::Node => first.message == second.message && first.remedy == second.remedy,
        ProblemSubject::NodeCheck if is_any_of(second, &ACME_REASONS) => {
            first.reason == second.reason && first.remedy == second.remedy
        }
        ProblemSubject::NodeCheck | ProblemSubject::Share => {
            first.reason == second.reason
                && (first.subject != ProblemSubject::Node || first.nodes == second.nodes)
                || depth(first) == Depth::LostLink && depth(second) == Depth::LostLink
        }
        _ => false,
    }
}

fn is_outage(state: &ForestState<'_>, problem: &Problem) -> bool {
    problem.status == HealthStatus::Fail
        && problem.subject != ProblemSubject::Streams
        && state.nodes.iter().any(|node| problem.concerns(node.name) && state.is_down(node))
}

/// Returns the index of the one of `causes` that explains `problem`.
fn find_cause(state: &ForestState<'_>, causes: &[Problem], problem: &Problem) -> Option<usize> {
    let explains_directly = |cause: &Problem| match cause.reason.known() {
        Some(Reason::NotAdmitted) => {
            let is_on_same_node = matches!(&problem.nodes[..], [node] if cause.concerns(node));
            is_on_same_node && problem.subject != ProblemSubject::Streams
        }
        Some(Reason::TunnelUnavailable) => {
            depth(problem) != Depth::Root && problem.nodes.iter().any(|node| cause.concerns(node))
        }
        Some(Reason::PathMtu) => {
            let are_behind_link = |nodes: &[String]| nodes.iter().all(|node| cause.concerns(node));
            if depth(problem) == Depth::Root {
                let has_stalled = problem.is_transient() || is_any_of(problem, &STALLED_TRANSFERS);
                has_stalled && are_behind_link(&problem.nodes) || problem.has_reason(Reason::ClientUrlFailed)
            } else {
                are_behind_link(&problem.suspects)
                    || !problem.nodes.is_empty() && are_behind_link(&problem.nodes)
            }
        }
        // A server with a full store gives up its leaders.
        Some(Reason::StoreFull) => {
            problem.has_reason(Reason::StreamLeaderless) && problem.suspects.is_empty()
        }
        _ => false,
    };
    if let Some(index) = causes.iter().position(explains_directly) {
        return Some(index);
    }
    if depth(problem) == Depth::Root {
        return None;
    }

    let is_partition =
        |cause: &Problem| depth(cause) == Depth::LostLink && depth(problem) == Depth::Consequence;
    let any_outage = || causes.iter().position(|cause| is_outage(state, cause) || is_partition(cause));
    let cause_on = |suspect: &String| {
        let impairs = |cause: &Problem| {
            let takes_out = is_outage(state, cause)
                || is_any_of(cause, &ISOLATION_CAUSES)
                // The agent serves the built-in share, even where the server needs no agent.
                || cause.subject == ProblemSubject::Node && problem.has_reason(Reason::ShareHostUnreachable);
            takes_out && cause.concerns(suspect) || is_partition(cause) && cause.suspects.contains(suspect)
        };
        let is_down = state.nodes.iter().any(|node| node.name == suspect && state.is_down(node));
        match causes.iter().position(impairs) {
            None if is_down => any_outage(),
            index => index,
        }
    };

    // If a working node is among the suspects, the problem would outlast the outage.
    let of_suspects: Vec<_> = problem.suspects.iter().map(cause_on).collect::<Option<_>>()?;
    of_suspects.first().copied().or_else(any_outage)
}
