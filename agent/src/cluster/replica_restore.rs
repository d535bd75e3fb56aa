//! Restores the replica counts of streams and consumers that were scaled down, once the forest has the nodes for them.
//!
//! One agent does this: the first by node id among those whose servers are connected. It keeps no state, because the
//! streams and consumers carry [their own records](forest_core::streams::scale_down). It sends no request while a node
//! is joining or leaving. While nothing is scaled down, it reads the streams only when the membership changes, and
//! every two minutes. The same agent keeps [the state of MQTT clients](crate::nats::mqtt) replicated.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_core::health::HealthCheckName;
use forest_core::spec::ClientProtocol;
use forest_core::streams::StreamInventory;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::source_position::SourcePinOutcome;
use crate::node::{NodeStatusSnapshot, ObservedNodeState};
use crate::poll_schedule::aligned_interval;
use crate::stream_inventory::StreamInventoryGatherer;
use plan::{ReplicaCountChange, ReplicaRestoreLimits, plan_replica_restore};

/// Time for which the membership must have been unchanged before the streams are read. It is also the interval between
/// two passes while changes are in progress.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Maximum interval between two passes while something is scaled down.
const SCALED_DOWN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between two passes while nothing is scaled down.
const IDLE_INTERVAL: Duration = Duration::from_mins(2);
/// Interval between two checks of the streams and consumers of MQTT.
const MQTT_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that restores replica counts.
#[derive(Debug)]
pub struct ReplicaCountRestorer {
    pub settings: Arc<AgentSettings>,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub snapshots: watch::Receiver<Arc<NodeStatusSnapshot>>,
    pub gatherer: StreamInventoryGatherer,
    /// Receives the message of an event for each change.
    pub events: mpsc::UnboundedSender<String>,
}

/// A membership of the forest in which this node restores replica counts.
#[derive(Debug, PartialEq, Eq)]
struct SettledMembership {
    routed_peers: Vec<String>,
    limits: ReplicaRestoreLimits,
}

/// The changes that the previous pass planned and did not make.
type PendingChanges = BTreeMap<ReplicaCountChange, PendingChangeState>;

#[derive(Debug, PartialEq, Eq)]
enum PendingChangeState {
    Planned,
    /// The request has failed, and that has been reported.
    Failed,
}

impl ReplicaCountRestorer {
    /// Restores replica counts until the task is aborted.
    pub async fn run(self) {
        let new_records = Notify::new();
        tokio::select! {
            () = self.restore_continuously(&new_records) => {}
            () = self.replicate_mqtt_state(&new_records) => {}
        }
    }

    /// Keeps the state of MQTT clients replicated, and notifies `new_records` when a stream is to be scaled up.
    async fn replicate_mqtt_state(&self, new_records: &Notify) {
        let mut timer = aligned_interval(MQTT_INTERVAL);
        loop {
            timer.tick().await;
            let Some(membership) = self.membership_if_mqtt_is_enabled() else { continue };
            let nodes =
                (membership.routed_peers.len() + 1).saturating_sub(membership.limits.replaced_nodes.len());
            let pass = async {
                let nats = NatsClient::connect(self.settings.listen.client, CONNECT_TIMEOUT).await?;
                nats.make_mqtt_retained_feeds_durable().await?;
                nats.request_mqtt_stream_replicas(nodes).await
            };
            match pass.await {
                Ok(true) => new_records.notify_one(),
                Ok(false) => {}
                // This is normal before the first MQTT client connects, and during an election.
                Err(err) => tracing::debug!(%err, "failed to check the replicas of the MQTT streams"),
            }
        }
    }

