//! Plans how to even out replicas and leaders among the nodes. The same inventory always gives the same plan.
//!
//! Replicas, stream leaders and consumer leaders are evened out separately. A stream that is left alone still counts
//! towards the load of its nodes.

mod leaders;
mod replicas;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use forest_basics::size::format_bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::format_subject;
use crate::nats::monitor::RetentionPolicy;
use crate::nats::quirks::ReplicaProtocol;
use crate::streams::{
    DataAvailability, InventoryConsumer, InventoryStream, MQTT_RETAINED_STREAM, ReplicationState,
    StreamInventory, format_count, format_name_list,
};

pub use leaders::LeaderTransfer;
pub use replicas::ReplicaMove;

/// The limits within which a forest is balanced.
#[derive(Debug, Clone, Copy, Default)]
pub struct BalanceOptions<'a> {
    /// Whether all replicas stay where they are.
    pub leaders_only: bool,
    /// Whether the leaders of consumers stay where they are, even on a slow node.
    pub keep_consumer_leaders: bool,
    /// The nodes that get no further replica, and lead only what no other node can.
    pub slow_nodes: &'a [String],
    /// The streams whose replicas and leaders NimsForest's failover places.
    pub nimsforest_streams: &'a [&'a str],
}

/// The changes that even out the load of a forest's nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BalancePlan {
    /// The replicas that move. There is room for them in any order.
    pub replica_moves: Vec<ReplicaMove>,
    /// The leaders that change afterwards. In a dry run they are an estimate, because a move can cause an election.
    pub leader_transfers: Vec<LeaderTransfer>,
    /// The streams that may not be moved, by name, each with the reason.
    pub left_alone: BTreeMap<String, String>,
}

impl BalancePlan {
    /// Plans the changes for `inventory`, which must be complete.
    #[must_use]
    pub fn new(inventory: &StreamInventory, options: BalanceOptions<'_>) -> Self {
        let mut plan = Self::default();
        for stream in &inventory.streams {
            let obstacle = obstacle_to_any_change(inventory, stream, options);
            plan.left_alone.extend(obstacle.map(|cause| (stream.name.clone(), cause.to_owned())));
        }
        let fixed_leaders = plan.left_alone.keys().cloned().collect();

        if !options.leaders_only {
            for stream in &inventory.streams {
                if let Some(cause) = obstacle_to_copy(inventory, stream, options) {
                    plan.left_alone.entry(stream.name.clone()).or_insert_with(|| cause.to_owned());
                }
            }
            plan.replica_moves = replicas::plan(inventory, options.slow_nodes, &mut plan.left_alone);
        }

        plan.leader_transfers =
            leaders::plan(&plan.after_moves(inventory), options.slow_nodes, &fixed_leaders);
        if options.keep_consumer_leaders {
            plan.leader_transfers.retain(|transfer| transfer.consumer.is_none());
        }
        plan
    }

    /// Returns whether the plan changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.replica_moves.is_empty() && self.leader_transfers.is_empty()
    }

    /// Counts what moves, such as `2 replicas (1.5 GiB) and 1 leader`.
    #[must_use]
    pub fn summary(&self) -> String {
        format!(
            "{} ({}) and {}",
            format_count(self.replica_moves.len() as u64, "replica"),
            format_bytes(self.replica_moves.iter().map(|change| change.bytes).fold(0, u64::saturating_add)),
            format_count(self.leader_transfers.len() as u64, "leader")
        )
    }

    /// Renders the changes and the streams that are left alone. `verb` starts the text, such as `would move`.
    #[must_use]
    pub fn render(&self, verb: &str) -> String {
        let mut lines = vec![match self.is_empty() {
            true => "nothing to move".to_owned(),
            false => format!("{verb} {}:", self.summary()),
        }];
        for ReplicaMove { stream, from, to, bytes } in &self.replica_moves {
            lines.push(format!(
                "  {} ({}) from {from} to {to}",
                format_subject(stream, None),
                format_bytes(*bytes)
            ));
        }

        let mut led_by: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for LeaderTransfer { stream, consumer, to } in &self.leader_transfers {
            led_by.entry(to).or_default().push(format_subject(stream, consumer.as_deref()));
        }
        lines.extend(
            led_by.iter().map(|(node, names)| format!("  leaders to {node}: {}", format_name_list(names))),
        );

        if !self.left_alone.is_empty() {
            lines.push("left alone:".to_owned());
        }
        lines.extend(
            self.left_alone
                .iter()
                .map(|(stream, cause)| format!("  {}: {cause}", format_subject(stream, None))),
        );

        lines.join("\n")
    }

    /// Predicts `inventory` after the replica moves, assuming that each new replica takes the role of the old one.
    fn after_moves(&self, inventory: &StreamInventory) -> StreamInventory {
        let mut predicted = inventory.clone();
        for change in &self.replica_moves {
            let Some(stream) = predicted.streams.iter_mut().find(|stream| stream.name == change.stream)
            else {
                continue;
            };

            let consumers = stream.consumers.iter_mut().map(|consumer| &mut consumer.replication);
            for group in consumers.chain([&mut stream.replication]) {
                let nodes =
                    group.replicas.iter_mut().map(|replica| &mut replica.node_id).chain(&mut group.leader);
                for node in nodes {
                    if *node == change.from {
                        node.clone_from(&change.to);
                    }
                }
            }
        }
        predicted
    }
}

