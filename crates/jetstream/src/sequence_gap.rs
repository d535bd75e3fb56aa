//! Corrects consumers that are ahead of their stream, by advancing the stream to their position.
//!
//! A power failure can keep a consumer's position and lose the end of its stream. The stream then assigns the lost
//! sequence numbers again, and the consumer skips the messages that get them. This module uses those numbers up with
//! empty messages, called fillers:
//!
//! ```text
//!   add the filler subject ──► pause the ──► publish and   ──► resume the ──► remove the filler subject
//!   and the journal            consumers     purge fillers     consumers      and the journal
//! ```
//!
//! Every consumer keeps its configuration, its position and its subscribers. The journal is in the stream's metadata, so
//! another caller can continue after any request.
//!
//! Moving the consumer back is not possible in general. nats-server 2.12 cannot reset one, and later versions refuse it
//! for half of the deliver policies. A recreated consumer needs another deliver policy, which clients such as NimsForest
//! reject. 2.15.1 moves a consumer back by itself at startup, but only if it has a single replica.

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_EXPECTED_LAST_SEQUENCE;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, RaftGroup, StreamInfo};
use forest_core::streams::sequence_gap::{SequenceGap, filler_subject};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};

use crate::api::API_REQUEST_TIMEOUT;
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use crate::hedge::hedge_request;

/// The metadata key that lists the consumers to resume, separated by spaces, which no name can contain.
const JOURNAL_KEY: &str = "forest.paused_for_fillers";
/// The pause must not end by itself, because an interrupted correction may have left fillers.
const PAUSE_UNTIL: &str = "2200-01-01T00:00:00Z";
/// Time that a replicated stream's leader gets to reach a consumer. A follower can deliver a message before the leader
/// has stored it.
const LEADER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a failed step is repeated. It covers an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for the response to a purge, which may never come. A slower purge is repeated, which is harmless.
const PURGE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of fillers in a stream. They count against its limits, as the lost messages did.
const BATCH_SIZE: usize = 100;

/// Returns the gap between `stream` and those of `consumers` that are ahead of it, or an empty gap if only an interrupted
/// correction remains to be finished. It changes nothing, and takes two round trips if there is no gap.
///
/// # Errors
/// Fails if the stream or one of the consumers has no leader. One that does not exist is not an error.
pub async fn find_gap(
    nats: &NatsClient,
    stream: &str,
    consumers: &[String],
) -> NatsResult<Option<SequenceGap>> {
    let (nats, name) = &nats.resolve(stream).await?;
    let target = TargetStream { nats, name };

    // The consumers are read first, and only once. In the other order, every busy consumer would seem to be ahead.
    let read = try_join_all(consumers.iter().map(|name| retry(|| target.consumer(name)))).await?;
    // A consumer that has delivered nothing may have been told to start at a future message.
    let mut ahead: Vec<_> =
        read.into_iter().flatten().filter(|info| info.delivered.consumer_seq > 0).collect();

    let poller = Poller::new(LEADER_CATCH_UP_TIMEOUT, POLL_INTERVAL);
    let info = loop {
        let Some(info) = retry(|| async { if_found(target.info().await) }).await? else { return Ok(None) };
        ahead.retain(|consumer| consumer.delivered.stream_seq > info.state.last_seq);
        if ahead.is_empty() || info.config.num_replicas == 1 || !poller.pause().await {
            break info;
        }
    };

    let is_unfinished = info.config.subjects.contains(&filler_subject(name));
    if ahead.is_empty() && !is_unfinished {
        return Ok(None);
    }

    let last_seq = info.state.last_seq;
    Ok(Some(SequenceGap {
        stream: stream.to_owned(),
        last_seq,
        delivered_seq: ahead.iter().map(|consumer| consumer.delivered.stream_seq).max().unwrap_or(last_seq),
        consumers: ahead.into_iter().map(|consumer| consumer.name).collect(),
        obstacle: if is_unfinished { None } else { retry(|| target.find_obstacle(&info)).await? },
    }))
}

