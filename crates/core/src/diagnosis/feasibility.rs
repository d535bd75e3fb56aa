//! Fits each remedy to the forest as a whole, so that none is advised that would be refused or could do harm.

use forest_basics::build::link_docs;
use forest_basics::reason::Reason;

use super::operations::repair;
use super::remedy::RemedyImpact;
use super::{ForestState, MachineState, Problem, ProblemSubject, RemedyAction};
use crate::diagnosis::suggested_command::{adapt_commands, equivalent_for_unmanaged_forest};
use crate::nats::quirks::reloads_higher_store_limits;

/// The way out if no node reports. It is no command, because the observer's own network may be at fault.
const TOTAL_LOSS_ADVICE: &str = "; only if all machines are permanently lost, restore a backup as in docs/guides/runbook.md#everything-is-lost";

pub(super) fn adjust(state: &ForestState<'_>, problem: &mut Problem) {
    let repair = repair(state);
    let depends_on_operations = match problem.remedy.action() {
        Some(RemedyAction::Repair { accept_data_loss: false }) => true,
        Some(RemedyAction::Repair { .. } | RemedyAction::Rescue(_)) => {
            repair.action() == Some(&RemedyAction::Cancel)
        }
        _ => false,
    };
    if depends_on_operations && problem.remedy.action() != repair.action() {
        problem.remedy = repair;
    }

    if let Some(instruction) = find_prior_step(state, problem) {
        problem.remedy = state.instruct(&instruction);
    }

    let is_outage = problem.subject == ProblemSubject::Node || problem.has_reason(Reason::QuorumLost);
    if is_outage && may_all_be_lost(state) {
        problem.remedy = problem.remedy.clone().followed_by(&link_docs(TOTAL_LOSS_ADVICE));
    }

    // morpheus resumes and cancels operations even where it has no access to the machines.
    if state.provider.is_none() && !problem.has_reason(Reason::OperationInterrupted) {
        let next = adapt_commands(&problem.remedy.next, |command| {
            equivalent_for_unmanaged_forest(command.line, state.forest)
        });
        if next != problem.remedy.next {
            problem.remedy = state.instruct(&next);
        }
    }
}

/// With a doubtful view, the nodes may be healthy, and the runbook begins by tearing them down.
fn may_all_be_lost(state: &ForestState<'_>) -> bool {
    state.provider.is_some()
        && !state.is_view_doubtful
        && state.halt.is_none()
        && state.reports().next().is_none()
}

fn restarts_for_higher_store_limits(state: &ForestState<'_>) -> bool {
    let mut versions = state.reports().filter_map(|report| report.engine.version.as_ref()?.parse().ok());
    versions.any(|version| !reloads_higher_store_limits(version))
}

/// Returns what must happen in place of the remedy of `problem`, if that cannot be followed now.
fn find_prior_step(state: &ForestState<'_>, problem: &Problem) -> Option<String> {
    let impact = problem.remedy.impact();
    let action = problem.remedy.action();
    let can_start_node = state.nodes.iter().any(|node| node.machine == MachineState::Startable);

    let needs_quorum = match action {
        _ if state.halt.is_some() || problem.has_reason(Reason::QuorumLost) => false,
        // A restart of the last survivor can make a rescue impossible.
        None => state.lost_quorum.is_some() && impact == RemedyImpact::Restarts,
        Some(RemedyAction::Repair { .. }) => {
            state.lost_quorum.is_some() && !can_start_node && !problem.has_reason(Reason::NotAdmitted)
        }
        Some(RemedyAction::Cancel | RemedyAction::Sign) => false,
        Some(_) => problem.subject != ProblemSubject::Node || state.lost_quorum.is_some(),
    };
    let needs_all_nodes = match action {
        Some(RemedyAction::Restart(_) | RemedyAction::Verify { .. } | RemedyAction::Grow { .. }) => true,
        Some(RemedyAction::Apply) => {
            let is_of_store =
                problem.has_reason(Reason::StoreFull) || problem.has_reason(Reason::StoreNearlyFull);
            is_of_store && restarts_for_higher_store_limits(state)
        }
        _ => false,
    };

    let step = if impact == RemedyImpact::Removes && state.is_view_doubtful {
        "remove nothing until the share and the nodes agree again"
    } else if impact == RemedyImpact::Removes && state.provider.is_none() {
        // On a machine without a copy, an attacker can pass any forest off as a hand-made one with nodes of their own.
        "run `sudo forest-agent check` on the nodes, and see docs/guides/runbook.md"
    } else if action.is_some() && state.is_command_running {
        Reason::Busy.remedy()
    } else if action.is_some() && state.share_outage().is_some() {
        "restore access to the share first"
    } else if can_start_node
        && problem.remedy.command.iter().any(|command| command.destructive && command.precondition.is_some())
    {
        "start the stopped nodes first, because they may have the data that is unavailable"
    } else if needs_quorum && !state.has_quorum() {
        "restore the quorum first"
    } else if needs_all_nodes {
        let down = state.down_members().find(|node| !problem.concerns(node.name))?;
        return Some(format!("bring {} back first", down.name));
    } else {
        return None;
    };
    Some(step.to_owned())
}
