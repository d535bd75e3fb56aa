//! Finds the problems in a series of stream inventories. A problem is reported only once it has lasted, because every
//! stream is briefly leaderless or incomplete while it is created, moved or electing a leader.

mod sightings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    InventoryCompleteness, ReplicaState, ReplicationState, StreamInventory, StreamRollback, format_count,
};
use crate::health::HealthStatus;
use crate::reason::{Reason, ReceivedReasonCode};
use crate::suggested_command::{adapt_to_account, fill_placeholder};
use sightings::{ProblemKey, ProblemSighting, failed_nodes, find_problems};

/// Time for which a stream's problem must last. An election takes up to nine seconds.
const STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a consumer must be unavailable. With 2.12.8, one had a new leader only 12 s after its node died.
const CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a consumer must stay at `max_ack_pending` without progress. It is twice the default `ack_wait`, so
/// the messages have been redelivered in vain.
const STUCK_CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Time for which an origin must work and yet stay silent. A stream needs up to 20 seconds to notice that one is back.
const STALLED_SOURCE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a stream must be closed or unreadable. A small restore and a busy moment pass unreported.
const INTERRUPTION_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Number of inventories that must lack an assigned stream or consumer although all servers respond. Such an object has no
/// creation time, so a few slow inventories could each catch another one of that name while it is created or deleted.
const MIN_SIGHTINGS_OF_ABSENCE: u32 = 6;
/// Age up to which a problem is expected to change soon.
const RECENT_PROBLEM_AGE: Duration = Duration::from_secs(300);
/// Maximum number of names in one problem, which keeps `/health` small.
const MAX_NAMES: usize = 10;
/// The remedy for a stream or consumer that a running server has failed to load.
const LOAD_FAILURE_REMEDY: &str = Reason::ConsumerReplicaDown.remedy();

/// The health of all streams of a forest, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamHealthReport {
    /// How much of the forest could be read.
    pub completeness: InventoryCompleteness,
    /// Number of stream replicas that are running but have not caught up with their leaders.
    pub replicas_behind: u64,
    /// Number of streams that had no known leader in the latest inventory. While all servers respond, a stream counts
    /// only from its second such inventory, because it may just be being created.
    #[serde(default)]
    pub streams_without_leader: u64,
    /// Number of those streams that no server runs.
    #[serde(default)]
    pub streams_offline: u64,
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
    /// for untrusted callers.
    pub names: Vec<String>,
    /// The nodes that cause the problem, as far as they are known.
    pub nodes: Vec<String>,
    /// More about the first of `names`, such as the server's reason, or `null`. It is withheld together with the names.
    pub detail: Option<String>,
}

impl StreamHealthReport {
    /// The reason codes of stream problems with their severities, the most urgent first.
    pub const REASONS: [(Reason, HealthStatus); 18] = [
        // A full store comes first, because it makes its replicated streams leaderless.
        (Reason::StoreFull, HealthStatus::Fail),
        (Reason::StreamOffline, HealthStatus::Fail),
        (Reason::StreamLeaderless, HealthStatus::Fail),
        (Reason::StreamClosed, HealthStatus::Fail),
        (Reason::ConsumerUnavailable, HealthStatus::Fail),
        (Reason::ConsumerMissing, HealthStatus::Fail),
        (Reason::ConsumerAhead, HealthStatus::Fail),
        (Reason::MirrorAhead, HealthStatus::Warn),
        (Reason::StreamRolledBack, HealthStatus::Warn),
        (Reason::StreamUnreadable, HealthStatus::Warn),
        (Reason::StreamDiverged, HealthStatus::Warn),
        (Reason::StreamSourceStalled, HealthStatus::Warn),
        (Reason::StreamReplicaDown, HealthStatus::Warn),
        (Reason::StreamUnderReplicated, HealthStatus::Warn),
        (Reason::ConsumerReplicaDown, HealthStatus::Warn),
        (Reason::StoreNearlyFull, HealthStatus::Warn),
        (Reason::ConsumerStuck, HealthStatus::Warn),
        (Reason::StreamNotFaultTolerant, HealthStatus::Pass),
    ];

