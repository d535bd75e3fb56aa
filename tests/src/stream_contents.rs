//! Reads back the numbered messages that a [`crate::client::BackgroundPublisher`] sent to a stream.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::{Context, consumer, stream};
use forest_basics::wait::Poller;
use futures::StreamExt as _;

use crate::wait::WAIT_TIMEOUT;

/// Returns the numbers of all numbered test messages in the stream. Retries failed reads, because a leader election may
/// be in progress.
///
/// # Panics
/// Panics if the stream cannot be read before the timeout.
pub async fn stored_numbers(js: &Context, name: &str) -> HashSet<u64> {
    let poller = Poller::new(WAIT_TIMEOUT, Duration::from_millis(200));
    loop {
        let failure = match tokio::time::timeout(Duration::from_secs(20), read_all(js, name)).await {
            Ok(Ok(numbers)) => return numbers,
            result => format!("{result:?}"),
        };
        assert!(
            poller.pause().await,
            "failed to read stream {name}: {failure}\n{:#?}",
            stream_diagnostics(js, name).await
        );
    }
}

/// Returns the info of the stream and its consumers, for a test's failure message.
async fn stream_diagnostics(
    js: &Context,
    name: &str,
) -> Result<(stream::Info, Vec<consumer::Info>), async_nats::Error> {
    let stream = js.get_stream(name).await?;
    let consumers = stream.consumers().filter_map(|info| async { info.ok() }).collect().await;
    Ok((stream.cached_info().clone(), consumers))
}

async fn read_all(js: &Context, name: &str) -> Result<HashSet<u64>, async_nats::Error> {
    let stream = js.get_stream(name).await?;
    let count = usize::try_from(stream.cached_info().state.messages)?;
    let consumer = stream.create_consumer(consumer::pull::OrderedConfig::default()).await?;
    let mut messages = consumer.messages().await?.take(count);
    let mut numbers = HashSet::new();
    while let Some(message) = messages.next().await {
        numbers.insert(std::str::from_utf8(&message?.payload)?.parse()?);
    }
    Ok(numbers)
}
