//! What a stream holds of the numbered messages that a [`Publisher`](crate::client::Publisher) sent.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use async_nats::jetstream::{Context, consumer, stream};
use futures::StreamExt as _;
use tokio::time::sleep;

use crate::wait::PATIENCE;

/// Every number that the stream holds. A leader may just be replaced: what cannot be read is read again.
///
/// # Panics
/// If it cannot be read until patience ends.
pub async fn numbers(js: &Context, name: &str) -> HashSet<u64> {
    let begun = Instant::now();
    loop {
        match tokio::time::timeout(Duration::from_secs(20), read_all(js, name)).await {
            Ok(Ok(numbers)) => return numbers,
            failed if begun.elapsed() < PATIENCE => drop(failed),
            failed => panic!("{name} cannot be read: {failed:?}\n{:#?}", state_of(js, name).await),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// What the stream's leader says of it and of its consumers.
async fn state_of(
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
