//! The rules of all rolling changes: the order of the nodes, and the refusal to begin with a node that cannot take its
//! turn. It also plans restarts and reboots.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{HealthReport, NimsforestRole};
use forest_core::signed_document::MemberState;

use super::{Target, journal};
use crate::error::CliError;
use crate::observe::state::{ObservedForest, node_names};
use crate::plan::summary::ChangeAction;
use crate::plan::{NodeChange, Operation, Planner, RollingChange};

/// A node's place in a rolling change. Nodes take their turns in the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TurnRank {
    /// The server is down. It must be back before a working one stops.
    Down,
    /// An earlier turn has not passed the gate. It must pass before another node is put at risk.
    AtGate,
    Follower,
    /// Meta leadership then changes only once, and goes to a server that has already had its turn.
    MetaLeader,
    /// NimsForest then moves only once.
    ActiveNimsforest,
}

impl TurnRank {
    pub(crate) fn of(report: &HealthReport) -> Self {
        match report {
            _ if report.engine.pid.is_none() => Self::Down,
            _ if report.gate.is_some() => Self::AtGate,
            _ if report.role == NimsforestRole::Active => Self::ActiveNimsforest,
            _ if report.leader.as_deref() == Some(report.node_id.as_str()) => Self::MetaLeader,
            _ => Self::Follower,
        }
    }
}

impl Target {
    /// Reboots the machines of `nodes`, or with `if_required` those that ask for it, and finishes an interrupted reboot.
    ///
    /// # Errors
    /// Fails with `agent_unreachable` if a node does not report its boot, so that no reboot could be confirmed.
    pub(crate) fn reboot(
        &mut self,
        nodes: Vec<NodeId>,
        if_required: bool,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        let mut already_planned = Vec::new();
        for operation in journal::resumable(&observed.document) {
            if let Operation::Roll(RollingChange { change: NodeChange::Reboot(boots), .. }) = &operation {
                already_planned.extend(boots.keys().cloned());
                self.summary.notes.push(
                    "an interrupted reboot continues, without the machines that have rebooted since it began"
                        .to_owned(),
                );
                self.resume(operation);
            }
        }

        for node in nodes {
            let Some(boot) = observed.report(&node).and_then(|report| report.boot.as_ref()) else {
                let message = format!("{node} does not report the state of its machine; nothing was changed");
                return Err(
                    CliError::new(Reason::AgentUnreachable, message).or_next("run `morpheus doctor FOREST`")
                );
            };
            if boot.reboot_required || (!if_required && !already_planned.contains(&node)) {
                self.rebooted.insert(node, boot.id.clone());
            }
        }

        if self.rebooted.is_empty() {
            self.summary.notes.push("no selected machine has the file /run/reboot-required".to_owned());
        }
        Ok(())
    }
}

impl Planner<'_> {
    /// Returns the members that `is_selected` chooses, in the order of their turns.
    ///
    /// # Errors
    /// Fails with `agent_unreachable` if an active one does not respond, unless `skips_silent_nodes` is set.
    pub(super) fn order_turns(
        &self,
        is_selected: impl Fn(&NodeId) -> bool,
        skips_silent_nodes: bool,
    ) -> Result<Vec<NodeId>, CliError> {
        let is_removed_before = |node: &NodeId| {
            let mut operations = self.plan.operations.iter();
            operations.any(|operation| matches!(operation, Operation::RemoveNodes(removal) if removal.nodes.contains(node)))
        };

        let mut turns = Vec::new();
        for node in
            self.observed.members().into_iter().filter(|node| is_selected(node) && !is_removed_before(node))
        {
            match &self.observed.node(&node).report {
                Some(report) => turns.push((TurnRank::of(report), node)),
                // A joining member starts with the result of the change, and a leaving one does not need it.
                None if skips_silent_nodes || self.target.state_of(&node) != Some(MemberState::Active) => {}
                None => {
                    let message =
                        format!("{node} does not respond, so it cannot take its turn; nothing was changed");
                    let next = format!("run `morpheus doctor {}`", self.plan.document.forest);
                    return Err(CliError::new(Reason::AgentUnreachable, message).or_next(next));
                }
            }
        }

        turns.sort_by_key(|(rank, _)| *rank);
        Ok(turns.into_iter().map(|(_, node)| node).collect())
    }

    pub(super) fn describe_restarts(&mut self, subject: &str, nodes: &[NodeId], cause: &str) {
        if !nodes.is_empty() {
            self.describe(
                ChangeAction::Restart,
                subject,
                format!("{}{cause}", node_names(nodes).join(", then ")),
            );
        }
    }

    pub(super) fn restart_engines(&mut self) -> Result<(), CliError> {
        let nodes = self.order_turns(|node| self.target.restarted.contains(node), false)?;
        self.describe_restarts("engines", &nodes, "");
        self.add_restarts(NodeChange::Restart, nodes);
        Ok(())
    }

    pub(super) fn reboot_machines(&mut self) -> Result<(), CliError> {
        let nodes = self.order_turns(|node| self.target.rebooted.contains_key(node), false)?;
        self.describe_restarts("machines", &nodes, "; each reboots, and its clients reconnect");
        if let Some(node) = nodes.iter().find(|node| self.observed.node(node).hosts_witness) {
            self.warn(format!("{node} also runs the witness, so JetStream has no quorum while it reboots"));
        }
        self.add_restarts(NodeChange::Reboot(self.target.rebooted.clone()), nodes);
        Ok(())
    }

    fn add_restarts(&mut self, change: NodeChange, nodes: Vec<NodeId>) {
        if !nodes.is_empty() {
            let roll = RollingChange { change, restarted: nodes.clone(), nodes, is_rollback: false };
            self.plan.operations.push(Operation::Roll(roll));
        }
    }
}
