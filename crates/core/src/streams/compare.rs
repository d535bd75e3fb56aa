//! Compares the stream inventory after an operation with the one before it.
//!
//! Clients keep publishing and consuming meanwhile, so equal counts are neither required nor sufficient. The comparison
//! relies on what traffic, limits and expiry cannot do: move a sequence number or a consumer backwards, or give an old
//! sequence number to a new message.

#[cfg(test)]
mod tests;

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::interest::count_lost_messages;
use super::name_list::join_bounded;
use super::plan::format_subject;
use super::{
    ConsumerProgress, DataAvailability, DataEffectKind, DataSafetyPlan, InventoryCompleteness,
    InventoryConsumer, InventoryStream, ReplicationState, StreamContents, StreamInventory, format_count,
    format_name_list, is_mqtt_stream,
};
use crate::nats::monitor::RetentionPolicy;

/// A stream or a consumer that is worse off after an operation, although the plan did not announce it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataRegression {
    /// The stream name.
    pub stream: String,
    /// The consumer name, or `null` if the stream itself is affected.
    pub consumer: Option<String>,
    /// The kind of regression.
    pub kind: DataRegressionKind,
    /// An explanation for people, which may change in any release.
    pub detail: String,
}

/// The way in which a stream or a consumer is worse off after an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DataRegressionKind {
    /// It no longer exists, lacks messages or has moved backwards.
    Lost,
    /// It has read finished messages from its sources again.
    Refilled,
    /// It had a leader and has none now, so its data cannot be compared.
    Unavailable,
    /// It could be read before the operation but not afterwards, so nothing is known about its data.
    Unreadable,
}

/// The plan of an operation, and the result of comparing the streams and consumers afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataSafetyReport {
    /// The effects that were announced before the operation.
    pub plan: DataSafetyPlan,
    /// The regressions that the plan did not announce.
    pub regressions: Vec<DataRegression>,
    /// Why the comparison is missing or incomplete, or `null` if it is complete.
    pub comparison_error: Option<String>,
}

impl DataSafetyReport {
    /// Returns the message of the command's error, if there are regressions.
    #[must_use]
    pub fn describe_regressions(&self) -> Option<String> {
        let describe = |regression: &DataRegression| {
            let subject = format_subject(&regression.stream, regression.consumer.as_deref());
            format!("{subject} {}", regression.detail)
        };
        let is_unreadable = |regression: &&DataRegression| regression.kind == DataRegressionKind::Unreadable;
        let (unreadable, others): (Vec<&DataRegression>, Vec<&DataRegression>) =
            self.regressions.iter().partition(is_unreadable);

        let mut sentences = Vec::new();
        if !others.is_empty() {
            let details: Vec<_> = others.into_iter().map(describe).collect();
            sentences.push(format!(
                "streams or consumers are worse off than before the operation: {}",
                join_bounded(&details, "; ")
            ));
        }
        if !unreadable.is_empty() {
            let names: Vec<_> =
                unreadable.iter().map(|regression| format_subject(&regression.stream, None)).collect();
            sentences.push(format!(
                "the operation has finished, but these streams can no longer be read, so a loss cannot be ruled \
                 out: {}",
                format_name_list(&names)
            ));
        }

        if sentences.is_empty() { None } else { Some(sentences.join("; ")) }
    }

    /// Renders the accepted losses and any gap in the comparison. Each line starts with a newline, so that the text can
    /// be appended to a command's result.
    #[must_use]
    pub fn render(&self) -> String {
        let losses = self.plan.effects.iter().filter(|effect| effect.kind.is_loss());
        let names: Vec<_> =
            losses.map(|effect| format_subject(&effect.stream, effect.consumer.as_deref())).collect();

        let mut lines = Vec::new();
        if !names.is_empty() {
            lines.push(format!("\naccepted data loss: {}", format_name_list(&names)));
        }
        if let Some(cause) = &self.comparison_error {
            lines.push(format!("\ncould not check all streams for data loss: {cause}"));
        }
        lines.concat()
    }
}

