//! Takes and restores a snapshot with the bare JetStream API, as the reference with which backups are compared.

use std::io::{Read, Write};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_nats::jetstream::Context;
use async_nats::{Request, RequestErrorKind};
use forest_basics::wait::Poller;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::jetstream_fixture::api;
use crate::wait::WAIT_TIMEOUT;

/// The size of a restore chunk, which is the server's default for snapshot chunks.
const CHUNK_BYTES: u64 = 128 << 10;

/// Writes a snapshot of `stream` to `file`, and returns the request that restores it.
///
/// # Errors
/// Fails if the server reports a failure or the file cannot be written.
pub async fn take_plain_snapshot(js: &Context, stream: &str, mut file: impl Write) -> anyhow::Result<Value> {
    let client = js.client();
    let inbox = client.new_inbox();
    let mut chunks = client.subscribe(inbox.clone()).await?;
    let response = api(js, &format!("STREAM.SNAPSHOT.{stream}"), &json!({"deliver_subject": inbox})).await?;
    loop {
        let chunk = chunks.next().await.context("the connection closed")?;
        if chunk.payload.is_empty() {
            ensure!(chunk.status.is_none_or(|status| status.as_u16() == 204), "{:?}", chunk.description);
            return Ok(json!({"config": response["config"], "state": response["state"]}));
        }
        file.write_all(&chunk.payload)?;
        if let Some(reply) = chunk.reply {
            client.publish(reply, "".into()).await?;
        }
    }
}

/// Restores the snapshot in `file` with `request`, and returns the number of restored messages.
///
/// # Errors
/// Fails if the server reports a failure or the file cannot be read.
pub async fn restore_plain_snapshot(
    js: &Context,
    request: &Value,
    mut file: impl Read,
) -> anyhow::Result<u64> {
    let stream = request["config"]["name"].as_str().context("the request names no stream")?;
    let response = api(js, &format!("STREAM.RESTORE.{stream}"), request).await?;
    let subject = response["deliver_subject"].as_str().context("the response has no subject")?;
    let client = js.client();
    let poller = Poller::new(WAIT_TIMEOUT, Duration::from_millis(20));
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES.try_into()?);
        file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        let response = loop {
            let request = Request::new().payload(chunk.clone().into()).timeout(Some(WAIT_TIMEOUT));
            match client.send_request(subject.to_owned(), request).await {
                // In a cluster, the first chunk can precede the subscription.
                Err(err) if err.kind() == RequestErrorKind::NoResponders => poller.pause_or(err).await?,
                result => break result?,
            }
        };
        if !response.payload.is_empty() {
            let info: Value = serde_json::from_slice(&response.payload)?;
            return info["state"]["messages"].as_u64().with_context(|| format!("the restore failed: {info}"));
        }
    }
}