    fn membership_if_mqtt_is_enabled(&self) -> Option<SettledMembership> {
        let is_enabled = self.observed.borrow().share.secrets.as_ref()?.clients.accepts(ClientProtocol::Mqtt);
        let snapshot = is_enabled.then(|| Arc::clone(&self.snapshots.borrow()))?;
        self.membership(&snapshot)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the delay lets the membership and the last changes settle"
    )]
    async fn restore_continuously(&self, new_records: &Notify) {
        let mut snapshots = self.snapshots.clone();
        let mut pending = PendingChanges::new();
        let mut backoff = SETTLE_DELAY;
        loop {
            let membership = self.membership(&Arc::clone(&snapshots.borrow_and_update()));
            sleep(SETTLE_DELAY).await;
            let mut interval = IDLE_INTERVAL;
            if let Some(membership) = membership.as_ref().filter(|membership| self.is_current(membership)) {
                let inventory = self.gatherer.gather().await;
                if self.restore(&inventory, membership, &mut pending).await {
                    backoff = SETTLE_DELAY;
                    continue;
                }
                if plan::may_have_records(&inventory) {
                    interval = backoff;
                    backoff = (backoff * 2).min(SCALED_DOWN_INTERVAL);
                }
            }
            let change = snapshots.wait_for(|snapshot| self.membership(snapshot) != membership);
            let is_woken = async {
                tokio::select! {
                    change = change => change.is_ok(),
                    () = new_records.notified() => true,
                }
            };
            match timeout(interval, is_woken).await {
                Ok(true) => backoff = SETTLE_DELAY,
                Ok(false) => return,
                Err(_) => {}
            }
        }
    }

    /// Returns the forest's membership, or `None` if it is changing or another node is responsible.
    fn membership(&self, snapshot: &NodeStatusSnapshot) -> Option<SettledMembership> {
        let settings = &*self.settings;
        let share = self.observed.borrow().share.clone();
        // Without the share, a node could be leaving unnoticed.
        let record = share.cluster_record().filter(|_| share.dir.is_some())?;
        let peers = snapshot.checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        let routed_peers: Vec<_> =
            peers.filter(|peer| peer.has_route).map(|peer| peer.node.clone()).collect();
        let is_responsible = snapshot.cluster.leader.is_some()
            && routed_peers.iter().all(|peer| peer.as_str() > settings.node.as_str());
        let engine = EngineProperties::of(settings);
        // Only placement tags keep a new replica off the witness.
        let is_witness_eligible = record.witness.is_some() && !engine.has_placement_tags;
        if !is_responsible || is_witness_eligible || record.leaving.is_some() || !record.join_slots.is_empty()
        {
            return None;
        }
        let replacements = share.registry.as_ref()?.registry.replacements(&settings.forest);
        let limits = ReplicaRestoreLimits {
            replaced_nodes: replacements.into_keys().map(String::from).collect(),
            self_managed_streams: engine.self_managed_streams,
        };
        Some(SettledMembership { routed_peers, limits })
    }

    fn is_current(&self, membership: &SettledMembership) -> bool {
        let snapshot = Arc::clone(&self.snapshots.borrow());
        self.membership(&snapshot).as_ref() == Some(membership)
    }

    /// Makes the changes that are possible now and were in the previous pass too, so that a scale-down that is only one
    /// step of a repair is left alone. Returns whether the next pass should follow at once.
    async fn restore(
        &self,
        inventory: &StreamInventory,
        membership: &SettledMembership,
        pending: &mut PendingChanges,
    ) -> bool {
        let previous = std::mem::take(pending);
        let mut is_progressing = false;
        let mut connection = None;
        for change in plan_replica_restore(inventory, &membership.limits) {
            if !self.is_current(membership) {
                break;
            }
            let Some(state) = previous.get(&change) else {
                pending.insert(change, PendingChangeState::Planned);
                is_progressing = true;
                continue;
            };
            match self.apply(&mut connection, &change).await {
                Ok(None) => {}
                Ok(Some(applied)) => {
                    is_progressing = true;
                    self.record_event(applied.describe());
                }
                Err(err) => {
                    if *state == PendingChangeState::Planned {
                        let subject = change.subject();
                        self.record_event(format!(
                            "failed to restore the replica count of {subject}, retrying: {}",
                            err.cause
                        ));
                    }
                    pending.insert(change, PendingChangeState::Failed);
                }
            }
        }
        is_progressing
    }

    fn record_event(&self, message: String) {
        tracing::info!("{message}");
        // The receiver is gone only while the agent stops.
        let _ = self.events.send(message);
    }

    /// Applies `change`, unless the configuration has changed since it was planned. Returns the change that it made,
    /// which may be only the first step of a scale-up.
    async fn apply(
        &self,
        connection: &mut Option<NatsClient>,
        change: &ReplicaCountChange,
    ) -> Result<Option<ReplicaCountChange>, NatsServerRequestError> {
        let nats = match connection {
            Some(nats) => nats,
            None => {
                connection.insert(NatsClient::connect(self.settings.listen.client, CONNECT_TIMEOUT).await?)
            }
        };
        let stream = change.stream.as_str();
        let consumer = change.consumer.as_deref();
        let mut info = nats.fetch_info(stream, consumer).await?;
        if consumer.is_none() && info["config"]["sources"].is_array() && change.lowered_count().is_none() {
            match nats.pin_source_positions(stream).await? {
                SourcePinOutcome::SourcesBehind => {
                    let cause = "a source is disconnected or behind, so a new replica would read it again";
                    return Err(NatsServerRequestError::new(change.subject(), cause));
                }
                SourcePinOutcome::Pinned => info = nats.fetch_info(stream, None).await?,
                SourcePinOutcome::NotNeeded => {}
            }
        }
        let Some(config) = change.updated_config(&info["config"]).filter(|_| change.fits_group(&info)) else {
            return Ok(None);
        };
        match (consumer, change.lowered_count(), change.raised_count()) {
            (None, Some(count), _) => nats.scale_down_stream(&info["config"], count).await?,
            (None, _, Some(count)) => {
                return Ok(Some(change.with_count(nats.scale_up_stream(&info["config"], count).await?)));
            }
            _ => nats.update_config(stream, consumer, &config).await?,
        }
        Ok(Some(change.clone()))
    }
}