    /// Returns whether one of the lasting problems has this reason.
    #[must_use]
    pub fn has_problem(&self, reason: Reason) -> bool {
        self.problems.iter().any(|problem| problem.reason.known() == Some(reason))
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
    /// The problems that a server causes by not running what it is assigned.
    pub const NOT_RUNNING_REASONS: [Reason; 5] = [
        Reason::StreamOffline,
        Reason::StreamLeaderless,
        Reason::StreamReplicaDown,
        Reason::ConsumerUnavailable,
        Reason::ConsumerReplicaDown,
    ];

    /// Returns whether this is only information, which requires no action.
    #[must_use]
    pub fn is_notice(&self) -> bool {
        self.status == HealthStatus::Pass
    }

    /// Removes what only trusted callers may see.
    pub fn withhold_names(&mut self) {
        self.names.clear();
        self.detail = None;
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
            Some(Reason::StreamClosed) => {
                ("stream", format!("{is} closed to publishers by an unfinished restore"))
            }
            Some(Reason::StreamRolledBack) => ("stream", format!("{has} lost acknowledged messages")),
            Some(Reason::StreamUnreadable) => ("stream", format!("{is} in an unknown state")),
            Some(Reason::ConsumerMissing) => ("stream", format!("{is} missing a required consumer")),
            Some(Reason::MirrorAhead) => {
                ("mirror", format!("{is} ahead of the origin and will skip new messages"))
            }
            Some(Reason::ConsumerAhead) => {
                ("consumer", format!("{is} ahead of the stream and will skip new messages"))
            }
            Some(Reason::ConsumerReplicaDown) => ("consumer", format!("{has} a replica that is not running")),
            Some(Reason::ConsumerUnavailable) => ("consumer", format!("{is} offline or leaderless")),
            Some(Reason::ConsumerStuck) => ("consumer", format!("{is} stuck at max_ack_pending")),
            Some(Reason::StoreFull) => ("store", format!("{is} full and cannot accept messages")),
            Some(Reason::StoreNearlyFull) => ("store", format!("{is} more than 85 % full")),
            _ => ("object", format!("{has} the problem {}", self.reason)),
        };
        let summary = format!("{} {predicate}", format_count(self.count, noun));
        let mut names = self.names.clone();
        if let Some((first, detail)) = names.first_mut().zip(self.detail.as_ref()) {
            *first = format!("{first} ({detail})");
        }
        let names = names.join(", ");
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
        let remedy = match self.reason.known() {
            // A server has given its reason, so no node needs to be brought back.
            Some(reason) if Self::NOT_RUNNING_REASONS.contains(&reason) && self.detail.is_some() => {
                LOAD_FAILURE_REMEDY
            }
            reason => reason.map_or("run `morpheus stream list FOREST`", Reason::remedy),
        };
        let mut remedy = fill_placeholder(remedy, "FOREST", forest);
        if let [node] = self.nodes.as_slice() {
            remedy = fill_placeholder(&remedy, "NODE", node);
        }
        if let Some(name) = self.names.first() {
            for (placeholder, value) in ["STREAM", "CONSUMER"].into_iter().zip(name.split(" > ")) {
                remedy = fill_placeholder(&remedy, placeholder, value);
            }
            remedy = adapt_to_account(&remedy, name);
        }
        remedy
    }
}

