//! Work that a command asks for once, and that the spec does not describe.

use std::path::PathBuf;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::backup_location::BackupId;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::ClosedPorts;
use forest_core::spec::AuthorizedKey;
use forest_core::streams::declared::RemovedDeclaration;
use forest_core::streams::sequence_gap::SequenceGap;
use forest_core::streams::{
    ServerOperation, format_name_list, format_short_name_list, selects_nimsforest_stream,
};
use serde::{Deserialize, Serialize};

use crate::error::CliError;
use crate::observe::state::node_names;
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::sanitize;

/// An operation that is not derived from the target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Task {
    /// Makes the servers match the signed declarations, and deletes these former ones.
    ApplyDeclarations(Vec<RemovedDeclaration>),
    /// Switches NimsForest over to this node.
    Promote(NodeId),
    /// Evens out the replicas and leaders.
    Rebalance,
    /// Rebuilds the replicas of these streams that differ from an agreeing majority.
    RepairReplicas(Vec<String>),
    /// Advances a stream to the consumers that are ahead of it.
    AdvanceStream(SequenceGap),
    /// Has the nodes pass the signed variables with these names to their engines.
    PassVariables(Vec<String>),
    /// Pins the signed operator keys on every node.
    PinOperators,
    /// Edits `authorized_keys` on every cloud server.
    UpdateSshKeys(SshKeyUpdate),
    /// Waits until the servers present certificates under the root CA that the target has switched to.
    SwitchRoot,
    /// Gives each node a new account for the share.
    RotateShareAccounts,
    /// Tests the bucket of `backup.to` from a node.
    CheckBucket,
    Restore(BackupRestore),
    /// Removes this node, whose key the signed document has revoked.
    LockOut(NodeId),
    /// Stops these nodes, which are all that a local forest has.
    Stop(Vec<NodeId>),
}

/// The restore of streams from one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupRestore {
    pub(crate) backup: BackupId,
    /// The value of `--from` that selects it. `latest` could later be a backup of the half-restored forest.
    pub(crate) reference: String,
    /// The streams to restore, or none for all.
    pub(crate) streams: Vec<String>,
    /// The file with the key on the machine that began the restore, or `None` for the operator key.
    pub(crate) identity: Option<PathBuf>,
    /// The value of `--signer`, or another operator's key that the first run has trusted.
    pub(crate) signer: Option<OperatorPublicKey>,
    /// Whether the operator has consented to a backup by a revoked node.
    pub(crate) accept_revoked: bool,
    pub(crate) overwrite: bool,
    /// Whether the streams that are replaced are backed up first.
    pub(crate) takes_safety_backup: bool,
    pub(crate) closed_ports: ClosedPorts,
    /// Whether the streams stay that an interrupted run has restored. The planner decides this.
    pub(crate) is_resumed: bool,
}

/// Returns the line of the plan that revokes `node`.
pub(crate) fn describe_lockout(node: &NodeId) -> PlannedChange {
    let detail = "permanently: its key is revoked, and any voter that is no member is removed with it";
    PlannedChange::new(ChangeAction::Remove, node.as_str(), detail)
}

impl Task {
    /// See [`super::Operation::is_recorded`]. A stopped forest is in the same state as after a reboot, which has no record.
    pub(super) fn is_recorded(&self) -> bool {
        !matches!(self, Self::Stop(_))
    }

    /// Returns whether the task may replace one of NimsForest's streams, or a replica of one.
    pub(super) fn changes_nimsforest_streams(&self) -> bool {
        match self {
            Self::Restore(BackupRestore { streams, .. }) | Self::RepairReplicas(streams) => {
                selects_nimsforest_stream(streams)
            }
            _ => false,
        }
    }

