//! Counts the messages that an interest stream must hold. Pure.
//!
//! The message count of such a stream proves no loss, because it includes messages that may go at any time:
//!
//! - A replica that was built under limits retention also stores messages that no consumer wants (measured with 2.15.1).
//! - A message that has used up `max_deliver` stays until a restart, a leader change or a periodic cleanup.
//!
//! Only the messages that a consumer still needs matter. The servers do not list those, so each count here is a lower bound.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{InventoryConsumer, InventoryStream, ReplicationState, StreamContents, StreamInventory};
use crate::nats::monitor::StreamDetail;
use crate::nats::subjects::subjects_overlap;

impl StreamInventory {
    /// Returns the streams whose replicas must be compared after a server was down or has lost its store. `is_affected`
    /// selects the replica sets that the caller is responsible for.
    ///
    /// Such a server can apply the messages of an interest stream before its consumers have arrived. It then skips them, and
    /// still counts as caught up (`findings/nats-server-skips-interest-messages-after-an-absence.sh`).
    pub fn streams_that_may_have_skipped(
        &self,
        is_affected: impl Fn(&ReplicationState) -> bool,
    ) -> Vec<String> {
        let streams = self
            .streams
            .iter()
            .filter(|stream| stream.has_interest_retention() && is_affected(&stream.replication));
        streams.map(|stream| stream.name.clone()).collect()
    }
}

/// Returns how many messages the consumers need, according to one reading of the stream's replicas, by node.
pub(super) fn count_needed_messages(replicas: &BTreeMap<&str, &StreamDetail>) -> u64 {
    // Only a consumer's leader counts its backlog.
    let mut consumers = Vec::new();
    for (node, replica) in replicas {
        for consumer in &replica.consumer_detail {
            if consumer.cluster.as_ref().is_none_or(|group| group.leader == *node) {
                consumers.push(consumer);
            }
        }
    }

    // The leader counts in its own replica, which may be the damaged one. Without a filter, the others can be counted too.
    // With one, the consumer has to get another leader (see `consumer_leaders.rs`).
    let backlogs = consumers.iter().map(|consumer| (consumer.backlog(), consumer.config.selected_subjects()));
    let mut needed = sum_disjoint_backlogs(backlogs.collect());
    for consumer in consumers {
        if consumer.config.filters().next().is_some() {
            continue;
        }
        for replica in replicas.values() {
            let unread = count_messages_after(consumer.delivered.stream_seq, replica.state.into());
            needed = needed.max(unread.saturating_add(consumer.num_ack_pending));
        }
    }
    needed
}

impl InventoryStream {
    /// Returns how many messages the consumers need at least, according to their leaders.
    pub(super) fn combined_backlog(&self) -> u64 {
        let mut backlogs = Vec::new();
        for consumer in &self.consumers {
            let Some(progress) = consumer.progress else { continue };
            let mut subjects: Vec<&str> = consumer.filters.iter().map(String::as_str).collect();
            if subjects.is_empty() {
                subjects.push(">");
            }
            backlogs.push((progress.backlog(), subjects));
        }
        sum_disjoint_backlogs(backlogs)
    }
}

/// Adds up the backlogs of consumers that cannot share a message, starting with the largest. Each comes with its subjects.
fn sum_disjoint_backlogs(mut backlogs: Vec<(u64, Vec<&str>)>) -> u64 {
    backlogs.retain(|(backlog, _)| *backlog > 0);
    backlogs.sort_by_key(|(backlog, _)| Reverse(*backlog));

    let mut counted_subjects: Vec<&str> = Vec::new();
    let mut total = 0_u64;
    for (backlog, subjects) in backlogs {
        let is_counted =
            |subject: &&str| counted_subjects.iter().any(|other| subjects_overlap(subject, other));
        if !subjects.iter().any(is_counted) {
            total = total.saturating_add(backlog);
            counted_subjects.extend(subjects);
        }
    }
    total
}

/// Returns how many messages of `contents` certainly have a sequence number above `seq`.
fn count_messages_after(seq: u64, contents: StreamContents) -> u64 {
    let earlier_sequences = seq.saturating_add(1).saturating_sub(contents.first_seq);
    contents.messages.saturating_sub(earlier_sequences)
}

/// Returns how many messages have disappeared between two readings of a stream before a consumer has received them, and
/// that no limit can have removed. The server treats a delivered message that disappears as acknowledged.
pub(super) fn count_lost_messages(before: &InventoryStream, after: &InventoryStream) -> u64 {
    let Some(change) = ContentsChange::without_limits(before, after) else { return 0 };

    let mut lost = 0;
    for old in before.consumers.iter().filter(|consumer| consumer.has_position_to_keep()) {
        if let Some(new) = after.consumer(&old.name) {
            lost = lost.max(change.count_lost_by(old, new));
        }
    }
    lost
}

/// The contents of a stream in two readings.
struct ContentsChange {
    before: StreamContents,
    after: StreamContents,
    /// The number of messages that have certainly arrived in between.
    arrived: u64,
}

impl ContentsChange {
    /// Returns `None` if no message was removed, if a limit may have removed some, or if the stream is offline.
    fn without_limits(earlier: &InventoryStream, later: &InventoryStream) -> Option<Self> {
        let before = earlier.contents?;
        let after = later.contents?;
        let published = after.last_seq.saturating_sub(before.last_seq);
        if after.messages == before.messages.saturating_add(published) {
            return None;
        }

        let old_settings = earlier.settings.as_ref()?;
        let settings = later.settings.as_ref()?;
        if old_settings.expires_messages || settings.expires_messages {
            return None;
        }
        let has_changed_limits = old_settings.displaces_messages != settings.displaces_messages;
        if has_changed_limits || (settings.displaces_messages && published > 0) {
            return None;
        }

        // A mirror skips the sequences that its origin has deleted.
        let arrived = if settings.mirror.is_some() { 0 } else { published };
        Some(Self { before, after, arrived })
    }

    /// Returns how many messages one consumer has lost between its readings `old` and `new`.
    fn count_lost_by(&self, old: &InventoryConsumer, new: &InventoryConsumer) -> u64 {
        if old.replication.leader.is_none() || new.replication.leader.is_none() || old.filters != new.filters
        {
            return 0;
        }
        let (Some(before), Some(after)) = (old.progress, new.progress) else { return 0 };
        // A consumer that has moved back is reported by itself.
        let Some(deliveries) = after.deliveries.checked_sub(before.deliveries) else { return 0 };

        // A busy consumer is compared only with itself, because its stream is read at another moment.
        let still_due = before.undelivered.saturating_sub(deliveries);
        let lost = still_due.saturating_sub(after.undelivered);
        let reads_every_new_message = old.filters.is_empty() && before.delivered_seq <= self.before.last_seq;
        if deliveries > 0 || !reads_every_new_message {
            return lost;
        }

        // Otherwise, new messages would make up for lost ones.
        let unread = still_due.min(count_messages_after(before.delivered_seq, self.before));
        lost.max(unread.saturating_add(self.arrived).saturating_sub(self.after.messages))
    }
}
