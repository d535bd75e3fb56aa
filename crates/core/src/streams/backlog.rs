//! Measures for how long the messages of each consumer, source and mirror have waited without progress.
//!
//! The servers' reports decide what can be known (measured with 2.12.8 and 2.15.1):
//!
//! - `num_ack_pending` counts the job of a dead worker, a delayed job and one that has used its last delivery alike. Such
//!   messages therefore count as waiting only if they pile up, or if the backlog has already been reported.
//! - Acknowledgements are not counted, and one unfinished job holds back the `ack_floor`.
//! - An in-progress acknowledgement changes nothing but `delivered.last_active`.
//! - A copy keeps its `lag` after its origin has been emptied, and can report none after a restart.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    InventoryCompleteness, InventoryConsumer, InventoryStream, NIMSFOREST_STREAMS, StreamInventory,
    StreamServerResponses, is_mqtt_stream,
};
use crate::nats::account::qualify_beside;
use crate::nats::monitor::{ConsumerInfo, JetStreamMetadata, StreamDetail};
use crate::nats::quirks;
use crate::spec::{ForestSpec, Interval, STUCK_AFTER_KEY};

const DEFAULT_STUCK_AFTER: Duration = Duration::from_mins(10);
/// Time for which a work queue must hold failed jobs. An application may collect them by itself.
const FAILED_JOBS_GRACE_PERIOD: Duration = Duration::from_mins(1);
/// The most time that counts between two inventories. After a longer gap, the forest itself may not have been running.
const MAX_COUNTED_GAP: Duration = Duration::from_mins(1);
/// Number of jobs that must fail without an acknowledgement in between before the worker is suspected, and not the jobs.
const MIN_FAILURES_IN_A_ROW: u64 = 5;
/// Time after which a copy is believed that reports no lag any more, although it has copied nothing.
const VANISHED_LAG_TIMEOUT: Duration = Duration::from_mins(3);

/// What the stored session of an MQTT client says about the client's consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MqttSessionKind {
    /// The session ends with its connection.
    Clean,
    /// The client expects its messages when it returns.
    Persistent,
    /// The session is missing, or could not be decoded.
    Unknown,
}

/// The backlogs of a forest, with the time for which each has not moved.
///
/// An agent keeps it on disk, so that its own restart neither resolves a problem nor postpones the report of a nightly job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BacklogTracker {
    /// The streams that have a backlog, by their qualified names.
    streams: BTreeMap<String, StreamBacklogs>,
    #[serde(skip)]
    observed_at: Option<Instant>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct StreamBacklogs {
    consumers: BTreeMap<String, ConsumerBacklog>,
    /// The messages that the stream has yet to copy, by the name of their origin.
    origins: BTreeMap<String, OriginBacklog>,
    unattended: Option<UnattendedBacklog>,
    #[serde(default)]
    failed: Option<FailedBacklog>,
}

/// The jobs of a work queue that have used up their deliveries.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct FailedBacklog {
    messages: u64,
    waited: Duration,
}

/// The jobs of a work queue that has no consumer.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct UnattendedBacklog {
    messages: u64,
    waited: Duration,
    is_overdue: bool,
    /// Number of messages that have left the queue. It reveals a consumer that exists only between two inventories.
    removed: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct ConsumerBacklog {
    messages: u64,
    waited: Duration,
    is_overdue: bool,
    activity: ConsumerActivity,
    /// Number of unacknowledged messages at the last acknowledgement, or else at the first observation.
    #[serde(default)]
    ack_pending_baseline: u64,
    push_bound: bool,
    /// `None` until the session of an MQTT client's consumer has been looked up.
    mqtt_session: Option<MqttSessionKind>,
}

/// The facts from which the progress of a consumer is judged.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ConsumerActivity {
    created: Option<Timestamp>,
    delivered_seq: u64,
    deliveries: u64,
    ack_pending: u64,
    #[serde(default)]
    ack_floor: u64,
    leader_server_id: Option<String>,
    last_active: Option<Timestamp>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct OriginBacklog {
    messages: u64,
    waited: Duration,
    /// A number that changes whenever a message is copied.
    position: u64,
    /// Time for which the server has reported no lag.
    #[serde(default)]
    without_lag: Duration,
}

