//! Finds the problems in a series of stream inventories. A problem is reported only once it has lasted, because every
//! stream is briefly leaderless or incomplete while it is created, moved or electing a leader.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    DataAvailability, InventoryCompleteness, InventoryConsumer, InventoryStream, NodeStoreUsage,
    ReplicaState, ReplicationState, StreamInventory, format_count,
};
use crate::health::{HealthReport, HealthStatus};
use crate::reason::{Reason, ReceivedReasonCode};
use crate::suggested_command::fill_placeholder;

/// Time for which a stream's problem must last. An election takes up to nine seconds.
const STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a consumer must be unavailable. With 2.12.8, one had a new leader only 12 s after its node died.
const CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a consumer must stay at `max_ack_pending` without progress. It is twice the default `ack_wait`, so
/// the messages have been redelivered in vain.
const STUCK_CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Time for which an origin must work and yet stay silent. A stream needs up to 20 seconds to notice that one is back.
const STALLED_SOURCE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Age up to which a problem is expected to change soon.
const RECENT_PROBLEM_AGE: Duration = Duration::from_secs(300);
/// Maximum number of names in one problem, which keeps `/health` small.
const MAX_NAMES: usize = 10;
/// Number of streams that are named for a store that is filling up.
const MAX_STREAMS_PER_STORE: usize = 3;
/// The lowest number of replicas that keeps a quorum when one is lost.
const FAULT_TOLERANT_REPLICAS: usize = 3;

/// The health of all streams of a forest, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamHealthReport {
    /// How much of the forest could be read.
    pub completeness: InventoryCompleteness,
    /// Number of stream replicas that are running but have not caught up with their leaders.
    pub replicas_behind: u64,
    /// Number of streams that had no known leader in the latest inventory, however briefly.
    #[serde(default)]
    pub streams_without_leader: u64,
    /// Number of nodes whose servers did not respond to the latest inventory.
    #[serde(default)]
    pub unread_nodes: u64,
    /// The lasting problems, one for each reason code, the most urgent first.
    pub problems: Vec<StreamProblem>,
}

/// A problem that some streams, consumers or stores have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamProblem {
    /// The stable reason code of the problem.
    pub reason: ReceivedReasonCode,
    /// The severity: `fail` if data is unavailable, `warn` if it is at risk, and `pass` for a notice.
    pub status: HealthStatus,
    /// Number of affected streams, consumers or nodes' stores.
    pub count: u64,
    /// The first ten affected streams, or consumers as `STREAM > CONSUMER`. For stores, their largest streams. Empty
    /// for callers that are neither local nor peers.
    pub names: Vec<String>,
    /// The nodes that cause the problem, as far as they are known.
    pub nodes: Vec<String>,
}

impl StreamHealthReport {
    /// The reason codes of stream problems with their severities, the most urgent first.
    pub const REASONS: [(Reason, HealthStatus); 11] = [
        // A full store comes first, because it makes its replicated streams leaderless.
        (Reason::StoreFull, HealthStatus::Fail),
        (Reason::StreamOffline, HealthStatus::Fail),
        (Reason::StreamLeaderless, HealthStatus::Fail),
        (Reason::ConsumerUnavailable, HealthStatus::Fail),
        (Reason::StreamDiverged, HealthStatus::Warn),
        (Reason::StreamSourceStalled, HealthStatus::Warn),
        (Reason::StreamReplicaDown, HealthStatus::Warn),
        (Reason::StreamUnderReplicated, HealthStatus::Warn),
        (Reason::StoreNearlyFull, HealthStatus::Warn),
        (Reason::ConsumerStuck, HealthStatus::Warn),
        (Reason::StreamNotFaultTolerant, HealthStatus::Pass),
    ];

    /// Returns the best informed stream health among the nodes' reports, with the node that reported it. A node that
    /// is cut off sees less of the forest, and one that has just started has not confirmed any problem yet.
    pub fn select<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Option<(&'a str, &'a Self)> {
        let candidates = reports.into_iter().filter_map(|report| {
            Some((report.node_id.as_str(), report.jetstream.as_ref()?.stream_health.as_ref()?))
        });
        candidates.max_by_key(|(_, health)| (health.completeness, health.problems.len()))
    }

    /// Returns the forest's status as far as its streams determine it, which is `pass` or `warn`. A stuck consumer does
    /// not count, because the fault is in its application.
    #[must_use]
    pub fn forest_status(&self) -> HealthStatus {
        let counts = |problem: &StreamProblem| {
            !problem.is_notice() && problem.reason.known() != Some(Reason::ConsumerStuck)
        };
        if self.problems.iter().any(counts) { HealthStatus::Warn } else { HealthStatus::Pass }
    }
}