/// Finds a gap like [`find_gap`] and returns it. Unless it has an obstacle, the leaders have then reported that the stream
/// has reached the consumers, that no filler is left, and that the consumers are no longer paused.
///
/// # Errors
/// Fails if a step keeps failing. The stream's consumers may then stay paused until the next call.
pub async fn close_gap(
    nats: &NatsClient,
    stream: &str,
    consumers: &[String],
) -> NatsResult<Option<SequenceGap>> {
    let gap = match find_gap(nats, stream, consumers).await? {
        Some(gap) if gap.obstacle.is_none() => gap,
        other => return Ok(other),
    };

    let (nats, name) = &nats.resolve(stream).await?;
    let target = TargetStream { nats, name };
    let paused = retry(|| target.begin()).await?;

    let fill = async {
        // A filter does not protect a consumer, because it redelivers a lost message by its sequence number.
        target.set_paused(&paused, true).await?;
        while retry(|| target.fill_batch(gap.delivered_seq)).await? < gap.delivered_seq {}
        Ok(())
    };
    let filled = fill.await;

    // The consumers must also resume if the stream has refused the fillers.
    retry(|| target.purge_fillers()).await?;
    target.set_paused(&paused, false).await?;
    retry(|| target.write_journal(None)).await?;
    filled.map(|()| Some(gap))
}

/// The stream that is being advanced. Each of its steps can be repeated.
struct TargetStream<'a> {
    nats: &'a NatsClient,
    name: &'a str,
}

