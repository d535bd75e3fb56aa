//! Gives streams and consumers the replica counts that their users chose: once the forest has the nodes for them, and
//! after a mover has gone in the middle of its work. It also keeps [the state of MQTT](forest_jetstream::mqtt) replicated.
//!
//! The first two nodes by id among those whose servers are connected do this, so that one covers for the other's agent.
//! They keep no state, because each stream and consumer has [its own journal](forest_core::streams::replica_count).
//! Undoing a temporary count needs no share. A stream grows only while the share shows that no node is joining or leaving.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::time::doubling_delay;
use forest_basics::wait::Poller;
use forest_core::cluster_record::NodeLeaveStage;
use forest_core::signed_document::MemberState;
use forest_core::spec::ClientProtocol;
use forest_core::streams::{
    InventoryCompleteness, InventoryStream, ReplicationState, StreamInventory, is_mqtt_stream,
};
use forest_host::aligned_timer::aligned_interval;
use forest_jetstream::mover::{
    MoveStatus, ReplicaCountGoal, ReplicaGoal, ReplicaGoals, ReplicaMover, ReplicaMoverOptions,
    needs_resizing, wait_for_departed_mover,
};
use forest_jetstream::mqtt;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::node::NodeStatus;
use crate::servers::engine::EngineProperties;

const RESTORING_NODES: usize = 2;
/// Time for which the membership must have been unchanged before the streams are read.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Pause between two rounds of the mover.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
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
    /// Receives the message of an event for each change.
    pub events: mpsc::UnboundedSender<String>,
}

/// A membership of the forest in which this node restores replica counts.
#[derive(Debug, Default, PartialEq, Eq)]
struct RestoreMembership {
    routed_peers: Vec<String>,
    /// Whether a new replica would be placed on a node that stays.
    may_grow: bool,
    /// Nodes that `morpheus node replace` is about to remove. A replica for one of them would have to be dropped again.
    replaced_nodes: Vec<String>,
    /// Streams that the engine's own controller scales. Only their consumers are restored.
    self_managed_streams: &'static [&'static str],
}

impl RestoreMembership {
    /// Returns the count to which `stream` can be restored now, or `None` if it must be left alone. Pure.
    fn count_goal(&self, stream: &InventoryStream, inventory: &StreamInventory) -> Option<ReplicaCountGoal> {
        if stream.settings.as_ref().is_some_and(|settings| settings.restoring) {
            return None;
        }
        let nodes =
            inventory.stores.iter().filter(|store| !self.replaced_nodes.contains(&store.node_id)).count();
        let configured = stream.replication.configured;
        let desired = configured.desired_for_stream();
        // While a node is starting or down, a partial restore would soon be followed by another one.
        let is_premature = desired > nodes && !inventory.unread_nodes.is_empty();
        let is_self_managed = self.self_managed_streams.contains(&stream.name.as_str());
        Some(if !self.may_grow || is_premature || is_self_managed {
            ReplicaCountGoal::Unchanged
        } else if is_mqtt_stream(&stream.name) && desired < mqtt::stream_replicas(nodes) {
            ReplicaCountGoal::Exactly(mqtt::stream_replicas(nodes))
        } else {
            ReplicaCountGoal::AtMost(nodes.max(configured.count))
        })
    }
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
        let mut reported_failures = BTreeMap::new();
        let mut unfinished_passes = 0;

