//! The results of forest-agent's commands.
//!
//! A failed command prints an [`ErrorOutput`](super::ErrorOutput) instead. Most results have the key `error` too, with
//! the value `null`, so that a script can test that key first.

use std::collections::BTreeSet;
use std::fmt;

use forest_basics::error::ReportedError;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::ReceivedReasonCode;
use forest_basics::time::Rfc3339Schema;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backup::BackupSummary;
use crate::health::{HealthReport, ReconcileStepName};
use crate::registry::RegistryEntryAction;
use crate::signed_document::SignedDocumentVersion;

/// What the agent would do on this node, step by step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckOutput {
    /// The worst outcome of the steps.
    pub status: DryRunStepOutcome,
    /// The reconcile steps, in the order in which they run.
    #[schemars(length(min = 1))]
    pub steps: Vec<DryRunStepPrediction>,
}

/// The predicted outcome of a reconcile step, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DryRunStepOutcome {
    /// The step has nothing to do.
    Ok,
    /// The step would change the node.
    WouldChange,
    /// The step would fail.
    WouldFail,
}

/// A step of `check`. It is displayed as in JSON, such as `state_dir`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DryRunStepName {
    /// The configuration is valid.
    Config,
    /// The agent can use its own directories.
    StateDir,
    /// A step of the reconciler.
    #[serde(untagged)]
    Reconcile(ReconcileStepName),
}

impl From<ReconcileStepName> for DryRunStepName {
    fn from(step: ReconcileStepName) -> Self {
        Self::Reconcile(step)
    }
}

impl fmt::Display for DryRunStepName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A reconcile step and its predicted outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DryRunStepPrediction {
    /// The name of the reconcile step.
    #[schemars(with = "String", pattern("^[a-z0-9_]+$"))]
    pub name: DryRunStepName,
    /// The predicted outcome.
    pub status: DryRunStepOutcome,
    /// What the check found.
    pub detail: String,
    /// Why the step would change the node or fail, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ReceivedReasonCode")]
    pub reason: Option<ReceivedReasonCode>,
}

/// Confirmation that this forest-agent can read a node's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckStateOutput {
    /// The version of the state format that this forest-agent writes.
    pub format_version: u64,
    /// Always `null`.
    pub error: (),
}

/// The result of removing a dead node from its forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ForgetOutput {
    /// The forest id.
    pub forest_id: ForestId,
    /// The id of the dead node.
    pub node_id: NodeId,
    /// The state of the dead node.
    pub status: ForgetOutcome,
    /// Whether the command had to restore the quorum.
    pub rescued: bool,
    /// Streams that were scaled down to fewer replicas.
    pub scaled_down: BTreeSet<String>,
    /// Streams that have no leader.
    pub leaderless: Vec<String>,
    /// Always `null`.
    pub error: (),
}

/// The state of a dead node after `forget`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForgetOutcome {
    /// The node is no longer a member of the forest.
    Forgotten,
}

/// The result of installing the systemd units.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InstallOutput {
    /// Path of the agent's unit file.
    pub unit: String,
    /// Whether the units changed.
    pub action: InstallAction,
}

/// What `install` did to the systemd units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum InstallAction {
    /// The units were created or updated.
    Written,
    /// The units were up to date.
    None,
}

/// The result of asking a node to leave its forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeaveOutput {
    /// The forest id.
    pub forest_id: ForestId,
    /// The node id.
    pub node_id: NodeId,
    /// Whether the node has left.
    pub status: LeaveOutcome,
    /// Streams whose only replica was moved to another node.
    pub moved: Vec<String>,
    /// Streams that were scaled down to fewer replicas.
    pub scaled_down: Vec<String>,
    /// Streams that would be lost, or that were lost because of `--force`.
    pub lost: Vec<String>,
    /// Whether the node has moved, or abandoned by force, all data that only it had, and has not rejoined since.
    // Callers delete the machine if this is set, so an agent that omits it confirms nothing.
    #[serde(default)]
    pub evacuated: bool,
    /// Why the node refused to leave, or `null` if it has left.
    pub error: Option<ReportedError>,
}

/// Whether a node has left its forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LeaveOutcome {
    /// The node is no longer a member.
    Left,
    /// The node is still a member.
    Refused,
}

/// The result of moving NimsForest to a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PromoteOutput {
    /// The node that now runs NimsForest.
    pub node_id: NodeId,
    /// Seconds until NimsForest was operational on the node, or `null` if it was already running there.
    pub seconds: Option<f64>,
    /// Always `null`.
    pub error: (),
}

/// The change to a node's registry entry that was made, or that a dry run would make.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RegisterOutput {
    /// Path of the registry file.
    pub registry: String,
    /// The forest id.
    pub forest_id: ForestId,
    /// The node id.
    pub node_id: NodeId,
    /// The kind of change.
    pub action: RegistryEntryAction,
    /// The node's registry entry. Keys that other programs wrote are preserved.
    #[schemars(schema_with = "registry_entry_schema")]
    pub entry: Value,
    /// The change as a unified diff. It is empty if nothing changes, and without `--dry-run`.
    pub diff: String,
}

