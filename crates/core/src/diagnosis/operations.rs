//! Finds the changes that were left half done, and tells the states that a change causes from faults.

use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_basics::time::rfc3339;

use super::{ForestState, Problem, ProblemSubject, Remedy, RemedyAction};
use crate::signed_document::{ForestDocument, Member, MemberState, OperationRecord};

fn unfinished_change(reason: Reason, message: &str, remedy: Remedy) -> Problem {
    Problem::new(ProblemSubject::Operation, reason, message, "the change is only partly made", remedy)
}

/// Says who started an unfinished operation, when, and how far it has come.
#[must_use]
pub fn describe_operation(record: &OperationRecord, is_running: bool) -> String {
    let OperationRecord { command, user, started_at, stage, error, .. } = record;
    let state = match error {
        // What follows the first line is advice from that time.
        Some(error) => format!("failed while {stage}: {}", error.lines().next().unwrap_or_default()),
        None if is_running => format!("is {stage}"),
        None => format!("was interrupted while {stage}"),
    };
    sanitize::line(&format!("`{command}`, which {user} started at {}, {state}", rfc3339(*started_at)))
}

fn unfinished<'a>(state: &ForestState<'a>) -> impl Iterator<Item = &'a OperationRecord> {
    state.document.into_iter().flat_map(ForestDocument::unfinished_operations)
}

/// Returns the repair that the planner accepts. Every repair also resumes or cancels all unfinished operations.
pub(super) fn repair(state: &ForestState<'_>) -> Remedy {
    if state.document.is_some_and(|document| !unfinished(state).all(|record| document.vouches_for(record))) {
        let because = ", because an operation was signed before a recovery or by a former operator";
        return state.run(RemedyAction::Cancel).followed_by(because);
    }
    state.run(RemedyAction::Repair {
        accept_data_loss: unfinished(state).any(|record| record.accepts_data_loss),
    })
}

pub(super) fn find(state: &ForestState<'_>) -> Vec<Problem> {
    // Without an operator's key, the operations that account for the members' states cannot be read.
    if state.is_command_running || state.document.is_none_or(ForestDocument::is_sealed) {
        return Vec::new();
    }

    let mut remedy = repair(state);
    if remedy.action() != Some(&RemedyAction::Cancel) {
        remedy = remedy.followed_by(" to resume it");
    }

    let mut interrupted = unfinished(state).map(|record| {
        let message = describe_operation(record, false);
        let problem = unfinished_change(Reason::OperationInterrupted, &message, remedy.clone());
        Problem { since: Some(record.updated_at), ..problem }
    });
    let Some(mut first) = interrupted.next() else {
        return state.members().filter_map(|member| member_problem(state, member)).collect();
    };
    for later in interrupted {
        first.explain(later);
    }
    vec![first]
}

/// Reports a member that is half added or half removed, although no operation is unfinished.
fn member_problem(state: &ForestState<'_>, member: &Member) -> Option<Problem> {
    // Only morpheus advances the states of members, and only where it manages the machines.
    state.provider?;
    let name = member.id.as_str();
    let shrink = state
        .run(RemedyAction::Shrink(name.to_owned()))
        .followed_by("; add --force if its agent no longer runs");
    let (problem, remedy) = match member.state {
        _ if state.departed.contains(&name) => ("has left the forest, but is still a signed member", shrink),
        MemberState::Leaving => ("is to be removed, but no command is removing it", shrink),
        MemberState::Joining => ("has not finished joining", repair(state)),
        MemberState::Active => return None,
    };
    Some(unfinished_change(Reason::MembershipUnfinished, &format!("{name} {problem}"), remedy))
}

/// A forest's problems, divided by whether a running command accounts for them.
pub(super) struct SeparatedProblems {
    pub(super) expected: Vec<Problem>,
    pub(super) others: Vec<Problem>,
}

/// Returns the states that a running command accounts for, and the other `problems`. The states that an interrupted
/// command accounts for become its symptoms.
pub(super) fn separate_expected(state: &ForestState<'_>, problems: Vec<Problem>) -> SeparatedProblems {
    if !state.is_command_running
        && problems.iter().all(|problem| problem.subject != ProblemSubject::Operation)
    {
        return SeparatedProblems { expected: Vec::new(), others: problems };
    }

    let (mut expected, mut others): (Vec<_>, Vec<_>) =
        problems.into_iter().partition(|problem| is_caused_by_change(state, problem));
    if let Some(operation) = others.iter_mut().find(|problem| problem.subject == ProblemSubject::Operation) {
        // The repair fails while a joining or leaving node hangs, or until the loss of its data is accepted.
        let is_repair = |remedy: &Remedy| matches!(remedy.action(), Some(RemedyAction::Repair { .. }));
        let conditional = expected.iter().map(|symptom| &symptom.remedy).find(|remedy| {
            match remedy.action() {
                // A rescue has already given the node up, and needs only to be resumed.
                Some(RemedyAction::ForceRemoval { .. }) => {
                    unfinished(state).all(|record| !record.accepts_data_loss)
                }
                _ => is_repair(remedy) && remedy.command.iter().any(|command| command.precondition.is_some()),
            }
        });
        if let Some(remedy) = conditional
            && is_repair(&operation.remedy)
        {
            operation.remedy = remedy.clone();
        }

        for symptom in expected.drain(..) {
            operation.explain(symptom);
        }
    }
    SeparatedProblems { expected, others }
}

fn is_caused_by_change(state: &ForestState<'_>, problem: &Problem) -> bool {
    // A rolling change takes down one node at a time.
    let has_its_turn = |node: &String| {
        let mut rolling = unfinished(state).flat_map(|record| &record.rolling_nodes);
        state.is_command_running
            && state.down_members().count() <= 1
            && rolling.any(|other| other.as_str() == node)
    };
    let are_nodes_changing =
        || problem.nodes.iter().all(|node| state.is_in_transition(node) || has_its_turn(node));
    match problem.reason.known() {
        Some(Reason::QuorumLost) => problem.nodes.iter().all(has_its_turn),
        Some(Reason::AgentUnreachable | Reason::Removed) => are_nodes_changing(),
        Some(
            Reason::VersionSkew
            | Reason::OrphanedMachine
            | Reason::EngineRestartNeeded
            | Reason::NimsforestSuspended
            | Reason::StreamClosed,
        ) => true,
        _ if problem.subject == ProblemSubject::Node => problem.is_transient() && are_nodes_changing(),
        _ => problem.is_transient(),
    }
}
