//! NimsForest's streams and consumers, and the JetStream requests that prepare them for its start.
//!
//! NimsForest creates new consumers on `RIVER` at every start and never deletes them. A work queue allows only one
//! consumer per subject, so the old ones must be deleted first. `decomposer` is kept, because NimsForest would
//! otherwise reprocess all of `HUMUS`. Callers of [`sweep`], [`Change::Lower`] and [`make`] must hold the lease, and
//! NimsForest must be stopped or about to stop. [`super::machine`] ensures this.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::streams::Stream;
use crate::nimsforest::claim::ledger::STREAM;

/// The work queue stream that NimsForest's trees consume.
pub const RIVER: &str = "RIVER";
/// The stream that the `decomposer` consumer reads.
pub const HUMUS: &str = "HUMUS";
/// The key-value bucket that holds NimsForest's state.
pub const SOIL: &str = "KV_SOIL";
/// The streams that NimsForest creates itself if they are missing.
pub const ALL: [&str; 3] = [RIVER, HUMUS, SOIL];
/// The streams whose replicas only the lease holder may move.
pub const KEPT: [&str; 4] = [STREAM, RIVER, HUMUS, SOIL];
/// The only consumer that is kept across runs.
pub const DECOMPOSER: &str = "decomposer";

/// Timeout of a query. No response arrives during a leader change, so retrying is faster than waiting.
const QUESTION: Duration = Duration::from_secs(2);
/// Timeout of a change. A change that times out may still have taken effect, so the state is read again.
const CHANGE: Duration = Duration::from_secs(5);
/// Timeout for deleting all old consumers.
const SWEEP: Duration = Duration::from_secs(20);
/// Wait for the responses to delete requests, which take milliseconds if they come at all.
const DELETION: Duration = Duration::from_millis(300);
const PAUSE: Duration = Duration::from_millis(100);

/// JetStream's error codes for "stream not found" and "consumer not found".
const NO_STREAM: u64 = 10059;
const NO_CONSUMER: u64 = 10014;

/// State of the `decomposer` consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decomposer {
    /// The server that leads the consumer.
    pub leader: Option<String>,
    /// Whether a subscriber is bound: a running NimsForest, or one that the server still considers connected. No other
    /// instance can start until it is unbound.
    pub bound: bool,
}

/// Current state of NimsForest's streams and consumers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    /// The requested streams that exist.
    pub streams: Vec<Stream>,
    /// Names of NimsForest's consumers on `RIVER`, from the current run or previous ones.
    pub observers: Vec<String>,
    /// The `decomposer` consumer, or `None` if it does not exist yet.
    pub decomposer: Option<Decomposer>,
}

impl Contents {
    /// Returns the stream with this name.
    #[must_use]
    pub fn stream(&self, name: &str) -> Option<&Stream> {
        self.streams.iter().find(|stream| stream.name == name)
    }
}

