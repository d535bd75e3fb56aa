//! The target of a command: an edited copy of the signed document, and the subjects that it takes responsibility for.
//!
//! A shortcut converges only its own subject. `user remove` therefore works while an upgrade is stuck, and leaves that
//! upgrade in the operation record. The methods that edit a target are in the file of their subject.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus, MemberState, OperationOutcome};

use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::summary::PlanSummary;
use crate::plan::task::Task;
use crate::plan::{BinaryUpgrade, FileDeployment, NodeChange, NodeRemoval, Operation, journal};
use crate::record::deployment;

/// The input of the planner that comes from the operator.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// The document to sign. Added users get their keys only when the plan is executed.
    pub(crate) document: ForestDocument,
    /// The lines and notes of the plan that cannot be derived from the document.
    pub(crate) summary: PlanSummary,
    /// Whether the nodes must confirm that they follow the document.
    pub(crate) applies_settings: bool,
    pub(crate) rolls_server_config: bool,
    /// Whether a fork of the signed document is resolved instead of refused.
    pub(crate) resolves_fork: bool,
    /// Whether the command writes to the share after this plan, so that an unavailable one must move.
    pub(crate) needs_share: bool,
    /// Whether the operator has chosen NimsForest's files, variables or ports, and can therefore be asked to correct them.
    pub(crate) edits_webhooks: bool,
    /// Whether the files are those of an earlier deployment, which the operator cannot correct first.
    pub(crate) returns_to_earlier_files: bool,
    /// The keys of the protections that the operator has set earlier, and that the target gives up.
    pub(super) dropped_protections: Vec<String>,
    pub(super) upgrade: Option<BinaryUpgrade>,
    pub(super) file_deployment: Option<FileDeployment>,
    /// The nodes whose engines are to restart.
    pub(crate) restarted: Vec<NodeId>,
    /// The nodes whose machines are to reboot, each with the ID of the boot that is to end.
    pub(super) rebooted: BTreeMap<NodeId, String>,
    /// The joining members to create.
    pub(super) joining: Vec<NodeId>,
    /// The nodes to remove.
    pub(super) leaving: Vec<NodeId>,
    /// Those of them that may be dead.
    pub(super) forced: Vec<NodeId>,
    /// The members without which the quorum is to be restored.
    pub(super) lost: Vec<NodeId>,
    pub(crate) tasks: Vec<Task>,
}

impl Target {
    /// Returns the target that changes nothing.
    pub(crate) fn new(observed: &ObservedForest) -> Self {
        Self {
            document: observed.document.clone(),
            summary: PlanSummary::default(),
            applies_settings: false,
            rolls_server_config: false,
            resolves_fork: false,
            needs_share: false,
            edits_webhooks: false,
            returns_to_earlier_files: false,
            dropped_protections: Vec::new(),
            upgrade: None,
            file_deployment: None,
            restarted: Vec::new(),
            rebooted: BTreeMap::new(),
            joining: Vec::new(),
            leaving: Vec::new(),
            forced: Vec::new(),
            lost: Vec::new(),
            tasks: Vec::new(),
        }
    }

    /// Returns whether the forest has never been fully planted.
    pub(crate) fn is_planting(&self) -> bool {
        self.document.membership.status == ForestLifecycleStatus::Provisioning
    }

    pub(super) fn state_of(&self, node: &NodeId) -> Option<MemberState> {
        self.document.membership.state_of(node)
    }

    /// Returns whether reaching this target leaves nothing to do for an interrupted `operation`.
    pub(super) fn covers(&self, operation: &Operation) -> bool {
        let includes = |own: &[NodeId], nodes: &[NodeId], state| {
            nodes.iter().all(|node| own.contains(node) || self.state_of(node) != Some(state))
        };
        match operation {
            Operation::ApplySettings(_) => self.applies_settings,
            Operation::Roll(roll) => match roll.change {
                NodeChange::Restart => includes(&self.restarted, &roll.nodes, MemberState::Active),
                NodeChange::Reboot(_) => {
                    includes(&Vec::from_iter(self.rebooted.keys().cloned()), &roll.nodes, MemberState::Active)
                }
                NodeChange::ServerConfig { .. } => self.rolls_server_config,
                NodeChange::Binaries(_) => self.upgrade.is_some(),
                NodeChange::EngineFiles(_) => self.file_deployment.is_some(),
            },
            Operation::StartNodes(start) => includes(&self.joining, &start.joining, MemberState::Joining),
            Operation::RemoveNodes(removal) => includes(
                &[self.leaving.as_slice(), &self.lost].concat(),
                &removal.nodes,
                MemberState::Leaving,
            ),
            Operation::Rescue(lost) => includes(&self.lost, lost, MemberState::Leaving),
            Operation::Task(earlier) => self.tasks.iter().any(|task| task.supersedes(earlier)),
            Operation::DeliverDocument { .. }
            | Operation::CleanUp(_)
            | Operation::MoveShare(_)
            | Operation::ResolveFork
            | Operation::EncryptRoutes
            | Operation::AwaitRecovery => true,
        }
    }

