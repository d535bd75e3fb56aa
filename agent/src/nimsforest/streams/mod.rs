//! NimsForest's streams and consumers, and the JetStream requests that prepare them for its start.
//!
//! NimsForest creates new consumers on `RIVER` at every start and never deletes them. A work queue allows only one
//! consumer per subject, so the old ones must be deleted first. `decomposer` is kept, because NimsForest would
//! otherwise reprocess all of `HUMUS`. Callers of [`delete_observers`] and [`create_streams`] must hold the lease if
//! the forest has one, and NimsForest must be held or about to stop. [`super::failover::plan`] and the step `engine` ensure
//! this.

pub(super) mod leader_evacuation;
pub(crate) mod output_leaders;
pub(super) mod webhook_leader;

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, JetStreamListPage, StreamInfo};
use forest_core::streams::{format_name_list, is_observer_name};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult, NatsServerRequestError};
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::sequence_gap::close_gap;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::placement::stream_status::StreamStatus;

pub use forest_core::streams::NIMSFOREST_STREAMS;

pub use crate::servers::engine::nimsforest::stream_names::{
    DECOMPOSER, HOLDER_MANAGED_STREAMS, HUMUS, RIVER, SOIL,
};

/// Timeout of a JetStream query about NimsForest's streams. No response arrives during a leader change, so retrying is
/// faster than waiting.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a request that changes a stream. A change that times out may still have taken effect, so the state is
/// read again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for deleting all consumers left by previous runs of NimsForest.
const CONSUMER_CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to wait for the responses to consumer delete requests, which take milliseconds if they come at all.
const DELETE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// State of NimsForest's `decomposer` consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NimsforestDecomposerConsumerState {
    /// The server that leads the consumer.
    pub leader: Option<String>,
    /// Whether a subscriber is bound: a running NimsForest, or one that the server still considers connected. No other
    /// instance can start until it is unbound.
    pub bound: bool,
}

impl NimsforestDecomposerConsumerState {
    /// Returns whether NimsForest could bind the consumer. A replica that knows no leader reports it as bound.
    #[must_use]
    pub fn is_free(&self) -> bool {
        self.leader.is_some() && !self.bound
    }
}

/// Current state of NimsForest's streams and consumers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NimsforestStreamAndConsumerState {
    /// The status of each queried stream that exists.
    pub streams: Vec<StreamStatus>,
    /// Names of NimsForest's consumers on `RIVER`, from the current run or previous ones.
    pub observers: Vec<String>,
    /// NimsForest's `decomposer` consumer, or `None` if it does not exist yet.
    pub decomposer: Option<NimsforestDecomposerConsumerState>,
}

impl NimsforestStreamAndConsumerState {
    /// Returns the stream with this name.
    #[must_use]
    pub fn stream(&self, name: &str) -> Option<&StreamStatus> {
        self.streams.iter().find(|stream| stream.name == name)
    }
}

/// Reads the state of the named streams and of NimsForest's consumers.
///
/// # Errors
/// Fails if any request fails. The caller retries in its next iteration.
pub async fn fetch_state(nats: &NatsClient, names: &[&str]) -> NatsResult<NimsforestStreamAndConsumerState> {
    // This often follows a change of a leader or a replica count, during which the servers drop requests.
    let streams = names.iter().map(|name| hedge_request(move || fetch_stream(nats, name)));
    let (streams, observers, decomposer) = tokio::try_join!(
        futures::future::try_join_all(streams),
        hedge_request(|| fetch_observer_names(nats)),
        hedge_request(|| fetch_decomposer(nats))
    )?;
    Ok(NimsforestStreamAndConsumerState {
        streams: streams.into_iter().flatten().collect(),
        observers,
        decomposer,
    })
}

/// Returns the stream with this name, or `None` if it does not exist.
///
/// # Errors
/// Fails if the request times out or is rejected.
pub async fn fetch_stream(nats: &NatsClient, name: &str) -> NatsResult<Option<StreamStatus>> {
    let subject = format!("STREAM.INFO.{name}");
    let info = request_optional::<StreamInfo>(nats, &subject, &Value::Null, NatsApiErrorKind::StreamNotFound);
    Ok(info.await?.map(StreamStatus::from))
}

