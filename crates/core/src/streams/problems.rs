//! Finds the problems in a series of stream inventories. A problem is reported only once it has lasted, because every
//! stream is briefly leaderless or incomplete while it is created, moved or electing a leader.

mod backlogs;
pub(crate) mod counts;
mod limits;
mod origins;
mod sightings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use forest_basics::time::round_to_seconds;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sightings::{ProblemKey, ProblemSighting, failed_nodes, find_problems};

use super::declared::DeclarationDrift;
use super::{
    InventoryCompleteness, ReplicaState, ReplicationState, StreamInventory, StreamRollback,
    StreamServerResponses, StuckBacklog,
};
use crate::backup_location::BackupId;
use crate::nats_monitor::ConnectionUsage;
use crate::spec::ForestSpec;

/// Time for which a stream's problem must last. An election takes up to nine seconds.
const STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a consumer must be unavailable. With 2.12.8, one had a new leader only 12 s after its node died.
const CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a count must stay at its limit.
const LIMIT_GRACE_PERIOD: Duration = Duration::from_mins(1);
/// Time for which an origin must work and yet stay silent. A stream needs up to 20 seconds to notice that one is back.
const STALLED_SOURCE_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which a stream must be closed, unreadable or short of replicas. A small restore, a busy moment and the
/// scale-up after a `grow` pass unreported.
const INTERRUPTION_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Number of inventories that must lack an assigned stream or consumer although all servers respond. Such an object has no
/// creation time, so a few slow inventories could each catch another one of that name while it is created or deleted.
const MIN_SIGHTINGS_OF_ABSENCE: u32 = 6;
/// Age up to which a problem is expected to change soon.
const RECENT_PROBLEM_AGE: Duration = Duration::from_secs(300);
/// Maximum number of names in an abridged problem.
const MAX_NAMES: usize = 10;
/// Maximum number of streams in the restore that a remedy advises.
const MAX_RESTORED_STREAMS: usize = 100;
/// Maximum length of a problem's detail, which can quote a client's configuration.
const MAX_DETAIL_CHARS: usize = 300;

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
    /// The reason codes of what the latest inventory shows, but has not lasted long enough to be a problem, or is
    /// explained by another one.
    #[serde(default)]
    pub unconfirmed: Vec<ReceivedReasonCode>,
    /// Whether some of that was in the previous inventory too, or in the agent's first, so that it may be more than
    /// ordinary traffic.
    #[serde(default)]
    pub settling: bool,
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
    /// The affected streams, or consumers as `STREAM > CONSUMER`. For stores, their largest streams. `/health` has only
    /// the first ten, and none for untrusted callers.
    pub names: Vec<String>,
    /// The nodes that cause the problem, as far as they are known.
    pub nodes: Vec<String>,
    /// More about the first of `names`, such as the server's reason, or `null`. It is withheld together with the names.
    pub detail: Option<String>,
    /// The time at which the reporting agent first saw the problem, or `null` if it is unknown.
    #[schemars(with = "Option<forest_basics::time::Rfc3339Schema>")]
    pub since: Option<Timestamp>,
    /// The facts from which the remedy is chosen. They are withheld together with the names.
    #[serde(default)]
    pub facts: RemedyFacts,
}

/// The facts that determine the remedy for the first object of a problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RemedyFacts {
    /// The dotted key under which the spec declares the object or its limit, or `null` if it does not.
    pub spec_key: Option<String>,
    /// The name of the limit that the object has reached, such as `max_consumers`, or `null`.
    pub limit: Option<String>,
    /// Whether the object cannot be changed as the problem requires.
    pub fixed: bool,
    /// Whether the object differs from its declaration.
    pub drifted: bool,
    /// Whether the stream has several replicas.
    pub replicated: bool,
    /// Number of nodes that the forest lacks for the stream's replicas.
    pub missing_nodes: usize,
    /// The account from which the stream's account fails to import flow control, or `null`.
    pub missing_import_from: Option<String>,
    /// The newest backup that holds some of the missing streams, or `null` if none is known.
    pub backup: Option<String>,
    /// The missing streams that it holds.
    pub backed_up: Vec<String>,
}

