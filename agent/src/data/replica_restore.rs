//! Watches for streams whose [replica counts](crate::placement::rules::replica_restore) can be restored.
//!
//! The first two nodes by id among those whose servers are connected do this, so that one covers for the other's agent.
//! Undoing a temporary count needs no share. A stream grows only while the share shows that no node is joining or leaving.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::time::doubling_delay;
use forest_basics::wait::Poller;
use forest_core::cluster_record::NodeLeaveStage;
use forest_core::signed_document::MemberState;
use forest_core::spec::ClientProtocol;
use forest_core::streams::{InventoryCompleteness, ReplicationState, StreamInventory};
use forest_host::aligned_timer::aligned_interval;
use forest_jetstream::mover::wait_for_departed_mover;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::node::NodeStatus;
use crate::placement::rules::replica_restore::RestoreMembership;
use crate::placement::wish::Rule;
use crate::servers::engine::EngineProperties;

const RESTORING_NODES: usize = 2;
/// Time for which the membership must have been unchanged before the streams are read.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Maximum interval between two passes while something is scaled down.
const SCALED_DOWN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between two passes while nothing is scaled down.
const IDLE_INTERVAL: Duration = Duration::from_mins(2);
/// Interval between two checks of the streams and consumers of MQTT.
const MQTT_INTERVAL: Duration = Duration::from_secs(10);

/// The task that restores replica counts.
#[derive(Debug)]
pub struct ReplicaCountRestorer {
    pub context: NodeContext,
    pub gatherer: StreamInventoryGatherer,
}

impl ReplicaCountRestorer {
    /// Restores replica counts until the task is aborted.
    pub async fn run(self) {
        let new_work = Notify::new();
        tokio::select! {
            () = self.restore_continuously(&new_work) => {}
            () = self.watch_other_movers(&new_work) => {}
            () = self.replicate_mqtt_state(&new_work) => {}
        }
    }

    /// Notifies `new_work` whenever a mover has gone.
    async fn watch_other_movers(&self, new_work: &Notify) {
        let mut status_updates = self.context.status_updates.clone();
        // NimsForest's server has a new address after each start.
        let state = |node_status: &NodeStatus| {
            (self.rank(node_status) < RESTORING_NODES, node_status.proxy_target.map(|target| target.address))
        };
        loop {
            let current @ (is_responsible, _) = state(&status_updates.borrow_and_update());
            let listen = async {
                let connect = Poller::without_timeout(SETTLE_DELAY).until(|| self.context.connect());
                if let Ok(nats) = connect.await {
                    wait_for_departed_mover(&nats).await;
                }
            };
            tokio::select! {
                () = listen, if is_responsible => new_work.notify_one(),
                change = status_updates.wait_for(|node_status| state(node_status) != current) => {
                    if change.is_err() {
                        return;
                    }
                }
            }
        }
    }

    /// Keeps the state of MQTT clients replicated, and notifies `new_work` when a stream is to be scaled up.
    async fn replicate_mqtt_state(&self, new_work: &Notify) {
        let mut timer = aligned_interval(MQTT_INTERVAL);
        loop {
            timer.tick().await;
            let Some(membership) = self.membership_for_mqtt() else { continue };
            let nodes = (membership.routed_peers.len() + 1).saturating_sub(membership.replaced_nodes.len());
            let pass = async {
                let nats = self.context.connect().await?;
                nats.make_mqtt_retained_feeds_durable().await?;
                nats.lacks_mqtt_replicas(nodes).await
            };
            match pass.await {
                Ok(true) => new_work.notify_one(),
                Ok(false) => {}
                // This is normal before the first MQTT client connects, and during an election.
                Err(err) => tracing::debug!(%err, "failed to check the replicas of the MQTT streams"),
            }
        }
    }

    fn membership_for_mqtt(&self) -> Option<RestoreMembership> {
        let is_enabled =
            self.context.observed.borrow().share.trusted.as_ref()?.clients.accepts(ClientProtocol::Mqtt);
        if !is_enabled {
            return None;
        }

        let node_status = Arc::clone(&self.context.status_updates.borrow());
        self.membership(&node_status).filter(|membership| membership.may_grow && self.rank(&node_status) == 0)
    }

    #[expect(clippy::disallowed_methods, reason = "the delay lets the membership settle")]
    async fn restore_continuously(&self, new_work: &Notify) {
        let mut status_updates = self.context.status_updates.clone();
        let mut unfinished_passes = 0;

        loop {
            let membership = self.membership(&Arc::clone(&status_updates.borrow_and_update()));
            sleep(SETTLE_DELAY).await;

            let mut interval = IDLE_INTERVAL;
            if let Some(membership) = &membership
                && !Box::pin(self.restore(membership)).await
            {
                interval = scaled_down_interval(unfinished_passes);
                unfinished_passes += 1;
            }

            let change = status_updates.wait_for(|node_status| self.membership(node_status) != membership);
            let is_woken = async {
                tokio::select! {
                    change = change => change.is_ok(),
                    () = new_work.notified() => true,
                }
            };
            match timeout(interval, is_woken).await {
                Ok(true) => unfinished_passes = 0,
                Ok(false) => return,
                Err(_) => {}
            }
        }
    }

