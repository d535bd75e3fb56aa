//! The plans, reports and progress events of copying streams to a backup and back.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup_location::BackupId;

/// The progress of the work on one stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TransferProgress {
    /// The stream name.
    pub stream: String,
    /// The work that is in progress.
    pub stage: TransferStage,
    /// Uncompressed bytes that this stage has handled. It starts at 0 again if the stage is repeated.
    pub done_bytes: u64,
    /// Uncompressed size of the stream in bytes.
    pub total_bytes: u64,
}

/// A stage of the work on one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum TransferStage {
    /// The stream is copied to the backup.
    Copying,
    /// The snapshot is read to find damage.
    Checking,
    /// The snapshot is sent to a server.
    Restoring,
    /// The other replicas copy the restored stream.
    Replicating,
}

impl TransferStage {
    /// Returns the word that progress lines show.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// The changes that a restore would make to a forest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestorePlan {
    /// The streams in the order in which they are restored.
    pub streams: Vec<PlannedStreamRestore>,
    /// The reasons why the restore cannot start. It is empty if the restore can run.
    pub blockers: Vec<String>,
}

/// The restore of one stream: what is expected in a plan, and what was done in a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlannedStreamRestore {
    /// The stream name.
    pub name: String,
    /// The effect on the forest.
    pub action: StreamRestoreAction,
    /// Number of messages.
    pub messages: u64,
    /// Size of the messages in bytes.
    pub bytes: u64,
    /// Number of replicas after the restore.
    pub replicas: usize,
    /// The restored consumers.
    pub consumers: Vec<ConsumerRedelivery>,
    /// The messages of the stream that is replaced, or `null` if none is replaced or it is offline.
    /// `action` tells the two cases apart.
    pub displaced: Option<DisplacedMessages>,
    /// The differences from the stream that is replaced, each as `FIELD: LIVE → RESTORED`, or as a sentence on a consumer.
    #[serde(default)]
    pub live_differences: Vec<String>,
    /// The lasting differences from the configuration in the backup.
    pub config_changes: Vec<String>,
    /// Consequences that the operator may have to act on.
    pub warnings: Vec<String>,
}

/// The messages that a stream has when its replacement is planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisplacedMessages {
    /// Number of all messages.
    pub total: u64,
    /// Number of those that were stored after the last message in the backup.
    pub newer: u64,
    /// Whether `newer` is exact. It is an upper limit if the stream has gaps in its sequence, or could not be searched.
    pub is_exact: bool,
}

/// The effect of a restore on one stream of a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum StreamRestoreAction {
    /// The stream is created. Anything that an unfinished restore has left of it is deleted first.
    Create,
    /// The forest's stream of that name is deleted first.
    Replace,
    /// The stream is left as it is, because it has already been restored from the same snapshot.
    Keep,
}

impl StreamRestoreAction {
    /// Returns the word that tables show.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// The messages that a restored consumer delivers a second time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerRedelivery {
    /// The consumer name.
    pub name: String,
    /// Number of messages that awaited an acknowledgement at the time of the backup.
    pub unacknowledged: u64,
    /// Maximum number of further messages, which the consumer had acknowledged or passed over. They are delivered
    /// because the server did not reveal which of them were unacknowledged.
    pub acknowledged: u64,
}

/// The result of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreReport {
    /// The streams, with their messages and bytes as the forest counted them.
    pub streams: Vec<PlannedStreamRestore>,
    /// The backup of the streams that were replaced, or `null` if none was taken.
    pub safety_backup: Option<BackupId>,
}

/// The result of restoring one stream into a temporary server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotVerification {
    /// The stream name.
    pub name: String,
    /// Number of restored messages. It is 0 if there is a problem.
    pub messages: u64,
    /// Number of consumers in the backup.
    pub consumers: usize,
    /// The reason why the stream could not be restored or differs from the backup, or `null` if it is intact.
    pub problem: Option<String>,
}
