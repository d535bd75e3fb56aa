//! The changes that rules ask for, and their outcomes.

use forest_jetstream::mover::ReplicaGoal;

/// The reason for a wish. If two rules want to change the same stream, the earlier one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, displaydoc::Display)]
pub enum Rule {
    /// the leader's replica may lack messages
    SuspectLeaders,
    /// the stream has stopped reading its origins
    StalledOrigins,
    /// the leader's server is about to stop
    StoppingStandby,
    /// NimsForest writes to the stream from another node
    OutputLeaders,
    /// the witness must not hold data
    WitnessReplicas,
    /// the stream has other replica counts than its user chose
    ReplicaRestore,
    /// the stream must outlast the active node
    WebhookLeader,
}

/// A change to one stream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wish {
    pub stream: String,
    pub change: Change,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Another leader. The wish lapses once `from` does not lead, because the rule has not judged its successor.
    Leader {
        from: String,
        to: String,
    },
    ConsumerLeader {
        consumer: String,
        to: String,
    },
    Replicas(ReplicaGoal),
}

impl Wish {
    pub fn for_leader(stream: &str, from: &str, to: &str) -> Self {
        Self {
            stream: stream.to_owned(),
            change: Change::Leader { from: from.to_owned(), to: to.to_owned() },
        }
    }

    pub fn for_replicas(stream: &str, goal: ReplicaGoal) -> Self {
        Self { stream: stream.to_owned(), change: Change::Replicas(goal) }
    }
}

/// The state of a wish after one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WishOutcome {
    Fulfilled,
    /// It needs another step.
    Pending,
    /// Nothing was tried, for this reason. The rule may ask again at once.
    Postponed(String),
    /// It has failed for this reason, and is paused.
    Failed(String),
}
