//! Moves the leadership of a stream away from a suspect replica.
//!
//! The server builds new replicas without asking the agent, for example when a node joins, and always copies the
//! leader's. Only a change of leader keeps it from copying the damage.
//!
//! The consumers of an interest stream also leave a replica that only may have a gap, because their counts would hide it.

use std::collections::BTreeMap;

use forest_core::streams::{ConsumerLeaderTracker, InventoryStream, LeaderTransfer, StreamInventory};
use forest_jetstream::error::NatsResult;
use forest_jetstream::leadership::{GroupName, LeaderMover, TransferOutcome};

use crate::context::NodeContext;

/// Finds the leaders that are suspect in two consecutive inventories, and replaces them.
#[derive(Debug, Default)]
pub(super) struct SuspectLeaderGuard {
    /// The streams that had a suspect replica in the previous inventory, by name.
    diverged: BTreeMap<String, InventoryStream>,
    /// The new leader for each stream that needs one.
    transfers: Vec<(String, String)>,
    consumers: ConsumerLeaderTracker,
    consumer_transfers: Vec<LeaderTransfer>,
    /// Whether the previous inventory called for such a transfer. A leader reports no backlog just after its election.
    has_new_consumer_leader: bool,
    leaders: LeaderMover,
}

impl SuspectLeaderGuard {
    pub(super) fn observe(&mut self, inventory: &StreamInventory, is_command_running: bool) {
        let is_diverged = |stream: &&InventoryStream| !stream.suspect_replicas().is_empty();
        let diverged = inventory.streams.iter().filter(is_diverged);
        let transfers = diverged.clone().filter_map(|stream| {
            let successor = stream.intact_successor(self.diverged.get(&stream.name)?)?;
            Some((stream.name.clone(), successor.to_owned()))
        });
        self.transfers = transfers.collect();
        self.diverged = diverged.map(|stream| (stream.name.clone(), stream.clone())).collect();

        self.consumer_transfers = self.consumers.observe(inventory);
        // A command may be draining the very node that has a fuller replica.
        if is_command_running {
            self.consumer_transfers.clear();
        }
    }

    /// Returns whether a consumer is about to get another leader or has just got one, whose count may reveal a gap.
    pub(super) fn may_reveal_gap(&self) -> bool {
        !self.consumer_transfers.is_empty() || self.has_new_consumer_leader
    }

    /// Requests the transfers that the last inventory called for. One that fails is requested again after the next.
    pub(super) async fn transfer_leadership(&mut self, context: &NodeContext) {
        for (stream, successor) in std::mem::take(&mut self.transfers) {
            let transfer = async {
                self.leaders.transfer_with_sources(&context.connect().await?, &stream, &successor).await
            };
            match transfer.await {
                Ok(TransferOutcome::Confirmed | TransferOutcome::Unconfirmed) => {
                    tracing::warn!(?stream, "asked {successor} to take over from a suspect stream leader");
                }
                Ok(TransferOutcome::Postponed) => {}
                // The other monitoring node may have been faster.
                Err(err) => tracing::debug!(?stream, "failed to replace a suspect stream leader: {err}"),
            }
        }

        if let Err(err) = self.transfer_consumer_leaders(context).await {
            tracing::debug!("failed to move a consumer's leader to a fuller replica: {err}");
        }
    }

    /// Stops at the first failure, because a timeout for each of many consumers would hold up the monitoring.
    async fn transfer_consumer_leaders(&mut self, context: &NodeContext) -> NatsResult<()> {
        let transfers = std::mem::take(&mut self.consumer_transfers);
        self.has_new_consumer_leader = !transfers.is_empty();
        if transfers.is_empty() {
            return Ok(());
        }

        let nats = context.connect().await?;
        for LeaderTransfer { stream, consumer, to } in transfers {
            let consumer = consumer.as_deref();
            let group = GroupName { stream: &stream, consumer };
            if self.leaders.transfer(&nats, group, &to).await? != TransferOutcome::Confirmed {
                return Ok(());
            }
            tracing::info!(
                ?stream,
                consumer,
                "{to} leads a consumer now, because its replica has more messages"
            );
        }
        Ok(())
    }
}
