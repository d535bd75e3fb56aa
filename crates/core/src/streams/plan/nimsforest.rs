//! Predicts the restarts that an operation causes in a NimsForest forest, apart from those that it asks for.
//!
//! NimsForest embeds its server, so a node's server restarts whenever NimsForest stops there. The rules follow
//! those of the agent's failover controller.

use super::{DataEffectKind, PlannedDataEffect, ServerOperation, effects, placement};
use crate::streams::{MIN_NODES_FOR_FAILOVER, NIMSFOREST_STREAMS, NodeStoreUsage, StreamInventory};

impl StreamInventory {
    /// Returns the active node, if it is running and `operation` stops NimsForest there.
    #[must_use]
    pub fn nimsforest_restart(&self, operation: &ServerOperation) -> Option<&str> {
        let active = self.nimsforest_node.as_deref().filter(|node| self.has_read(node))?;
        let is_affected = |node: &str| operation.nodes().iter().any(|affected| affected == node);
        let others = self.node_ids().filter(|node| !is_affected(node)).count();
        let remaining = others + usize::from(matches!(operation, ServerOperation::Replace { .. }));

        let is_stopped = match operation {
            ServerOperation::Restart { .. } => is_affected(active),
            ServerOperation::Remove { nodes } if nodes.is_empty() || remaining == 0 => false,
            ServerOperation::Remove { .. } | ServerOperation::Replace { .. } => {
                is_affected(active) || self.sheds_nimsforest_replicas(operation.nodes(), remaining)
            }
            _ => false,
        };
        if is_stopped { Some(active) } else { None }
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
    let Some(node) = inventory.nimsforest_restart(operation) else { return };
    if matches!(operation, ServerOperation::Restart { .. }) {
        return;
    }

    let nodes = vec![node.to_owned()];
    let mut inventory = inventory.clone();
    if matches!(operation, ServerOperation::Replace { .. }) {
        // The new node has joined by then, and can take memory streams.
        inventory.stores.push(NodeStoreUsage {
            node_id: placement::NEW_NODE.to_owned(),
            file: placement::UNKNOWN_STORE,
            memory: placement::UNKNOWN_STORE,
            tags: inventory.server_tags(placement::NEW_NODE),
        });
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
            effect.detail.push_str(" (a server restarts when NimsForest stops on its node)");
            planned.push(effect);
        }
    }
}
