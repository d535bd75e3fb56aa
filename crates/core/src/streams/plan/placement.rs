//! Predicts which streams an operation cannot move, because no other node matches their placement or has room.
//!
//! The nodes are emptied one at a time, as the operation does it, so streams that fit only separately are found too.
//! The rules are those of `selectPeerGroup` in nats-server. In addition, the messages themselves must fit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::ServerOperation;
use crate::streams::{InventoryStream, StoreUsage, StreamInventory};

/// Stands for the node that a replacement adds. No placement tag names it.
pub(super) const NEW_NODE: &str = "(new)";
/// The store of a node that could not be read or does not exist yet.
pub(super) const UNKNOWN_STORE: StoreUsage = StoreUsage { used_bytes: 0, limit_bytes: u64::MAX };

/// The space that one replica takes, or that all replicas in a store take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct StoreDemand {
    reserved_bytes: u64,
    used_bytes: u64,
}

/// A stream and the nodes that would have its replicas at some point of the operation.
pub(super) struct SimulatedStream<'a> {
    pub(super) stream: &'a InventoryStream,
    pub(super) placement_tags: &'a [String],
    in_memory: bool,
    demand: StoreDemand,
    pub(super) nodes: BTreeSet<&'a str>,
}

impl<'a> SimulatedStream<'a> {
    pub(super) fn new(stream: &'a InventoryStream) -> Option<Self> {
        let settings = stream.settings.as_ref()?;
        Some(Self {
            stream,
            placement_tags: &settings.placement_tags,
            in_memory: stream.uses_memory_storage(),
            demand: StoreDemand {
                reserved_bytes: settings.max_bytes.unwrap_or_default(),
                used_bytes: stream.contents?.bytes,
            },
            nodes: stream.replication.nodes().collect(),
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.demand.used_bytes
    }

    fn must_move_before_restart(&self) -> bool {
        self.stream.replication.nodes().any(|node| self.stream.must_move_before_restart_of(node))
    }
}

/// The file and memory stores of the nodes that can take a replica, by node and by whether the store is in memory.
/// Each has its limit in bytes and the space that is taken.
pub(super) struct SimulatedStores<'a>(BTreeMap<(&'a str, bool), (u64, StoreDemand)>);

impl<'a> SimulatedStores<'a> {
    pub(super) fn new(inventory: &'a StreamInventory, streams: &[SimulatedStream<'a>]) -> Self {
        let known = inventory.stores.iter().map(|store| (store.node_id.as_str(), store.file, store.memory));
        let slow = inventory.unread_nodes.iter().filter(|unread| unread.may_be_running);
        let unknown = slow.map(|unread| unread.node_id.as_str()).chain([NEW_NODE]);
        let mut stores = BTreeMap::new();
        for (node, file, memory) in known.chain(unknown.map(|node| (node, UNKNOWN_STORE, UNKNOWN_STORE))) {
            for (in_memory, usage) in [(false, file), (true, memory)] {
                let hosted = streams
                    .iter()
                    .filter(|stream| stream.in_memory == in_memory && stream.nodes.contains(node));
                let reserved_bytes =
                    hosted.map(|stream| stream.demand.reserved_bytes).fold(0, u64::saturating_add);
                let taken = StoreDemand { reserved_bytes, used_bytes: usage.used_bytes };
                stores.insert((node, in_memory), (usage.limit_bytes, taken));
            }
        }
        Self(stores)
    }

    fn is_running(&self, node: &'a str) -> bool {
        self.0.contains_key(&(node, false))
    }

    /// Returns the bytes that are neither used nor reserved on `node`, or `None` if `stream` does not fit there.
    fn room_for(&self, stream: &SimulatedStream<'a>, node: &'a str) -> Option<u64> {
        let (limit, taken) = self.0.get(&(node, stream.in_memory))?;
        let available = limit.saturating_sub(taken.used_bytes.max(taken.reserved_bytes));
        let fits = stream.demand.reserved_bytes <= available
            && stream.demand.used_bytes <= limit.saturating_sub(taken.used_bytes);
        if fits { Some(available) } else { None }
    }

    /// Returns whether `stream` fits on `node` without making its store nearly full.
    pub(super) fn has_ample_room(&self, stream: &SimulatedStream<'a>, node: &'a str) -> bool {
        self.0.get(&(node, stream.in_memory)).is_some_and(|&(limit_bytes, taken)| {
            let after =
                StoreUsage { used_bytes: taken.used_bytes.saturating_add(stream.bytes()), limit_bytes };
            self.room_for(stream, node) > Some(0) && !after.is_nearly_full()
        })
    }

    /// Adds the demand of `stream` to the store of `node` or subtracts it, depending on `operator`.
    pub(super) fn adjust(
        &mut self,
        stream: &SimulatedStream<'a>,
        node: &'a str,
        operator: fn(u64, u64) -> u64,
    ) {
        if let Some((_, taken)) = self.0.get_mut(&(node, stream.in_memory)) {
            taken.reserved_bytes = operator(taken.reserved_bytes, stream.demand.reserved_bytes);
            taken.used_bytes = operator(taken.used_bytes, stream.demand.used_bytes);
        }
    }
}

/// Returns the streams that must move off a running node but cannot, each with the cause. A stream for which no other
/// node is running at all is not listed.
pub(super) fn find_unmovable<'a>(
    inventory: &'a StreamInventory,
    operation: &'a ServerOperation,
) -> BTreeMap<&'a str, &'static str> {
    let mut unmovable = BTreeMap::new();
    let mut members: BTreeSet<&str> = inventory.node_ids().collect();
    let is_restart = matches!(operation, ServerOperation::Restart { .. });
    match operation {
        ServerOperation::Recreate { .. } | ServerOperation::Stop { .. } => {
            return unmovable;
        }
        ServerOperation::Replace { .. } => members.extend([NEW_NODE]),
        ServerOperation::Remove { .. } | ServerOperation::Restart { .. } => {}
    }

    let mut streams: Vec<_> = inventory.streams.iter().filter_map(SimulatedStream::new).collect();
    let mut stores = SimulatedStores::new(inventory, &streams);
    if is_restart {
        streams.retain(SimulatedStream::must_move_before_restart);
    }
    streams.sort_by_key(|stream| Reverse(stream.demand));

    for source in operation.nodes().iter().map(String::as_str) {
        if !is_restart {
            members.remove(source);
        }

        for stream in &mut streams {
            let desired = stream.stream.replication.desired_replicas.unwrap_or(1);
            // A stream that is scaled down, or whose move has begun, needs no further node.
            if !stream.nodes.remove(source) || desired > members.len() || stream.nodes.len() >= desired {
                continue;
            }

            let is_free = |node: &&str| *node != source && !stream.nodes.contains(*node);
            let free: Vec<&str> =
                members.iter().copied().filter(is_free).filter(|node| stores.is_running(node)).collect();
            let mut allowed = free.clone();
            allowed.retain(|node| inventory.matches_placement(node, stream.placement_tags));
            let best = allowed.iter().filter_map(|node| Some((stores.room_for(stream, node)?, *node))).max();

            if let Some((_, target)) = best {
                stores.adjust(stream, source, u64::saturating_sub);
                stores.adjust(stream, target, u64::saturating_add);
                stream.nodes.insert(target);
            } else if !free.is_empty() && inventory.has_read(source) {
                let cause = match allowed.is_empty() {
                    true => "its placement tags match no other node",
                    false => "no other node has room for it",
                };
                unmovable.insert(stream.stream.name.as_str(), cause);
            }
        }
    }

    unmovable
}
