//! Counts the messages that a stream would remove at once if its limits were lowered.

use forest_core::nats::monitor::{StreamConfig, StreamState};
use forest_core::streams::format_count;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::snapshot::SubjectPager;
use crate::time_search::find_start_after;

/// Says how many messages the limit `key` of `desired` removes from `stream`. Returns `None` if it removes none.
pub(super) async fn describe_trimming(
    nats: &NatsClient,
    stream: &str,
    state: StreamState,
    desired: &StreamConfig,
    key: &str,
) -> NatsResult<Option<String>> {
    let limit = json!(desired)[key].as_u64().unwrap_or_default();
    let (subject, precision, count) = match key {
        "max_msgs" => ("the number of messages", "", state.messages.saturating_sub(limit)),
        "max_bytes" => {
            let average_bytes = (state.bytes / state.messages.max(1)).max(1);
            ("the size", "about ", state.bytes.saturating_sub(limit).div_ceil(average_bytes))
        }
        "max_age" => {
            let cutoff =
                Timestamp::now().checked_sub(SignedDuration::from_nanos(desired.max_age)).unwrap_or_default();
            let start = find_start_after(nats, stream, state.into(), cutoff).await?;
            let older = start.saturating_sub(state.first_seq).min(state.messages);

            // Sequence numbers count the messages only if none between them has been deleted.
            let has_gaps = state.last_seq.saturating_sub(state.first_seq) >= state.messages;
            let is_exact = !has_gaps || start > state.last_seq;
            ("the age", if is_exact { "" } else { "up to " }, older)
        }
        "max_msgs_per_subject" => {
            let excess = sum_over_subjects(nats, stream, |_, count| count.saturating_sub(limit)).await?;
            ("the messages per subject", "", excess)
        }
        _ => (key, "up to ", state.messages),
    };
    if count == 0 {
        return Ok(None);
    }

    let total = format_count(state.messages, "message");
    Ok(Some(format!("the new limit on {subject} removes {precision}{count} of {total}")))
}

/// Adds up what `select` returns for each subject of `stream` and its number of messages.
pub(super) async fn sum_over_subjects(
    nats: &NatsClient,
    stream: &str,
    select: impl Fn(&str, u64) -> u64,
) -> NatsResult<u64> {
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
