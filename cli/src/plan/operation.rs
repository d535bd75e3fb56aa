//! The operations of a plan. Each can be repeated after an interruption at any point. They are stored in the operation
//! record, so they hold no secret and nothing that only one of the operator's devices has.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_basics::version::NatsVersion;
use forest_core::signed_document::UnfinishedRestore;
use forest_core::spec::engine_files::EngineFiles;
use serde::{Deserialize, Serialize};

use crate::machines::discovery::OrphanedResource;
use crate::observe::state::node_names;
use crate::plan::task::Task;
use crate::record::deployment::SignedBinaries;

/// One step of a plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Operation {
    /// Waits until the nodes follow the signed users and settings, and updates the provider's firewall.
    ApplySettings(SettingsChange),
    Roll(RollingChange),
    StartNodes(NodeStart),
    RemoveNodes(NodeRemoval),
    /// Restores the quorum without these lost members, and removes them.
    Rescue(Vec<NodeId>),
    /// Work that the spec does not describe.
    Task(Task),
    /// Sends the signed document to the machines of these nodes.
    #[serde(skip)]
    DeliverDocument {
        nodes: Vec<NodeId>,
    },
    /// Commits a document that supersedes the conflicting ones, and has the revocations of all.
    #[serde(skip)]
    ResolveFork,
    /// Gives the built-in share another host.
    #[serde(skip)]
    MoveShare(ShareMove),
    /// Deletes these resources of non-members, and restores the provider's firewall.
    #[serde(skip)]
    CleanUp(Vec<OrphanedResource>),
    /// Waits until all nodes run and their replicas have caught up.
    #[serde(skip)]
    AwaitRecovery,
    /// Signs that NimsForest's routes must use the tunnel, once all nodes have shaken hands.
    #[serde(skip)]
    EncryptRoutes,
}

/// What a change of the users and settings affects.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SettingsChange {
    /// A user that may lose access. An unreachable node keeps granting it, so every node must then confirm.
    pub(crate) revoked_user: Option<String>,
    /// Whether the provider's firewall, its load balancer or a TLS port is affected. A change of users alone needs no
    /// access to the provider.
    pub(crate) changes_ports: bool,
    /// Whether `clients.local_users` changes, which every node must confirm.
    pub(crate) changes_local_users: bool,
    /// Whether the accounts change, which every engine must load.
    pub(crate) changes_accounts: bool,
}

/// A change that is made to one node at a time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RollingChange {
    pub(crate) change: NodeChange,
    /// The nodes that have not passed the gate yet, in order.
    pub(crate) nodes: Vec<NodeId>,
    /// The nodes whose engines are expected to restart.
    pub(crate) restarted: Vec<NodeId>,
    /// Whether the nodes return to a state that has worked. That must not wait for what the failed change has broken.
    pub(crate) is_rollback: bool,
}

/// The change to a node at its turn.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeChange {
    Restart,
    /// The node's machine reboots, unless it has left the boot with the given ID.
    Reboot(BTreeMap<NodeId, String>),
    /// The node gets the target of the document's server rollout, or without one the committed configuration.
    ServerConfig {
        /// Whether no server restarts, not even an ingress server.
        is_reload: bool,
    },
    /// The node gets the signed binaries.
    Binaries(Box<BinaryUpgrade>),
    /// NimsForest starts with the signed files and variables, on this node or on the one to which it switches over.
    EngineFiles(FileDeployment),
}

/// What the rollback of a change to NimsForest's files and variables needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileDeployment {
    /// The files from before the deployment.
    pub(crate) previous_files: EngineFiles,
    /// The names of the variables that the deployment adds.
    pub(crate) added_variables: Vec<String>,
}

/// A change of binaries, with what a rollback needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BinaryUpgrade {
    pub(crate) roles: BinaryRoles,
    /// The last binaries that all nodes ran.
    pub(crate) previous: SignedBinaries,
    /// The spec's `engine.version` at that time.
    pub(crate) previous_version: Option<NatsVersion>,
    pub(crate) allow_downgrade: bool,
    /// The version of a new nats-server beside NimsForest, if this command knows it. Only the plan shows it.
    #[serde(skip)]
    pub(crate) standby_version: Option<NatsVersion>,
}