type Finding = (DataRegressionKind, String);

impl StreamInventory {
    /// Returns the streams that, or whose consumers, require a higher JetStream API level than `level`.
    #[must_use]
    pub fn streams_above_api_level(&self, level: u32) -> Vec<&str> {
        let is_above = |stream: &&InventoryStream| {
            let mut consumers = stream.consumers.iter().filter_map(|consumer| consumer.settings);
            stream.settings.as_ref().is_some_and(|settings| settings.required_api_level > level)
                || consumers.any(|settings| settings.required_api_level > level)
        };
        self.streams.iter().filter(is_above).map(|stream| stream.name.as_str()).collect()
    }

    /// Returns the streams that work now and that `plan` expects to survive, so that they must be compared afterwards.
    pub(crate) fn streams_to_compare(&self, plan: &DataSafetyPlan) -> Vec<&InventoryStream> {
        let is_expected = |stream: &&InventoryStream| {
            stream.replication.leader.is_some() && !plan.gives_up(&stream.name, None)
        };
        self.streams.iter().filter(is_expected).collect()
    }

    /// Returns whether this inventory shows what has become of `earlier` and of its working consumers.
    pub(crate) fn covers(&self, earlier: &InventoryStream) -> bool {
        let is_known = |group: &ReplicationState| {
            group.leader.is_some() || group.availability != DataAvailability::Unknown
        };
        let has_worked =
            |name: &str| earlier.consumer(name).is_some_and(|old| old.replication.leader.is_some());
        self.completeness != InventoryCompleteness::Unknown
            && self.stream(&earlier.name).is_none_or(|stream| {
                let mut consumers = stream.consumers.iter();
                is_known(&stream.replication)
                    && consumers
                        .all(|consumer| is_known(&consumer.replication) || !has_worked(&consumer.name))
            })
    }

    /// Returns the regressions in `after`, which was read `elapsed` later, except those that `plan` announces. What was
    /// already offline, or is on a server that could not be read, cannot be compared and is skipped.
    #[must_use]
    pub fn regressions_in(
        &self,
        after: &Self,
        plan: &DataSafetyPlan,
        elapsed: Duration,
    ) -> Vec<DataRegression> {
        let mut regressions = Vec::new();
        for stream in self.streams.iter().filter(|stream| stream.contents.is_some()) {
            let is_announced = |kind, consumer| plan.announces(kind, &stream.name, consumer);
            let is_given_up = |consumer| plan.gives_up(&stream.name, consumer);
            if is_given_up(None) {
                continue;
            }

            let mut add = |consumer: Option<&String>, (kind, detail): Finding| {
                let consumer = consumer.cloned();
                regressions.push(DataRegression { stream: stream.name.clone(), consumer, kind, detail });
            };
            let Some(current) = after.stream(&stream.name) else {
                if after.completeness != InventoryCompleteness::Unknown {
                    add(None, (DataRegressionKind::Lost, "no longer exists".to_owned()));
                }
                continue;
            };
            let may_lose_failed_jobs = is_announced(DataEffectKind::FailedJobsDeleted, None);
            if let Some(finding) = lost_leader(&stream.replication, &current.replication)
                .or_else(|| lost_messages(stream, current, may_lose_failed_jobs))
            {
                add(None, finding);
                continue;
            }

            if let Some(finding) = self.refill_in(after, stream)
                && !is_announced(DataEffectKind::Refilled, None)
            {
                add(None, finding);
            }

            for consumer in
                stream.consumers.iter().filter(|consumer| !is_given_up(Some(consumer.name.as_str())))
            {
                let finding = match current.consumer(&consumer.name) {
                    Some(current) => changed_consumer(consumer, current),
                    None if after.listing_error.is_some() => None,
                    None if belongs_to_connected_mqtt_client(stream, consumer) => None,
                    None => missing_consumer(consumer, elapsed),
                };
                if let Some(finding) = finding {
                    add(Some(&consumer.name), finding);
                }
            }
        }

        regressions
    }

