//! Chooses the replicas to move: first until the nodes have equally many, and then until they have similar sizes.
//!
//! The search ends, because each step lowers the sum of the squares of the nodes' counts, or keeps it and lowers that
//! of their sizes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::StreamInventory;
use crate::streams::plan::placement::{SimulatedStores, SimulatedStream};

/// A move for the sake of size must relieve a node of this percentage of the mean size, and of [`MIN_GAIN_BYTES`].
const MIN_GAIN_PERCENT: u64 = 5;
const MIN_GAIN_BYTES: u64 = 32 << 20;

/// The move of one replica of a stream, together with its consumers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaMove {
    /// The stream name.
    pub stream: String,
    /// The node that gives the replica up.
    pub from: String,
    /// The node that gets it.
    pub to: String,
    /// The size of the messages to copy, in bytes.
    pub bytes: u64,
}

/// The replicas on one node.
#[derive(Clone, Copy, Default)]
struct NodeLoad<'a> {
    node: &'a str,
    replicas: usize,
    /// Number of streams that have no other replica.
    sole_replicas: usize,
    bytes: u64,
}

/// The move of one replica between two nodes.
#[derive(Clone, Copy)]
struct SimulatedMove<'a> {
    /// The position of the stream among those of the balancer.
    index: usize,
    from: &'a str,
    to: &'a str,
}

struct ReplicaBalancer<'a> {
    inventory: &'a StreamInventory,
    slow_nodes: &'a [String],
    left_alone: &'a mut BTreeMap<String, String>,
    streams: Vec<SimulatedStream<'a>>,
    stores: SimulatedStores<'a>,
}

/// Returns moves of the streams that are not in `left_alone`, and adds those that no other node can take.
pub(super) fn plan(
    inventory: &StreamInventory,
    slow_nodes: &[String],
    left_alone: &mut BTreeMap<String, String>,
) -> Vec<ReplicaMove> {
    let streams: Vec<_> = inventory.streams.iter().filter_map(SimulatedStream::new).collect();
    let stores = SimulatedStores::new(inventory, &streams);
    let mut balancer = ReplicaBalancer { inventory, slow_nodes, left_alone, streams, stores };

    let total_bytes: u64 = balancer.loads().iter().map(|load| load.bytes).sum();
    let mean_bytes = total_bytes / inventory.stores.len().max(1) as u64;
    let min_gain = (mean_bytes / 100 * MIN_GAIN_PERCENT).max(MIN_GAIN_BYTES);

    // It takes twice as much to start as to go on, so that a little traffic does not call for another run.
    let mut required_gain = min_gain * 2;
    while let Some(step) = balancer.next_step(required_gain) {
        required_gain = min_gain;
        for SimulatedMove { index, from, to } in step {
            let stream = &mut balancer.streams[index];
            stream.nodes.remove(from);
            stream.nodes.insert(to);
            // The room that a move frees is not reused, because several moves run at once.
            balancer.stores.adjust(stream, to, u64::saturating_add);
        }
    }
    balancer.finish()
}

