//! Predicts whether restored streams fit into the nodes' stores. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forest_basics::size::format_bytes;
use forest_core::nats::monitor::StorageType;
use forest_core::streams::{InventoryStream, StreamInventory, format_count};

use crate::snapshot::StreamBackupRecord;

/// The free bytes in the stores of each node. They are negative for a store that is over its limit.
pub(super) struct StoreSpaceLedger<'a> {
    inventory: &'a StreamInventory,
    file: BTreeMap<String, i128>,
    memory: BTreeMap<String, i128>,
}

impl<'a> StoreSpaceLedger<'a> {
    pub(super) fn new(inventory: &'a StreamInventory) -> Self {
        let stores = inventory.stores.iter();
        let mut ledger = Self {
            inventory,
            file: stores
                .clone()
                .map(|store| (store.node_id.clone(), store.file.limit_bytes.into()))
                .collect(),
            memory: stores.map(|store| (store.node_id.clone(), store.memory.limit_bytes.into())).collect(),
        };
        for stream in &inventory.streams {
            ledger.add_footprint(stream, -1);
        }
        ledger
    }

    /// Frees the space of a stream that is deleted.
    pub(super) fn release(&mut self, stream: &InventoryStream) {
        self.add_footprint(stream, 1);
    }

    /// Takes the space for `restored` from the eligible nodes that have the most. If it does not fit, returns the reason
    /// as a sentence without its subject.
    pub(super) fn claim(&mut self, restored: &StreamBackupRecord) -> Option<String> {
        let config = &restored.config;
        let storage = &config.storage;
        let needed = restored.contents.bytes.max(config.max_bytes.try_into().unwrap_or_default());
        let replicas = config.num_replicas.max(1);

        let tags = config.placement.clone().unwrap_or_default().tags;
        let inventory = self.inventory;
        let stores = self.stores_mut(storage).iter_mut();
        let eligible = stores.filter(|(node, _)| inventory.matches_placement(node, &tags));
        let mut free: Vec<&mut i128> = eligible.map(|(_, free)| free).collect();
        free.sort_by_key(|free| Reverse(**free));
        let available =
            free.get(replicas - 1).and_then(|free| u64::try_from(**free).ok()).unwrap_or_default();

        if available < needed {
            return Some(format!(
                "needs {} of {storage} storage on {}, but only {} is left; free up space or raise the limit",
                format_bytes(needed),
                format_count(replicas as u64, "node"),
                format_bytes(available)
            ));
        }

        for free in free.into_iter().take(replicas) {
            *free -= i128::from(needed);
        }
        None
    }

    fn add_footprint(&mut self, stream: &InventoryStream, sign: i128) {
        let Some(settings) = &stream.settings else { return };
        let bytes = stream.contents.unwrap_or_default().bytes.max(settings.max_bytes.unwrap_or_default());
        for replica in &stream.replication.replicas {
            if let Some(free) = self.stores_mut(&settings.storage).get_mut(&replica.node_id) {
                *free += sign * i128::from(bytes);
            }
        }
    }

    fn stores_mut(&mut self, storage: &StorageType) -> &mut BTreeMap<String, i128> {
        if *storage == StorageType::Memory { &mut self.memory } else { &mut self.file }
    }
}
