//! Counts the messages that a restore displaces and its backup lacks. It only reads.
//!
//! Times decide which messages are newer, because a stream uses its sequence numbers again after it has been restored or
//! created again.

use forest_core::streams::restore::{DisplacedMessages, RestorePlan, StreamRestoreAction};
use forest_core::streams::{InventoryStream, StreamContents, StreamInventory};
use futures::StreamExt as _;
use jiff::Timestamp;

use crate::client::NatsClient;
use crate::snapshot::StreamBackupRecord;
use crate::time_search::find_start_after;

/// Each search holds one whole message in memory.
const MAX_CONCURRENT_SEARCHES: usize = 8;

/// Adds the counts to each stream that `plan` replaces with one of `records`.
pub(super) async fn add_counts(
    plan: &mut RestorePlan,
    nats: &NatsClient,
    records: &[StreamBackupRecord],
    inventory: &StreamInventory,
) {
    let mut searches = Vec::new();
    for planned in &mut plan.streams {
        if planned.action == StreamRestoreAction::Replace
            && let Some(live) = inventory.stream(&planned.name)
            && let Some(record) = records.iter().find(|record| record.name == planned.name)
        {
            searches.push(async move {
                planned.displaced = count(nats, live, record.last_message_at).await;
            });
        }
    }
    futures::stream::iter(searches).buffer_unordered(MAX_CONCURRENT_SEARCHES).collect::<()>().await;
}

/// Counts the messages of `live`, and those after `backed_up_until`. That is `None` if the backup has no message.
async fn count(
    nats: &NatsClient,
    live: &InventoryStream,
    backed_up_until: Option<Timestamp>,
) -> Option<DisplacedMessages> {
    let contents = live.contents?;
    let total = contents.messages;
    let Some(time) = backed_up_until else {
        return Some(DisplacedMessages { total, newer: total, is_exact: true });
    };
    if total == 0 || live.message_times.last.is_some_and(|last| last <= time) {
        return Some(DisplacedMessages { total, newer: 0, is_exact: true });
    }

    // A restore may be the cure for a stream that does not respond, so that must not fail the plan.
    if live.replication.leader.is_some()
        && let Ok(start) = find_start_after(nats, &live.name, contents, time).await
    {
        return Some(count_from(contents, start));
    }
    Some(DisplacedMessages { total, newer: total, is_exact: false })
}

/// Counts the messages from the sequence `start` on as newer.
fn count_from(contents: StreamContents, start: u64) -> DisplacedMessages {
    let StreamContents { messages: total, first_seq, last_seq, .. } = contents;
    let newer = last_seq.saturating_add(1).saturating_sub(start).min(total);
    let has_gaps = last_seq.saturating_sub(first_seq) >= total;
    DisplacedMessages { total, newer, is_exact: !has_gaps || newer == 0 || start <= first_seq }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_an_upper_limit_only_if_a_gap_may_be_among_the_newer_messages() {
        for (total, start, newer, is_exact) in
            [(10, 18, 3, true), (5, 18, 3, false), (5, 12, 5, false), (5, 11, 5, true), (5, 21, 0, true)]
        {
            let contents = StreamContents { messages: total, bytes: 0, first_seq: 11, last_seq: 20 };
            assert_eq!(count_from(contents, start), DisplacedMessages { total, newer, is_exact });
        }
    }
}