/// The binaries that an upgrade concerns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BinaryRoles {
    pub(crate) agent: bool,
    pub(crate) engine: bool,
    /// The nats-server beside NimsForest.
    #[serde(default)]
    pub(crate) standby: bool,
}

/// Nodes whose machines are created or whose agents are started. They start together, because they may need each other
/// for a quorum.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeStart {
    pub(crate) nodes: Vec<NodeId>,
    /// Those that become active members.
    pub(crate) joining: Vec<NodeId>,
    /// Those that have had a store, and get an empty one.
    pub(crate) emptied: Vec<NodeId>,
}

/// Nodes that hand over their replicas and lose their machines, one at a time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeRemoval {
    pub(crate) nodes: Vec<NodeId>,
    /// Whether the nodes are removed even if they are dead.
    pub(crate) force: bool,
    /// The successor of the only node. A node with a successor may be dead, if its peers confirm that.
    pub(crate) successor: Option<NodeId>,
}

impl Operation {
    /// Returns whether the operation is part of the operation record. The need for any other shows in the forest itself.
    pub(crate) fn is_recorded(&self) -> bool {
        match self {
            Self::ApplySettings(_) | Self::Roll(_) | Self::RemoveNodes(_) | Self::Rescue(_) => true,
            Self::StartNodes(start) => !start.joining.is_empty(),
            Self::Task(task) => task.is_recorded(),
            Self::DeliverDocument { .. }
            | Self::ResolveFork
            | Self::MoveShare(_)
            | Self::CleanUp(_)
            | Self::AwaitRecovery
            | Self::EncryptRoutes => false,
        }
    }

    /// Returns whether NimsForest must be stopped until the operation has finished, if the forest has that engine.
    pub(crate) fn suspends_nimsforest(&self) -> bool {
        matches!(self, Self::Task(task) if task.changes_nimsforest_streams())
    }

    /// Returns what the agents must know until the operation has finished, if it is a restore.
    pub(crate) fn unfinished_restore(&self) -> Option<UnfinishedRestore> {
        let Self::Task(Task::Restore(restore)) = self else { return None };
        Some(UnfinishedRestore { backup: restore.backup.clone(), closed_ports: restore.closed_ports })
    }

    /// Describes the operation as the stage of a command, such as `restarting grove-node-2`.
    pub(crate) fn stage(&self) -> String {
        let list = |nodes: &[NodeId]| node_names(nodes).join(", ");
        match self {
            Self::ApplySettings(_) => "applying the users and settings".to_owned(),
            Self::Roll(roll) => {
                let activity = match roll.change {
                    _ if roll.is_rollback => "rolling back",
                    NodeChange::Restart => "restarting",
                    NodeChange::Reboot(_) => "rebooting",
                    NodeChange::ServerConfig { .. } => "changing the server configuration of",
                    NodeChange::Binaries(_) => "upgrading",
                    NodeChange::EngineFiles(_) => "deploying NimsForest's files on",
                };
                format!("{activity} {}", list(&roll.nodes))
            }
            Self::StartNodes(start) => format!("starting {}", list(&start.nodes)),
            Self::RemoveNodes(removal) => format!("removing {}", list(&removal.nodes)),
            Self::Rescue(lost) => format!("restoring the quorum without {}", list(lost)),
            Self::Task(task) => task.stage(),
            Self::DeliverDocument { nodes, .. } => {
                format!("delivering the signed document to {}", list(nodes))
            }
            Self::ResolveFork => "resolving the fork of the signed document".to_owned(),
            Self::MoveShare(_) => "moving the share".to_owned(),
            Self::CleanUp(_) => "deleting leftovers".to_owned(),
            Self::EncryptRoutes => "encrypting the routes".to_owned(),
            Self::AwaitRecovery => "waiting for the nodes to recover".to_owned(),
        }
    }
}

/// A move of the built-in share.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ShareMove {
    /// The new host. It is `None` if every machine has lost its node, and the share must wait for the first to be installed.
    pub(crate) to: Option<NodeId>,
    /// Whether the move must precede the signing of the target, because the present host cannot be relied on to store
    /// that. Otherwise the target comes first, so that a command which is killed during the move can be resumed.
    pub(crate) precedes_target: bool,
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;

    #[test]
    fn sample_operations_can_be_resumed() {
        for line in read_sample("0.1/share/operations.jsonl").lines() {
            assert!(parse_losslessly::<Operation>(line).is_recorded(), "{line}");
        }
    }
}