/// A backlog that has not moved for longer than it may.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StuckBacklog {
    pub(super) reason: Reason,
    /// The qualified name of the consumer's stream, or of the stream that copies.
    pub(super) stream: String,
    pub(super) reader: BacklogReader,
    pub(super) messages: u64,
    pub(super) waited: Duration,
}

/// What should be reading a backlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BacklogReader {
    Consumer(String),
    MissingConsumer,
    /// The consumers have given up on the messages.
    Operator,
    Copy {
        origin: String,
    },
}

impl BacklogTracker {
    /// Records the inventory that was built from `responses` at `now`. The clock of a backlog stands still while its stream
    /// or consumer has no leader.
    pub fn observe(
        &mut self,
        inventory: &StreamInventory,
        responses: &StreamServerResponses,
        spec: Option<&ForestSpec>,
        now: Instant,
    ) {
        let previous_time = self.observed_at.replace(now).unwrap_or(now);
        let elapsed = now.saturating_duration_since(previous_time).min(MAX_COUNTED_GAP);
        if inventory.completeness == InventoryCompleteness::Unknown {
            return;
        }

        let mut declared: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for stream in spec.into_iter().flat_map(ForestSpec::declared_streams) {
            declared.insert(stream.stream_name(), stream.spec.consumers.keys().map(String::as_str).collect());
        }

        let reports = responses.reports_by_stream();
        let mut previous = std::mem::take(&mut self.streams);
        for stream in &inventory.streams {
            let mut backlogs = previous.remove(&stream.name).unwrap_or_default();
            if let Some(reports) = reports.get(&stream.name)
                && let Some(leader) = stream.replication.leader.as_deref()
                && let Some(leader_report) = reports.get(leader)
            {
                let declared = declared.remove(&stream.name).unwrap_or_default();
                backlogs.observe_consumers(stream, reports, &declared, elapsed);
                backlogs.observe_origins(inventory, stream, leader_report, elapsed);
                backlogs.observe_failed(stream, elapsed);

                // A declared consumer that is missing is a problem of its own.
                if !declared.is_empty() || !lacks_consumer(inventory, stream, leader_report) {
                    backlogs.unattended = None;
                } else if inventory.completeness == InventoryCompleteness::Complete {
                    backlogs.observe_unattended(leader_report, elapsed);
                }
            }

            if !backlogs.is_empty() {
                self.streams.insert(stream.name.clone(), backlogs);
            }
        }
    }

    /// Returns the qualified stream name and the name of each overdue consumer whose MQTT session should be looked up. Those
    /// that have not been tried come first.
    #[must_use]
    pub fn unidentified_mqtt_consumers(&self) -> Vec<(String, String)> {
        let mut untried = Vec::new();
        let mut unknown = Vec::new();
        for (stream, backlogs) in self.streams.iter().filter(|(stream, _)| is_mqtt_stream(stream)) {
            for (name, backlog) in backlogs.consumers.iter().filter(|(_, backlog)| backlog.is_overdue) {
                match backlog.mqtt_session {
                    None => untried.push((stream.clone(), name.clone())),
                    Some(MqttSessionKind::Unknown) => unknown.push((stream.clone(), name.clone())),
                    // The server replaces the consumers of a session that changes its kind.
                    Some(MqttSessionKind::Clean | MqttSessionKind::Persistent) => {}
                }
            }
        }

        untried.extend(unknown);
        untried
    }

    /// Records the session of one of the [`Self::unidentified_mqtt_consumers`], none of which is reported before that.
    pub fn identify_mqtt_consumer(&mut self, stream: &str, consumer: &str, session: MqttSessionKind) {
        if let Some(backlogs) = self.streams.get_mut(stream)
            && let Some(backlog) = backlogs.consumers.get_mut(consumer)
        {
            backlog.mqtt_session = Some(session);
        }
    }

