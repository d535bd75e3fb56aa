//! Counts the failed jobs of a work queue: the messages that have used up their consumer's `max_deliver`.
//!
//! No server reports them. They are the messages that the queue holds although no consumer has yet to deliver them or
//! waits for their acknowledgement. A finished job looks the same until its deletion has been replicated, so a job counts
//! only if a second reading still finds it. The result is a lower bound for two reasons:
//!
//! - Every job that is finished between the readings lowers it.
//! - A job whose last attempt has failed awaits its acknowledgement until the next pull (measured with 2.12.8 to 2.15.1).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::build::leads;
use super::{InventoryStream, StreamInventory, StreamServerResponses};
use crate::nats::monitor::{ConsumerInfo, StreamDetail, StreamState};
use crate::nats::subjects::all_covered;

/// The reports of the servers that run a stream, by node id.
type StreamReports<'a> = BTreeMap<&'a str, &'a StreamDetail>;

/// A work queue in which jobs can fail, as its leaders report it at one moment.
struct QueueReading<'a> {
    leader: &'a StreamDetail,
    consumers: Vec<&'a ConsumerInfo>,
    /// The last message that the leaders of all consumers knew when they were read.
    known_seq: u64,
}

impl<'a> QueueReading<'a> {
    /// Returns `None` unless the stream is a work queue with `max_deliver` on some consumer, and all leaders were read.
    fn new(reports: &StreamReports<'a>) -> Option<Self> {
        let leader = leader_report(reports).filter(|leader| leader.config.is_work_queue())?;

        let mut names = BTreeSet::new();
        let mut consumers = BTreeMap::new();
        let mut known_seq = leader.state.last_seq;
        for (node, report) in reports {
            for consumer in &report.consumer_detail {
                names.insert(&consumer.name);
                if leads(node, consumer.cluster.as_ref()) {
                    consumers.insert(&consumer.name, consumer);
                    known_seq = known_seq.min(report.state.last_seq);
                }
            }
        }

        let consumers: Vec<_> = consumers.into_values().collect();
        let can_fail = consumers.iter().any(|consumer| consumer.config.limits_deliveries());
        if !can_fail || consumers.len() < names.len() {
            return None;
        }
        Some(Self { leader, consumers, known_seq })
    }

    /// Returns whether a message that no consumer waits for can only be a failed job.
    fn is_countable(&self) -> bool {
        let config = &self.leader.config;
        // A schedule is a message that is meant to stay.
        if config.allows_schedules() {
            return false;
        }
        if !self.consumers.iter().all(|consumer| consumer.config.limits_deliveries()) {
            return false;
        }

        let has_other_subjects =
            config.origins().next().is_some() || config.unpacked().other.contains_key("subject_transform");
        let subjects =
            if has_other_subjects { vec![">"] } else { config.subjects.iter().map(String::as_str).collect() };
        let filters: Vec<_> =
            self.consumers.iter().flat_map(|consumer| consumer.config.selected_subjects()).collect();
        all_covered(&subjects, &filters)
    }

    /// Returns a lower bound for the number of messages in the `later` state that no consumer waited for in this reading.
    fn count_leftovers(&self, later: StreamState) -> u64 {
        let backlog = self.consumers.iter().map(|consumer| consumer.backlog()).fold(0, u64::saturating_add);
        let published = later.last_seq.saturating_sub(self.known_seq);
        let surplus = later.messages.saturating_sub(backlog).saturating_sub(published);

        // In a busy queue, the surplus hides a few failed jobs. The oldest one still keeps the queue's start in place.
        let first_seq = later.first_seq;
        let is_done_with_first =
            |consumer: &&ConsumerInfo| consumer.ack_floor.stream_seq >= first_seq || consumer.backlog() == 0;
        let is_first_left = later.messages > 0
            && first_seq <= self.known_seq
            && self.consumers.iter().all(is_done_with_first);
        surplus.max(u64::from(is_first_left))
    }
}

impl StreamServerResponses {
    /// Returns whether a work queue holds messages that a second reading could confirm as failed jobs.
    #[must_use]
    pub fn may_show_failed_jobs(&self) -> bool {
        let reports = self.reports_by_stream();
        let mut queues = reports.values().filter_map(QueueReading::new);
        queues.any(|queue| queue.count_leftovers(queue.leader.state) > 0)
    }
}

impl StreamInventory {
    /// Counts the failed jobs of each work queue from the responses of which this inventory was built, and from a `later`
    /// reading. That is needed only if the first ones [may show any](StreamServerResponses::may_show_failed_jobs).
    pub fn count_failed_jobs(
        &mut self,
        earlier: &StreamServerResponses,
        later: Option<&StreamServerResponses>,
    ) {
        let earlier = earlier.reports_by_stream();
        let later = later.map(StreamServerResponses::reports_by_stream).unwrap_or_default();
        // A finished job stays until the streams that copy its queue have read it.
        let origins: BTreeSet<_> = self.streams.iter().flat_map(InventoryStream::origins).cloned().collect();

        for stream in &mut self.streams {
            let Some(queue) = earlier.get(&stream.name).and_then(QueueReading::new) else { continue };
            let count = match later.get(&stream.name).and_then(leader_report) {
                Some(leader) => queue.count_leftovers(leader.state),
                None if queue.count_leftovers(queue.leader.state) == 0 => 0,
                None => continue,
            };

            stream.may_hold_failed_jobs = count > 0;
            if queue.is_countable() && !origins.contains(&stream.name) {
                stream.failed_jobs = Some(count);
            }
        }
    }
}

impl InventoryStream {
    /// Returns the number of messages that the stream's consumers have yet to receive or acknowledge.
    pub(super) fn unfinished_jobs(&self) -> u64 {
        let positions = self.consumers.iter().filter_map(|consumer| consumer.progress);
        positions
            .map(|progress| progress.undelivered.saturating_add(progress.ack_pending))
            .fold(0, u64::saturating_add)
    }
}

fn leader_report<'a>(reports: &StreamReports<'a>) -> Option<&'a StreamDetail> {
    let (_, report) = reports.iter().find(|(node, report)| leads(node, report.cluster.as_ref()))?;
    Some(report)
}