    /// Detects that a stream that only sources has received messages that its origins did not.
    fn refill_in(&self, after: &Self, stream: &InventoryStream) -> Option<Finding> {
        let settings = stream.settings.as_ref()?;
        if settings.retention == RetentionPolicy::Limits
            || settings.sources.is_empty()
            || !settings.subjects.is_empty()
        {
            return None;
        }

        let last_seq = |inventory: &Self, name: &str| Some(inventory.stream(name)?.contents?.last_seq);
        let origins_last_seq: Option<u64> =
            settings.sources.iter().map(|origin| last_seq(after, origin)).sum();
        let read_before = last_seq(self, &stream.name)?;
        let origins_before: Option<u64> = settings.sources.iter().map(|origin| last_seq(self, origin)).sum();
        let received = last_seq(after, &stream.name)?.saturating_sub(read_before);

        // The stream may still have been catching up with its origins, so it can receive whatever it had not read.
        let unread = origins_before?.saturating_sub(read_before);
        let published = origins_last_seq?.saturating_sub(origins_before?);

        // The servers are not read at the same instant, so under traffic a small surplus proves nothing.
        let repeated = received.checked_sub(unread + published).filter(|repeated| *repeated > published)?;
        let detail = format!(
            "has read at least {} from its sources again",
            format_count(repeated, "finished message")
        );
        Some((DataRegressionKind::Refilled, detail))
    }
}

fn lost_leader(before: &ReplicationState, after: &ReplicationState) -> Option<Finding> {
    let is_down = matches!(after.availability, DataAvailability::Offline | DataAvailability::Leaderless);
    if before.leader.is_none() || !is_down {
        return None;
    }
    Some((DataRegressionKind::Unavailable, format!("is {}", after.availability.label())))
}

fn lost_messages(
    stream: &InventoryStream,
    current: &InventoryStream,
    may_lose_failed_jobs: bool,
) -> Option<Finding> {
    // Without a leader, the contents may be those of a replica that is behind.
    current.replication.leader.as_ref()?;
    let before = stream.contents?;
    let after = current.contents?;

    let missing = if current.is_interest_stream() {
        count_lost_messages(stream, current)
    } else {
        let mut required = min_message_count(stream, current, before, after);
        if may_lose_failed_jobs {
            required = required.min(stream.unfinished_jobs());
        }
        required.saturating_sub(after.messages)
    };

    let detail = match describe_rewind(stream, current) {
        Some(rewind) => rewind,
        None if missing > 0 => format!("lacks {}", format_count(missing, "message")),
        None => return None,
    };
    Some((DataRegressionKind::Lost, detail))
}

/// Says how the stream's sequence numbers have gone back, which not even a purge can cause.
pub(super) fn describe_rewind(stream: &InventoryStream, current: &InventoryStream) -> Option<String> {
    let before = stream.contents?;
    let after = current.contents?;
    if after.last_seq < before.last_seq {
        return Some(format!(
            "has the last sequence {} instead of at least {}",
            after.last_seq, before.last_seq
        ));
    }

    if !has_reused_sequences(stream, current) {
        return None;
    }
    Some(format!("was emptied, and new messages have taken the sequences from {}", after.first_seq))
}

/// Returns whether the stream's first message has a sequence number from before the operation, but is newer than all
/// messages of that time. This reveals an emptied stream however many messages have been published since.
fn has_reused_sequences(stream: &InventoryStream, current: &InventoryStream) -> bool {
    let newest_before = stream.message_times.first.max(stream.message_times.last);
    let is_newer =
        current.message_times.first.zip(newest_before).is_some_and(|(first, newest)| first > newest);
    let is_old_sequence = |(before, after): (StreamContents, StreamContents)| {
        after.messages > 0 && after.first_seq <= before.last_seq
    };
    is_newer && stream.contents.zip(current.contents).is_some_and(is_old_sequence)
}