    /// Returns the backlogs that were overdue when they were last observed. Of a stream's origins, it returns only the first.
    #[must_use]
    pub fn stuck(&self) -> Vec<StuckBacklog> {
        let mut stuck = Vec::new();
        for (stream, backlogs) in &self.streams {
            let mut add = |reason, reader, messages, waited| {
                stuck.push(StuckBacklog { reason, stream: stream.clone(), reader, messages, waited });
            };

            for (name, backlog) in &backlogs.consumers {
                let Some(reason) = backlog.reason(stream) else { continue };
                add(reason, BacklogReader::Consumer(name.clone()), backlog.messages, backlog.waited);
            }

            if let Some(backlog) = &backlogs.unattended
                && backlog.is_overdue
            {
                add(Reason::ConsumerStuck, BacklogReader::MissingConsumer, backlog.messages, backlog.waited);
            }

            if let Some(backlog) = &backlogs.failed
                && backlog.waited >= FAILED_JOBS_GRACE_PERIOD
            {
                add(Reason::JobsFailed, BacklogReader::Operator, backlog.messages, backlog.waited);
            }

            let overdue = backlogs.origins.iter().find(|(_, backlog)| backlog.waited >= DEFAULT_STUCK_AFTER);
            if let Some((origin, backlog)) = overdue {
                let reader = BacklogReader::Copy { origin: origin.clone() };
                add(Reason::StreamCopyStuck, reader, backlog.messages, backlog.waited);
            }
        }
        stuck
    }
}

impl StreamBacklogs {
    fn is_empty(&self) -> bool {
        self.consumers.is_empty()
            && self.origins.is_empty()
            && self.unattended.is_none()
            && self.failed.is_none()
    }

    fn observe_consumers(
        &mut self,
        stream: &InventoryStream,
        reports: &BTreeMap<&str, &StreamDetail>,
        declared: &BTreeSet<&str>,
        elapsed: Duration,
    ) {
        let mut infos = BTreeMap::new();
        for (node, report) in reports {
            for info in &report.consumer_detail {
                infos.insert((*node, info.name.as_str()), info);
            }
        }

        let mut previous = std::mem::take(&mut self.consumers);
        for consumer in &stream.consumers {
            let name = consumer.name.as_str();
            let earlier = previous.remove(name);
            let leader = consumer.replication.leader.as_deref();
            let Some(info) = leader.and_then(|leader| infos.get(&(leader, name))) else {
                if let Some(earlier) = earlier {
                    self.consumers.insert(name.to_owned(), earlier);
                }
                continue;
            };

            let has_work = (info.num_pending > 0 || info.num_ack_pending > 0) && !info.paused;
            if has_work && (declared.contains(name) || is_expected_to_read(stream, consumer, info)) {
                self.consumers
                    .insert(name.to_owned(), ConsumerBacklog::new(consumer, info, earlier, elapsed));
            }
        }
    }

    fn observe_unattended(&mut self, report: &StreamDetail, elapsed: Duration) {
        let messages = report.state.messages;
        let removed = report.state.last_seq.saturating_sub(messages);
        let waited = match &self.unattended {
            Some(earlier) if earlier.removed == removed => earlier.waited.saturating_add(elapsed),
            _ => Duration::ZERO,
        };

        let is_overdue = exceeds_stuck_after(&report.config.metadata, waited);
        self.unattended = Some(UnattendedBacklog { messages, waited, is_overdue, removed });
    }

    fn observe_failed(&mut self, stream: &InventoryStream, elapsed: Duration) {
        let is_count_unknown = stream.may_hold_failed_jobs && stream.failed_jobs.is_none();
        if is_count_unknown || stream.consumers.iter().any(|consumer| consumer.replication.leader.is_none()) {
            return;
        }

        let earlier = self.failed.take();
        let Some(messages @ 1..) = stream.failed_jobs else { return };
        let waited = earlier.map_or(Duration::ZERO, |earlier| earlier.waited.saturating_add(elapsed));
        self.failed = Some(FailedBacklog { messages, waited });
    }

