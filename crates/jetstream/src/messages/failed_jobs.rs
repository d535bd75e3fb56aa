//! Replays the failed jobs of a work queue: the messages that have used up their consumer's `max_deliver`.
//!
//! An interruption or a race can repeat a job, but never loses one:
//!
//! - A server that can reset a consumer resets it to the queue's first message. A reset to any later sequence would delete
//!   the failed jobs before it.
//! - On an older server, each job is published again. Its original is deleted only when the queue has stored the copy.

use async_nats::{HeaderMap, HeaderName, HeaderValue};
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::account::unqualified;
use forest_core::nats::monitor::{ConsumerInfo, StreamConfig};
use forest_core::nats::quirks;
use forest_core::output::{ConsumerReplay, JobReplayOutput};
use forest_core::rpc::ReplayJobs;
use serde_json::{Value, json};

use super::{StoredMessage, find_stream, next_message, request_fault};
use crate::api::API_REQUEST_TIMEOUT;
use crate::client::NatsClient;
use crate::error::{NatsResult, NatsServerRequestError};

/// The starts of the headers that would make the server drop the copy of a job, or remove other jobs for it.
const PUBLISHING_HEADERS: [&str; 4] = ["Nats-Msg-Id", "Nats-Expected-", "Nats-Rollup", "Nats-Batch-"];

/// Makes the consumers of a work queue deliver their failed jobs again.
///
/// # Errors
/// Fails if the stream is no work queue, if its jobs cannot be replayed safely, or if a request fails.
pub async fn replay_failed_jobs(nats: &NatsClient, request: &ReplayJobs) -> Result<JobReplayOutput, Fault> {
    let stream = find_stream(nats, &request.stream).await?;
    let queue = WorkQueue::open(nats, &stream).await.map_err(|err| request_fault(&err))?;
    if !queue.config.is_work_queue() {
        let message = format!("{stream} is not a work queue, so it has no failed jobs");
        return Err(
            Fault::new(Reason::Usage, message).with_remedy("find the queue with `morpheus doctor FOREST`")
        );
    }
    if !queue.can_reset
        && let Some(obstacle) = find_obstacle_to_copies(&queue.config)
    {
        let message = format!(
            "nats-server before 2.14 replays a job only as a copy, which is unsafe with {obstacle} in {stream}; nothing \
             was changed"
        );
        let remedy = "change that setting, or have the application publish the jobs again";
        return Err(Fault::new(Reason::NotSupported, message).with_remedy(remedy));
    }

    let consumers = queue.replay(request.dry_run).await.map_err(|err| {
        Fault::new(Reason::JobsFailed, format!("the replay has stopped, and no job was lost: {err}"))
            .with_remedy("fix that cause, and run the command again")
    })?;
    Ok(JobReplayOutput { stream, dry_run: request.dry_run, consumers })
}

/// Returns the setting with which a copy could displace another job, change its subject, or leave its original behind.
fn find_obstacle_to_copies(config: &StreamConfig) -> Option<&'static str> {
    let is_set = |key: &str| config.other.get(key) == Some(&Value::Bool(true));
    let obstacles = [
        (config.origins().next().is_some(), "sources or a mirror"),
        (config.other.contains_key("subject_transform"), "subject_transform"),
        (config.allows_schedules(), "allow_msg_schedules"),
        (is_set("deny_delete"), "deny_delete"),
        (is_set("no_ack"), "no_ack"),
        ((config.max_msgs > 0 || config.max_bytes > 0) && !config.discards_new_messages(), "discard: old"),
        (config.max_msgs_per_subject > 0 && !is_set("discard_new_per_subject"), "max_msgs_per_subject"),
    ];
    obstacles.into_iter().find(|(applies, _)| *applies).map(|(_, setting)| setting)
}

struct WorkQueue {
    /// A client in the queue's account.
    nats: NatsClient,
    name: String,
    config: StreamConfig,
    first_seq: u64,
    can_reset: bool,
}

impl WorkQueue {
    async fn open(nats: &NatsClient, stream: &str) -> NatsResult<Self> {
        let (nats, _) = nats.resolve(stream).await?;
        let name = unqualified(stream).to_owned();
        let info = nats.stream_info(&name).await?;
        let account = nats.jetstream_request("INFO", &Value::Null).await?;
        let api_level = account["api"]["level"].as_u64().and_then(|level| u32::try_from(level).ok());
        let can_reset = api_level.is_some_and(quirks::resets_consumers);
        Ok(Self { nats, name, config: info.config, first_seq: info.state.first_seq.max(1), can_reset })
    }

    async fn replay(&self, dry_run: bool) -> NatsResult<Vec<ConsumerReplay>> {
        // `CONSUMER.LIST` would leave out a consumer that has no leader.
        let names: Vec<String> = self.nats.fetch_all_pages(&format!("CONSUMER.NAMES.{}", self.name)).await?;
        let mut replays = Vec::new();
        for name in names {
            let consumer = self.nats.consumer_info(&self.name, &name).await?;
            let delivered = self.delivered_jobs(&consumer).await?;
            let Some((replay, copied)) = plan_replay(&consumer, &delivered, self.can_reset) else { continue };
            replays.push(replay);
            if dry_run {
                continue;
            }

            if self.can_reset {
                let request = json!({"seq": self.first_seq});
                self.nats.stream_request("CONSUMER.RESET", &self.name, Some(&name), &request).await?;
            }
            for seq in copied {
                self.publish_again(*seq).await?;
            }
        }
        Ok(replays)
    }