    /// Adds the rest of an interrupted `operation`.
    pub(super) fn resume(&mut self, operation: Operation) {
        match operation {
            Operation::ApplySettings(_) => self.applies_settings = true,
            Operation::Roll(roll) => match roll.change {
                NodeChange::Restart => self.restarted.extend(roll.nodes),
                NodeChange::Reboot(boots) => {
                    self.rebooted.extend(boots.into_iter().filter(|(node, _)| roll.nodes.contains(node)));
                }
                NodeChange::ServerConfig { .. } => self.rolls_server_config = true,
                NodeChange::Binaries(upgrade) => self.upgrade = Some(*upgrade),
                NodeChange::EngineFiles(deployment) => self.file_deployment = Some(deployment),
            },
            Operation::StartNodes(start) => self.joining.extend(start.joining),
            Operation::RemoveNodes(removal) => {
                if removal.force {
                    self.forced.extend_from_slice(&removal.nodes);
                }
                self.leaving.extend(removal.nodes);
            }
            Operation::Rescue(lost) => self.lost.extend(lost),
            Operation::Task(task) => self.tasks.push(task),
            Operation::DeliverDocument { .. }
            | Operation::CleanUp(_)
            | Operation::MoveShare(_)
            | Operation::ResolveFork
            | Operation::EncryptRoutes
            | Operation::AwaitRecovery => {}
        }
    }

    /// Takes back the running `operation`, which has failed. A rollback also takes back the changes to nodes that were to
    /// follow it, because the operator confirmed them together.
    ///
    /// # Errors
    /// Fails like [`Self::undo`].
    pub(crate) fn undo_failed(
        &mut self,
        operation: &Operation,
        outcome: OperationOutcome,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        self.undo(operation, observed)?;
        journal::end_operation(&mut self.document, outcome);
        if outcome != OperationOutcome::RolledBack {
            return Ok(());
        }

        let Some(record) = self.document.operations.last() else { return Ok(()) };
        for later in journal::remaining(record)? {
            // What an earlier command has begun is for the operator to finish or to cancel.
            let may_have_begun = match &later {
                Operation::StartNodes(start) => {
                    start.nodes.iter().any(|node| observed.node(node).machine.is_some())
                }
                Operation::Roll(_) | Operation::RemoveNodes(_) => false,
                _ => true,
            };
            if may_have_begun {
                break;
            }
            // So is what cannot be taken back. A refusal changes nothing.
            let Ok(()) = self.undo(&later, observed) else { break };
            journal::end_operation(&mut self.document, outcome);
        }
        Ok(())
    }

    /// Gives up the rest of `operation`, and takes back what it has left half done. Signed settings stay.
    ///
    /// # Errors
    /// Fails with `not_supported` if the operation is past the point at which that is safe.
    pub(crate) fn undo(&mut self, operation: &Operation, observed: &ObservedForest) -> Result<(), CliError> {
        let refusal = |obstacle: String| {
            let message =
                format!("cannot cancel {}, because {obstacle}; nothing was changed", operation.stage());
            let next = format!("finish it with `morpheus node repair {}`", observed.document.forest);
            CliError::new(Reason::NotSupported, message).with_next(next)
        };

        match operation {
            Operation::Roll(roll) => match &roll.change {
                NodeChange::Restart | NodeChange::Reboot(_) => {}
                NodeChange::EngineFiles(deployment) => self.undo_engine_files(deployment),
                NodeChange::ServerConfig { .. } => {
                    self.set_server_config(self.document.committed_server_config());
                }
                NodeChange::Binaries(upgrade) => {
                    deployment::set(&mut self.document, &upgrade.previous);
                    self.document.spec.engine.version = upgrade.previous_version;
                    self.upgrade = Some(*upgrade.clone());
                }
            },
            Operation::StartNodes(start) => {
                let mut nodes = start.joining.clone();
                nodes.retain(|node| self.state_of(node) == Some(MemberState::Joining));
                self.remove_members_by_force(&nodes, observed)?;
            }
            Operation::Rescue(_) if observed.is_quorum_lowered() => {
                return Err(refusal("the quorum has been lowered".to_owned()));
            }
            Operation::RemoveNodes(NodeRemoval { nodes, .. }) | Operation::Rescue(nodes) => {
                if let Some(node) = nodes.iter().find(|node| observed.node(node).is_departing) {
                    return Err(refusal(format!("{node} has begun to leave")));
                }
                if let Some(node) = nodes.iter().find(|node| !observed.node(node).is_registered) {
                    return Err(refusal(format!("{node} has never joined")));
                }
                for node in nodes {
                    self.keep_member(node);
                }
            }
            Operation::Task(Task::Restore(_)) => {
                let forest = &self.document.forest;
                self.summary.warnings.push(format!("a stream that the restore has deleted or left closed lacks its messages until you restore it; check `morpheus stream list {forest}`"));
            }
            Operation::Task(Task::AdvanceStream(_)) => {
                let forest = &self.document.forest;
                self.summary.warnings.push(format!("consumers that the correction has paused stay so until you run `morpheus node repair {forest}`"));
            }
            Operation::Task(Task::UpdateSshKeys(update)) => {
                // While they are listed, the next `apply` knows that it has to remove them.
                for key in &update.removed {
                    key.add_to(&mut self.document.spec.hetzner.ssh_keys);
                    self.summary.warnings.push(format!(
                        "the ssh key {} stays in the spec, and may still log in",
                        key.fingerprint()
                    ));
                }
                let note = "the servers may have different ssh keys until you run `morpheus apply -f FILE`";
                self.summary.notes.push(note.to_owned());
            }
            Operation::Task(task) => {
                if let Some(obstacle) = task.obstacle_to_cancelling() {
                    return Err(refusal(obstacle));
                }
            }
            Operation::ApplySettings(_)
            | Operation::DeliverDocument { .. }
            | Operation::CleanUp(_)
            | Operation::MoveShare(_)
            | Operation::ResolveFork
            | Operation::EncryptRoutes
            | Operation::AwaitRecovery => {}
        }
        Ok(())
    }
}