/// Returns whether `name` has the form that NimsForest uses for its consumers on `RIVER`: `observer-` followed by
/// digits.
#[must_use]
pub fn is_observer(name: &str) -> bool {
    let digits = name.strip_prefix("observer-");
    digits.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns whether `node` has a current replica of `stream`.
#[must_use]
pub fn is_current_on(stream: &Stream, node: &str) -> bool {
    stream.leader.as_deref() == Some(node)
        || stream.others.iter().any(|(other, current)| other == node && *current)
}

/// Reads the state of the named streams and of NimsForest's consumers.
///
/// # Errors
/// Fails if any request fails. The caller retries in its next iteration.
pub async fn look(api: &Api, names: &[&str]) -> Result<Contents, Unanswered> {
    let streams = futures::future::try_join_all(names.iter().map(|name| stream(api, name)));
    let (streams, observers, decomposer) = tokio::try_join!(streams, observers(api), decomposer(api))?;
    Ok(Contents { streams: streams.into_iter().flatten().collect(), observers, decomposer })
}

/// Returns the stream with this name, or `None` if it does not exist.
///
/// # Errors
/// Fails if the request times out or is rejected.
pub async fn stream(api: &Api, name: &str) -> Result<Option<Stream>, Unanswered> {
    let told = ask(api, &format!("STREAM.INFO.{name}"), &Value::Null, QUESTION, NO_STREAM).await?;
    Ok(told.as_ref().and_then(Stream::of))
}

/// Returns the names of NimsForest's consumers on `RIVER`. It gets the names from the meta leader, because the full
/// consumer list omits consumers without a leader.
///
/// # Errors
/// Fails if a request times out or is rejected.
pub async fn observers(api: &Api) -> Result<Vec<String>, Unanswered> {
    let (mut found, mut offset) = (Vec::new(), 0);
    loop {
        let body = json!({"offset": offset});
        let page = ask(api, &format!("CONSUMER.NAMES.{RIVER}"), &body, QUESTION, NO_STREAM).await?;
        let page = page.unwrap_or_default();
        let names = page.get("consumers").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        found.extend(
            names.iter().filter_map(Value::as_str).filter(|name| is_observer(name)).map(str::to_owned),
        );
        offset += names.len();
        let total = page.get("total").and_then(Value::as_u64).and_then(|total| usize::try_from(total).ok());
        if names.is_empty() || offset >= total.unwrap_or_default() {
            return Ok(found);
        }
    }
}

async fn decomposer(api: &Api) -> Result<Option<Decomposer>, Unanswered> {
    let subject = format!("CONSUMER.INFO.{HUMUS}.{DECOMPOSER}");
    // An error is expected if the stream does not exist, and means that there is no consumer.
    let told = match ask(api, &subject, &Value::Null, QUESTION, NO_CONSUMER).await {
        Err(err) if stream(api, HUMUS).await?.is_some() => return Err(err),
        Err(_) => None,
        Ok(told) => told,
    };
    Ok(told.map(|told| Decomposer {
        leader: told.pointer("/cluster/leader").and_then(Value::as_str).map(str::to_owned),
        bound: told.get("push_bound").and_then(Value::as_bool).unwrap_or_default(),
    }))
}

/// Deletes NimsForest's consumers on `RIVER` until none is listed, and returns their names. Unacknowledged messages
/// stay in the stream for the next consumers.
///
/// # Errors
/// Fails if the consumers are not gone within the timeout.
pub async fn sweep(api: &Api) -> Result<Vec<String>, Unanswered> {
    let (mut swept, until) = (Vec::new(), Instant::now() + SWEEP);
    loop {
        let left = observers(api).await;
        let late = Instant::now() >= until;
        match left {
            Ok(left) if left.is_empty() => return Ok(swept),
            Ok(left) if late => {
                let why = format!("timed out with {} remaining", left.join(", "));
                return Err(Unanswered { what: format!("failed to delete the consumers of {RIVER}"), why });
            }
            Err(err) if late => return Err(err),
            // A delete request takes effect even if it gets no response.
            Ok(left) => {
                let delete = |name: &String| format!("CONSUMER.DELETE.{RIVER}.{name}");
                let subjects: Vec<_> = left.iter().map(delete).collect();
                let deleted = subjects.iter().map(|at| ask(api, at, &Value::Null, QUESTION, NO_CONSUMER));
                // No response arrives for a consumer whose leader is down.
                let _ = timeout(DELETION, futures::future::join_all(deleted)).await;
                swept.extend(left.into_iter().filter(|name| !swept.contains(name)).collect::<Vec<_>>());
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// A change to a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change<'a> {
    /// Transfer leadership to the named server.
    Lead(&'a str),
    /// Scale up to this number of replicas.
    Raise(usize),
    /// Scale down to this number of replicas, including the leader's. Never do this to [`RIVER`] while NimsForest reads
    /// it, because that has been seen to lose messages.
    Lower(usize),
    /// Peer-remove the named node from the stream. The replica moves to a free node if there is one.
    Release(&'a str),
}

/// Requests a change to the stream `name`. The caller must read the stream again to confirm it.
///
/// # Errors
/// Fails if the request times out or is rejected.
pub async fn change(api: &Api, name: &str, change: Change<'_>) -> Result<(), Unanswered> {
    match change {
        Change::Lead(to) => lead(api, &format!("STREAM.LEADER.STEPDOWN.{name}"), to).await,
        Change::Release(node) => {
            let subject = format!("STREAM.PEER.REMOVE.{name}");
            ask(api, &subject, &json!({"peer": node}), CHANGE, NO_STREAM).await.map(drop)
        }
        Change::Raise(count) | Change::Lower(count) => {
            let Some(stream) = stream(api, name).await? else { return Ok(()) };
            let config = stream.with("num_replicas", count.into());
            ask(api, &format!("STREAM.UPDATE.{name}"), &config, CHANGE, NO_STREAM).await.map(drop)
        }
    }
}

/// Transfers leadership of `decomposer` to the server `target`.
///
/// # Errors
/// Fails if the request times out or is rejected.
pub async fn lead_decomposer(api: &Api, to: &str) -> Result<(), Unanswered> {
    lead(api, &format!("CONSUMER.LEADER.STEPDOWN.{HUMUS}.{DECOMPOSER}"), to).await
}

/// Transfers meta leadership to the server `target`. `sys` must be a client of the system account.
///
/// # Errors
/// Fails if the request times out or is rejected.
pub async fn lead_meta(sys: &Api, to: &str) -> Result<(), Unanswered> {
    lead(sys, "META.LEADER.STEPDOWN", to).await
}

async fn lead(api: &Api, subject: &str, to: &str) -> Result<(), Unanswered> {
    let body = json!({"placement": {"preferred": to}}).to_string();
    let reply = api.request(&format!("$JS.API.{subject}"), body.into(), CHANGE).await;
    match reply {
        Err(err) if err.why.contains("is already leader") => Ok(()),
        Err(err) => Err(Unanswered { what: format!("$JS.API.{subject} (preferred leader {to})"), why: err.why }),
        Ok(_) => Ok(()),
    }
}

/// Creates NimsForest's streams with the configuration that it would use itself, but with `replicas` replicas. Existing
/// streams are not changed.
///
/// # Errors
/// Fails if a request times out or is rejected.
pub async fn make(api: &Api, copies: usize) -> Result<(), Unanswered> {
    for (name, config) in configs(copies) {
        if stream(api, name).await?.is_none() {
            ask(api, &format!("STREAM.CREATE.{name}"), &config, CHANGE, 0).await?;
        }
    }
    Ok(())
}

fn configs(copies: usize) -> [(&'static str, Value); 3] {
    let nanoseconds = |hours: u64| hours * 3_600_000_000_000;
    let river = json!({
        "name": RIVER, "subjects": ["river.>"], "retention": "workqueue", "storage": "file", "discard": "old",
        "max_msgs": 100_000, "max_age": nanoseconds(24), "duplicate_window": 120_000_000_000_u64,
        "num_replicas": copies,
    });
    let humus = json!({
        "name": HUMUS, "subjects": ["humus.>"], "retention": "limits", "storage": "file", "discard": "old",
        "max_msgs": 1_000_000, "max_age": nanoseconds(24 * 7), "num_replicas": copies,
    });
    let soil = json!({
        "name": SOIL, "description": "NimsForest current state storage", "subjects": ["$KV.SOIL.>"],
        "retention": "limits", "storage": "file", "discard": "new", "max_msgs_per_subject": 10,
        "allow_direct": true, "deny_delete": true, "allow_rollup_hdrs": true, "num_replicas": copies,
    });
    [(RIVER, river), (HUMUS, humus), (SOIL, soil)]
}

/// Sends a JetStream API request. Returns `None` if the response has the error code `not_found_code`.
async fn ask(
    api: &Api,
    subject: &str,
    body: &Value,
    deadline: Duration,
    missing: u64,
) -> Result<Option<Value>, Unanswered> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let subject = format!("$JS.API.{subject}");
    let reply = api.answer(&subject, body.into(), deadline).await?;
    let Some(error) = reply.get("error").filter(|error| !error.is_null()) else { return Ok(Some(reply)) };
    if error.get("err_code").and_then(Value::as_u64) == Some(missing) {
        return Ok(None);
    }
    let why = error.get("description").and_then(Value::as_str).unwrap_or("request rejected").to_owned();
    Err(Unanswered { what: subject, why })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nimsforest_consumer_names_are_selected_for_deletion() {
        for (name, is) in [
            ("observer-1766000000000000000", true),
            ("observer-0", true),
            ("observer-", false),
            ("observer-12x", false),
            ("observer", false),
            ("my-observer-12", false),
            (DECOMPOSER, false),
        ] {
            assert_eq!(is_observer(name), is, "{name}");
        }
    }
}