impl StreamProblem {
    /// Returns whether this is only information, which requires no action.
    #[must_use]
    pub fn is_notice(&self) -> bool {
        self.status == HealthStatus::Pass
    }

    /// Describes the problem, such as `1 stream is offline: LOGS`. The names come from clients and are not sanitized.
    #[must_use]
    pub fn describe(&self) -> String {
        let (is, has) = if self.count == 1 { ("is", "has") } else { ("are", "have") };
        let (noun, predicate) = match self.reason.known() {
            Some(Reason::StreamOffline) => ("stream", format!("{is} offline")),
            Some(Reason::StreamLeaderless) => {
                ("stream", format!("{has} no leader and cannot accept messages"))
            }
            Some(Reason::StreamDiverged) => ("stream", format!("{has} replicas that differ")),
            Some(Reason::StreamSourceStalled) => {
                ("stream", format!("{has} stopped reading a source or a mirrored stream"))
            }
            Some(Reason::StreamReplicaDown) => ("stream", format!("{has} a replica that is not running")),
            Some(Reason::StreamUnderReplicated) => {
                ("stream", format!("{has} fewer replicas than configured"))
            }
            Some(Reason::StreamNotFaultTolerant) => (
                "stream",
                format!("{has} fewer than three replicas and can be stopped by the failure of one node"),
            ),
            Some(Reason::ConsumerUnavailable) => ("consumer", format!("{is} offline or leaderless")),
            Some(Reason::ConsumerStuck) => ("consumer", format!("{is} stuck at max_ack_pending")),
            Some(Reason::StoreFull) => ("store", format!("{is} full and cannot accept messages")),
            Some(Reason::StoreNearlyFull) => ("store", format!("{is} more than 85 % full")),
            _ => ("object", format!("{has} the problem {}", self.reason)),
        };
        let summary = format!("{} {predicate}", format_count(self.count, noun));
        let names = self.names.join(", ");
        match self.count.saturating_sub(to_u64(self.names.len())) {
            _ if names.is_empty() => summary,
            _ if noun == "store" => format!("{summary}; largest streams: {names}"),
            0 => format!("{summary}: {names}"),
            omitted => format!("{summary}: {names} and {omitted} more"),
        }
    }

    /// Describes the problem like [`Self::describe`], preceded by the nodes that cause it.
    #[must_use]
    pub fn describe_with_nodes(&self) -> String {
        match self.nodes.is_empty() {
            true => self.describe(),
            false => format!("{}: {}", self.nodes.join(", "), self.describe()),
        }
    }

    /// Returns the remedy for the problem in `forest`. Its commands name the first stream, and the node if there is only one.
    #[must_use]
    pub fn remedy(&self, forest: &str) -> String {
        let remedy = self.reason.known().map_or("run `morpheus streams FOREST`", Reason::remedy);
        let mut remedy = fill_placeholder(remedy, "FOREST", forest);
        if let [node] = self.nodes.as_slice() {
            remedy = fill_placeholder(&remedy, "NODE", node);
        }
        if let Some(name) = self.names.first() {
            for (placeholder, value) in ["STREAM", "CONSUMER"].into_iter().zip(name.split(" > ")) {
                remedy = fill_placeholder(&remedy, placeholder, value);
            }
        }
        remedy
    }
}

/// The problem of one stream, consumer or store in one inventory.
struct ProblemSighting {
    key: ProblemKey,
    reason: Reason,
    names: Vec<String>,
    nodes: Vec<String>,
}

/// What must stay the same for a problem to count as lasting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey {
    /// `None` for a stream's availability, which is one problem even if it changes between its reasons.
    reason: Option<Reason>,
    subject: String,
    /// The delivered and acknowledged sequence numbers of a stuck consumer. A busy consumer is often at its limit too,
    /// but these advance.
    position: Option<(u64, u64)>,
}

impl ProblemSighting {
    fn new(reason: Reason, subject: String, nodes: Vec<String>) -> Self {
        let is_availability = matches!(
            reason,
            Reason::StreamOffline
                | Reason::StreamLeaderless
                | Reason::StreamReplicaDown
                | Reason::StreamUnderReplicated
        );
        let names = vec![subject.clone()];
        let key = ProblemKey { reason: (!is_availability).then_some(reason), subject, position: None };
        Self { key, reason, names, nodes }
    }
}