/// Everything besides the inventory in which problems are found.
#[derive(Debug, Default)]
pub struct StreamHealthInputs<'a> {
    /// The responses from which the inventory was built.
    pub responses: StreamServerResponses,
    /// The forest's spec, if a pinned key has signed it.
    pub spec: Option<&'a ForestSpec>,
    /// The differences between its declarations and the servers.
    pub drift: &'a [DeclarationDrift],
    /// The newest backup of each missing stream that has one.
    pub backups: BTreeMap<String, BackupId>,
    /// The unacknowledged rollbacks, by stream name.
    pub rollbacks: BTreeMap<String, StreamRollback>,
    /// The backlogs that have not moved for too long.
    pub backlogs: Vec<StuckBacklog>,
    /// The clients of each ingress server that responded, by node id.
    pub ingress_clients: BTreeMap<String, ConnectionUsage>,
    /// Whether a command of an operator is changing the forest.
    pub is_command_running: bool,
    /// The time of the inventory.
    pub time: Timestamp,
}

impl StreamHealthReport {
    /// The reason codes of stream problems with their severities, the most urgent first.
    pub const REASONS: [(Reason, HealthStatus); 30] = [
        // A full store comes first, because it makes its replicated streams leaderless.
        (Reason::StoreFull, HealthStatus::Fail),
        (Reason::AccountFull, HealthStatus::Fail),
        (Reason::StreamMissing, HealthStatus::Fail),
        (Reason::StreamOffline, HealthStatus::Fail),
        (Reason::StreamLeaderless, HealthStatus::Fail),
        (Reason::StreamClosed, HealthStatus::Fail),
        (Reason::StreamFull, HealthStatus::Fail),
        (Reason::DeclaredConsumerMissing, HealthStatus::Fail),
        (Reason::ConsumerUnavailable, HealthStatus::Fail),
        (Reason::ConsumerMissing, HealthStatus::Fail),
        (Reason::ConsumerAhead, HealthStatus::Fail),
        (Reason::MirrorAhead, HealthStatus::Warn),
        (Reason::StreamRolledBack, HealthStatus::Warn),
        (Reason::StreamUnreadable, HealthStatus::Warn),
        (Reason::StreamDiverged, HealthStatus::Warn),
        (Reason::OriginMissing, HealthStatus::Warn),
        (Reason::OriginFailing, HealthStatus::Warn),
        (Reason::OriginSilent, HealthStatus::Warn),
        (Reason::StreamSourceStalled, HealthStatus::Warn),
        (Reason::StreamReplicaDown, HealthStatus::Warn),
        (Reason::StreamUnderReplicated, HealthStatus::Warn),
        (Reason::ConsumerReplicaDown, HealthStatus::Warn),
        (Reason::StoreNearlyFull, HealthStatus::Warn),
        (Reason::AccountNearlyFull, HealthStatus::Warn),
        (Reason::DeclarationDrift, HealthStatus::Warn),
        (Reason::LimitReached, HealthStatus::Warn),
        (Reason::ConsumerStuck, HealthStatus::Warn),
        (Reason::StreamCopyStuck, HealthStatus::Warn),
        (Reason::MqttConsumerOrphaned, HealthStatus::Warn),
        (Reason::StreamNotFaultTolerant, HealthStatus::Pass),
    ];

    /// Returns a key by which the best informed of several nodes' reports is the greatest. A node that is cut off sees
    /// less of the forest, and one that has just started has not confirmed any problem yet. One whose own disk went back
    /// does not know of the rollback, and a new one knows of fewer stuck consumers.
    #[must_use]
    pub fn rank(&self) -> (InventoryCompleteness, bool, usize, bool, u64) {
        let has_rollback = self.has_problem(Reason::StreamRolledBack);
        let objects = self.problems.iter().map(|problem| problem.count).fold(0, u64::saturating_add);
        (self.completeness, has_rollback, self.problems.len(), self.settling, objects)
    }

