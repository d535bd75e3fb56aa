//! The requests. The table in the parent module gives each its name, its version and its result.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use forest_basics::binary::BinaryDownloadUrlAndDigest;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::{self, Secret};
use serde::{Deserialize, Serialize};

use crate::backup::{BackedUpStream, BackupIdentity};
use crate::backup_location::{BackupId, BucketAccess};
use crate::output::{EventState, QueueAction, StoredEventId};
use crate::signed_document::{OperatorPins, SignedForestDocument};
use crate::spec::ForestSpec;
use crate::spec::server_config::ServerConfig;
use crate::streams::DataSafetyPlan;
use crate::streams::declared::RemovedDeclaration;

/// The options for restarting a node's engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartOptions {
    /// Maximum time for each stage: moving memory streams, NimsForest's work without progress, starting the engine, and
    /// catching up.
    pub wait: Duration,
    /// Whether to proceed even if data would be lost or the streams cannot be read.
    pub accept_data_loss: bool,
    /// Whether an older server version may run, provided that it can read all streams.
    pub allow_downgrade: bool,
    /// Whether the restart undoes a change, and must therefore not wait for anything that the change has broken.
    pub is_rollback: bool,
}

/// Restarts the engine with the current configuration, and waits until its replicas have caught up.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Restart(pub RestartOptions);

/// Does what precedes a [`Restart`]: memory streams and NimsForest move to other nodes, and the gate opens.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PrepareReboot(pub RestartOptions);

/// Has systemd reboot the machine. The connection may end before the result arrives.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Reboot;

/// Sends a test message and a heartbeat. The result has the keys of the spec whose URLs have accepted them.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct TestNotifications;

/// Switches to other binaries. Only another server causes a restart. Repeating it skips what is already done.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Upgrade {
    /// The new forest-agent, or `None` to keep the current one.
    pub agent: Option<BinaryDownloadUrlAndDigest>,
    /// The new engine, or `None` to keep the current one.
    pub engine: Option<BinaryDownloadUrlAndDigest>,
    /// The new nats-server for NimsForest's witness and ingress server, or `None` to keep the current one.
    pub standby: Option<BinaryDownloadUrlAndDigest>,
    /// The options for restarting the engine.
    pub restart: RestartOptions,
    /// Whether the binaries are only fetched and checked.
    pub dry_run: bool,
}

/// Checks that this forest-agent can read a node's state.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CheckState {
    /// The state directory, or `None` for the one in agent.yaml. With a directory, agent.yaml is not read.
    pub state_dir: Option<PathBuf>,
}

/// Returns the streams of the whole forest.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListStreams;

/// Returns the signed document that the node follows, if it has accepted one. Its secrets are sealed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ExportDocument;

/// Returns the node's public key, and creates the key if there is none. It needs no running agent.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ShowKey;

/// Makes the node verify a signed document and follow it. It needs neither the share nor a running agent. The result is
/// the version that the node then has, which may be a later one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeliverDocument(pub SignedForestDocument);

/// Unseals the members' secrets in a document with the node's key, for an operator who has lost their own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportSecrets(pub SignedForestDocument);

/// The text for [`crate::signed_document::TrustedDocument::with_exported_secrets`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportedSecrets(#[serde(with = "secret::exposed")] pub Secret);

/// Records the state of the node's replicas before a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenGate {
    /// The effects that the plan has announced, which do not fail the gate.
    pub announced: DataSafetyPlan,
}

/// Checks that the node's replicas have survived the change since [`OpenGate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckGate {
    /// Maximum time for the replicas to run and to agree with the others.
    pub wait: Duration,
}

/// Writes the systemd units, and enables and starts the agent.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Install;

/// Removes the units, firewall rules, mount, credentials and downloaded binaries.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Uninstall {
    /// Whether the node's streams, state and identity are deleted too.
    pub delete_data: bool,
}

/// Replaces the operator keys that the node pins. Without a key, it only returns the current ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pin(pub OperatorPins);

/// Switches the share to another account, after testing it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Remount {
    /// The share's location, as `//host/share/directory`.
    pub source: String,
    /// The name of the account.
    pub username: String,
    /// The password of the account.
    #[serde(with = "secret::exposed")]
    pub password: Secret,
}

