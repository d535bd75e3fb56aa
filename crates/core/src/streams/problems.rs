//! Finds the problems in a series of stream inventories. A problem is reported only once it has lasted, because every
//! stream is briefly leaderless or incomplete while it is created, moved or electing a leader.

mod backlogs;
pub(crate) mod counts;
mod find;
mod inputs;
mod limits;
mod origins;
mod report;
mod sighting;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use jiff::Timestamp;

use self::find::{failed_nodes, find_problems};
use self::sighting::{ProblemKey, ProblemSighting, STREAM_GRACE_PERIOD};
use super::{InventoryCompleteness, ReplicaState, ReplicationState, StreamInventory};

pub use find::single_copy_streams;
pub use inputs::StreamHealthInputs;
pub use report::{RemedyFacts, StreamHealthReport, StreamProblem};

/// Time for which a consumer must be unavailable. With 2.12.8, one had a new leader only 12 s after its node died.
const CONSUMER_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Time for which the count of streams, consumers or messages must stay at its limit.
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
/// Maximum length of a problem's detail, which can quote a client's configuration.
const MAX_DETAIL_CHARS: usize = 300;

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
        let failed_jobs = inventory.streams.iter().filter_map(|stream| stream.failed_jobs);
        StreamHealthReport {
            streams_without_leader,
            streams_offline,
            read_nodes: Some(inventory.stores.len() as u64),
            unread_nodes: inventory.unread_nodes.len() as u64,
            completeness: inventory.completeness,
            replicas_behind: replicas.filter(|replica| replica.state == ReplicaState::Behind).count() as u64,
            failed_jobs: failed_jobs.fold(0, u64::saturating_add),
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
        // A server at its connection limit already fails the handshakes of `doctor`, which must be able to name the cause.
        let is_server_full = seen.reason == Reason::LimitReached && !seen.nodes.is_empty();
        let has_lasted = is_server_full || now >= first.time + grace_period(seen.reason);
        first.is_confirmed = has_lasted && !is_doubtful && !seen.is_explained;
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

fn grace_period(reason: Reason) -> Duration {
    match reason {
        Reason::StoreFull
        | Reason::StoreNearlyFull
        | Reason::AccountFull
        | Reason::AccountNearlyFull
        | Reason::StreamRolledBack
        | Reason::StreamSingleCopy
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
        Reason::ConsumerStuck
        | Reason::JobsFailed
        | Reason::StreamCopyStuck
        | Reason::MqttConsumerOrphaned => Duration::ZERO,
        _ => STREAM_GRACE_PERIOD,
    }
}
