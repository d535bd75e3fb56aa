//! Gathers the stream inventory periodically and publishes its lasting problems for `/health`.
//!
//! An inventory costs every server a response, so only two nodes of a forest do this: the first two by id among those
//! whose servers are connected. The second one covers for an agent that is down while its server runs, and remembers
//! what the first one forgets if its disk goes back. A node that has seen a rollback continues until that is acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::HealthCheckName;
use forest_core::signed_document::AcknowledgedLoss;
use forest_core::streams::declared::DeclarationDrift;
use forest_core::streams::{
    BacklogTracker, InventoryCompleteness, StreamHealthInputs, StreamHealthReport, StreamHistory,
    StreamInventory, StreamProblem, StreamProblemTracker, StreamServerResponses,
};
use forest_jetstream::declared::find_drift;
use jiff::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::StreamInventoryGatherer;
use super::backup_search::BackupSearch;
use super::sequence_comparison::SequenceComparer;
use crate::context::NodeContext;
use crate::host::state_file::{AgentStateFile, PersistedValue};
use crate::node::NodeStatus;
use crate::placement::rules::stalled_origins::{self, StalledStream, find_stalled};
use crate::placement::rules::suspect_leaders::SuspectLeaders;
use crate::placement::wish::Rule;

/// Number of nodes of a forest that monitor its streams.
const MONITORING_NODES: usize = 2;
/// Minimum interval between two inventories. It applies while a problem is new or a failure, or the forest is changing.
const MIN_GATHER_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum ratio of the pause after an inventory to its duration, which limits the load on a large or slow forest.
const PAUSE_FACTOR: u32 = 10;
/// Upper limit of that pause. An inventory is also slow when a node has just frozen, which must be reported soon.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Interval between two inventories while nothing changes.
const IDLE_GATHER_INTERVAL: Duration = Duration::from_secs(30);
/// The same in a forest that copies from another account or domain, whose failure changes nothing else.
const EXTERNAL_ORIGIN_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum pause before an inventory that a caller waits for. A stream that is being created has a leader by then.
const MIN_REQUEST_PAUSE: Duration = Duration::from_millis(300);
/// Time for which a server's reason is reused, because the server logs a warning whenever it is asked.
const CAUSE_TTL: Duration = Duration::from_mins(1);

/// The latest stream health, or `None` if this node does not monitor the streams.
pub type StreamHealthReceiver = watch::Receiver<Option<StreamHealthReport>>;

/// The facts from the regular health probe whose change suggests that the state of the streams has changed.
#[derive(Debug, PartialEq, Eq)]
struct StreamChangeIndicators {
    is_monitoring_node: bool,
    is_first_node: bool,
    routed_peers: Vec<String>,
    is_command_running: bool,
    acknowledgements: [u64; 2],
    meta_leader: Option<String>,
    local_streams: Option<u64>,
    /// Whether the file store and the memory store are nearly full, and whether they are full.
    store_pressure: Option<[(bool, bool); 2]>,
}

impl StreamChangeIndicators {
    fn new(node_status: &NodeStatus, monitor: &StreamMonitor) -> Self {
        let routed = node_status.peers().filter(|peer| peer.has_route && !peer.is_down());
        let routed_peers: Vec<_> = routed.map(|peer| peer.node.clone()).collect();
        let rank = routed_peers.iter().filter(|peer| peer.as_str() < node_status.agent.node.as_str()).count();
        let usage = node_status.cluster.jetstream.as_deref();
        let is_serving =
            usage.is_some() && node_status.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail;
        Self {
            is_monitoring_node: is_serving && (rank < MONITORING_NODES || monitor.has_rollback()),
            is_first_node: rank == 0,
            routed_peers,
            is_command_running: monitor.gatherer.context.observed.borrow().share.is_command_running(),
            acknowledgements: [AcknowledgedLoss::Messages, AcknowledgedLoss::Planned]
                .map(|loss| monitor.gatherer.context.acknowledgement(loss)),
            meta_leader: node_status.cluster.leader.clone(),
            local_streams: usage.map(|usage| usage.streams),
            store_pressure: usage
                .map(|usage| usage.stores().map(|(_, store)| (store.is_nearly_full(), store.is_full()))),
        }
    }
}

/// The state that a node carries over from one inventory to the next.
struct StreamMonitor {
    gatherer: StreamInventoryGatherer,
    tracker: StreamProblemTracker,
    /// The differences from the spec in the last inventory that listed everything.
    drift: Vec<DeclarationDrift>,
    backups: BackupSearch,
    idle_interval: Duration,
    history: PersistedValue<StreamHistory>,
    backlogs: PersistedValue<BacklogTracker>,
    events: mpsc::UnboundedSender<String>,
    /// The servers' reasons for not running a stream or a consumer, by its name, with the time at which they were asked.
    causes: BTreeMap<String, (Instant, Option<String>)>,
    /// The last count of the servers with MQTT clients, so that a failed count hides no problem.
    mqtt_servers: BTreeMap<String, usize>,
}

