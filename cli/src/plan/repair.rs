//! Plans a repair: nodes that are down are started, leftovers are deleted, and interrupted commands are finished.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::signed_document::{ForestDocument, MemberState, OperationOutcome, OperationRecord};
use forest_core::streams::sequence_gap::SequenceGap;

use crate::error::CliError;
use crate::machines::discovery::OrphanedResource;
use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::plan::task::{Task, gap_obstacle_error};
use crate::plan::{NodeChange, Operation, Planner, RollingChange, Target, journal};
use crate::sanitize;

/// How much of the interrupted commands' work a target has taken on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResumedWork {
    /// Nothing is left for a later plan.
    Complete,
    /// Some has to wait for a second plan, because its effects on the streams cannot be known until the nodes that are
    /// down have been started, or the quorum is back.
    Partial,
}

impl Target {
    /// Adds the work of all interrupted commands, as far as it can be planned now.
    ///
    /// # Errors
    /// Fails if a record is unreadable, or does not belong to the current document.
    pub(crate) fn resume_all(&mut self, observed: &ObservedForest) -> Result<ResumedWork, CliError> {
        let mut resumed = self.clone();
        let mut has_only_rescues = true;
        for record in observed.document.unfinished_operations() {
            require_vouched(&observed.document, record)?;
            resumed.summary.changes.push(describe_record(ChangeAction::Resume, record));
            for operation in journal::remaining(record)? {
                has_only_rescues &= matches!(operation, Operation::Rescue(_));
                resumed.resume(operation);
            }
        }

        if !resumed.lost.is_empty() {
            // A survivor that has stopped is started first. The lost nodes must stay down.
            self.forced.clone_from(&resumed.lost);
            if self.lost.is_empty() && !self.nodes_to_repair(observed).is_empty() {
                return Ok(ResumedWork::Partial);
            }
            self.give_up(&resumed.lost, observed)?;
            // The rescue removes the revoked nodes too, because no stream gets its majority back while they are peers.
            self.tasks.extend(journal::unfinished_lockouts(&observed.document).map(Task::LockOut));
            let covers_all = journal::resumable(&observed.document).all(|operation| self.covers(&operation));
            return Ok(if covers_all { ResumedWork::Complete } else { ResumedWork::Partial });
        }

        let if_postponed = if has_only_rescues { ResumedWork::Complete } else { ResumedWork::Partial };
        if observed.lost_quorum().is_some() {
            return Ok(if_postponed);
        }

        // A member's state can outlive its record, as it does in a recovery from scratch.
        resumed.joining = self.members_in(MemberState::Joining);
        // A leaving node that has lost its store has nothing to hand over, and is not created again.
        let emptied = observed.drift.iter().flat_map(|drift| &drift.without_store);
        resumed.forced.extend(emptied.filter(|node| resumed.leaving.contains(node)).cloned());

        // A node that may be removed without its help must still start if its own removal needs its vote.
        let is_stopped = |node: &NodeId| observed.drift.iter().any(|drift| drift.stopped.contains(node));
        let mut staying_down = observed.voters();
        staying_down.retain(|node| {
            observed.report(node).is_none() && (resumed.forced.contains(node) || !is_stopped(node))
        });
        if !observed.has_quorum_without(&staying_down) {
            resumed.forced.retain(|node| !is_stopped(node) || !staying_down.contains(node));
        }

        let is_down = |node: &NodeId| !resumed.joining.contains(node) && observed.report(node).is_none();
        if resumed.nodes_to_repair(observed).iter().any(is_down) {
            // A new machine keeps its place in the interrupted plan, after the changes that may be rolled back.
            resumed.joining.retain(|node| {
                has_only_rescues || self.is_planting() || observed.node(node).machine.is_some()
            });
            self.joining = resumed.joining;
            self.forced = resumed.forced;
            return Ok(if_postponed);
        }

        *self = resumed;
        Ok(ResumedWork::Complete)
    }

    /// Adds the task that closes `gap`, in place of a resumed one, or a note if it cannot be closed.
    pub(crate) fn close_gap(&mut self, gap: SequenceGap) {
        if let Some(obstacle) = gap_obstacle_error(&gap) {
            return self.summary.notes.push(obstacle.to_string());
        }
        let task = Task::AdvanceStream(gap);
        self.tasks.retain(|earlier| !task.supersedes(earlier));
        self.tasks.push(task);
    }

