//! The stream of the events that have left the queue, and of the [ledger](EventLedger). No event waits for it.
//!
//! ```text
//!   _FOREST_AGENT.history.finished.SUBJECT
//!   _FOREST_AGENT.history.ignored.SUBJECT
//!   _FOREST_AGENT.ledger                      only the last one is kept
//! ```

use std::time::Duration;

use anyhow::Context as _;
use async_nats::HeaderMap;
use forest_basics::wait::Poller;
use forest_core::output::EventState;
use forest_core::streams::{HISTORY_STREAM, MIN_NODES_FOR_FAILOVER};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use serde_json::{Value, json};

use super::QUEUED_PREFIX;
use super::store::{EventStore, StoredEvent};
use crate::nimsforest::streams::{self, RIVER};
use crate::node::nimsforest::event_life::Ending;
use crate::node::nimsforest::ledger::EventLedger;
use crate::node::nimsforest::queue::EventQueueHandle;

const HISTORY_PREFIX: &str = "_FOREST_AGENT.history.";
const LEDGER_SUBJECT: &str = "_FOREST_AGENT.ledger";
/// The limits at which the oldest events are dropped.
const MAX_AGE: Duration = Duration::from_hours(24);
const MAX_BYTES: u64 = 64 << 20;
/// Minimum time between two writes of the ledger.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(in crate::nimsforest) fn store(nats: &NatsClient) -> EventStore<'_> {
    EventStore { nats, stream: HISTORY_STREAM }
}

/// Returns the filter of the events in `state`.
pub(in crate::nimsforest) fn filter(state: EventState) -> String {
    format!("{HISTORY_PREFIX}{state}.>")
}

/// Returns the state and the original subject in the `subject` of an event in the history.
pub(in crate::nimsforest) fn split_subject(subject: &str) -> Option<(EventState, &str)> {
    let (state, original) = subject.strip_prefix(HISTORY_PREFIX)?.split_once('.')?;
    Some((state.parse().ok()?, original))
}

fn stream_config(replicas: usize) -> Value {
    json!({
        "name": HISTORY_STREAM, "description": "NimsForest's finished and ignored events",
        "subjects": [format!("{HISTORY_PREFIX}>"), LEDGER_SUBJECT], "retention": "limits", "storage": "file",
        "discard": "old", "max_age": MAX_AGE.as_secs() * 1_000_000_000, "max_bytes": MAX_BYTES,
        "allow_rollup_hdrs": true, "allow_direct": false, "num_replicas": replicas,
    })
}

/// Creates the stream with as many replicas as `RIVER` has, unless it exists.
pub(super) async fn ensure_stream(nats: &NatsClient) -> NatsResult<()> {
    if hedge_request(|| streams::fetch_stream(nats, HISTORY_STREAM)).await?.is_some() {
        return Ok(());
    }
    let river = streams::fetch_stream(nats, RIVER).await?;
    let replicas = river.map_or(1, |river| river.replicas.min(MIN_NODES_FOR_FAILOVER));
    streams::request(nats, &format!("STREAM.CREATE.{HISTORY_STREAM}"), &stream_config(replicas))
        .await
        .map(drop)
}

/// Adds a finished or ignored `event`, without waiting for an acknowledgement.
pub(super) async fn record(nats: &NatsClient, event: &StoredEvent, ending: &Ending) {
    let state = if *ending == Ending::Ignored { EventState::Ignored } else { EventState::Finished };
    let subject = event.subject.replacen(QUEUED_PREFIX, &format!("{HISTORY_PREFIX}{state}."), 1);
    let headers = EventStore::river(nats).copy_headers(event, &event.notes(None));
    if let Err(err) = nats.client().publish_with_headers(subject, headers, event.data.clone()).await {
        tracing::debug!(%err, "failed to keep a finished event");
    }
}

/// Deletes the events, and keeps the ledger.
pub(super) async fn clear(nats: &NatsClient) -> NatsResult<()> {
    let body = json!({"filter": format!("{HISTORY_PREFIX}>")});
    streams::request(nats, &format!("STREAM.PURGE.{HISTORY_STREAM}"), &body).await.map(drop)
}

/// Returns the stored ledger, if there is one that can be parsed.
pub(in crate::nimsforest) async fn read_ledger(nats: &NatsClient) -> NatsResult<Option<EventLedger>> {
    let message = store(nats).read_last(LEDGER_SUBJECT).await?;
    Ok(message.and_then(|message| serde_json::from_slice(&message.data).ok()))
}

/// Lets `queue` continue the stored ledger, once that can be read.
pub(super) async fn load_ledger(nats: &NatsClient, queue: &EventQueueHandle) {
    let load = || async {
        ensure_stream(nats).await?;
        read_ledger(nats).await
    };
    match Poller::without_timeout(RETRY_INTERVAL).until(load).await {
        Ok(Some(ledger)) => queue.adopt(ledger),
        _ => queue.record_stored(0),
    }
}

/// Stores each change of the ledger.
pub(super) async fn keep_ledger_stored(nats: &NatsClient, queue: &EventQueueHandle) -> ! {
    loop {
        let ledger = queue.next_unstored().await;
        let mut delay = WRITE_INTERVAL;
        match write_ledger(nats, &ledger).await {
            Ok(()) => queue.record_stored(ledger.revision),
            Err(err) => {
                tracing::debug!("failed to store the ledger of the events; retrying: {err:#}");
                // The stream may have been deleted. If this fails too, the next write says so.
                let _ = ensure_stream(nats).await;
                delay = RETRY_INTERVAL;
            }
        }
        Poller::without_timeout(delay).pause().await;
    }
}

async fn write_ledger(nats: &NatsClient, ledger: &EventLedger) -> anyhow::Result<()> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Rollup", "sub");
    let payload = serde_json::to_vec(ledger).context("failed to encode the ledger")?;
    Ok(store(nats).add(LEDGER_SUBJECT, headers, payload.into()).await?)
}
