//! The record of a command that changes a forest. The operator signs it together with the target, before the first
//! change, so that any device can see that the work is unfinished, and resume it.

use forest_basics::id::NodeId;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ForestDocument;
use crate::backup_location::BackupId;

/// Number of finished records that the document keeps for `morpheus events`.
const MAX_FINISHED_RECORDS: usize = 20;

/// The plan of a command, its author, its start and the stage that it has reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    /// The name of the command, such as `upgrade`.
    pub command: String,
    /// The plan in one line, for people.
    pub summary: String,
    /// The user and the host that ran the command, such as `ana@laptop`.
    pub user: String,
    /// The public key that signed the record.
    pub operator: String,
    /// The instance of the document in which the record was signed.
    pub instance: String,
    /// The time at which the command was confirmed, by the clock of the operator's machine.
    pub started_at: Timestamp,
    /// The time at which the record last changed.
    pub updated_at: Timestamp,
    /// Whether the command had `--accept-data-loss`. A resumed operation needs the flag again.
    pub accepts_data_loss: bool,
    /// The first of the remaining operations, for people. It is empty if none remains.
    pub stage: String,
    /// The operations that remain, in order. Agents do not read them, so morpheus defines their format.
    pub remaining: Vec<Value>,
    /// Whether a remaining operation changes NimsForest's streams, so that no node may run it.
    pub suspends_nimsforest: bool,
    /// The nodes that the current operation has yet to change in turn, so that one of them may be down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rolling_nodes: Vec<NodeId>,
    /// The restore among the remaining operations, if there is one.
    pub restore: Option<UnfinishedRestore>,
    /// The error at which the command stopped, or `None` if it is running, was killed or has succeeded.
    pub error: Option<String>,
    /// The outcome of the operation, or `None` while it is unfinished.
    pub outcome: Option<OperationOutcome>,
}

/// What the agents must know about a restore that is running or was interrupted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// The backup, which retention must keep.
    pub backup: BackupId,
    /// The ports that open only after the restore.
    pub closed_ports: ClosedPorts,
}

/// The ports for external clients that a restore keeps closed. Each variant includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClosedPorts {
    /// All ports stay open.
    #[default]
    None,
    /// The restore replaces MQTT's streams. A server creates missing ones for its first MQTT client, and does not notice
    /// that one was replaced. The ingress servers restart whenever this port opens or closes, which makes them read the
    /// streams again.
    Mqtt,
    /// The forest is being recreated, and has none of its streams yet.
    All,
}

/// The way in which an operation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationOutcome {
    /// All of its changes were made and checked.
    Finished,
    /// It failed, and left nothing half done.
    Failed,
    /// It failed, and the nodes were returned to their previous state.
    RolledBack,
    /// The operator gave up the rest of it.
    Cancelled,
    /// A later command took over the rest of it.
    Superseded,
}

impl OperationRecord {
    /// The name under which the revocation of a node is recorded.
    pub const REVOKE_COMMAND: &str = "auth revoke";

    /// Returns whether the command revokes a node.
    #[must_use]
    pub fn is_revocation(&self) -> bool {
        self.command == Self::REVOKE_COMMAND
    }

    /// Returns the command that resumes the operation in `forest`.
    #[must_use]
    pub fn resume_command(&self, forest: &str) -> String {
        let flag = if self.accepts_data_loss { " --accept-data-loss" } else { "" };
        format!("morpheus node repair {forest}{flag}")
    }
}

impl ForestDocument {
    /// Returns the records without an outcome, the oldest first. One that is not running has been interrupted.
    pub fn unfinished_operations(&self) -> impl Iterator<Item = &OperationRecord> {
        self.operations.iter().filter(|record| record.outcome.is_none())
    }

    /// Returns whether `record` may be resumed. After a recovery or the removal of an operator, it may be the work of
    /// whoever stole a key.
    #[must_use]
    pub fn vouches_for(&self, record: &OperationRecord) -> bool {
        record.instance == self.instance
            && self.operators.iter().any(|key| key.to_string() == record.operator)
    }

    /// Returns whether an unfinished operation keeps NimsForest stopped. That outlasts a killed command, because
    /// NimsForest must not work on streams that are half restored.
    #[must_use]
    pub fn suspends_nimsforest(&self) -> bool {
        self.unfinished_operations().any(|record| record.suspends_nimsforest && self.vouches_for(record))
    }

    /// Returns the restore that is running or can be resumed.
    #[must_use]
    pub fn unfinished_restore(&self) -> Option<&UnfinishedRestore> {
        self.unfinished_operations()
            .filter(|record| self.vouches_for(record))
            .find_map(|record| record.restore.as_ref())
    }

    /// Returns the ports that an unfinished restore keeps closed.
    #[must_use]
    pub fn closed_ports(&self) -> ClosedPorts {
        self.unfinished_restore().map(|restore| restore.closed_ports).unwrap_or_default()
    }

    /// Appends `record`, and drops the oldest finished ones, because every node keeps reading the document.
    pub fn push_operation(&mut self, record: OperationRecord) {
        let finished = self.operations.len() - self.unfinished_operations().count();
        let excess = (finished + 1).saturating_sub(MAX_FINISHED_RECORDS);
        self.operations.extract_if(.., |record| record.outcome.is_some()).take(excess).for_each(drop);
        self.operations.push(record);
    }
}