impl TargetStream<'_> {
    async fn info(&self) -> NatsResult<StreamInfo> {
        let info = hedge_request(|| self.nats.stream_info(self.name)).await?;
        self.require(has_leader(info.cluster.as_ref()), "it has no leader")?;
        Ok(info)
    }

    async fn consumer(&self, name: &str) -> NatsResult<Option<ConsumerInfo>> {
        let info = if_found(hedge_request(|| self.nats.consumer_info(self.name, name)).await)?;
        let group = info.as_ref().and_then(|info| info.cluster.as_ref());
        self.require(has_leader(group), &format!("its consumer {name} has no leader"))?;
        Ok(info)
    }

    /// Returns the reason why fillers would be refused, would leave the stream, or would cost messages.
    async fn find_obstacle(&self, info: &StreamInfo) -> NatsResult<Option<String>> {
        let config = &json!(info.config);
        let options = [
            "mirror",
            "sealed",
            "deny_purge",
            "no_ack",
            "allow_msg_counter",
            "republish",
            "subject_transform",
        ];
        if let Some(option) = options.into_iter().find(|key| config[key] == true || config[key].is_object()) {
            return Ok(Some(format!("it has the option {option}")));
        }

        // Once the stream has reached a consumer's ack floor, the server removes everything below that.
        if !info.config.has_limits_retention() && info.state.messages > 0 {
            return Ok(Some("the server would delete its skipped messages as acknowledged".to_owned()));
        }

        let streams: Vec<StreamInfo> = self.nats.fetch_all_pages("STREAM.LIST").await?;
        let copy =
            streams.iter().find(|other| other.config.local_origins().any(|origin| origin == self.name));
        Ok(copy.map(|copy| format!("the stream {} copies it", copy.config.name)))
    }

    /// Records and returns the consumers to pause. One that its owner has paused is left out, so that it stays paused.
    async fn begin(&self) -> NatsResult<BTreeSet<String>> {
        let consumers: Vec<ConsumerInfo> =
            self.nats.fetch_all_pages(&format!("CONSUMER.LIST.{}", self.name)).await?;
        let running = consumers.into_iter().filter(|consumer| !consumer.paused).map(|consumer| consumer.name);
        let metadata = self.info().await?.config.metadata;
        let recorded = metadata.get(JOURNAL_KEY).unwrap_or_default().split_whitespace().map(str::to_owned);
        let names: BTreeSet<_> = running.chain(recorded).collect();
        self.write_journal(Some(names.iter().map(String::as_str).collect::<Vec<_>>().join(" "))).await?;
        Ok(names)
    }

    /// Adds the journal and the filler subject in one request, or removes both.
    async fn write_journal(&self, journal: Option<String>) -> NatsResult<()> {
        let subject = filler_subject(self.name);
        let update = self.nats.update_stream(self.name, |config| {
            config.subjects.retain(|other| *other != subject);
            if journal.is_some() {
                config.subjects.push(subject);
            }
            config.metadata.set(JOURNAL_KEY, journal.clone());
        });
        update.await?;

        let metadata = self.info().await?.config.metadata;
        self.require(metadata.get(JOURNAL_KEY) == journal.as_deref(), "its update has not taken effect")
    }

    async fn set_paused(&self, names: &BTreeSet<String>, paused: bool) -> NatsResult<()> {
        let changes = names.iter().map(|name| retry(move || self.set_consumer_paused(name, paused)));
        join_all(changes).await.into_iter().collect()
    }

    async fn set_consumer_paused(&self, name: &str, paused: bool) -> NatsResult<()> {
        let body = if paused { json!({"pause_until": PAUSE_UNTIL}) } else { Value::Null };
        if_found(self.nats.jetstream_request(&format!("CONSUMER.PAUSE.{}.{name}", self.name), &body).await)?;
        // The meta leader responds before the consumer's leader knows of the change.
        let is_applied = self.consumer(name).await?.is_none_or(|consumer| consumer.paused == paused);
        self.require(is_applied, &format!("its consumer {name} does not report paused: {paused}"))
    }

    /// Advances the stream towards the sequence number `end`, and returns its new last one.
    async fn fill_batch(&self, end: u64) -> NatsResult<u64> {
        self.purge_fillers().await?;
        let subject = filler_subject(self.name);
        let start = self.info().await?.state.last_seq;
        let publishes = (start..end).take(BATCH_SIZE).map(|previous| {
            // With this condition, no filler is stored beyond the gap, however late it arrives.
            let mut headers = HeaderMap::new();
            headers.insert(NATS_EXPECTED_LAST_SEQUENCE, previous.to_string());
            self.nats.request_with_headers(&subject, headers, "".into(), API_REQUEST_TIMEOUT)
        });
        let refusal = join_all(publishes).await.into_iter().find_map(Result::err);

        let reached = self.info().await?.state.last_seq;
        // Another publisher makes the condition fail, but advances the stream too.
        match refusal {
            Some(refusal) if reached == start => Err(refusal),
            _ => Ok(reached),
        }
    }

    async fn purge_fillers(&self) -> NatsResult<()> {
        let subject = filler_subject(self.name);
        let purge = format!("$JS.API.STREAM.PURGE.{}", self.name);
        let filter = json!({"filter": subject}).to_string();
        // A replica that needed a copy at its start and found no leader can stay in recovery mode (2.12.8 and 2.15.1).
        // As the leader, it purges without responding, so only the query decides.
        if let Err(err) = self.nats.request(&purge, filter.into(), PURGE_RESPONSE_TIMEOUT).await
            && !matches!(err.cause, NatsRequestErrorCause::TimedOut(_))
        {
            return Err(err);
        }

        let remaining = self.nats.find_message(self.name, &json!({"last_by_subj": subject})).await?;
        self.require(remaining.is_none(), "a purge has left messages behind")
    }

    fn require(&self, condition: bool, problem: &str) -> NatsResult<()> {
        if !condition {
            return Err(NatsServerRequestError::new(format!("stream {}", self.name), problem));
        }
        Ok(())
    }
}

/// A replica responds with its own, possibly old state if its group has no leader.
fn has_leader(group: Option<&RaftGroup>) -> bool {
    group.is_none_or(|group| !group.leader.is_empty())
}

fn if_found<T>(result: NatsResult<T>) -> NatsResult<Option<T>> {
    match result {
        Err(err)
            if err.is(NatsApiErrorKind::StreamNotFound) || err.is(NatsApiErrorKind::ConsumerNotFound) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

async fn retry<T, F>(step: impl FnMut() -> F) -> NatsResult<T>
where
    F: Future<Output = NatsResult<T>>,
{
    Poller::new(RETRY_TIMEOUT, POLL_INTERVAL).until(step).await
}
