//! Counts the messages that a stream would remove at once if its limits were lowered.

use forest_core::nats_monitor::{StreamConfig, StreamInfo};
use forest_core::streams::format_count;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::snapshot::SubjectPager;

/// Says how many messages each limit that falls from `present` to `desired` removes from `stream`. Returns `None` if none
/// removes any.
pub(super) async fn describe_trimming(
    nats: &NatsClient,
    stream: &str,
    present: &StreamInfo,
    desired: &StreamConfig,
) -> Result<Option<String>, NatsServerRequestError> {
    let (nats, name) = nats.resolve(stream).await?;
    let state = present.state;
    let lowered = |limit: fn(&StreamConfig) -> i64| {
        let old = limit(&present.config);
        u64::try_from(limit(desired)).ok().filter(|new| *new > 0 && (old <= 0 || limit(desired) < old))
    };
    let mut removals = Vec::new();
    if let Some(limit) = lowered(|config| config.max_msgs) {
        removals.push(("the number of messages", "", state.messages.saturating_sub(limit)));
    }
    if let Some(limit) = lowered(|config| config.max_bytes) {
        let average_bytes = (state.bytes / state.messages.max(1)).max(1);
        removals.push(("the size", "about ", state.bytes.saturating_sub(limit).div_ceil(average_bytes)));
    }
    if lowered(|config| config.max_age).is_some() {
        let cutoff =
            Timestamp::now().checked_sub(SignedDuration::from_nanos(desired.max_age)).unwrap_or_default();
        let request = json!({"start_time": cutoff});
        // Sequence numbers count the messages only if none between them has been deleted.
        let has_gaps = state.last_seq.saturating_sub(state.first_seq) >= state.messages;
        removals.push(match nats.jetstream_request(&format!("STREAM.MSG.GET.{name}"), &request).await {
            Ok(reply) => {
                let older =
                    reply["message"]["seq"].as_u64().unwrap_or_default().saturating_sub(state.first_seq);
                ("the age", if has_gaps { "up to " } else { "" }, older.min(state.messages))
            }
            Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => ("the age", "", state.messages),
            Err(err) => return Err(err),
        });
    }
    if let Some(limit) = lowered(|config| config.max_msgs_per_subject) {
        let excess = sum_over_subjects(&nats, name, |_, count| count.saturating_sub(limit)).await?;
        removals.push(("the messages per subject", "", excess));
    }
    let total = format_count(state.messages, "message");
    removals.retain(|(_, _, count)| *count > 0);
    let descriptions: Vec<_> = removals
        .iter()
        .map(|(limit, precision, count)| {
            format!("the new limit on {limit} removes {precision}{count} of {total}")
        })
        .collect();
    Ok((!descriptions.is_empty()).then(|| descriptions.join(", and ")))
}

/// Adds up what `select` returns for each subject of `stream` and its number of messages.
pub(super) async fn sum_over_subjects(
    nats: &NatsClient,
    stream: &str,
    select: impl Fn(&str, u64) -> u64,
) -> Result<u64, NatsServerRequestError> {
    let (nats, name) = nats.resolve(stream).await?;
    let mut pager = SubjectPager::default();
    let mut last_subject = String::new();
    let mut sum = 0;
    while let Some(page) = pager.next_page(&nats, name).await? {
        // The pages overlap.
        for (subject, count) in page {
            if subject > last_subject {
                sum += select(&subject, count);
                last_subject = subject;
            }
        }
    }
    Ok(sum)
}
