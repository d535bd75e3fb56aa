//! Reports a lost quorum as one problem, with the way out that saves the most data.

use forest_basics::reason::Reason;

use super::outage::describe_outage;
use super::{ForestState, MachineState, NodeObservation, Problem, ProblemSubject};

/// Replaces the `problems` of the silent nodes with one, if the forest has no quorum without them.
pub(super) fn combine(state: &ForestState<'_>, problems: Vec<Problem>) -> Vec<Problem> {
    let has_machine = |machine: MachineState| state.nodes.iter().any(|node| node.machine == machine);
    let is_missing = |problem: &Problem| {
        let mut silent =
            state.down_members().filter(|node| matches!(node.observation, NodeObservation::Silent));
        silent.any(|node| problem.concerns(node.name))
    };
    let is_explained_by_reports = !problems.iter().any(is_missing) && state.lost_quorum.is_none();
    // A node without its key gives no verified report, but it is not lost.
    if state.has_quorum()
        || state.nodes.len() == 1
        || is_explained_by_reports
        || has_machine(MachineState::KeyLost)
    {
        return problems;
    }

    // A node that is created again with an empty store has no vote.
    let starts_voter = |problem: &&Problem| {
        let mut emptied = state.nodes.iter().filter(|node| node.machine == MachineState::WithoutStore);
        problem.remedy.command.as_ref().is_some_and(|command| command.precondition.is_none())
            && !emptied.any(|node| problem.concerns(node.name))
    };
    let start = problems.iter().find(starts_voter).map(|problem| problem.remedy.clone());
    let (missing, others): (Vec<_>, Vec<_>) = problems.into_iter().partition(is_missing);
    let remedy = match &state.lost_quorum {
        // The prospects of a rescue are known only once the survivors have been started.
        Some(lost) if !has_machine(MachineState::Startable) => {
            Some(lost.with_hosts(&state.hosts).remedy(state.forest))
        }
        _ => start.or_else(|| missing.first().map(|problem| problem.remedy.clone())),
    };

    let mut nodes: Vec<_> = missing.iter().flat_map(|problem| problem.nodes.clone()).collect();
    let mut message = match nodes.len() {
        0 => "the forest has no quorum without these nodes".to_owned(),
        1 => "the node is unreachable, so the forest has no quorum".to_owned(),
        _ if state.reports().next().is_none() => "the nodes are unreachable".to_owned(),
        _ => "the nodes are unreachable, so the forest has no quorum".to_owned(),
    };
    if let Some(lost) = &state.lost_quorum {
        super::problem::add_names(&mut nodes, &lost.missing);
        message.push_str(&lost.with_hosts(&state.hosts).caution());
    }

    let remedy = remedy.unwrap_or_else(|| state.usual_remedy(Reason::QuorumLost));
    let mut combined = Problem {
        nodes,
        since: missing.iter().filter_map(|problem| problem.since).max(),
        ..Problem::new(ProblemSubject::Forest, Reason::QuorumLost, &message, &describe_outage(state), remedy)
            .failing()
    };
    for problem in missing {
        combined.explain(problem);
    }
    [vec![combined], others].concat()
}