    /// Returns the number of connected nodes that precede this one, or the highest number if there is no meta leader.
    fn rank(&self, node_status: &NodeStatus) -> usize {
        let node = self.context.settings.node.as_str();
        let earlier = routed_peers(node_status).filter(|peer| peer.as_str() < node);
        if node_status.cluster.leader.is_some() { earlier.count() } else { usize::MAX }
    }

    /// Returns the forest's membership, or `None` if other nodes are responsible or a node is being removed.
    fn membership(&self, node_status: &NodeStatus) -> Option<RestoreMembership> {
        if self.rank(node_status) >= RESTORING_NODES {
            return None;
        }

        let share = self.context.observed.borrow().share.clone();
        // The consumers of a dead node's streams need their temporary counts until it has been removed.
        let leaving = share.cluster_record().and_then(|record| record.leaving.as_ref());
        if leaving.is_some_and(|leaving| leaving.stage == NodeLeaveStage::Stopped) {
            return None;
        }

        let engine = EngineProperties::of(&self.context.settings);
        // Without the share, a node could be leaving unnoticed.
        let may_grow = share.dir.is_some()
            && share.cluster_record().is_some_and(|record| {
                // Only placement tags keep a new replica off the witness.
                let is_witness_eligible = record.witness.is_some() && !engine.has_placement_tags;
                !is_witness_eligible && record.leaving.is_none() && record.join_slots.is_empty()
            });

        let members = share.document.as_ref()?.content().membership.members.iter();
        let staying = members.filter(|member| member.state != MemberState::Leaving);
        Some(RestoreMembership {
            routed_peers: routed_peers(node_status).cloned().collect(),
            may_grow,
            replaced_nodes: staying.filter_map(|member| member.replaces.clone()).map(String::from).collect(),
            self_managed_streams: engine.self_managed_streams,
        })
    }

    /// Returns as soon as the forest has another membership. The share may show that before the node's status does.
    async fn wait_for_change(&self, membership: &RestoreMembership) {
        let NodeContext { mut observed, mut status_updates, .. } = self.context.clone();
        loop {
            observed.mark_unchanged();
            let node_status = Arc::clone(&status_updates.borrow_and_update());
            if self.membership(&node_status).as_ref() != Some(membership) {
                return;
            }

            let update = tokio::select! {
                update = observed.changed() => update,
                update = status_updates.changed() => update,
            };
            if update.is_err() {
                return;
            }
        }
    }

    /// Restores what can be restored while `membership` lasts. Returns whether nothing is left for later.
    async fn restore(&self, membership: &RestoreMembership) -> bool {
        // Every restart changes the membership, and most leave nothing to restore.
        let running = self.gatherer.gather_running().await;
        if membership.wishes(&running).is_empty() {
            return !may_have_journals(&running)
                && running.unread_nodes.iter().all(|node| !node.may_be_running);
        }
        drop(running);

        let wishes = membership.wishes(&*self.gatherer.gather_current().await);
        tokio::select! {
            biased;
            () = self.wait_for_change(membership) => {}
            _ = self.context.placement.fulfil(Rule::ReplicaRestore, wishes) => {}
        }
        false
    }
}

fn routed_peers(node_status: &NodeStatus) -> impl Iterator<Item = &String> {
    node_status.peers().filter(|peer| peer.has_route).map(|peer| &peer.node)
}

/// Returns whether some stream or consumer has a journal, could have one that was not read, or lacks replicas.
fn may_have_journals(inventory: &StreamInventory) -> bool {
    let may_have_journal = |group: &ReplicationState| {
        group.configured.journal.is_some()
            || group.desired_replicas.is_none_or(|desired| desired > group.replicas.len())
    };
    inventory.completeness == InventoryCompleteness::Unknown
        || inventory.streams.iter().any(|stream| {
            may_have_journal(&stream.replication)
                || stream.consumers.iter().any(|consumer| may_have_journal(&consumer.replication))
        })
}

/// Returns the interval after a pass that has left work, as `earlier_passes` before it have.
fn scaled_down_interval(earlier_passes: u32) -> Duration {
    doubling_delay(SETTLE_DELAY, earlier_passes, SCALED_DOWN_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_between_unfinished_passes_doubles_up_to_30_seconds() {
        let intervals = [0, 1, 2, 3, 4, 500].map(|passes| scaled_down_interval(passes).as_secs());
        assert_eq!(intervals, [2, 4, 8, 16, 30, 30]);
    }
}