    fn observe_origins(
        &mut self,
        inventory: &StreamInventory,
        stream: &InventoryStream,
        report: &StreamDetail,
        elapsed: Duration,
    ) {
        let reports_seq = report.mirror.is_none()
            && (inventory.api_level.is_some_and(quirks::reports_source_sequences)
                || report.sources.iter().any(|source| source.seq.is_some()));
        let default_position = if reports_seq { 0 } else { report.state.last_seq };

        let previous = std::mem::take(&mut self.origins);
        let mut without_lag = Vec::new();
        for origin in report.sources.iter().chain(&report.mirror) {
            if origin.external.is_none()
                && let Some(local) = inventory.stream(&qualify_beside(&stream.name, &origin.name))
                && local.contents.is_some_and(|contents| contents.messages == 0)
            {
                continue;
            }

            let position = origin.seq.unwrap_or(default_position);
            if origin.lag == 0 {
                without_lag.push((origin, position));
                continue;
            }

            // A stream can source from one origin several times, with different filters.
            let backlog = self.origins.entry(origin.name.clone()).or_default();
            backlog.messages = backlog.messages.saturating_add(origin.lag);
            backlog.position = backlog.position.wrapping_add(position);
        }

        for (name, backlog) in &mut self.origins {
            if let Some(earlier) = previous.get(name)
                && earlier.position == backlog.position
            {
                backlog.waited = earlier.waited.saturating_add(elapsed);
            }
        }

        // A server that has just started does not know the lag yet, so the clock only stands still.
        for (origin, position) in without_lag {
            let Some(mut backlog) = previous.get(&origin.name).cloned() else { continue };
            let has_had_contact = origin.active >= 0;
            if has_had_contact {
                backlog.without_lag = backlog.without_lag.saturating_add(elapsed);
                if position > backlog.position || backlog.without_lag >= VANISHED_LAG_TIMEOUT {
                    continue;
                }
            }
            self.origins.entry(origin.name.clone()).or_insert(backlog);
        }
    }
}

impl ConsumerBacklog {
    /// Returns the backlog in the leader's `info`, which continues the `earlier` one unless there was progress.
    fn new(
        consumer: &InventoryConsumer,
        info: &ConsumerInfo,
        earlier: Option<Self>,
        elapsed: Duration,
    ) -> Self {
        let activity = ConsumerActivity {
            created: info.created,
            delivered_seq: info.delivered.stream_seq,
            deliveries: info.delivered.consumer_seq,
            ack_pending: info.num_ack_pending,
            ack_floor: info.ack_floor.consumer_seq,
            leader_server_id: consumer.replication.leader_server_id.clone(),
            last_active: info.delivered.last_active,
        };
        let mut backlog = Self {
            messages: info.num_pending,
            waited: Duration::ZERO,
            is_overdue: false,
            activity,
            ack_pending_baseline: info.num_ack_pending,
            push_bound: info.push_bound,
            mqtt_session: None,
        };
        let Some(earlier) = earlier else { return backlog };
        if backlog.activity.created != earlier.activity.created
            || backlog.activity.has_acknowledged_since(&earlier.activity, info)
        {
            return backlog;
        }

        backlog.ack_pending_baseline = earlier.ack_pending_baseline;
        let piled_up = info.num_ack_pending.saturating_sub(earlier.ack_pending_baseline);
        let failures = piled_up.min(info.num_redelivered);
        let is_suspected = earlier.is_overdue || failures >= MIN_FAILURES_IN_A_ROW;
        if is_suspected {
            backlog.messages = info.num_pending.saturating_add(info.num_ack_pending);
        }

        // A worker that takes a new job is trusted to work on it, unless there is evidence against that.
        let has_begun_job =
            !is_suspected && backlog.activity.max_first_deliveries_since(&earlier.activity) > 0;
        if backlog.messages > 0 && earlier.messages > 0 && !has_begun_job {
            backlog.waited = earlier.waited.saturating_add(elapsed);
            backlog.is_overdue = is_overdue(info, backlog.waited);
            backlog.mqtt_session = earlier.mqtt_session;
        }
        backlog
    }

    /// Returns the reason under which this backlog in `stream` is a problem, if it is one.
    fn reason(&self, stream: &str) -> Option<Reason> {
        if !self.is_overdue {
            return None;
        }
        if !is_mqtt_stream(stream) {
            return Some(Reason::ConsumerStuck);
        }

        match self.mqtt_session? {
            MqttSessionKind::Persistent => None,
            MqttSessionKind::Clean if !self.push_bound => Some(Reason::MqttConsumerOrphaned),
            MqttSessionKind::Clean | MqttSessionKind::Unknown => Some(Reason::ConsumerStuck),
        }
    }
}

