//! The operations on servers, and the effects that they can have on a stream or a consumer.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An operation that stops, removes or empties servers. Nodes are named by id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerOperation {
    /// Removes nodes permanently, whether they are alive or dead.
    Remove {
        /// The nodes to remove.
        nodes: Vec<String>,
    },
    /// Restarts servers one at a time, those that are down first.
    Restart {
        /// The nodes whose servers restart. It is empty for an operation that only reloads them.
        nodes: Vec<String>,
    },
    /// Stops all servers at once, and keeps their stores.
    Stop {
        /// All nodes of the forest, or none if it is already stopped.
        nodes: Vec<String>,
    },
    /// Adds a new node, and then removes an existing one, whether it is alive or dead.
    Replace {
        /// The node to remove.
        node: String,
    },
    /// Starts nodes that have lost their stores with empty ones.
    Recreate {
        /// The nodes that have lost their stores.
        nodes: Vec<String>,
    },
}

impl ServerOperation {
    /// Returns the nodes whose servers are stopped, removed or emptied.
    #[must_use]
    pub fn nodes(&self) -> &[String] {
        match self {
            Self::Remove { nodes }
            | Self::Restart { nodes }
            | Self::Stop { nodes }
            | Self::Recreate { nodes } => nodes,
            Self::Replace { node } => std::slice::from_ref(node),
        }
    }
}

/// What an operation does to a stream or a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DataEffectKind {
    /// The operation would spread or keep only a diverged replica. No flag allows this.
    Blocked,
    /// No remaining node matches its placement or has room for it. Only a forced removal with `--accept-data-loss`
    /// proceeds, and abandons the replica.
    Unmovable,
    /// Its messages or its position are lost, or may be lost. This requires `--accept-data-loss`.
    Lost,
    /// It may read finished messages from its sources again. This requires `--accept-data-loss`.
    Refilled,
    /// It is left without a majority of running replicas. This requires `--accept-data-loss`.
    Stranded,
    /// The server may delete the jobs that have used up `max_deliver`, as it may at any change of a leader.
    FailedJobsDeleted,
    /// It does not work for a time, or stays outside the forest, and keeps its data.
    Unavailable,
    /// Its configuration changes permanently.
    Reconfigured,
    /// It gets fewer replicas, because too few nodes remain.
    ScaledDown,
    /// A replica moves to another node or is rebuilt from the others.
    Moved,
}

impl DataEffectKind {
    /// Returns whether the operator must accept this effect with `--accept-data-loss`.
    #[must_use]
    pub fn is_loss(self) -> bool {
        matches!(self, Self::Lost | Self::Refilled | Self::Stranded)
    }

    pub(super) fn heading(self) -> &'static str {
        match self {
            Self::Blocked => "prevents the operation",
            Self::Unmovable => "cannot move",
            Self::Lost => "will be lost",
            Self::Refilled => "will be refilled",
            Self::Stranded => "will be unavailable until its replicas return",
            Self::FailedJobsDeleted => "may lose its failed jobs",
            Self::Unavailable => "will be unavailable",
            Self::Reconfigured => "will be reconfigured",
            Self::ScaledDown => "will be scaled down",
            Self::Moved => "will move",
        }
    }
}

/// The predicted effect of an operation on one stream or consumer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct PlannedDataEffect {
    /// What happens to the stream or consumer.
    pub kind: DataEffectKind,
    /// The stream name.
    pub stream: String,
    /// The consumer name, or `null` if the stream itself is affected.
    pub consumer: Option<String>,
    /// An explanation for people, which may change in any release.
    pub detail: String,
}

impl PlannedDataEffect {
    pub(super) fn describe(&self) -> String {
        format!("{}: {}", format_subject(&self.stream, self.consumer.as_deref()), self.detail)
    }
}

/// Formats the name of a stream, or of a consumer as `STREAM > CONSUMER`. Clients choose the names, so control
/// characters are replaced.
pub(in crate::streams) fn format_subject(stream: &str, consumer: Option<&str>) -> String {
    let name = consumer.map_or_else(|| stream.to_owned(), |consumer| format!("{stream} > {consumer}"));
    name.replace(char::is_control, "?")
}