/// Returns why neither the replicas nor the leaders of `stream` and its consumers may change.
fn obstacle_to_any_change(
    inventory: &StreamInventory,
    stream: &InventoryStream,
    options: BalanceOptions<'_>,
) -> Option<&'static str> {
    let group = &stream.replication;
    // A replica that is behind does not count, because under traffic some always are. The mover waits for it.
    let is_healthy = |group: &ReplicationState| {
        group.availability == DataAvailability::Available
            && group
                .replicas
                .iter()
                .all(|replica| replica.suspicion.is_none() && inventory.has_read(&replica.node_id))
    };
    let is_unharmed =
        |consumer: &InventoryConsumer| consumer.is_transient() || is_healthy(&consumer.replication);
    let settings = match &stream.settings {
        Some(settings) if is_healthy(group) && stream.consumers.iter().all(is_unharmed) => settings,
        _ => return Some("it or one of its consumers is not healthy"),
    };

    let final_count = group.configured.desired_for_stream().min(inventory.stores.len());
    let is_changing = group.reconfiguring
        || group.desired_replicas != Some(group.replicas.len())
        || (group.configured.journal.is_some() && group.configured.count != final_count);

    if options.nimsforest_streams.contains(&stream.name.as_str()) {
        Some("NimsForest's failover places it")
    } else if settings.restoring {
        Some("it is being restored")
    } else if is_changing {
        Some("its replicas are changing")
    } else if stream.origins().next().is_some() {
        // A new leader resumes after the newest message that the stream still has. See also
        // `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`.
        Some("it reads other streams, and could repeat their messages or stop reading them")
    } else if settings.retention != RetentionPolicy::Limits && inventory.is_origin(&stream.name) {
        // Before 2.15, a mirror or a source reads without acknowledgements.
        Some("it could discard messages before the stream that reads it has stored them")
    } else {
        None
    }
}

/// Returns why `stream` may not get a new replica, although its leader may change.
fn obstacle_to_copy(
    inventory: &StreamInventory,
    stream: &InventoryStream,
    options: BalanceOptions<'_>,
) -> Option<&'static str> {
    let replicas = stream.replication.replicas.len();
    // A move never finishes between 2.12.8 and 2.15.1.
    if inventory.replica_protocol() == ReplicaProtocol::Mixed {
        Some("only some servers have been upgraded to 2.15")
    } else if stream.settings.as_ref()?.retention == RetentionPolicy::Interest {
        // A replica that gets its consumers late removes messages that they still need (seen with 2.15.1).
        Some("a new replica of an interest stream could lose messages")
    } else if crate::nats::account::unqualified(&stream.name) == MQTT_RETAINED_STREAM {
        // See `findings/nats-server-loses-track-of-retained-mqtt-messages.sh`.
        Some("a server could lose track of retained MQTT messages")
    } else if !options.nimsforest_streams.is_empty() && replicas > 1 && inventory.stores.len() > replicas + 1
    {
        Some("NimsForest's servers cannot be told which of several free nodes gets a replica")
    } else {
        None
    }
}