    /// Returns whether `stream` may have no leader to report its counts, so that it could be at a limit unnoticed.
    #[must_use]
    pub fn may_hide_limit_of(&self, stream: &str) -> bool {
        let hides = |reason: &ReceivedReasonCode| {
            matches!(
                reason.known(),
                Some(Reason::StreamOffline | Reason::StreamLeaderless | Reason::StreamUnreadable)
            )
        };
        self.unconfirmed.iter().any(hides)
            || self
                .problems
                .iter()
                .any(|problem| hides(&problem.reason) && (problem.is_abridged() || problem.afflicts(stream)))
    }

    /// Returns whether one of the lasting problems has this reason.
    #[must_use]
    pub fn has_problem(&self, reason: Reason) -> bool {
        self.problems.iter().any(|problem| problem.reason.known() == Some(reason))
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

    /// The problems of applications on a forest that works. They are reported and make `doctor` fail, but leave the forest's
    /// status alone, so that a stopped worker cannot hold up a script that waits for a healthy forest.
    pub const WORKLOAD_REASONS: [Reason; 4] =
        [Reason::LimitReached, Reason::ConsumerStuck, Reason::StreamCopyStuck, Reason::MqttConsumerOrphaned];

    /// Returns whether this is only information, which requires no action.
    #[must_use]
    pub fn is_notice(&self) -> bool {
        self.status == HealthStatus::Pass
    }

    /// Returns whether streams or consumers have stopped, because too few of their replicas run.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.status == HealthStatus::Fail
            && self.reason.known().is_some_and(|reason| Self::NOT_RUNNING_REASONS.contains(&reason))
    }

    /// Drops all but the first names, which keeps `/health` small.
    pub fn abridge(&mut self) {
        self.names.truncate(MAX_NAMES);
    }

    /// Returns whether [`Self::abridge`] has dropped the names of affected objects.
    #[must_use]
    pub fn is_abridged(&self) -> bool {
        self.names.len() == MAX_NAMES && self.count > MAX_NAMES as u64
    }

    /// Removes what only trusted callers may see.
    pub fn withhold_names(&mut self) {
        self.names.clear();
        self.detail = None;
        self.facts = RemedyFacts::default();
    }
}

