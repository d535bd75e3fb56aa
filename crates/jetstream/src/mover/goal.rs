//! What a caller asks of the mover.

use std::collections::{BTreeMap, BTreeSet};

/// The goal of each stream, by name.
pub type ReplicaGoals = BTreeMap<String, ReplicaGoal>;

/// The state to which a stream and its consumers are taken. The default only undoes what an earlier move has left.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaGoal {
    /// The number of replicas of the stream. Each consumer gets its own count back, as far as the stream allows.
    pub count: ReplicaCountGoal,
    /// The servers that must end up without a replica. If there are any, the stream does not grow, and it is left with
    /// one replica if no request can keep a new one off them. Its journal then has the original count.
    pub avoid: BTreeSet<String>,
    /// The node that gets the replica of an avoided server. This needs the system account, and 2.15 for an interest
    /// stream. By default, the meta leader chooses.
    pub destination: Option<String>,
    /// The node that leads the stream. It must have a replica already, unless the stream ends with only one,
    /// or has its exact count in a forest of at most five nodes.
    pub leader: Option<String>,
    /// The nodes that lead consumers, by consumer name. Each must have a replica of the stream. A consumer that has
    /// no replica on its node moves there.
    pub consumer_leaders: BTreeMap<String, String>,
    /// Whether a dead server of the stream is about to be removed from the meta group. The stream is then left as it
    /// is, and its consumers are prepared to survive that.
    pub awaits_server_removal: bool,
}

/// The number of replicas that a stream should have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaCountGoal {
    /// The present count, less any replicas that a move has added temporarily.
    #[default]
    Unchanged,
    /// The count that the user chose, up to this limit. The journal keeps a higher one for later.
    AtMost(usize),
    /// This count, without a journal. It is for streams whose count the agent chooses.
    Exactly(usize),
}

impl ReplicaGoal {
    /// Returns the goal of having `count` replicas on any servers.
    #[must_use]
    pub fn with_count(count: ReplicaCountGoal) -> Self {
        Self { count, ..Self::default() }
    }

    /// Adds `servers` to those that are avoided.
    #[must_use]
    pub fn avoiding(mut self, servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.avoid.extend(servers.into_iter().map(Into::into));
        self
    }

    /// Sets the node that leads the stream.
    #[must_use]
    pub fn led_by(self, node: &str) -> Self {
        Self { leader: Some(node.to_owned()), ..self }
    }
}