impl StreamMonitor {
    fn has_rollback(&self) -> bool {
        !self.history.value.rollbacks.is_empty() || self.history.value.has_suspicion()
    }

    async fn assess(
        &mut self,
        mut inventory: StreamInventory,
        responses: StreamServerResponses,
    ) -> StreamHealthReport {
        if let Some(counts) = self.gatherer.count_mqtt_servers(&inventory).await {
            self.mqtt_servers = counts;
        }
        inventory.mqtt_servers.clone_from(&self.mqtt_servers);
        for message in self.gatherer.update_history(&mut self.history.value, &inventory).await {
            tracing::warn!("{message}");
            // An event is lost only if the agent is stopping.
            let _ = self.events.send(message);
        }
        self.history.save();

        // A suspended NimsForest is not expected to have consumers.
        if self.gatherer.context.observed.borrow().share.suspends_nimsforest() {
            inventory.nimsforest_node = None;
        }

        let mut settings = inventory.streams.iter().filter_map(|stream| stream.settings.as_ref());
        let is_self_contained = settings.all(|settings| settings.external_origins.is_empty());
        self.idle_interval = if is_self_contained { IDLE_GATHER_INTERVAL } else { EXTERNAL_ORIGIN_INTERVAL };

        let node_status = Arc::clone(&self.gatherer.context.status_updates.borrow());
        let spec = node_status.authorized_spec();
        if inventory.listing_error.is_none() {
            self.drift = spec.map(|spec| find_drift(spec, &inventory, &responses)).unwrap_or_default();
        }
        let missing = self
            .drift
            .iter()
            .filter(|drift| drift.reason == Reason::StreamMissing)
            .map(|drift| drift.name.clone())
            .collect();
        let backups = self.backups.poll(&self.gatherer, missing).await;

        self.backlogs.value.observe(&inventory, &responses, spec, Instant::now());
        self.gatherer.identify_mqtt_consumers(&mut self.backlogs.value).await;
        self.backlogs.save();

        let ingress_clients = self.gatherer.count_ingress_clients(&responses).await;
        let inputs = StreamHealthInputs {
            ingress_clients,
            responses,
            spec,
            drift: &self.drift,
            backups,
            rollbacks: self.history.value.rollbacks.clone(),
            backlogs: self.backlogs.value.stuck(),
            is_command_running: self.gatherer.context.observed.borrow().share.is_command_running(),
            time: Timestamp::now(),
        };
        let mut report = self.tracker.observe(&inventory, &inputs, Instant::now());
        if self.history.value.has_suspicion() {
            report.unconfirmed.push(Reason::StreamRolledBack.into());
            report.settling = true;
        }
        self.add_causes(&inventory, &mut report).await;
        report
    }

    /// Adds the server's reason to each problem that no unread node explains.
    async fn add_causes(&mut self, inventory: &StreamInventory, report: &mut StreamHealthReport) {
        self.causes.retain(|_, (asked_at, _)| asked_at.elapsed() < CAUSE_TTL);
        for problem in &mut report.problems {
            if problem
                .reason
                .known()
                .is_some_and(|reason| StreamProblem::NOT_RUNNING_REASONS.contains(&reason))
                && problem.nodes.iter().all(|node| inventory.has_read(node))
                && let Some(name) = problem.names.first()
            {
                if !self.causes.contains_key(name) {
                    let cause = self.gatherer.find_cause(inventory, name).await;
                    self.causes.insert(name.clone(), (Instant::now(), cause));
                }
                problem.detail.clone_from(&self.causes[name].1);
            }
        }
    }

    /// Returns the time between `report` and the next inventory, unless the forest changes.
    fn interval_after(&self, report: &StreamHealthReport) -> Duration {
        // A failure makes `doctor` fail, so its end must be noticed soon, however long it has lasted.
        let has_failure = report.problems.iter().any(|problem| problem.status == HealthStatus::Fail);
        // The listing fails while a server starts, and the streams count as unknown until it is repeated.
        let is_unlisted = report.completeness == InventoryCompleteness::Unknown;
        if has_failure || is_unlisted || self.history.value.has_suspicion() {
            return Duration::ZERO;
        }
        self.tracker.recheck_delay(Instant::now()).unwrap_or(self.idle_interval)
    }
}

