//! The results of a command for single nodes, as its JSON output reports them.

use forest_basics::id::NodeId;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PerNodeCommandResult {
    pub node_id: NodeId,
    pub ip: String,
    pub status: NodeResultStatus,
}

/// The result of a command for one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum NodeResultStatus {
    /// The operation succeeded.
    Pass,
    /// The node still reported a warning when the wait ended.
    Warn,
    /// The node was still unhealthy when the wait ended.
    Fail,
    /// The node's agent did not respond.
    Unreachable,
    /// The node's agent exited.
    Exited,
    /// The node was stopped.
    Stopped,
    /// The node was removed from the forest.
    Removed,
    /// The operation failed.
    Failed,
}