impl ConsumerActivity {
    /// Returns an upper bound for the number of messages that have been delivered for the first time.
    fn max_first_deliveries_since(&self, earlier: &Self) -> u64 {
        // Redeliveries also advance the first number, and messages that expire or are filtered out advance the second.
        let deliveries = self.deliveries.saturating_sub(earlier.deliveries);
        deliveries.min(self.delivered_seq.saturating_sub(earlier.delivered_seq))
    }

    /// Returns whether a delivered message has been acknowledged, removed or reported as in progress.
    fn has_acknowledged_since(&self, earlier: &Self, info: &ConsumerInfo) -> bool {
        if self.ack_pending < earlier.ack_pending {
            return true;
        }

        if self.deliveries != earlier.deliveries {
            let mut first_deliveries = self.max_first_deliveries_since(earlier);
            // With both redeliveries and a filter, the bound says only whether there were any.
            if info.num_redelivered > 0 && info.config.filters().next().is_some() {
                first_deliveries = first_deliveries.min(1);
            }
            return self.ack_floor > earlier.ack_floor
                || first_deliveries > self.ack_pending - earlier.ack_pending;
        }

        // A worker has reported that its job is in progress. Each server has its own time for that.
        self.leader_server_id == earlier.leader_server_id && self.last_active > earlier.last_active
    }
}

/// Returns whether the backlog of a consumer matters although the spec does not declare the consumer. One that was merely
/// forgotten on a stream with `limits` retention does no harm.
fn is_expected_to_read(stream: &InventoryStream, consumer: &InventoryConsumer, info: &ConsumerInfo) -> bool {
    let Some(settings) = consumer.settings else { return false };
    // NimsForest is suspended, or its absence is a problem of its own.
    if settings.nimsforest_observer && !info.push_bound {
        return false;
    }

    let is_blocked = settings.max_ack_pending.is_some_and(|limit| info.num_ack_pending >= limit);
    is_blocked || stream.keeps_messages_for_consumers()
}

/// Returns whether `stream` is an application's work queue with jobs that nothing reads.
fn lacks_consumer(inventory: &StreamInventory, stream: &InventoryStream, report: &StreamDetail) -> bool {
    if !report.config.is_work_queue() || report.state.messages == 0 || !stream.consumers.is_empty() {
        return false;
    }
    if is_mqtt_stream(&stream.name)
        || stream.name == super::HELD
        || NIMSFOREST_STREAMS.contains(&stream.name.as_str())
    {
        return false;
    }
    // A schedule is a message that is meant to stay, and a restore creates the consumers last.
    if stream.settings.as_ref().is_some_and(|settings| settings.allows_schedules || settings.restoring) {
        return false;
    }

    // The consumer of a source or a mirror may be unlisted.
    !inventory.is_origin(&stream.name)
}

fn exceeds_stuck_after(metadata: &JetStreamMetadata, waited: Duration) -> bool {
    let stuck_after = match metadata.get(STUCK_AFTER_KEY).map(str::parse::<Interval>) {
        Some(Ok(interval)) => interval.duration(),
        Some(Err(_)) | None => Some(DEFAULT_STUCK_AFTER),
    };
    stuck_after.is_some_and(|limit| waited >= limit)
}

/// Returns whether the messages of the consumer in `info` have `waited` for longer than they may.
fn is_overdue(info: &ConsumerInfo, waited: Duration) -> bool {
    if !exceeds_stuck_after(&info.config.metadata, waited) {
        return false;
    }

    // A worker may be silent until its job is due for redelivery.
    let config = info.config.unpacked().other;
    let backoff = config.get("backoff").and_then(Value::as_array).into_iter().flatten();
    let longest_nanos = backoff.chain(config.get("ack_wait")).filter_map(Value::as_u64).max();
    waited >= Duration::from_nanos(longest_nanos.unwrap_or(0)).saturating_mul(2)
}