/// Monitors the forest's streams until the task is aborted, and publishes their health on `health`. Each rollback is
/// also sent to `events`.
#[expect(clippy::disallowed_methods, reason = "monitoring is a periodic task")]
pub async fn run_stream_monitor(
    gatherer: StreamInventoryGatherer,
    health: watch::Sender<Option<StreamHealthReport>>,
    events: mpsc::UnboundedSender<String>,
) {
    let mut monitor = StreamMonitor {
        gatherer: gatherer.clone(),
        tracker: StreamProblemTracker::default(),
        drift: Vec::new(),
        backups: BackupSearch::default(),
        idle_interval: IDLE_GATHER_INTERVAL,
        history: PersistedValue::load(AgentStateFile::new(&gatherer.context.settings)).await,
        backlogs: PersistedValue::load(AgentStateFile::new(&gatherer.context.settings)).await,
        events,
        causes: BTreeMap::new(),
        mqtt_servers: BTreeMap::new(),
    };
    let mut status_updates = gatherer.context.status_updates.clone();
    let mut suspects = SuspectLeaders::default();
    let mut comparer = SequenceComparer::default();
    let mut requests = gatherer.health_requests.subscribe();

    loop {
        let callers = gatherer.health_requests.send_replace(Vec::new());
        let indicators = StreamChangeIndicators::new(&status_updates.borrow(), &monitor);
        let mut interval = IDLE_GATHER_INTERVAL;
        if indicators.is_monitoring_node {
            let started_at = Instant::now();
            let (inventory, responses) = gatherer.read_inventory(&[]).await;
            // Waiting for a meta leader has put no load on the forest.
            let pause = match inventory.completeness {
                InventoryCompleteness::Unknown => MIN_GATHER_INTERVAL,
                _ => pause_after(started_at.elapsed()),
            };

            let suspect_wishes = suspects.wishes(&inventory, indicators.is_command_running);
            let is_comparing = if indicators.is_first_node && !indicators.is_command_running {
                comparer.advance(&gatherer, &inventory, &responses)
            } else {
                comparer.pause(&inventory);
                false
            };

            let stalled = find_stalled(&inventory);
            let mut report = monitor.assess(inventory, responses).await;
            interval = monitor.interval_after(&report).saturating_sub(pause);
            if is_comparing || suspects.may_reveal_gap() {
                report.unconfirmed.push(Reason::StreamDiverged.into());
                report.settling = true;
                interval = Duration::ZERO;
            }

            for caller in callers {
                // The caller may have disconnected.
                let _ = caller.send(report.clone());
            }
            for problem in &mut report.problems {
                problem.abridge();
            }
            publish(&health, Some(report));

            gatherer.context.placement.fulfil(Rule::SuspectLeaders, suspect_wishes).await;
            restart_stalled(&gatherer.context, &stalled).await;

            sleep(MIN_REQUEST_PAUSE).await;
            let _ = timeout(
                pause.saturating_sub(MIN_REQUEST_PAUSE),
                requests.wait_for(|callers| !callers.is_empty()),
            )
            .await;
        } else {
            // Nothing is known about the time in between, so no problem can count as having lasted through it.
            monitor.tracker = StreamProblemTracker::default();
            monitor.drift.clear();
            comparer = SequenceComparer::default();
            publish(&health, None);
            drop(callers);
        }

        let change = status_updates
            .wait_for(|node_status| StreamChangeIndicators::new(node_status, &monitor) != indicators);
        let is_stopping = tokio::select! {
            change = timeout(interval, change) => matches!(change, Ok(Err(_))),
            _ = requests.wait_for(|callers| !callers.is_empty()) => false,
        };
        if is_stopping {
            return;
        }
    }
}

/// Asks for new leaders of the `stalled` streams. The first that does not respond ends this, so that timeouts cannot add up.
async fn restart_stalled(context: &NodeContext, stalled: &[StalledStream]) {
    if stalled.is_empty() {
        return;
    }

    let Ok(nats) = context.connect().await else { return };
    for stream in stalled {
        let Ok(info) = nats.stream_info(&stream.name).await else { return };
        let wishes = stalled_origins::wish(stream, &info).into_iter().collect();
        context.placement.fulfil(Rule::StalledOrigins, wishes).await;
    }
}

fn publish(health: &watch::Sender<Option<StreamHealthReport>>, report: Option<StreamHealthReport>) {
    if *health.borrow() != report {
        health.send_replace(report);
    }
}

/// Returns the minimum pause after an inventory that took `duration`.
fn pause_after(duration: Duration) -> Duration {
    duration.saturating_mul(PAUSE_FACTOR).clamp(MIN_GATHER_INTERVAL, MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_ten_times_the_duration_of_an_inventory_within_two_to_ten_seconds() {
        assert_eq!(pause_after(Duration::from_millis(5)), Duration::from_secs(2));
        assert_eq!(pause_after(Duration::from_millis(500)), Duration::from_secs(5));
        assert_eq!(pause_after(Duration::from_secs(4)), Duration::from_secs(10));
    }
}