impl<'a> ReplicaBalancer<'a> {
    fn loads(&self) -> Vec<NodeLoad<'a>> {
        let measure = |node| {
            let mut load = NodeLoad { node, ..NodeLoad::default() };
            for stream in self.streams.iter().filter(|stream| stream.nodes.contains(node)) {
                load.replicas += 1;
                load.sole_replicas += usize::from(stream.nodes.len() == 1);
                load.bytes += stream.bytes();
            }
            load
        };
        self.inventory.node_ids().map(measure).collect()
    }

    fn next_step(&self, required_gain: u64) -> Option<Vec<SimulatedMove<'a>>> {
        let loads = self.loads();
        let mut pairs: Vec<_> = loads.iter().flat_map(|from| loads.iter().map(|to| (*from, *to))).collect();
        pairs.sort_by_key(|(from, to)| Reverse(from.replicas.saturating_sub(to.replicas)));
        if let Some(change) = pairs.iter().find_map(|(from, to)| self.move_for_count(*from, *to)) {
            return Some(vec![change]);
        }
        pairs.sort_by_key(|(from, to)| Reverse(from.bytes.saturating_sub(to.bytes)));
        pairs.iter().find_map(|(from, to)| self.exchange_for_size(*from, *to, required_gain))
    }

    /// Chooses a move that brings the counts of two nodes closer, and their sizes too if possible.
    fn move_for_count(&self, from: NodeLoad<'a>, to: NodeLoad<'a>) -> Option<SimulatedMove<'a>> {
        let surplus = from.replicas.checked_sub(to.replicas).filter(|surplus| *surplus >= 2)?;
        let ideal_bytes = from.bytes.saturating_sub(to.bytes) / surplus as u64;
        // A sole replica always leads, so leaders can be even only if those replicas are spread too.
        let prefers_sole = from.sole_replicas >= to.sole_replicas + 2;
        let (index, _) = self.movable(from.node, to.node).min_by_key(|(_, stream)| {
            ((stream.nodes.len() == 1) != prefers_sole, stream.bytes().abs_diff(ideal_bytes))
        })?;
        Some(SimulatedMove { index, from: from.node, to: to.node })
    }

    /// Chooses a move that lowers the larger size of two nodes by `required_gain` bytes. A smaller replica goes the other
    /// way if the counts would otherwise drift apart.
    fn exchange_for_size(
        &self,
        from: NodeLoad<'a>,
        to: NodeLoad<'a>,
        required_gain: u64,
    ) -> Option<Vec<SimulatedMove<'a>>> {
        let gap = from.bytes.checked_sub(to.bytes).filter(|gap| *gap >= required_gain * 2)?;
        let mut returns: Vec<_> =
            self.movable(to.node, from.node).map(|(index, stream)| (Some(index), stream.bytes())).collect();
        if from.replicas > to.replicas {
            // The counts do not drift apart even if no replica goes the other way.
            returns.push((None, 0));
        }

        let exchanges = self.movable(from.node, to.node).flat_map(|(index, stream)| {
            returns.iter().map(move |(returned, returned_bytes)| {
                let shifted = stream.bytes().saturating_sub(*returned_bytes);
                (shifted.min(gap.saturating_sub(shifted)), index, *returned)
            })
        });
        let (gain, index, returned) = exchanges.max_by_key(|(gain, ..)| *gain)?;
        if gain < required_gain {
            return None;
        }

        let mut moves = vec![SimulatedMove { index, from: from.node, to: to.node }];
        if let Some(index) = returned {
            moves.push(SimulatedMove { index, from: to.node, to: from.node });
        }
        Some(moves)
    }

    /// Returns the streams whose replica can move between two nodes, each with its index.
    fn movable(&self, from: &'a str, to: &'a str) -> impl Iterator<Item = (usize, &SimulatedStream<'a>)> {
        self.streams.iter().enumerate().filter(move |(_, stream)| {
            stream.nodes.contains(from)
                && !stream.nodes.contains(to)
                && !self.left_alone.contains_key(&stream.stream.name)
                && self.slow_nodes.iter().all(|slow| slow != to)
                && self.inventory.matches_placement(to, stream.placement_tags)
                && self.stores.has_ample_room(stream, to)
        })
    }

    /// Returns why none of the nodes that lack a replica of `stream` can take one.
    fn obstacle(&self, stream: &SimulatedStream<'a>) -> Option<&'static str> {
        let mut free = self.inventory.node_ids().filter(|node| !stream.nodes.contains(node)).peekable();
        free.peek()?;
        let mut allowed =
            free.filter(|node| self.inventory.matches_placement(node, stream.placement_tags)).peekable();
        if allowed.peek().is_none() {
            return Some("its placement tags match no other node");
        }
        if allowed.all(|node| !self.stores.has_ample_room(stream, node)) {
            return Some("no other node has room for it");
        }
        None
    }

    /// Returns the difference between the observed and the simulated replicas, so that none is copied twice.
    fn finish(self) -> Vec<ReplicaMove> {
        let mut moves = Vec::new();
        for stream in &self.streams {
            let name = &stream.stream.name;
            let observed = &stream.stream.replication;
            let sources: Vec<_> = observed.nodes().filter(|node| !stream.nodes.contains(node)).collect();
            if let Some(cause) = self.obstacle(stream)
                && sources.is_empty()
            {
                self.left_alone.entry(name.clone()).or_insert_with(|| cause.to_owned());
            }

            let destinations =
                stream.nodes.iter().copied().filter(|node| observed.replica_on(node).is_none());
            moves.extend(sources.into_iter().zip(destinations).map(|(from, to)| ReplicaMove {
                stream: name.clone(),
                from: from.to_owned(),
                to: to.to_owned(),
                bytes: stream.bytes(),
            }));
        }
        moves
    }
}