    /// See [`super::Operation::stage`].
    pub(super) fn stage(&self) -> String {
        match self {
            Self::ApplyDeclarations(_) => "applying the declared streams".to_owned(),
            Self::Promote(node) => format!("promoting {node}"),
            Self::Rebalance => "moving replicas and leaders".to_owned(),
            Self::RepairReplicas(streams) => {
                format!("repairing the replicas of {}", sanitize::line(&format_short_name_list(streams)))
            }
            Self::PassVariables(_) => "passing variables to the nodes".to_owned(),
            Self::AdvanceStream(gap) => format!("advancing {} to its consumers", sanitize::line(&gap.stream)),
            Self::PinOperators => "updating the operator keys".to_owned(),
            Self::UpdateSshKeys(_) => "updating the ssh keys".to_owned(),
            Self::SwitchRoot => "switching to the new root CA".to_owned(),
            Self::RotateShareAccounts => "rotating the share accounts".to_owned(),
            Self::CheckBucket => "testing the bucket of the backups".to_owned(),
            Self::Restore(restore) => format!("restoring backup {}", restore.backup),
            Self::LockOut(node) => format!("locking out {node}"),
            Self::Stop(_) => "stopping the forest".to_owned(),
        }
    }

    /// Returns whether this task does all that remains of an `earlier` one.
    pub(crate) fn supersedes(&self, earlier: &Self) -> bool {
        let includes = |own: &[String], other: &[String]| other.iter().all(|name| own.contains(name));
        match (self, earlier) {
            (Self::RepairReplicas(own), Self::RepairReplicas(other))
            | (Self::PassVariables(own), Self::PassVariables(other)) => includes(own, other),
            (Self::Restore(own), Self::Restore(other)) => {
                own.streams.is_empty() || !other.streams.is_empty() && includes(&own.streams, &other.streams)
            }
            (Self::AdvanceStream(own), Self::AdvanceStream(other)) => own.stream == other.stream,
            (Self::LockOut(own), Self::LockOut(other)) => own == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(earlier),
        }
    }

    /// Returns why the task must not be given up at this point, or `None` if that is safe.
    pub(crate) fn obstacle_to_cancelling(&self) -> Option<String> {
        match self {
            Self::PinOperators => Some("some nodes may still trust their previous keys".to_owned()),
            Self::LockOut(node) => Some(format!("{node} may still have access")),
            _ => None,
        }
    }

    /// Returns whether the task keeps its record after `error`, although the operator may cancel it. A restore may have
    /// deleted a stream, but its backup may be gone permanently.
    pub(crate) fn stays_unfinished_after(&self, error: &CliError) -> bool {
        match self {
            // These errors come before any stream is deleted. A recreated forest must not open without its streams.
            Self::Restore(restore) => {
                restore.is_resumed
                    || restore.closed_ports == ClosedPorts::All
                    || ![Reason::BackupCorrupt, Reason::RestoreRefused, Reason::SafetyBackupFailed]
                        .contains(&error.reason)
            }
            // Only the record still knows what was to be deleted. Anything else is found by the next `apply`.
            Self::ApplyDeclarations(removed) => removed.iter().any(|removal| removal.key().is_some()),
            Self::PassVariables(_) | Self::SwitchRoot | Self::CheckBucket | Self::UpdateSshKeys(_) => true,
            Self::RotateShareAccounts | Self::AdvanceStream(_) => error.reason != Reason::NotSupported,
            _ => false,
        }
    }

    /// Returns what the task does to servers, if its effects on data are to be checked.
    pub(crate) fn server_operation(&self) -> Option<ServerOperation> {
        match self {
            // No server stops, so no effects are announced, and every loss counts as a regression.
            Self::Rebalance => Some(ServerOperation::Restart { nodes: Vec::new() }),
            Self::Stop(nodes) => Some(ServerOperation::Stop { nodes: node_names(nodes) }),
            _ => None,
        }
    }
}

/// Returns the error for a gap that cannot be closed, or `None` if it can.
pub(crate) fn gap_obstacle_error(gap: &SequenceGap) -> Option<CliError> {
    let message = format!(
        "{} cannot be advanced to {}, because {}",
        gap.stream,
        format_name_list(&gap.consumers),
        gap.obstacle.as_ref()?
    );
    let next = "see \"Correct a consumer that is ahead\" in docs/guides/repair-streams.md";
    Some(CliError::new(Reason::NotSupported, sanitize::line(&message)).with_next(next))
}

/// A change to the keys of the existing servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SshKeyUpdate {
    /// The listed keys that a server or the provider's project may lack.
    pub(crate) added: Vec<AuthorizedKey>,
    /// The keys that are no longer listed. Only this record tells them from keys that morpheus has never managed.
    pub(crate) removed: Vec<AuthorizedKey>,
}