/// Returns the schema of a registry entry, which has no struct of its own because any program may add keys.
fn registry_entry_schema(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "properties": {
            "id": generator.subschema_for::<NodeId>(),
            "ip": {"type": "string"},
            "forest_id": generator.subschema_for::<ForestId>(),
            "ipv6": {"type": "string"},
            "ipv4": {"type": "string"},
            "location": {"type": "string"},
            "status": {"type": "string"},
            "created_at": generator.subschema_for::<Rfc3339Schema>(),
            "metadata": {"type": "object", "additionalProperties": {"type": "string"}},
        },
        "required": ["id", "ip", "forest_id"],
        "additionalProperties": true,
    })
}

/// The result of readmitting a removed node to its forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RejoinOutput {
    /// The forest id.
    pub forest_id: ForestId,
    /// The node id.
    pub node_id: NodeId,
    /// Whether the node had been removed.
    pub status: RejoinOutcome,
    /// Always `null`.
    pub error: (),
}

/// The state of a node after `rejoin`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RejoinOutcome {
    /// The node had been removed, and will join again.
    Joining,
    /// The node had not been removed.
    Member,
}

/// The operator keys that a node pins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PinOutput {
    /// The node id.
    pub node_id: NodeId,
    /// The public keys that may sign the forest's document.
    pub keys: Vec<String>,
    /// The instance that the document must name, or `null` for that of the first accepted document.
    pub instance: Option<String>,
    /// The lowest version of the document that the node accepts.
    pub min_counter: u64,
}

/// The result of a backup that a node has written to the share.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeBackupOutput {
    /// The new backup, or `null` if there is none, for example because no scheduled backup was due.
    pub backup: Option<BackupSummary>,
    /// The reason why the command failed, or `null` if it succeeded.
    pub error: Option<ReportedError>,
}

/// A description of a node and its servers by the node itself. `morpheus auth revoke` verifies its result with it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfReportOutput {
    /// Whether the node was removed and has no store, as after `forest-agent leave`.
    pub has_left: bool,
    /// Whether the node has stopped its servers because it was removed, whether or not it still has a store.
    pub is_removed: bool,
    /// The version of the signed document whose members and certificates all of the node's servers and its firewall
    /// have loaded, or `null` while they are changing.
    pub applied_document: Option<SignedDocumentVersion>,
    /// The server names of the meta group's members. Empty if there is no meta leader.
    pub voters: Vec<String>,
    /// The routes of the node's servers that lead to no member, or `null` if there are none so far but a server has not
    /// responded.
    pub foreign_routes: Option<Vec<String>>,
    /// Whether certificates or the agent's firewall rules keep other servers off the node's route ports.
    pub are_routes_protected: bool,
}

/// The result of mounting the share with another account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RemountOutput {
    /// The node id.
    pub node_id: NodeId,
    /// The share that is now mounted.
    #[schemars(pattern("^//"))]
    pub source: String,
    /// The account that is now used to mount the share.
    pub username: String,
    /// The account that was used before.
    pub replaced: String,
    /// Always `null`.
    pub error: (),
}

/// The engine that runs on a node after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestartOutput {
    /// The node id.
    pub node_id: NodeId,
    /// The engine's version.
    pub version: Option<String>,
    /// The engine's process id.
    pub pid: Option<u32>,
    /// Always `null`.
    pub error: (),
    /// With `--accept-empty-store`: streams that had no other replica and are now empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub lost: Option<Vec<String>>,
}

impl From<&HealthReport> for RestartOutput {
    fn from(report: &HealthReport) -> Self {
        Self {
            node_id: report.node_id.clone(),
            version: report.engine.version.clone(),
            pid: report.engine.pid,
            error: (),
            lost: None,
        }
    }
}

/// The result of removing the agent from a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UninstallOutput {
    /// The removed items. Each is a path, or a description if the item has no path.
    pub removed: Vec<String>,
    /// Paths that were not removed: the node's data, its configuration and the forest-agent binary.
    pub kept: Vec<String>,
}

/// The agent and the engine that run on a node after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpgradeOutput {
    /// The node id.
    pub node_id: NodeId,
    /// The agent's version.
    pub agent: String,
    /// The engine's version.
    pub version: Option<String>,
    /// The engine's process id.
    pub pid: Option<u32>,
    /// Always `null`.
    pub error: (),
}

impl From<&HealthReport> for UpgradeOutput {
    fn from(report: &HealthReport) -> Self {
        Self {
            node_id: report.node_id.clone(),
            agent: report.release_id.clone().unwrap_or_default(),
            version: report.engine.version.clone(),
            pid: report.engine.pid,
            error: (),
        }
    }
}
