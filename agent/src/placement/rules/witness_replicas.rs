//! Moves stream replicas off the witness, because it is small and temporary.
//!
//! Servers configured by the agent never place a replica there (`unique_tag`). NimsForest has no such setting.

use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal};

use crate::placement::wish::Wish;

/// Returns the wishes that take `streams` from the server `witness` to a forest of `nodes` running nodes.
pub fn wishes(streams: &[String], witness: &str, nodes: usize) -> Vec<Wish> {
    let goal = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(nodes)).avoiding([witness]);
    streams.iter().map(|stream| Wish::for_replicas(stream, goal.clone())).collect()
}