    /// Gives up all interrupted commands.
    ///
    /// # Errors
    /// Fails like [`Self::undo`].
    pub(crate) fn cancel_all(&mut self, observed: &ObservedForest) -> Result<(), CliError> {
        for record in observed.document.unfinished_operations() {
            self.summary.changes.push(describe_record(ChangeAction::Cancel, record));
            for operation in journal::remaining(record)? {
                // A thief chooses the "previous" binaries and files too, and must not be able to make them permanent.
                let is_foreign = !observed.document.vouches_for(record);
                match operation {
                    Operation::Roll(RollingChange {
                        change: NodeChange::Binaries(_) | NodeChange::EngineFiles(_),
                        ..
                    }) if is_foreign => {}
                    _ if is_foreign => _ = self.undo(&operation, observed),
                    _ => self.undo(&operation, observed)?,
                }
            }
        }
        if observed.document.unfinished_operations().next().is_some() {
            let note = "the users and settings that were already signed stay in effect; to take them back, apply the earlier spec";
            self.summary.notes.push(note.to_owned());
        }
        for record in self.document.operations.iter_mut().filter(|record| record.outcome.is_none()) {
            record.outcome = Some(OperationOutcome::Cancelled);
            record.remaining.clear();
        }
        Ok(())
    }

    /// Returns the members that the provider is to start or to create again.
    pub(super) fn nodes_to_repair(&self, observed: &ObservedForest) -> Vec<NodeId> {
        let Some(drift) = &observed.drift else { return Vec::new() };
        let needs_repair = |node: &&NodeId| match self.state_of(node) {
            // A node that is on its way out is started only to hand over its data.
            Some(MemberState::Leaving) => {
                drift.stopped.contains(node)
                    && observed.node(node).is_registered
                    && !self.forced.contains(node)
            }
            Some(MemberState::Joining) => self.joining.contains(node) || drift.stopped.contains(node),
            state => state.is_some(),
        };

        let mut nodes: Vec<NodeId> = drift.stopped.iter().filter(needs_repair).cloned().collect();
        // An empty node cannot join without a meta leader, and by answering it would block the rescue.
        if observed.lost_quorum().is_none() {
            nodes.extend(drift.without_store.iter().filter(needs_repair).cloned());
        }
        nodes
    }
}

impl Planner<'_> {
    pub(super) fn clean_up(&mut self) {
        let Some(drift) = &self.observed.drift else { return };

        let mut leftovers = drift.leftovers.clone();
        // The tombstone of such a member may be a replay, so its machine stays until the operator removes it.
        leftovers.retain(|leftover| {
            leftover.id.parse().ok().and_then(|node| self.target.state_of(&node)).is_none()
        });
        // A lockout gives up its machine itself, without logging in, and only once any loss of data has been accepted.
        for node in journal::unfinished_lockouts(&self.observed.document) {
            leftovers.retain(|leftover| leftover.id != node.as_str());
        }

        for OrphanedResource { kind, id } in &leftovers {
            self.describe(
                ChangeAction::Remove,
                sanitize::line(id),
                format!("this {kind} belongs to no member, and is deleted"),
            );
        }
        self.plan.summary.notes.extend_from_slice(&drift.notes);
        self.plan.operations.push(Operation::CleanUp(leftovers));
    }

    pub(super) fn await_recovery(&mut self) {
        if self.observed.is_for_repair() {
            self.plan.operations.push(Operation::AwaitRecovery);
        }
    }
}

fn describe_record(action: ChangeAction, record: &OperationRecord) -> PlannedChange {
    let detail = format!(
        "started by {} at {}, and stopped while {}",
        record.user,
        rfc3339(record.started_at),
        record.stage
    );
    PlannedChange::new(action, &record.command, detail)
}

fn require_vouched(document: &ForestDocument, record: &OperationRecord) -> Result<(), CliError> {
    if document.vouches_for(record) {
        return Ok(());
    }
    let message = format!(
        "the unfinished {} by {} is not resumed, because it was signed before a recovery or by a key that is no \
         longer an operator's",
        record.command, record.user
    );
    let next = format!("give it up with `morpheus node repair {} --cancel`", document.forest);
    Err(CliError::new(Reason::DocumentForeign, message).with_next(next))
}