/// Checks a server configuration with the node's own binaries and overrides. It changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckOptions(pub ServerConfig);

/// Moves NimsForest to the node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Promote {
    /// Maximum time for each stage: NimsForest's work without progress, and its start on the node.
    pub wait: Duration,
    /// Whether to stop NimsForest even if it has not finished its work by then, or its memory streams cannot move.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// Moves the node's data to the other nodes, and takes it out of its forest. A refusal is an error.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Leave {
    /// Whether to leave even as the last node, or if the quorum would be lost.
    pub force: bool,
    /// Whether to proceed even if data would be lost or the streams cannot be read.
    pub accept_data_loss: bool,
}

/// Removes other nodes, which are permanently dead, from the meta group and the registry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Forget {
    /// The dead nodes.
    pub nodes: Vec<NodeId>,
    /// Whether to proceed even if data would be lost or the streams cannot be read.
    pub accept_data_loss: bool,
    /// Whether to restore a quorum that was lost with the nodes.
    pub rescue: bool,
    /// Whether the nodes are removed even if they respond or have no registry entry.
    pub compromised: bool,
}

/// Readmits the node after it has left or was removed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Rejoin {
    /// Whether the store is kept, because the removal was forged and the node never left the meta group.
    pub keep_store: bool,
}

/// Returns what the node knows about itself, without reading the share.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SelfReport;

/// Lists, shows, replays or discards NimsForest's events, and the webhooks that were stored for it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueueEvents {
    /// The action on them.
    pub action: QueueAction,
    /// The ids of the events. If there are any, `source` and `state` do not apply.
    pub ids: Vec<StoredEventId>,
    /// The name of a source in forest.yaml or a subject, or `None` for all.
    pub source: Option<String>,
    /// The state of the events. By default a list has all, and the other actions take the parked ones.
    pub state: Option<EventState>,
    /// Maximum number of events in each state that are listed or shown.
    pub limit: u16,
}

impl QueueEvents {
    /// The limit with which a list fits the screen of a phone.
    pub const DEFAULT_LIMIT: u16 = 10;
    /// The limits that a command accepts.
    pub const LIMITS: std::ops::RangeInclusive<i64> = 1..=1000;
}

/// Returns the clients of the whole forest.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListClients;

/// Evens out the replicas and leaders of the whole forest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// Whether the moves are only planned.
    pub dry_run: bool,
    /// Whether only leaders change, so that no replica is copied.
    pub leaders_only: bool,
    /// Whether the leaders of consumers stay where they are. An agent that does not know this field evens them out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_consumer_leaders: bool,
    /// The nodes that give up their leaders and get no further replica.
    pub slow_nodes: Vec<String>,
    /// Maximum time in which no messages are copied.
    pub timeout: Duration,
}

/// Compares the contents of each stream's replicas. A difference is part of the result, and not an error.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifyStreams {
    /// The streams to compare, or none for all.
    pub streams: Vec<String>,
    /// Whether each replica that differs from an agreeing majority is rebuilt.
    pub repair: bool,
    /// Whether a repair may discard messages that the majority lacks.
    pub accept_data_loss: bool,
}

/// Returns the last messages of a stream, or the keys of a bucket that were written last. It changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadStream {
    /// The qualified name of the stream or the bucket.
    pub stream: String,
    /// The filter for the subjects, or for the keys of a bucket.
    pub subject: Option<String>,
    /// The sequence from which messages are returned instead of the last ones.
    pub from: Option<u64>,
    /// Maximum number of messages.
    pub count: u16,
    /// Whether whole payloads are returned.
    pub full: bool,
}

/// Makes the consumers of a work queue deliver their failed jobs again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplayJobs {
    /// The qualified name of the queue.
    pub stream: String,
    /// Whether the jobs are only counted.
    pub dry_run: bool,
}

/// Advances a stream to the consumers that are ahead of it. An obstacle is part of the result, and not an error.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CloseSequenceGap {
    /// The stream's name.
    pub stream: String,
    /// The consumers to compare with the stream.
    pub consumers: Vec<String>,
    /// Whether the gap is only reported.
    pub dry_run: bool,
}

