//! Counts the failed jobs of a work queue: the messages that have used up their consumer's `max_deliver`.
//!
//! No server reports them. They are the messages that the queue holds although no consumer has yet to deliver them or
//! waits for their acknowledgement. A finished job looks the same until its deletion has been replicated, so a job counts
//! only if a second reading still finds it. The result is a lower bound for two reasons:
//!
//! - Every job that is finished between the readings lowers it.
//! - A job whose last attempt has failed awaits its acknowledgement until the next pull (measured with 2.12.8 to 2.15.1).
//!
//! A queue can also hold messages that no filter selects. If it has several consumers or such subjects, the same rule is
//! therefore applied to the [selection](ConsumerSelection) of each consumer, which takes further requests.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::build::leads;
use super::{ConsumerProgress, InventoryStream, StreamInventory, StreamServerResponses};
use crate::nats::monitor::{ConsumerInfo, StreamDetail, StreamState};
use crate::nats::subjects::all_covered;

/// The reports of the servers that run a stream, by node id.
type StreamReports<'a> = BTreeMap<&'a str, &'a StreamDetail>;

/// The messages of a work queue that the filters of one consumer select. The filters of its consumers never overlap.
#[derive(Debug, Clone, Default)]
pub struct ConsumerSelection {
    /// The qualified name of the queue.
    pub stream: String,
    /// The name of the consumer.
    pub consumer: String,
    /// The subject filters of that consumer.
    pub filters: Vec<String>,
    /// The number and the first sequence of those messages, and the last sequence of the queue. `None` until they are read.
    pub state: Option<StreamState>,
}

/// The oldest failed job of a work queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldestFailedJob {
    /// The consumer that has given it up.
    pub consumer: String,
    /// The sequence of that consumer's oldest message, which may be a job that still runs.
    pub seq: u64,
}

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

    /// Returns whether a message that no consumer waits for can only be a failed job, or a schedule.
    fn is_countable(&self) -> bool {
        let config = &self.leader.config;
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

    /// Returns the consumers that give up on a job.
    fn limited_consumers(&self) -> impl Iterator<Item = &'a ConsumerInfo> {
        self.consumers.iter().copied().filter(|consumer| consumer.config.limits_deliveries())
    }

    /// Returns the number of failed jobs and the oldest one, or `None` unless the `selections` of all consumers were read.
    fn count_by_consumer(&self, selections: &[&ConsumerSelection]) -> Option<(u64, Option<OldestFailedJob>)> {
        let mut total = 0;
        let mut jobs = Vec::new();
        for consumer in self.limited_consumers() {
            let state = selections.iter().find(|selection| selection.consumer == consumer.name)?.state?;
            let count = self.count_leftovers_of(&[consumer], state);
            if count > 0 {
                total = count.saturating_add(total);
                jobs.push(OldestFailedJob { consumer: consumer.name.clone(), seq: state.first_seq });
            }
        }
        Some((total, jobs.into_iter().min_by_key(|job| job.seq)))
    }

    /// Returns a lower bound for the number of messages in the `later` state that no consumer waited for in this reading.
    fn count_leftovers(&self, later: StreamState) -> u64 {
        self.count_leftovers_of(&self.consumers, later)
    }

    fn count_leftovers_of(&self, consumers: &[&ConsumerInfo], later: StreamState) -> u64 {
        let backlog = consumers.iter().map(|consumer| consumer.backlog()).fold(0, u64::saturating_add);
        let published = later.last_seq.saturating_sub(self.known_seq);
        let surplus = later.messages.saturating_sub(backlog).saturating_sub(published);

        // In a busy queue, the surplus hides a few failed jobs. The oldest one still keeps the queue's start in place.
        let first_seq = later.first_seq;
        let is_done_with_first =
            |consumer: &&ConsumerInfo| consumer.ack_floor.stream_seq >= first_seq || consumer.backlog() == 0;
        let is_first_left =
            later.messages > 0 && first_seq <= self.known_seq && consumers.iter().all(is_done_with_first);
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

    /// Returns the selections to read after that second reading, which show the consumers that have failed jobs.
    #[must_use]
    pub fn selections_to_read(&self) -> Vec<ConsumerSelection> {
        let mut selections = Vec::new();
        for (stream, reports) in &self.reports_by_stream() {
            let Some(queue) = QueueReading::new(reports) else { continue };
            let is_evident = queue.consumers.len() == 1 && queue.is_countable();
            if is_evident || queue.count_leftovers(queue.leader.state) == 0 {
                continue;
            }
            selections.extend(queue.limited_consumers().map(|consumer| ConsumerSelection {
                stream: stream.clone(),
                consumer: consumer.name.clone(),
                filters: consumer.config.selected_subjects().into_iter().map(str::to_owned).collect(),
                state: None,
            }));
        }
        selections
    }
}

impl StreamInventory {
    /// Counts the failed jobs of each work queue from the responses of which this inventory was built, from a `later`
    /// reading and from the `selections`. Those two are needed only if the first responses
    /// [may show any](StreamServerResponses::may_show_failed_jobs).
    pub fn count_failed_jobs(
        &mut self,
        earlier: &StreamServerResponses,
        later: Option<&StreamServerResponses>,
        selections: &[ConsumerSelection],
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
            // A schedule is a message that is meant to stay.
            if queue.leader.config.allows_schedules() || origins.contains(&stream.name) {
                continue;
            }

            if queue.is_countable() || count == 0 {
                stream.failed_jobs = Some(count);
            }
            let own: Vec<_> = selections.iter().filter(|selection| selection.stream == stream.name).collect();
            if let Some((total, oldest)) = queue.count_by_consumer(&own) {
                stream.failed_jobs = stream.failed_jobs.max(Some(total));
                stream.oldest_failed_job = oldest;
            }
        }
    }
}

impl InventoryStream {
    /// Returns the number of messages that the stream's consumers have yet to receive or acknowledge.
    pub(super) fn unfinished_jobs(&self) -> u64 {
        let positions = self.consumers.iter().filter_map(|consumer| consumer.progress);
        positions.map(ConsumerProgress::backlog).fold(0, u64::saturating_add)
    }
}

fn leader_report<'a>(reports: &StreamReports<'a>) -> Option<&'a StreamDetail> {
    let (_, report) = reports.iter().find(|(node, report)| leads(node, report.cluster.as_ref()))?;
    Some(report)
}