/// Returns the names of NimsForest's consumers on `RIVER`. It gets the names from the meta leader, because the full
/// consumer list omits consumers without a leader.
///
/// # Errors
/// Fails if a request times out or is rejected.
pub async fn fetch_observer_names(nats: &NatsClient) -> NatsResult<Vec<String>> {
    let subject = format!("CONSUMER.NAMES.{RIVER}");
    let mut names: Vec<String> = Vec::new();
    loop {
        let body = json!({"offset": names.len()});
        let page: Option<JetStreamListPage<String>> =
            request_optional(nats, &subject, &body, NatsApiErrorKind::StreamNotFound).await?;
        if page.is_none_or(|page| page.append_to(&mut names)) {
            break;
        }
    }
    names.retain(|name| is_observer_name(name));
    Ok(names)
}

/// Returns the state of NimsForest's consumers on `RIVER`.
pub(super) async fn fetch_observers(nats: &NatsClient) -> NatsResult<Vec<ConsumerInfo>> {
    let mut observers = Vec::new();
    for name in fetch_observer_names(nats).await? {
        let subject = format!("CONSUMER.INFO.{RIVER}.{name}");
        let not_found = NatsApiErrorKind::ConsumerNotFound;
        observers.extend(request_optional::<ConsumerInfo>(nats, &subject, &Value::Null, not_found).await?);
    }
    Ok(observers)
}

pub(super) async fn fetch_decomposer(
    nats: &NatsClient,
) -> NatsResult<Option<NimsforestDecomposerConsumerState>> {
    let Some(consumer) = fetch_decomposer_info(nats).await? else { return Ok(None) };
    let leader = consumer.cluster.map(|group| group.leader).filter(|leader| !leader.is_empty());
    Ok(Some(NimsforestDecomposerConsumerState { leader, bound: consumer.push_bound }))
}

/// Returns the server's report on `decomposer`, or `None` if it does not exist.
pub(super) async fn fetch_decomposer_info(nats: &NatsClient) -> NatsResult<Option<ConsumerInfo>> {
    let subject = format!("CONSUMER.INFO.{HUMUS}.{DECOMPOSER}");
    let not_found = NatsApiErrorKind::ConsumerNotFound;
    // An error is expected if the stream does not exist, and means that there is no consumer.
    match request_optional(nats, &subject, &Value::Null, not_found).await {
        Err(_) if fetch_stream(nats, HUMUS).await?.is_none() => Ok(None),
        result => result,
    }
}

/// Deletes NimsForest's consumers on `RIVER` until none is listed, and returns their names. Unacknowledged messages
/// stay in the stream for the next consumers.
///
/// # Errors
/// Fails if the consumers are not gone within the timeout.
pub async fn delete_observers(nats: &NatsClient) -> NatsResult<Vec<String>> {
    let mut deleted_names = Vec::new();
    let poller = Poller::new(CONSUMER_CLEANUP_TIMEOUT, RETRY_DELAY);
    loop {
        match fetch_observer_names(nats).await {
            Ok(remaining) if remaining.is_empty() => return Ok(deleted_names),
            Ok(remaining) if poller.has_timed_out() => {
                let cause = format!("timed out while consumers {} still exist", format_name_list(&remaining));
                return Err(NatsServerRequestError::new(
                    format!("failed to delete the consumers of {RIVER}"),
                    cause,
                ));
            }
            // A delete request takes effect even if it gets no response.
            Ok(remaining) => {
                let delete = |name: &String| format!("CONSUMER.DELETE.{RIVER}.{name}");
                let subjects: Vec<_> = remaining.iter().map(delete).collect();
                let deletions = subjects.iter().map(|subject| request(nats, subject, &Value::Null));
                // No response arrives for a consumer whose leader is down.
                let _ = timeout(DELETE_RESPONSE_TIMEOUT, futures::future::join_all(deletions)).await;
                deleted_names.extend(
                    remaining.into_iter().filter(|name| !deleted_names.contains(name)).collect::<Vec<_>>(),
                );
            }
            Err(err) => poller.pause_or(err).await?,
        }
    }
}

