//! Reports a lost quorum as one problem, with the way out that saves the most data.

use forest_basics::reason::Reason;

use super::nodes::describe_outage;
use super::{ForestState, MachineState, NodeObservation, Problem, ProblemSubject, Remedy, RemedyAction};
use crate::node_hosts::NodeHosts;

/// The voters of a forest that has too few stores left for a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostQuorum {
    /// The members that run or can be started with their stores.
    pub survivors: Vec<String>,
    /// The members that are silent or have lost their stores.
    pub missing: Vec<String>,
    /// Those of them that are new, and run without being able to join.
    pub stranded: Vec<String>,
    /// The nodes on which a rescue depends, and of whose servers nothing is known yet, as after a reload of the agent.
    pub unread: Vec<String>,
    /// The reason why a rescue cannot work, with the commands that restore a backup instead.
    pub obstacle_to_rescue: Option<String>,
}

impl LostQuorum {
    /// Says what is wrong, and what would make it worse.
    #[must_use]
    pub fn describe(&self) -> String {
        let missing = self.missing.join(", ");
        format!(
            "the forest has no quorum without {missing}, and empty nodes cannot restore it{}",
            self.caution()
        )
    }

    /// Adds the hosts to the nodes whose machines the advice mentions. The missing nodes are arguments of a command.
    fn with_hosts(&self, hosts: &NodeHosts) -> Self {
        Self {
            survivors: hosts.labels(&self.survivors),
            stranded: hosts.labels(&self.stranded),
            ..self.clone()
        }
    }

    fn caution(&self) -> String {
        match self.survivors.as_slice() {
            [survivor] if self.obstacle_to_rescue.is_none() => {
                format!(
                    "; do not restart {survivor}, the only survivor, because that can make a rescue impossible"
                )
            }
            _ => String::new(),
        }
    }

    /// Returns the ways out for `forest`. A partition looks like a loss, so the choice is the operator's.
    #[must_use]
    pub fn remedy(&self, forest: &str) -> Remedy {
        if !self.unread.is_empty() {
            let instruction = format!(
                "power the missing machines on, or restore their network; remove nothing, because the state of the \
                 server on {} is not known yet; run `morpheus doctor FOREST` again, and if that stays so, see \"The \
                 quorum is lost\" in docs/guides/runbook.md",
                self.unread.join(", ")
            );
            return Remedy::manual(forest, &instruction);
        }

        let mut choice =
            "power the missing machines on, or restore their network; only if they are permanently lost"
                .to_owned();
        if let Some(obstacle) = &self.obstacle_to_rescue {
            return Remedy::manual(forest, &format!("{choice}: {obstacle}"));
        }
        let rescue = Remedy::run(forest, RemedyAction::Rescue(self.missing.clone()));
        choice.extend(self.stranded.iter().map(|node| format!(", power {node} off, which cannot join")));
        if self.stranded.is_empty() { rescue.only(&choice) } else { rescue.after(&choice) }
    }
}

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