/// Remembers since when each problem has been present in every inventory.
#[derive(Debug, Default)]
pub struct StreamProblemTracker {
    first_seen: BTreeMap<ProblemKey, FirstSighting>,
    rollbacks: BTreeMap<String, StreamRollback>,
    /// The streams that were offline in the previous inventory.
    offline_streams: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
struct FirstSighting {
    time: Instant,
    /// Number of inventories in a row that have shown the problem.
    count: u32,
    /// The creation time of the stream or consumer, once it is known.
    created: Option<Timestamp>,
}

impl StreamProblemTracker {
    /// Sets the unacknowledged rollbacks, by stream name, that the following reports include.
    pub fn set_rollbacks(&mut self, rollbacks: BTreeMap<String, StreamRollback>) {
        self.rollbacks = rollbacks;
    }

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
        let leaderless = sightings.iter().filter(|seen| {
            matches!(seen.reason, Reason::StreamOffline | Reason::StreamLeaderless | Reason::StreamUnreadable)
                && (!inventory.unread_nodes.is_empty() || self.first_sighting(seen, now).time < now)
        });
        let streams_without_leader = to_u64(leaderless.clone().count());
        let streams_offline = to_u64(leaderless.filter(|seen| seen.reason == Reason::StreamOffline).count());
        self.first_seen =
            sightings.iter().map(|seen| (seen.key.clone(), self.first_sighting(seen, now))).collect();
        sightings.retain(|seen| {
            let first = self.first_seen[&seen.key];
            let is_doubtful =
                seen.is_absent && seen.nodes.is_empty() && first.count < MIN_SIGHTINGS_OF_ABSENCE;
            now >= first.time + grace_period(seen.reason) && !is_doubtful
        });
        sightings.extend(self.rollbacks.iter().map(|(name, rollback)| {
            ProblemSighting::new(Reason::StreamRolledBack, name.clone(), vec![rollback.node_id.clone()])
                .with_detail(rollback.describe())
        }));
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
                detail: group.iter().min_by_key(|seen| &seen.names).and_then(|seen| seen.detail.clone()),
            })
        });
        let replicas = inventory.streams.iter().flat_map(|stream| &stream.replication.replicas);
        StreamHealthReport {
            streams_without_leader,
            streams_offline,
            unread_nodes: to_u64(inventory.unread_nodes.len()),
            completeness: inventory.completeness,
            replicas_behind: to_u64(replicas.filter(|replica| replica.state == ReplicaState::Behind).count()),
            problems: problems.collect(),
        }
    }

    /// The problem of a stream or consumer that has been recreated under its name is a new one.
    fn first_sighting(&self, seen: &ProblemSighting, now: Instant) -> FirstSighting {
        match self.first_seen.get(&seen.key) {
            Some(first) if first.created.zip(seen.created).is_none_or(|(old, new)| old == new) => {
                FirstSighting {
                    time: first.time,
                    count: first.count.saturating_add(1),
                    created: first.created.or(seen.created),
                }
            }
            _ => FirstSighting { time: now, count: 1, created: seen.created },
        }
    }

    /// Returns the time after which a recent problem should be confirmed or cleared, or `None` if there is none.
    #[must_use]
    pub fn recheck_delay(&self, now: Instant) -> Option<Duration> {
        let recent = self.first_seen.iter().filter(|(_, first)| now < first.time + RECENT_PROBLEM_AGE);
        let delays = recent.filter_map(|(key, _)| match key.reason {
            // A busy forest always has consumers that are at their limit, or seem to be ahead.
            Some(Reason::ConsumerStuck | Reason::StreamNotFaultTolerant) => None,
            Some(reason @ (Reason::ConsumerAhead | Reason::MirrorAhead)) => Some(grace_period(reason)),
            _ => Some(Duration::ZERO),
        });
        delays.min()
    }
}

fn grace_period(reason: Reason) -> Duration {
    match reason {
        Reason::StoreFull | Reason::StoreNearlyFull | Reason::StreamNotFaultTolerant => Duration::ZERO,
        Reason::StreamClosed | Reason::StreamUnreadable => INTERRUPTION_GRACE_PERIOD,
        Reason::ConsumerUnavailable | Reason::ConsumerReplicaDown | Reason::ConsumerMissing => {
            CONSUMER_GRACE_PERIOD
        }
        Reason::StreamSourceStalled => STALLED_SOURCE_GRACE_PERIOD,
        Reason::ConsumerStuck => STUCK_CONSUMER_GRACE_PERIOD,
        _ => STREAM_GRACE_PERIOD,
    }
}

fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}
