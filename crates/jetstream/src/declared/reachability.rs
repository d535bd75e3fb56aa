//! Waits until the local server would pass a message on to each declared stream.
//!
//! The response to the creation of a stream can overtake its subscription, and a publish then gets "no responders"
//! (`findings/nats-server-answers-before-a-new-stream-is-reachable.sh`). A
//! [trace](https://github.com/nats-io/nats-architecture-and-design/blob/main/adr/ADR-41.md) follows the path of a publish,
//! but is neither stored nor delivered to a subscriber.

use std::time::Duration;

use async_nats::HeaderMap;
use forest_basics::wait::Poller;
use forest_core::spec::ForestSpec;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::time::timeout;

use super::MAX_CONCURRENT_STREAMS;
use crate::client::NatsClient;
use crate::error::{NatsRequestErrorCause, NatsResult, NatsServerRequestError};

/// Maximum wait for one stream, which allows for a leader election.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which the events of one trace are awaited.
const TRACE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until a publish through the server of `nats` reaches each stream that `spec` declares with subjects.
///
/// # Errors
/// Fails with the first stream that stays out of reach for 20 seconds.
pub async fn await_streams(nats: &NatsClient, spec: &ForestSpec) -> NatsResult<()> {
    let waits = stream::iter(spec.declared_streams()).map(async |declared| {
        let stream = declared.stream_name();
        for filter in declared.subjects() {
            let poller = Poller::new(REACHABILITY_TIMEOUT, RETRY_INTERVAL);
            poller.until(|| trace(nats, &stream, &filter)).await?;
        }
        Ok(())
    });
    waits.buffer_unordered(MAX_CONCURRENT_STREAMS).try_collect().await
}

/// Checks that a message which matches `filter` would reach `stream`.
async fn trace(nats: &NatsClient, stream: &str, filter: &str) -> NatsResult<()> {
    let (nats, name) = nats.resolve(stream).await?;
    let to_error =
        |cause| NatsServerRequestError::new(format!("a message to {filter} for stream {stream}"), cause);
    let tokens: Vec<_> =
        filter.split('.').map(|token| if matches!(token, "*" | ">") { "_" } else { token }).collect();

    let inbox = nats.client().new_inbox();
    let mut events = nats
        .client()
        .subscribe(inbox.clone())
        .await
        .map_err(|err| to_error(NatsRequestErrorCause::other(err)))?;

    let mut headers = HeaderMap::new();
    headers.insert("Nats-Trace-Dest", inbox);
    headers.insert("Nats-Trace-Only", "true");
    let sent = nats.client().publish_with_headers(tokens.join("."), headers, "".into()).await;
    sent.map_err(|err| to_error(NatsRequestErrorCause::other(err)))?;

    // Each server on the path reports its part.
    while let Ok(Some(message)) = timeout(TRACE_TIMEOUT, events.next()).await {
        let report: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
        // The operator's mappings may divert the subject on purpose.
        let is_end =
            |event: &Value| event["type"] == "js" && event["stream"] == name || event["type"] == "sm";
        if report["events"].as_array().is_some_and(|events| events.iter().any(is_end)) {
            return Ok(());
        }
    }
    Err(to_error("it does not reach the stream".into()))
}