/// Remembers since when each problem has been present in every inventory.
#[derive(Debug, Default)]
pub struct StreamProblemTracker {
    first_seen: BTreeMap<ProblemKey, FirstSighting>,
    /// The streams that were offline in the previous inventory.
    offline_streams: Vec<String>,
    /// The time of the first inventory that listed the streams. What it showed may have begun long before.
    started_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct FirstSighting {
    time: Instant,
    /// The start of the problem by the wall clock.
    since: Timestamp,
    /// Whether the problem has been reported.
    is_confirmed: bool,
    /// Number of inventories in a row that have shown the problem.
    count: u32,
    /// The creation time of the stream or consumer, once it is known.
    created: Option<Timestamp>,
}

impl StreamProblemTracker {
    /// Records the inventory that was gathered at `now`, and returns the problems that have lasted long enough.
    pub fn observe(
        &mut self,
        inventory: &StreamInventory,
        inputs: &StreamHealthInputs<'_>,
        now: Instant,
    ) -> StreamHealthReport {
        let mut sightings = find_problems(inventory, inputs);
        // Only the meta leader lists an offline stream, so its absence from an unlisted inventory is no recovery.
        if inventory.completeness == InventoryCompleteness::Unknown {
            let offline = self.offline_streams.iter().filter(|name| inventory.stream(name).is_none());
            let nodes = failed_nodes(inventory, &ReplicationState::default());
            sightings.extend(
                offline.map(|name| ProblemSighting::new(Reason::StreamOffline, name.clone(), nodes.clone())),
            );
        } else {
            self.started_at.get_or_insert(now);
        }

        let offline = sightings.iter().filter(|seen| seen.reason == Reason::StreamOffline);
        self.offline_streams = offline.map(|seen| seen.key.subject.clone()).collect();
        let leaderless = sightings.iter().filter(|seen| {
            matches!(seen.reason, Reason::StreamOffline | Reason::StreamLeaderless | Reason::StreamUnreadable)
                && (!inventory.unread_nodes.is_empty() || self.first_sighting(seen, inputs, now).time < now)
        });
        let streams_without_leader = leaderless.clone().count() as u64;
        let streams_offline = leaderless.filter(|seen| seen.reason == Reason::StreamOffline).count() as u64;

        self.first_seen =
            sightings.iter().map(|seen| (seen.key.clone(), self.first_sighting(seen, inputs, now))).collect();
        let (confirmed, unconfirmed): (Vec<_>, Vec<_>) =
            sightings.iter().partition(|seen| self.first_seen[&seen.key].is_confirmed);

        let problems = StreamHealthReport::REASONS.into_iter().filter_map(|(reason, status)| {
            let mut group: Vec<_> = confirmed.iter().filter(|seen| seen.reason == reason).collect();
            // The remedy is for the first. Stalled streams must step down before a node restarts for the others.
            group.sort_by_key(|seen| {
                (reason == Reason::StreamSourceStalled && !seen.facts.replicated, &seen.names)
            });

            let mut listed = BTreeSet::new();
            let names: Vec<_> =
                group.iter().flat_map(|seen| &seen.names).filter(|name| listed.insert(*name)).collect();
            let nodes: BTreeSet<_> = group.iter().flat_map(|seen| &seen.nodes).collect();

            let first = group.first()?;
            Some(StreamProblem {
                reason: reason.into(),
                status,
                count: group.len() as u64,
                facts: inputs.complete_facts(first.facts.clone(), &names),
                names: names.into_iter().cloned().collect(),
                nodes: nodes.into_iter().cloned().collect(),
                detail: first.detail.as_ref().map(|detail| detail.chars().take(MAX_DETAIL_CHARS).collect()),
                since: group.iter().map(|seen| self.first_seen[&seen.key].since).min(),
            })
        });

        let unconfirmed_reasons: BTreeSet<_> = unconfirmed.iter().map(|seen| seen.reason).collect();
        let replicas = inventory.streams.iter().flat_map(|stream| &stream.replication.replicas);
        StreamHealthReport {
            streams_without_leader,
            streams_offline,
            unread_nodes: inventory.unread_nodes.len() as u64,
            completeness: inventory.completeness,
            replicas_behind: replicas.filter(|replica| replica.state == ReplicaState::Behind).count() as u64,
            problems: problems.collect(),
            unconfirmed: unconfirmed_reasons.into_iter().map(Into::into).collect(),
            settling: unconfirmed.iter().filter(|seen| !seen.is_being_created(inputs.time)).any(|seen| {
                let first = self.first_seen[&seen.key];
                let may_last = Some(first.time) <= self.started_at || first.count > 1;
                may_last && !StreamProblem::WORKLOAD_REASONS.contains(&seen.reason)
            }),
        }
    }

