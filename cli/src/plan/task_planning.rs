//! Checks the tasks of a target against the observed forest, and adds them to the plan.

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::NimsforestRole;
use forest_core::signed_document::ClosedPorts;
use forest_core::spec::ClientProtocol;
use forest_core::streams::format_name_list;
use forest_core::streams::sequence_gap::SequenceGap;

use crate::error::CliError;
use crate::observe::state::{ObservedForest, node_names};
use crate::plan::declarations::DeclarationStatus;
use crate::plan::summary::ChangeAction;
use crate::plan::task::{BackupRestore, Task, describe_lockout};
use crate::plan::{Operation, Planner, Target, journal};
use crate::sanitize;

impl Target {
    /// Has a node test the bucket of the backups if that or its credentials change, or if an earlier test has not passed.
    pub(crate) fn check_changed_bucket(&mut self, observed: &ObservedForest) {
        let is_untested = journal::resumable(&observed.document)
            .any(|operation| operation == Operation::Task(Task::CheckBucket));
        if is_untested || self.document.backup_bucket() != observed.document.backup_bucket() {
            self.tasks.push(Task::CheckBucket);
        }
    }
}

impl Planner<'_> {
    /// Checks and describes the target's tasks. Those that a node plans are described when it has been asked.
    pub(super) fn add_tasks(&mut self) -> Result<(), CliError> {
        for mut task in self.target.tasks.clone() {
            match &mut task {
                Task::ApplyDeclarations(removed) => {
                    if self.describe_declarations(removed)? == DeclarationStatus::InSync {
                        continue;
                    }
                }
                Task::Promote(node) if self.promotable_role(node)? == NimsforestRole::Active => continue,
                Task::Promote(node) => {
                    self.describe(ChangeAction::Promote, node.as_str(), "NimsForest switches over to it");
                }
                Task::AdvanceStream(gap) => self.describe_advance(gap),
                Task::PinOperators => {
                    let keys = self.plan.document.pins().to_section().keys.join(", ");
                    self.describe(ChangeAction::Change, "operators", format!("every node trusts {keys}"));
                }
                Task::SwitchRoot => self.describe_root_switch(),
                Task::RotateShareAccounts => {
                    self.describe(
                        ChangeAction::Rotate,
                        "share accounts",
                        "each node gets a new one, and its old one is revoked",
                    );
                }
                Task::CheckBucket if self.target.is_planting() && !self.plan.summary.changes.is_empty() => {
                    self.plan.summary.routine_notes.push("a node tests the bucket of backup.to".to_owned());
                }
                Task::CheckBucket => {
                    self.describe(ChangeAction::Change, "backup.to", "a node tests the bucket");
                }
                Task::Restore(restore) => self.plan_restore(restore)?,
                Task::LockOut(node) => {
                    self.plan.summary.changes.push(describe_lockout(node));
                }
                Task::Stop(nodes) if !nodes.is_empty() => {
                    self.describe(ChangeAction::Stop, "nodes", node_names(&*nodes).join(", "));
                }
                Task::Stop(_)
                | Task::Rebalance
                | Task::RepairReplicas(_)
                | Task::PassVariables(_)
                | Task::UpdateSshKeys(_) => {}
            }

            if task.changes_nimsforest_streams()
                && self.observed.reports().any(|report| report.role != NimsforestRole::None)
            {
                self.describe(
                    ChangeAction::Restart,
                    "NimsForest",
                    "it finishes its work, and stays stopped while its streams are changed",
                );
            }
            self.plan.operations.push(Operation::Task(task));
        }
        Ok(())
    }

    /// Makes `restore` continue the one that it takes over, and describes its effect on clients.
    fn plan_restore(&mut self, restore: &mut BackupRestore) -> Result<(), CliError> {
        self.require_no_other_restore()?;
        for operation in &self.inherited {
            if let Operation::Task(Task::Restore(earlier)) = operation {
                restore.is_resumed |= earlier.backup == restore.backup;
                restore.closed_ports = restore.closed_ports.max(earlier.closed_ports);
            }
        }
        let clients = self.plan.document.clients();
        if restore.closed_ports == ClosedPorts::Mqtt && clients.accepts(ClientProtocol::Mqtt) {
            let detail = "before and after the restore, during which MQTT clients are refused; other external clients reconnect";
            self.describe(ChangeAction::Restart, "external listeners", detail);
        }
        Ok(())
    }

    /// Refuses a restore that would leave an earlier one unfinished. Resuming that one later would replace the streams
    /// again, together with what clients have written to them since.
    fn require_no_other_restore(&self) -> Result<(), CliError> {
        let document = &self.plan.document;
        if !journal::resumable(document)
            .any(|operation| matches!(operation, Operation::Task(Task::Restore(_))))
        {
            return Ok(());
        }
        let message = "an earlier restore that includes other streams is unfinished; nothing was changed";
        let next = journal::finish_or_cancel_advice(&document.forest);
        Err(CliError::new(Reason::RestoreRefused, message).with_next(next))
    }

    /// Returns the current role of `node`, or the reason why it cannot be promoted.
    fn promotable_role(&self, node: &NodeId) -> Result<NimsforestRole, CliError> {
        let forest = &self.plan.document.forest;
        if self.observed.engine_kind() == Some(EngineKind::NatsServer) {
            let message = format!(
                "forest {forest} runs nats-server on every node, so there is no NimsForest to switch over"
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        self.observed.report(node).map(|report| report.role).ok_or_else(|| {
            let message = format!("{node} does not respond; nothing was changed");
            let next = format!("run `morpheus doctor {forest}`");
            CliError::new(Reason::AgentUnreachable, message).or_next(next)
        })
    }

    fn describe_advance(&mut self, gap: &SequenceGap) {
        let detail = if gap.consumers.is_empty() {
            "an interrupted correction is finished, and its consumers resume".to_owned()
        } else {
            format!(
                "advances from sequence {} to {}, so that {} will skip no more messages; its consumers pause \
                 meanwhile, and what was skipped is not delivered",
                gap.last_seq,
                gap.delivered_seq,
                sanitize::line(&format_name_list(&gap.consumers))
            )
        };
        self.describe(ChangeAction::Change, format!("stream {}", sanitize::line(&gap.stream)), detail);
    }

    fn describe_root_switch(&mut self) {
        let document = &self.target.document;
        if document.root == self.observed.document.root || !document.is_ca_used_by_clients() {
            return self.describe(ChangeAction::Rotate, "the root CA", "the servers get new certificates");
        }
        let detail = format!(
            "with {}; an external client that has not loaded the bundle will be locked out when it next connects",
            document.root.fingerprint()
        );
        self.describe(ChangeAction::Replace, "the root CA", detail);
    }
}
