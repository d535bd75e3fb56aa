//! Moves the leadership of a stream away from a suspect replica.
//!
//! The server builds new replicas without asking the agent, for example when a node joins, and always copies the
//! leader's. Only a change of leader keeps it from copying the damage.
//!
//! The consumers of an interest stream also leave a replica that only may have a gap, because their counts would hide it.

use std::collections::BTreeMap;

use forest_core::streams::{ConsumerLeaderTracker, InventoryStream, LeaderTransfer, StreamInventory};

use crate::placement::wish::{Change, Wish};

/// Finds the leaders that are suspect in two consecutive inventories.
#[derive(Debug, Default)]
pub struct SuspectLeaders {
    /// The streams that had a suspect replica in the previous inventory, by name.
    diverged: BTreeMap<String, InventoryStream>,
    consumers: ConsumerLeaderTracker,
    wants_consumer_leader: bool,
    /// Whether the previous inventory called for one. A leader reports no backlog just after its election.
    wanted_consumer_leader: bool,
}

impl SuspectLeaders {
    pub fn wishes(&mut self, inventory: &StreamInventory, is_command_running: bool) -> Vec<Wish> {
        let diverged = inventory.streams.iter().filter(|stream| !stream.suspect_replicas().is_empty());
        let mut wishes: Vec<_> = diverged.clone().filter_map(|stream| self.wish_for(stream)).collect();
        self.diverged = diverged.map(|stream| (stream.name.clone(), stream.clone())).collect();

        let mut transfers = self.consumers.observe(inventory);
        // A command may be draining the very node that has a fuller replica.
        if is_command_running {
            transfers.clear();
        }
        self.wanted_consumer_leader = self.wants_consumer_leader;
        self.wants_consumer_leader = !transfers.is_empty();

        for LeaderTransfer { stream, consumer, to } in transfers {
            let Some(consumer) = consumer else { continue };
            wishes.push(Wish { stream, change: Change::ConsumerLeader { consumer, to } });
        }
        wishes
    }

    fn wish_for(&self, stream: &InventoryStream) -> Option<Wish> {
        let successor = stream.intact_successor(self.diverged.get(&stream.name)?)?;
        Some(Wish::for_leader(&stream.name, stream.suspect_leader()?, successor))
    }

    /// Returns whether a consumer is about to get another leader or has just got one, whose count may reveal a gap.
    pub fn may_reveal_gap(&self) -> bool {
        self.wants_consumer_leader || self.wanted_consumer_leader
    }
}