    /// Returns the sorted sequences of the jobs that `consumer` has delivered, and that the queue still holds.
    async fn delivered_jobs(&self, consumer: &ConsumerInfo) -> NatsResult<Vec<u64>> {
        let mut sequences = Vec::new();
        for filter in consumer.config.selected_subjects() {
            let mut from = self.first_seq;
            while let Some(job) = next_message(&self.nats, &self.name, filter, from).await?
                && job.seq <= consumer.delivered.stream_seq
            {
                sequences.push(job.seq);
                from = job.seq + 1;
            }
        }
        sequences.sort_unstable();
        Ok(sequences)
    }

    async fn publish_again(&self, seq: u64) -> NatsResult<()> {
        // A job that has just been acknowledged is gone by now.
        let job = next_message(&self.nats, &self.name, ">", seq).await?;
        let Some(job) = job.filter(|job| job.seq == seq) else { return Ok(()) };

        let error = |cause: &str| NatsServerRequestError::new(format!("copying job {seq}"), cause);
        let headers = headers_of_copy(&job, &self.name).ok_or_else(|| error("it has an invalid header"))?;
        let response = self
            .nats
            .request_with_headers(&job.subject, headers, job.data.into(), API_REQUEST_TIMEOUT)
            .await?;
        if !confirms_copy(&response, &self.name, seq) {
            return Err(error("the queue has not confirmed the copy"));
        }

        let request = json!({"seq": seq, "no_erase": true});
        self.nats.stream_request("STREAM.MSG.DELETE", &self.name, None, &request).await.map(drop)
    }
}

/// Returns what a replay does for `consumer`, and the sequences to publish again. It is `None` if no job has failed.
fn plan_replay<'a>(
    consumer: &ConsumerInfo,
    delivered: &'a [u64],
    can_reset: bool,
) -> Option<(ConsumerReplay, &'a [u64])> {
    // Above the floor, the server only says how many jobs are running, and not which.
    let running = consumer.num_ack_pending;
    let is_known_failure = |seq: &u64| running == 0 || *seq <= consumer.ack_floor.stream_seq;
    let (known, others) = delivered.split_at(delivered.partition_point(is_known_failure));
    let known_count = known.len() as u64;
    let unidentified = (others.len() as u64).saturating_sub(running);
    if known_count + unidentified == 0 {
        return None;
    }

    let name = consumer.name.clone();
    if can_reset {
        let replayed = known_count + unidentified;
        return Some((ConsumerReplay { name, replayed, repeated: running, remaining: 0 }, &[]));
    }
    Some((ConsumerReplay { name, replayed: known_count, repeated: 0, remaining: unidentified }, known))
}

/// Returns the headers of `job` for a copy that only `stream` accepts, or `None` if one of them cannot be sent.
fn headers_of_copy(job: &StoredMessage, stream: &str) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in job.headers() {
        let is_for_publishing = PUBLISHING_HEADERS.iter().any(|start| name.starts_with(start));
        let name = if is_for_publishing { name.replacen("Nats-", "Original-", 1) } else { name };
        headers.append(name.parse::<HeaderName>().ok()?, value.parse::<HeaderValue>().ok()?);
    }
    headers.insert("Nats-Expected-Stream", stream);
    Some(headers)
}

/// Returns whether `response` comes from `stream` and names a new message. A subscriber of the subject can respond too.
fn confirms_copy(response: &Value, stream: &str, original: u64) -> bool {
    response["stream"] == stream && response["seq"].as_u64() > Some(original) && response["duplicate"] != true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_jobs_are_never_copied_and_cause_no_reset_by_themselves() {
        // Each case has the replayed, repeated and remaining jobs, and the number of copies.
        for (floor, running, can_reset, expected) in [
            (0, 3, true, None),
            (0, 3, false, None),
            (0, 0, false, Some((3, 0, 0, 3))),
            (4, 1, false, Some((1, 0, 1, 1))),
            (4, 1, true, Some((2, 1, 0, 0))),
        ] {
            let info = json!({"ack_floor": {"stream_seq": floor}, "num_ack_pending": running});
            let consumer = serde_json::from_value(info).unwrap();

            let plan = plan_replay(&consumer, &[2, 5, 6], can_reset);

            let counts = plan.map(|(it, copied)| (it.replayed, it.repeated, it.remaining, copied.len()));
            assert_eq!(counts, expected, "{floor} {running} {can_reset}");
        }
    }

    #[test]
    fn copy_is_refused_if_it_could_displace_a_job() {
        for (config, expected) in [
            (json!({"max_msgs": 5}), Some("discard: old")),
            (json!({"max_msgs": 5, "discard": "new"}), None),
            (json!({"max_msgs_per_subject": 5, "discard": "new"}), Some("max_msgs_per_subject")),
            (json!({"max_msgs": -1, "deny_delete": false}), None),
        ] {
            assert_eq!(find_obstacle_to_copies(&serde_json::from_value(config).unwrap()), expected);
        }
    }

    #[test]
    fn only_a_new_message_in_the_same_queue_confirms_a_copy() {
        for (response, is_confirmed) in [
            (json!({"stream": "JOBS", "seq": 8}), true),
            (json!({"stream": "JOBS", "seq": 8, "duplicate": true}), false),
            (json!({"stream": "JOBS", "seq": 7}), false),
            (json!({"stream": "OTHER", "seq": 8}), false),
            (Value::Null, false),
        ] {
            assert_eq!(confirms_copy(&response, "JOBS", 7), is_confirmed, "{response}");
        }
    }
}