    /// Continues the record of `seen`. The problem of a stream or consumer that has been recreated under its name is a new one.
    fn first_sighting(
        &self,
        seen: &ProblemSighting,
        inputs: &StreamHealthInputs<'_>,
        now: Instant,
    ) -> FirstSighting {
        // An object that no server ran had no creation time, but cannot have been created after it was sighted.
        let is_same = |first: &FirstSighting, new| first.created.map_or(new <= first.since, |old| old == new);
        let mut first = match self.first_seen.get(&seen.key) {
            Some(first) if seen.created.is_none_or(|new| is_same(first, new)) => *first,
            _ => FirstSighting {
                time: now,
                since: seen.since.unwrap_or_else(|| round_to_seconds(inputs.time)),
                is_confirmed: false,
                count: 0,
                created: None,
            },
        };
        first.count = first.count.saturating_add(1);
        first.created = first.created.or(seen.created);
        // A problem from before the command stays, because it would otherwise seem to be resolved.
        if inputs.is_command_running && seen.may_be_work_in_progress() && !first.is_confirmed {
            first.time = now;
        }
        let is_doubtful = seen.is_absent && seen.nodes.is_empty() && first.count < MIN_SIGHTINGS_OF_ABSENCE;
        first.is_confirmed =
            now >= first.time + grace_period(seen.reason) && !is_doubtful && !seen.is_explained;
        first
    }

    /// Returns the time after which a recent problem should be confirmed or cleared, or `None` if there is none.
    #[must_use]
    pub fn recheck_delay(&self, now: Instant) -> Option<Duration> {
        let recent = self.first_seen.iter().filter(|(_, first)| now < first.time + RECENT_PROBLEM_AGE);
        let delays = recent.filter_map(|(key, _)| match key.reason {
            Some(reason) if StreamProblem::WORKLOAD_REASONS.contains(&reason) => None,
            Some(Reason::StreamNotFaultTolerant | Reason::StreamRolledBack) => None,
            // A busy forest always has consumers that seem to be ahead.
            Some(reason @ (Reason::ConsumerAhead | Reason::MirrorAhead)) => Some(grace_period(reason)),
            _ => Some(Duration::ZERO),
        });
        delays.min()
    }
}

impl StreamHealthInputs<'_> {
    /// Adds what the spec and the backups say about the objects called `names` to the `facts` of the first.
    fn complete_facts(&self, mut facts: RemedyFacts, names: &[&String]) -> RemedyFacts {
        facts.spec_key = facts.spec_key.or_else(|| self.spec_key(names.first()?));
        if let Some(newest) = names.iter().filter_map(|name| self.backups.get(*name)).max() {
            let held = names.iter().copied().filter(|name| self.backups.get(*name) == Some(newest));
            facts.backed_up = held.take(MAX_RESTORED_STREAMS).cloned().collect();
            facts.backup = Some(newest.to_string());
        }
        facts
    }

    fn spec_key(&self, object: &str) -> Option<String> {
        let mut parts = object.split(" > ");
        let stream = parts.next()?;
        let declared = self.spec?.declared_streams().find(|declared| declared.stream_name() == stream)?;
        match parts.next() {
            Some(name) if declared.spec.consumers.contains_key(name) => Some(declared.consumer_key(name)),
            Some(_) => None,
            None => Some(declared.key()),
        }
    }
}

fn grace_period(reason: Reason) -> Duration {
    match reason {
        Reason::StoreFull
        | Reason::StoreNearlyFull
        | Reason::AccountFull
        | Reason::AccountNearlyFull
        | Reason::StreamRolledBack
        | Reason::StreamNotFaultTolerant => Duration::ZERO,
        Reason::StreamClosed | Reason::StreamUnreadable | Reason::StreamUnderReplicated => {
            INTERRUPTION_GRACE_PERIOD
        }
        Reason::ConsumerUnavailable | Reason::ConsumerReplicaDown | Reason::ConsumerMissing => {
            CONSUMER_GRACE_PERIOD
        }
        Reason::StreamSourceStalled | Reason::OriginFailing | Reason::OriginSilent => {
            STALLED_SOURCE_GRACE_PERIOD
        }
        Reason::LimitReached => LIMIT_GRACE_PERIOD,
        // The backlog tracker has done the waiting.
        Reason::ConsumerStuck | Reason::StreamCopyStuck | Reason::MqttConsumerOrphaned => Duration::ZERO,
        _ => STREAM_GRACE_PERIOD,
    }
}