/// Remembers since when each problem has been present in every inventory.
#[derive(Debug, Default)]
pub struct StreamProblemTracker {
    first_seen: BTreeMap<ProblemKey, Instant>,
    /// The streams that were offline in the previous inventory.
    offline_streams: Vec<String>,
}

impl StreamProblemTracker {
    /// Records the inventory that was gathered at `now`, and returns the problems that have lasted long enough.
    pub fn observe(&mut self, inventory: &StreamInventory, now: Instant) -> StreamHealthReport {
        let mut sightings = find_problems(inventory);
        // Only the meta leader lists an offline stream, so its absence from an unlisted inventory is no recovery.
        if inventory.completeness == InventoryCompleteness::Unknown {
            let offline = self.offline_streams.iter().filter(|name| inventory.stream(name).is_none());
            let nodes = failed_nodes(inventory, &ReplicationState::default());
            sightings.extend(
                offline.map(|name| ProblemSighting::new(Reason::StreamOffline, name.clone(), nodes.clone())),
            );
        }
        let offline = sightings.iter().filter(|seen| seen.reason == Reason::StreamOffline);
        self.offline_streams = offline.map(|seen| seen.key.subject.clone()).collect();
        let first_seen = |key: &ProblemKey| self.first_seen.get(key).copied().unwrap_or(now);
        self.first_seen = sightings.iter().map(|seen| (seen.key.clone(), first_seen(&seen.key))).collect();
        sightings.retain(|seen| {
            let age = self.first_seen.get(&seen.key).map(|since| now.saturating_duration_since(*since));
            age >= Some(grace_period(seen.reason))
        });
        let problems = StreamHealthReport::REASONS.into_iter().filter_map(|(reason, status)| {
            let group: Vec<_> = sightings.iter().filter(|seen| seen.reason == reason).collect();
            let names: BTreeSet<_> = group.iter().flat_map(|seen| &seen.names).collect();
            let nodes: BTreeSet<_> = group.iter().flat_map(|seen| &seen.nodes).collect();
            (!group.is_empty()).then(|| StreamProblem {
                reason: reason.into(),
                status,
                count: to_u64(group.len()),
                names: names.into_iter().take(MAX_NAMES).cloned().collect(),
                nodes: nodes.into_iter().cloned().collect(),
            })
        });
        let replicas = inventory.streams.iter().flat_map(|stream| &stream.replication.replicas);
        let has_leader = |stream: &InventoryStream| {
            matches!(
                stream.replication.availability,
                DataAvailability::Available | DataAvailability::UnderReplicated
            )
        };
        StreamHealthReport {
            streams_without_leader: to_u64(
                inventory.streams.iter().filter(|stream| !has_leader(stream)).count(),
            ),
            unread_nodes: to_u64(inventory.unread_nodes.len()),
            completeness: inventory.completeness,
            replicas_behind: to_u64(replicas.filter(|replica| replica.state == ReplicaState::Behind).count()),
            problems: problems.collect(),
        }
    }

    /// Returns whether a problem has appeared recently, so that it should soon be confirmed or cleared. Consumers at
    /// their limit do not count, because a busy forest always has some.
    #[must_use]
    pub fn has_recent_problem(&self, now: Instant) -> bool {
        self.first_seen.iter().any(|(key, since)| {
            !matches!(key.reason, Some(Reason::ConsumerStuck | Reason::StreamNotFaultTolerant))
                && now.saturating_duration_since(*since) < RECENT_PROBLEM_AGE
        })
    }
}

fn grace_period(reason: Reason) -> Duration {
    match reason {
        Reason::StoreFull | Reason::StoreNearlyFull | Reason::StreamNotFaultTolerant => Duration::ZERO,
        Reason::ConsumerUnavailable => CONSUMER_GRACE_PERIOD,
        Reason::StreamSourceStalled => STALLED_SOURCE_GRACE_PERIOD,
        Reason::ConsumerStuck => STUCK_CONSUMER_GRACE_PERIOD,
        _ => STREAM_GRACE_PERIOD,
    }
}

