//! Asks the meta leader which streams and consumers exist.
//!
//! `STREAM.LIST` and `CONSUMER.LIST` are not used: while a node is dead, each takes four seconds and adds only the names
//! under `missing`, which `STREAM.NAMES` and `CONSUMER.NAMES` return at once (measured with 2.12.8 and 2.15.1).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use forest_core::streams::{AssignedStreams, StreamServerResponses};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use futures::future::join_all;
use tokio::time::timeout;

use super::timeouts::PHASE_TIMEOUT;
use super::timeouts::timed_out;

/// Number of `CONSUMER.NAMES` requests that are in flight at once.
pub(super) const MAX_CONCURRENT_LISTINGS: usize = 32;

pub(super) fn without_consumers(streams: Vec<String>) -> AssignedStreams {
    AssignedStreams::Listed(streams.into_iter().map(|name| (name, Vec::new())).collect())
}

/// Lists the consumers of all streams, because even a running server omits a consumer that it failed to load. An error
/// or a timeout keeps all stream names and the consumer names that have arrived.
pub(super) async fn list_consumers(
    nats: &NatsClient,
    mut streams: Vec<String>,
    responses: &StreamServerResponses,
) -> AssignedStreams {
    responses.sort_doubtful_first(&mut streams);
    let mut consumers: BTreeMap<String, Vec<String>> =
        streams.iter().map(|name| (name.clone(), Vec::new())).collect();

    let started_at = Instant::now();
    let mut error = None;
    let mut not_found = BTreeSet::new();
    for batch in streams.chunks(MAX_CONCURRENT_LISTINGS) {
        let remaining = PHASE_TIMEOUT.saturating_sub(started_at.elapsed());
        if remaining.is_zero() {
            error = Some(timed_out());
            break;
        }

        let listings: Vec<_> =
            batch.iter().map(|stream| timeout(remaining, consumer_names(nats, stream))).collect();
        for (stream, result) in batch.iter().zip(join_all(listings).await) {
            match result.unwrap_or_else(|_| Err(timed_out())) {
                Ok(Some(names)) => {
                    consumers.insert(stream.clone(), names);
                }
                Ok(None) => {
                    not_found.insert(stream);
                }
                Err(err) => error = Some(err),
            }
        }
    }

    // The meta leader also denies knowing a stream that a server has failed to load, but keeps listing its name.
    if !not_found.is_empty() {
        let remaining = PHASE_TIMEOUT.saturating_sub(started_at.elapsed());
        match timeout(remaining, nats.stream_names()).await.unwrap_or_else(|_| Err(timed_out())) {
            Ok(listed) => consumers.retain(|name, _| !not_found.contains(name) || listed.contains(name)),
            Err(err) => error = Some(err),
        }
    }

    match error {
        Some(err) => AssignedStreams::PartlyListed(consumers, err.cause.to_string()),
        None => AssignedStreams::Listed(consumers),
    }
}

/// Returns the names of a stream's consumers, or `None` if the stream has just been deleted or has failed to load.
async fn consumer_names(nats: &NatsClient, stream: &str) -> NatsResult<Option<Vec<String>>> {
    let (nats, name) = nats.resolve(stream).await?;
    match nats.fetch_all_pages(&format!("CONSUMER.NAMES.{name}")).await {
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Ok(None),
        result => result.map(Some),
    }
}