/// Compares the streams and consumers that a spec declares with those of the servers. It changes nothing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanDeclarations {
    /// The spec. An account that the servers do not have yet counts as empty.
    pub spec: Box<ForestSpec>,
    /// What is to be deleted.
    pub removed: Vec<RemovedDeclaration>,
    /// The number of nodes that the forest has once the spec is applied.
    pub nodes: usize,
    /// What the same command changes first, and what therefore cannot be checked yet.
    pub pending: PendingChanges,
}

/// The changes that precede those of the declarations.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct PendingChanges {
    /// Whether nodes are added, or get other tags or store limits.
    pub nodes: bool,
    /// Whether the servers get another binary.
    pub engine: bool,
}

/// Makes the servers match the declarations, and reads them again to confirm it. If the result has refusals, no stream
/// was changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ApplyDeclarations {
    /// The request whose plan the operator has seen.
    pub planned: PlanDeclarations,
    /// The losses that the operator has accepted. Any other stops the request.
    pub accepted: DataSafetyPlan,
}

/// Waits until a message from a client of the node would reach each stream that the spec declares.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AwaitDeclaredStreams(pub Box<ForestSpec>);

/// Returns the spec with the servers' streams and durable consumers in place of the declared ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportDeclarations {
    /// The forest's spec.
    pub spec: Box<ForestSpec>,
    /// The number of the forest's nodes.
    pub nodes: usize,
}

/// Tests a bucket from the node. The result is `None` for a test that only reads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckBucket {
    /// The bucket, which the signed document need not name yet.
    pub bucket: BucketAccess,
    /// Whether the test must write nothing.
    pub is_read_only: bool,
}

/// Writes a backup to the forest's target, which is the bucket of `backup.to` or else the share.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackUp {
    /// The streams to back up, or none for all.
    pub streams: Vec<String>,
    /// Whether unchanged streams are copied too.
    pub full: bool,
    /// Whether the unfinished restore in the signed document has already restored all of its streams.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_restore: bool,
}

/// Sends the files of a backup to the caller, who commits it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackUpToCaller {
    /// The streams to back up, or none for all.
    pub streams: Vec<String>,
    /// The id of the backup that the caller has begun.
    pub id: BackupId,
    /// The paths of the files in `reusable` that are missing or no longer have their digests.
    pub damaged: BTreeSet<String>,
    /// The snapshots by this node that the caller already has.
    pub reusable: Vec<BackedUpStream>,
    /// The public keys to which those are encrypted. They are not reused if the node knows of other keys.
    pub recipients: Vec<String>,
}

/// A snapshot together with its own keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnlockedSnapshot {
    /// The entry of the manifest.
    pub stream: BackedUpStream,
    /// The key, which decrypts nothing else.
    pub key: BackupIdentity,
    /// The key of each of its ranges, in their order.
    pub range_keys: Vec<BackupIdentity>,
}

/// The place from which a node reads the files of snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotLocation {
    /// The caller sends them.
    Caller,
    /// The repository of this forest on the node's share.
    Share(ForestId),
    /// The repository of this forest in the bucket of the node's own forest.
    Bucket(ForestId),
}

/// Plans the restore of snapshots into the node's forest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PlanRestore {
    /// The snapshots to restore.
    pub snapshots: Vec<UnlockedSnapshot>,
    /// The place from which the node reads their files.
    pub location: SnapshotLocation,
    /// Whether existing streams may be replaced.
    pub overwrite: bool,
    /// Whether streams that were already restored from these snapshots stay despite `overwrite`.
    pub resume: bool,
}

/// Restores snapshots into the node's forest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Restore {
    /// The request whose plan the operator has seen.
    pub planned: PlanRestore,
    /// The streams whose replacement the operator has confirmed.
    pub confirmed_replacements: Vec<String>,
    /// The backup that the snapshots come from.
    pub backup: BackupId,
    /// Whether the streams that are replaced are backed up first.
    pub takes_safety_backup: bool,
}

/// Restores snapshots, which the caller sends, into a temporary server. It needs no node and no agent.yaml.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VerifySnapshots {
    /// The snapshots to verify.
    pub snapshots: Vec<UnlockedSnapshot>,
    /// The nats-server to run.
    pub server_binary: PathBuf,
    /// The directory in which the server's store is created.
    pub scratch_dir: PathBuf,
}
