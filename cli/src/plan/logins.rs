//! The logins without which an operation would fail after its target has been signed.

use forest_basics::id::NodeId;

use crate::plan::task::Task;
use crate::plan::{NodeChange, Operation};

/// The nodes on which an operation runs commands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NeededLogins {
    None,
    Each(Vec<NodeId>),
    /// One of these nodes is enough to begin.
    Any(Vec<NodeId>),
}

impl Operation {
    /// Returns the logins that the operation needs in a forest with these `members`.
    pub(crate) fn needed_logins(&self, members: &[NodeId]) -> NeededLogins {
        match self {
            // NimsForest may switch over to any node.
            Self::Roll(roll) if matches!(roll.change, NodeChange::EngineFiles(_)) && !roll.nodes.is_empty() => {
                NeededLogins::Each(members.to_vec())
            }
            Self::Roll(roll) => NeededLogins::Each(roll.nodes.clone()),
            Self::MoveShare(share_move) => NeededLogins::Each(Vec::from_iter(share_move.to.clone())),
            Self::Task(task) => task.needed_logins(members),
            // The logins of these three depend on the state of the nodes, so their own checks cover them.
            Self::StartNodes(_)
            | Self::RemoveNodes(_)
            | Self::Rescue(_)
            // The others work through the share and the provider.
            | Self::ApplySettings(_)
            | Self::DeliverDocument { .. }
            | Self::ResolveFork
            | Self::CleanUp(_)
            | Self::EncryptRoutes
| Self::AwaitRecovery => NeededLogins::None,
        }
    }
}

impl Task {
    /// See [`Operation::needed_logins`].
    pub(crate) fn needed_logins(&self, members: &[NodeId]) -> NeededLogins {
        match self {
            Self::Promote(node) => NeededLogins::Each(vec![node.clone()]),
            // The node that does the work is chosen only when the task runs.
            Self::ApplyDeclarations(_)
            | Self::Rebalance
            | Self::RepairReplicas(_)
            | Self::AdvanceStream(_)
            | Self::CheckBucket
            | Self::Restore(_) => NeededLogins::Each(members.to_vec()),
            // These can take access away, which an intruder must not prevent by locking the operator out of one node.
            Self::PinOperators | Self::RotateShareAccounts | Self::UpdateSshKeys(_) => {
                NeededLogins::Any(members.to_vec())
            }
            Self::LockOut(node) => {
                NeededLogins::Any(members.iter().filter(|member| *member != node).cloned().collect())
            }
            Self::PassVariables(_) | Self::SwitchRoot | Self::Stop(_) => NeededLogins::None,
        }
    }
}