        loop {
            let membership = self.membership(&Arc::clone(&status_updates.borrow_and_update()));
            sleep(SETTLE_DELAY).await;

            let mut interval = IDLE_INTERVAL;
            if let Some(membership) = &membership
                && !Box::pin(self.restore(membership, &mut reported_failures)).await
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

    fn is_current(&self, membership: &RestoreMembership) -> bool {
        let node_status = Arc::clone(&self.context.status_updates.borrow());
        self.membership(&node_status).as_ref() == Some(membership)
    }

    /// Restores what can be restored while `membership` lasts. Returns whether nothing is left for later.
    /// `reported_failures` has the last cause for each stream, so that it becomes an event only once.
    async fn restore(
        &self,
        membership: &RestoreMembership,
        reported_failures: &mut BTreeMap<String, String>,
    ) -> bool {
        // Every restart changes the membership, and most leave nothing to restore.
        let running = self.gatherer.gather_running().await;
        let has_work = |stream| {
            membership.count_goal(stream, &running).is_some_and(|count| needs_resizing(stream, count))
        };
        if !running.streams.iter().any(has_work) {
            return !may_have_journals(&running)
                && running.unread_nodes.iter().all(|node| !node.may_be_running);
        }
        drop(running);

        let mut mover: Option<ReplicaMover> = None;
        // The count that each unfinished stream had at first.
        let mut unfinished = BTreeMap::new();
        while self.is_current(membership) {
            let inventory = self.gatherer.gather_current().await;
            let mut goals = ReplicaGoals::new();
            for stream in &inventory.streams {
                if let Some(count) = membership.count_goal(stream, &inventory)
                    && (unfinished.contains_key(&stream.name) || needs_resizing(stream, count))
                {
                    unfinished.entry(stream.name.clone()).or_insert(stream.replication.configured.count);
                    goals.insert(stream.name.clone(), ReplicaGoal::with_count(count));
                }
            }
            if goals.is_empty() || !self.is_current(membership) {
                return !may_have_journals(&inventory);
            }

            let options = ReplicaMoverOptions { is_background: true, ..ReplicaMoverOptions::default() };
            let Ok(mover) = self.gatherer.ensure_mover(&mut mover, options).await else { return false };
            let mut is_pending = false;
            for (name, status) in mover.advance(&inventory, &goals).await {
                match status {
                    MoveStatus::Pending(_) => is_pending = true,
                    MoveStatus::Reached => {
                        reported_failures.remove(&name);
                        let from = unfinished.remove(&name);
                        if mover.has_changed(&name)
                            && let Some(from) = from
                            && let Some(stream) = inventory.stream(&name)
                        {
                            self.record_event(describe_restore(stream, from));
                        }
                    }
                    MoveStatus::Failed(cause) if reported_failures.get(&name) != Some(&cause) => {
                        self.record_event(format!(
                            "failed to restore the replica count of stream {name}, retrying: {cause}"
                        ));
                        reported_failures.insert(name, cause);
                    }
                    MoveStatus::Failed(_) => {}
                }
            }

            if !is_pending {
                break;
            }
            Poller::without_timeout(ROUND_INTERVAL).pause().await;
        }
        false
    }

    fn record_event(&self, message: String) {
        tracing::info!("{message}");
        // The receiver is gone only while the agent stops.
        let _ = self.events.send(message);
    }
}

fn routed_peers(node_status: &NodeStatus) -> impl Iterator<Item = &String> {
    node_status.peers().filter(|peer| peer.has_route).map(|peer| &peer.node)
}

fn describe_restore(stream: &InventoryStream, from: usize) -> String {
    let name = &stream.name;
    match stream.replication.configured.count {
        to if to > from => format!("scaled stream {name} back up from {from} to {to} replicas"),
        _ => format!("restored the replica counts of stream {name} and its consumers"),
    }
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
    use forest_core::streams::replica_count::ReplicaSetting;
    use forest_core::streams::{AssignedStreams, StreamServerResponses, UnreadNode};

    use super::ReplicaCountGoal::{AtMost, Unchanged};
    use super::*;

    #[test]
    fn stream_grows_only_onto_nodes_that_stay_and_not_partly_while_one_is_missing() {
        let servers = ["n1", "n2"].map(|node| (node.to_owned(), Default::default())).into();
        let assigned = AssignedStreams::Listed([("ORDERS".to_owned(), Vec::new())].into());
        let mut inventory =
            StreamInventory::build(&StreamServerResponses { servers, ..Default::default() }, &assigned);
        inventory.streams[0].replication.configured = ReplicaSetting::new(1, 3);
        let settled = || RestoreMembership { may_grow: true, ..RestoreMembership::default() };
        let goal = |membership: RestoreMembership| membership.count_goal(&inventory.streams[0], &inventory);

        assert_eq!(goal(settled()), Some(AtMost(2)));
        assert_eq!(goal(RestoreMembership::default()), Some(Unchanged));
        assert_eq!(
            goal(RestoreMembership { replaced_nodes: vec!["n1".to_owned()], ..settled() }),
            Some(AtMost(1))
        );
        assert_eq!(
            goal(RestoreMembership { self_managed_streams: &["ORDERS"], ..settled() }),
            Some(Unchanged)
        );
        inventory.unread_nodes.push(UnreadNode {
            node_id: "n3".to_owned(),
            error: String::new(),
            may_be_running: false,
        });
        assert_eq!(settled().count_goal(&inventory.streams[0], &inventory), Some(Unchanged));
    }

    #[test]
    fn interval_between_unfinished_passes_doubles_up_to_30_seconds() {
        let intervals = [0, 1, 2, 3, 4, 500].map(|passes| scaled_down_interval(passes).as_secs());
        assert_eq!(intervals, [2, 4, 8, 16, 30, 30]);
    }
}
