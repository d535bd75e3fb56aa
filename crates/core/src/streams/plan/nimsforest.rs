//! Predicts the restarts that an operation causes in a NimsForest forest, apart from those that it asks for.
//!
//! NimsForest embeds its server, so a node's server restarts whenever NimsForest stops or starts there. The rules follow
//! those of the agent's failover controller.

use super::{DataEffectKind, PlannedDataEffect, ServerOperation, effects, placement};
use crate::streams::{MIN_NODES_FOR_FAILOVER, NIMSFOREST_STREAMS, NodeStoreUsage, RIVER, StreamInventory};

impl StreamInventory {
    /// Returns the running nodes on which `operation` stops NimsForest or may start it, beginning with the active one.
    #[must_use]
    pub fn nimsforest_restarts(&self, operation: &ServerOperation) -> Vec<&str> {
        let Some(active) = self.nimsforest_node.as_deref() else { return Vec::new() };

        let is_affected = |node: &str| operation.nodes().iter().any(|affected| affected == node);
        let others = || self.node_ids().filter(|node| !is_affected(node));
        let remaining = others().count() + usize::from(matches!(operation, ServerOperation::Replace { .. }));

        let mut nodes = vec![active];
        match operation {
            ServerOperation::Restart { .. } if is_affected(active) => {
                // Any node that has replicas of NimsForest's streams can become the successor.
                if let Some(river) = self.stream(RIVER) {
                    nodes.extend(others().filter(|node| river.replication.replica_on(node).is_some()));
                }
            }
            ServerOperation::Remove { nodes: removed } if removed.is_empty() || remaining == 0 => {
                return Vec::new();
            }
            ServerOperation::Remove { .. } | ServerOperation::Replace { .. } => {
                if is_affected(active) {
                    // The failover controller prefers the smallest id.
                    nodes.extend(others().filter(|node| self.has_read(node)).min());
                } else if !self.sheds_nimsforest_replicas(operation.nodes(), remaining) {
                    return Vec::new();
                }
            }
            _ => return Vec::new(),
        }

        nodes.retain(|node| self.has_read(node));
        nodes
    }

    /// Returns whether NimsForest's streams give up a replica when only `remaining` nodes are left without the `removed`.
    fn sheds_nimsforest_replicas(&self, removed: &[String], remaining: usize) -> bool {
        let streams = NIMSFOREST_STREAMS.iter().filter_map(|name| self.stream(name));
        let mut holders =
            streams.flat_map(|stream| &stream.replication.replicas).map(|replica| &replica.node_id);
        if remaining < MIN_NODES_FOR_FAILOVER {
            // Without failover, only the active node keeps them.
            return holders.any(|node| Some(node) != self.nimsforest_node.as_ref());
        }
        holders.any(|node| removed.contains(node) && self.has_read(node))
    }
}

/// Adds to `planned` the effects of the restarts for NimsForest that it does not cover yet.
pub(super) fn add_restart_effects(
    inventory: &StreamInventory,
    operation: &ServerOperation,
    planned: &mut Vec<PlannedDataEffect>,
) {
    let mut nodes: Vec<String> =
        inventory.nimsforest_restarts(operation).into_iter().map(str::to_owned).collect();
    if nodes.is_empty() {
        return;
    }

    let mut inventory = inventory.clone();
    match operation {
        // The new node has joined by then, and can take memory streams.
        ServerOperation::Replace { .. } => inventory.stores.push(NodeStoreUsage {
            node_id: placement::NEW_NODE.to_owned(),
            file: placement::UNKNOWN_STORE,
            memory: placement::UNKNOWN_STORE,
            tags: inventory.server_tags(placement::NEW_NODE),
        }),
        // Servers that are down are back by then if the operation restarts them too.
        ServerOperation::Restart { nodes: requested } => {
            nodes.retain(|node| !requested.contains(node));
            nodes.extend_from_slice(requested);
        }
        _ => {}
    }

    for mut effect in effects::predict(&inventory, &ServerOperation::Restart { nodes }) {
        let is_covered = planned.iter().filter(|other| other.stream == effect.stream).any(|other| {
            let is_same_subject = other.consumer == effect.consumer;
            match other.kind {
                DataEffectKind::Lost => is_same_subject || other.consumer.is_none(),
                kind => is_same_subject && kind == effect.kind,
            }
        });
        if !is_covered {
            effect.detail.push_str(" (a server restarts when NimsForest stops or starts on its node)");
            planned.push(effect);
        }
    }
}