/// Returns how many messages the stream must have, given what its limits and consumers may have removed.
fn min_message_count(
    stream: &InventoryStream,
    current: &InventoryStream,
    before: StreamContents,
    after: StreamContents,
) -> u64 {
    // The server itself deletes a clean session when its client disconnects, and a retained message that is cleared.
    if is_mqtt_stream(&stream.name) {
        return 0;
    }

    // A change of the limits removes messages too.
    let (Some(old_settings), Some(settings)) = (&stream.settings, &current.settings) else { return 0 };
    let published = after.last_seq.saturating_sub(before.last_seq);
    if !old_settings.removes_messages && !settings.removes_messages {
        // A mirror skips the sequences that its origin has deleted.
        return before.messages + if settings.mirror.is_some() { 0 } else { published };
    }

    let positions = |stream: &InventoryStream| -> Vec<_> {
        let progress = stream.consumers.iter().map(|consumer| consumer.progress);
        progress
            .map(|progress| progress.map(|progress| (progress.deliveries, progress.ack_pending)))
            .collect()
    };
    // The agents remove NimsForest's events without a consumer.
    let was_consumed = settings.retention != RetentionPolicy::Limits
        && (positions(stream) != positions(current)
            || [super::RIVER, super::HELD].contains(&stream.name.as_str()));
    let is_idle =
        published == 0 && !was_consumed && !settings.expires_messages && old_settings.removes_messages;
    if is_idle { before.messages } else { 0 }
}

/// The server deletes such a consumer when its client unsubscribes, or disconnects from a clean session. That of an offline
/// client holds the backlog of a persistent session, and must stay.
fn belongs_to_connected_mqtt_client(stream: &InventoryStream, consumer: &InventoryConsumer) -> bool {
    is_mqtt_stream(&stream.name) && consumer.progress.is_some_and(|progress| progress.push_bound)
}

fn missing_consumer(consumer: &InventoryConsumer, elapsed: Duration) -> Option<Finding> {
    let settings = consumer.settings.filter(|settings| !settings.is_transient())?;
    let may_have_expired =
        settings.inactive_threshold_ms.is_some_and(|ms| Duration::from_millis(ms) <= elapsed);
    if may_have_expired {
        return None;
    }
    Some((DataRegressionKind::Lost, "no longer exists".to_owned()))
}

fn changed_consumer(consumer: &InventoryConsumer, current: &InventoryConsumer) -> Option<Finding> {
    if consumer.settings?.is_transient() {
        return None;
    }
    if current.replication.leader.is_none() {
        return lost_leader(&consumer.replication, &current.replication);
    }

    let before = consumer.progress?;
    let after = current.progress?;
    if !has_moved_back(before, after) {
        return None;
    }

    let detail = format!(
        "has moved back: it has acknowledged up to sequence {} instead of {}, and delivered up to {} instead of {}",
        after.ack_floor_seq, before.ack_floor_seq, after.delivered_seq, before.delivered_seq
    );
    Some((DataRegressionKind::Lost, detail))
}

/// A leader skips messages that the consumer's filter excludes without telling its followers, so a new leader can
/// report lower stream sequences. That is harmless unless deliveries or acknowledgements were forgotten too.
pub(super) fn has_moved_back(before: ConsumerProgress, after: ConsumerProgress) -> bool {
    let has_lower_floor = after.ack_floor_seq < before.ack_floor_seq;
    let forgot_deliveries = after.deliveries < before.deliveries
        && (has_lower_floor || after.delivered_seq < before.delivered_seq);
    let forgot_acks =
        has_lower_floor && after.deliveries == before.deliveries && after.ack_pending > before.ack_pending;
    forgot_deliveries || forgot_acks
}
