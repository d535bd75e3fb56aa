//! A replicated stream of numbered messages, with which the demo and the live check show that no message is lost.

use std::ops::Range;

use async_nats::{HeaderMap, jetstream};

use crate::retry::retry;

const STREAM: &str = "DEMO";

/// Creates the stream with three replicas.
pub(crate) async fn create_stream(jetstream: &jetstream::Context) -> anyhow::Result<()> {
    let config = jetstream::stream::Config {
        name: STREAM.to_owned(),
        subjects: vec!["demo.>".to_owned()],
        num_replicas: 3,
        ..Default::default()
    };
    retry("the stream to be created", async || Ok(jetstream.get_or_create_stream(config.clone()).await?))
        .await?;
    Ok(())
}

/// Publishes one message per number and waits for each acknowledgement.
///
/// A publish fails while the stream elects a new leader, so it is retried. The number is the message ID, which lets
/// the server discard the duplicate if only the acknowledgement was lost.
pub(crate) async fn publish(jetstream: &jetstream::Context, numbers: Range<u64>) -> anyhow::Result<()> {
    for number in numbers {
        retry("an acknowledgement", async || {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", number.to_string());
            let subject = format!("demo.{number}");
            Ok(jetstream.publish_with_headers(subject, headers, "hello".into()).await?.await?)
        })
        .await?;
    }
    Ok(())
}

/// Returns the number of messages in the stream.
pub(crate) async fn count_messages(jetstream: &jetstream::Context) -> anyhow::Result<u64> {
    retry("the stream's state", async || Ok(jetstream.get_stream(STREAM).await?.cached_info().state.messages))
        .await
}