fn find_problems(inventory: &StreamInventory) -> Vec<ProblemSighting> {
    let node_count = inventory.stores.len() + inventory.unread_nodes.len();
    let mut found: Vec<_> =
        inventory.stores.iter().filter_map(|store| store_problem(inventory, store)).collect();
    for stream in &inventory.streams {
        let replication = &stream.replication;
        let nodes = failed_nodes(inventory, replication);
        let reason = match replication.availability {
            DataAvailability::Offline => Some(Reason::StreamOffline),
            DataAvailability::Leaderless => Some(Reason::StreamLeaderless),
            DataAvailability::UnderReplicated if nodes.is_empty() => Some(Reason::StreamUnderReplicated),
            DataAvailability::UnderReplicated => Some(Reason::StreamReplicaDown),
            DataAvailability::Unknown | DataAvailability::Available => None,
        };
        found.extend(reason.map(|reason| ProblemSighting::new(reason, stream.name.clone(), nodes)));
        let suspects: Vec<_> = stream.suspect_replicas().into_iter().map(str::to_owned).collect();
        if !suspects.is_empty() {
            found.push(ProblemSighting::new(Reason::StreamDiverged, stream.name.clone(), suspects));
        }
        if inventory.has_stalled_origin(stream) {
            let leader = Vec::from_iter(replication.leader.clone());
            found.push(ProblemSighting::new(Reason::StreamSourceStalled, stream.name.clone(), leader));
        }
        let has_few_replicas =
            replication.desired_replicas.is_some_and(|count| count < FAULT_TOLERANT_REPLICAS);
        if has_few_replicas && node_count >= FAULT_TOLERANT_REPLICAS {
            found.push(ProblemSighting::new(Reason::StreamNotFaultTolerant, stream.name.clone(), Vec::new()));
        }
        // The consumers of an unavailable stream are only a consequence.
        if replication.leader.is_some() {
            found.extend(
                stream.consumers.iter().filter_map(|consumer| consumer_problem(inventory, stream, consumer)),
            );
        }
    }
    found
}

/// Returns the nodes whose replicas are not running. An offline stream or consumer can be on any unread node.
fn failed_nodes(inventory: &StreamInventory, replication: &ReplicationState) -> Vec<String> {
    if replication.availability == DataAvailability::Offline {
        return inventory.unread_nodes.iter().map(|node| node.node_id.clone()).collect();
    }
    let failed = replication.replicas.iter().filter(|replica| !replica.is_running());
    let may_be_running =
        |id: &String| inventory.unread_nodes.iter().any(|node| node.may_be_running && node.node_id == *id);
    failed.map(|replica| replica.node_id.clone()).filter(|id| !may_be_running(id)).collect()
}

fn consumer_problem(
    inventory: &StreamInventory,
    stream: &InventoryStream,
    consumer: &InventoryConsumer,
) -> Option<ProblemSighting> {
    let subject = || format!("{} > {}", stream.name, consumer.name);
    if matches!(consumer.replication.availability, DataAvailability::Offline | DataAvailability::Leaderless) {
        let nodes = failed_nodes(inventory, &consumer.replication);
        return Some(ProblemSighting::new(Reason::ConsumerUnavailable, subject(), nodes));
    }
    let (settings, progress) = consumer.settings.zip(consumer.progress)?;
    let is_blocked = progress.ack_pending >= settings.max_ack_pending? && progress.undelivered > 0;
    (is_blocked && !settings.paused).then(|| {
        let mut sighting = ProblemSighting::new(Reason::ConsumerStuck, subject(), Vec::new());
        sighting.key.position = Some((progress.delivered_seq, progress.ack_floor_seq));
        sighting
    })
}

fn store_problem(inventory: &StreamInventory, store: &NodeStoreUsage) -> Option<ProblemSighting> {
    let stores = [("file", store.file), ("memory", store.memory)].into_iter();
    let (storage, usage) =
        stores.filter(|(_, usage)| usage.is_nearly_full()).max_by_key(|(_, usage)| usage.is_full())?;
    let is_in_store = |stream: &&InventoryStream| {
        stream.settings.as_ref().is_some_and(|settings| settings.storage == storage)
            && stream.replication.replicas.iter().any(|replica| replica.node_id == store.node_id)
    };
    let mut streams: Vec<_> = inventory.streams.iter().filter(is_in_store).collect();
    streams.sort_by_key(|stream| Reverse(stream.contents.unwrap_or_default().bytes));
    let reason = if usage.is_full() { Reason::StoreFull } else { Reason::StoreNearlyFull };
    Some(ProblemSighting {
        names: streams.iter().take(MAX_STREAMS_PER_STORE).map(|stream| stream.name.clone()).collect(),
        ..ProblemSighting::new(reason, store.node_id.clone(), vec![store.node_id.clone()])
    })
}

fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}