/// Advances `HUMUS` if a power failure has left `decomposer` beyond its end, where it would skip new tasks.
///
/// # Errors
/// Fails if a request keeps failing. The next call continues the work.
pub async fn advance_humus_to_decomposer(nats: &NatsClient) -> NatsResult<()> {
    let Some(gap) = Box::pin(close_gap(nats, HUMUS, &[DECOMPOSER.to_owned()])).await? else { return Ok(()) };
    let from = gap.last_seq;
    let to = gap.delivered_seq;
    if let Some(obstacle) = gap.obstacle {
        // Waiting would not remove the obstacle, so NimsForest starts, and the stream monitor reports the consumer.
        tracing::warn!(
            from,
            to,
            "{DECOMPOSER} will skip tasks: {HUMUS} cannot be advanced, because {obstacle}"
        );
    } else {
        tracing::warn!(from, to, "{HUMUS} had lost its last messages, and was advanced to {DECOMPOSER}");
    }
    Ok(())
}

/// Creates NimsForest's streams with the configuration that it would use itself, each with `replicas` replicas.
/// Existing streams are not changed.
///
/// # Errors
/// Fails if a request times out or is rejected.
pub async fn create_streams(nats: &NatsClient, replicas: usize) -> NatsResult<()> {
    for (name, config) in stream_configs(replicas) {
        if fetch_stream(nats, name).await?.is_none() {
            nats.request(&format!("$JS.API.STREAM.CREATE.{name}"), config.to_string().into(), CHANGE_TIMEOUT)
                .await?;
        }
    }
    Ok(())
}

/// Returns the name and configuration of each of [`NIMSFOREST_STREAMS`].
fn stream_configs(replicas: usize) -> [(&'static str, Value); 3] {
    let nanoseconds = |hours: u64| hours * 3_600_000_000_000;
    let river = json!({
        "name": RIVER, "subjects": ["river.>"], "retention": "workqueue", "storage": "file", "discard": "old",
        "max_msgs": 100_000, "max_age": nanoseconds(24), "duplicate_window": 120_000_000_000_u64,
        "num_replicas": replicas,
    });
    let humus = json!({
        "name": HUMUS, "subjects": ["humus.>"], "retention": "limits", "storage": "file", "discard": "old",
        "max_msgs": 1_000_000, "max_age": nanoseconds(24 * 7), "num_replicas": replicas,
    });
    let soil = json!({
        "name": SOIL, "description": "NimsForest current state storage", "subjects": ["$KV.SOIL.>"],
        "retention": "limits", "storage": "file", "discard": "new", "max_msgs_per_subject": 10,
        "allow_direct": true, "deny_delete": true, "allow_rollup_hdrs": true, "num_replicas": replicas,
    });
    [(RIVER, river), (HUMUS, humus), (SOIL, soil)]
}

/// Sends a JetStream API request and parses the response. Returns `None` if the server reports the error `not_found`.
async fn request_optional<T: DeserializeOwned>(
    nats: &NatsClient,
    subject: &str,
    body: &Value,
    not_found: NatsApiErrorKind,
) -> NatsResult<Option<T>> {
    match request(nats, subject, body).await {
        Err(err) if err.is(not_found) => Ok(None),
        result => nats.parse_response(subject, result?).map(Some),
    }
}

/// Sends a JetStream API request. A null `body` is sent as an empty payload.
pub(super) async fn request(nats: &NatsClient, subject: &str, body: &Value) -> NatsResult<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    nats.request(&format!("$JS.API.{subject}"), body.into(), QUERY_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consumers_named_observer_plus_digits_are_selected_for_deletion() {
        for (name, expected) in [
            ("observer-1766000000000000000", true),
            ("observer-0", true),
            ("observer-", false),
            ("observer-12x", false),
            ("observer", false),
            ("my-observer-12", false),
            (DECOMPOSER, false),
        ] {
            assert_eq!(is_observer_name(name), expected, "{name}");
        }
    }
}
