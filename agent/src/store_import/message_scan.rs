//! Reads the headers and sizes of a stream's messages, which the stream's state does not report.
//!
//! A scan consumes the messages of a work queue, so it is only for a disposable copy whose snapshot has been taken.

use std::time::Duration;

use async_nats::{HeaderValue, Message};
use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::backup::data::sources::{MessageScan, SOURCE_HEADER};
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsRequestErrorCause, NatsServerRequestError};

/// Maximum number of unacknowledged messages. It is far below the number that the client buffers before it drops any.
const MAX_ACK_PENDING: u64 = 10_000;
const MESSAGES_PER_ACK: u64 = 1_000;
/// Time without a message after which the scan asks whether any are left. They may have expired.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// An hour in nanoseconds, which prevents redeliveries.
const ACK_WAIT_NANOS: u64 = 3_600_000_000_000;
const SIZE_HEADER: &str = "Nats-Msg-Size";

/// Reads the headers of all messages of the stream `name`, whose configuration is `stream_config`. Its
/// `max_consumers` is removed first if `consumer_count` has reached it.
///
/// # Errors
/// Fails if the server refuses a request or stops delivering messages.
pub async fn scan_messages(
    nats: &NatsClient,
    name: &str,
    stream_config: &Value,
    consumer_count: u64,
) -> Result<MessageScan, NatsServerRequestError> {
    if stream_config["max_consumers"].as_u64().is_some_and(|limit| limit > 0 && consumer_count >= limit) {
        // nats-server 2.12 counts the scan's consumer towards this limit. Versions 2.12.0 to 2.12.4 refuse to change
        // the limit, so it is lifted only when necessary.
        let mut unlimited = stream_config.clone();
        unlimited["max_consumers"] = json!(-1);
        nats.jetstream_request(&format!("STREAM.UPDATE.{name}"), &unlimited).await?;
    }
    let stream_limit =
        stream_config["consumer_limits"]["max_ack_pending"].as_u64().filter(|limit| *limit > 0);
    let window = stream_limit.unwrap_or(u64::MAX).min(MAX_ACK_PENDING);
    let subject = format!("CONSUMER.CREATE.{name}");
    let client = nats.client();
    let inbox = client.new_inbox();
    let mut messages =
        client.subscribe(inbox.clone()).await.map_err(|err| nats.request_error(&subject, err.to_string()))?;
    // A direct consumer is exempt from the rule that a work queue's consumers must not overlap.
    let config = json!({
        "deliver_subject": inbox, "direct": true, "headers_only": true, "mem_storage": true,
        "ack_policy": "all", "ack_wait": ACK_WAIT_NANOS, "max_ack_pending": window,
    });
    let consumer = nats.jetstream_request(&subject, &json!({"stream_name": name, "config": config})).await?;
    let info_subject = format!("CONSUMER.INFO.{name}.{}", consumer["name"].as_str().unwrap_or_default());
    let mut scan = MessageScan::default();
    let mut count = 0_u64;
    let mut last_progress = Instant::now();
    loop {
        let Ok(message) = timeout(IDLE_CHECK_INTERVAL, messages.next()).await else {
            let info = nats.jetstream_request(&info_subject, &Value::Null).await?;
            if info["num_pending"] == 0 && info["delivered"]["consumer_seq"] == count {
                return Ok(scan);
            }
            if last_progress.elapsed() > STALL_TIMEOUT {
                return Err(nats.request_error(&subject, NatsRequestErrorCause::TimedOut(STALL_TIMEOUT)));
            }
            continue;
        };
        let message = message.ok_or_else(|| nats.request_error(&subject, "the connection closed"))?;
        let Some(reply) = message.reply.clone() else { continue };
        let Some((stream_seq, pending)) = parse_ack_subject(reply.as_str()) else { continue };
        let header = message.headers.as_ref().and_then(|headers| headers.get(SOURCE_HEADER));
        scan.record(stream_seq, stored_size(&message).unwrap_or_default(), header.map(HeaderValue::as_str));
        if pending == 0 {
            return Ok(scan);
        }
        count += 1;
        last_progress = Instant::now();
        if count.is_multiple_of(MESSAGES_PER_ACK.min(window)) {
            let result = client.publish(reply, Bytes::new()).await;
            result.map_err(|err| nats.request_error(&subject, err.to_string()))?;
        }
    }
}

/// Returns the stored size of a message that was delivered without its payload, in bytes.
fn stored_size(message: &Message) -> Option<u64> {
    let headers = message.headers.as_ref()?;
    let payload_size = headers.get_last(SIZE_HEADER)?.as_str();
    let subjects = message.subject.len() + message.reply.as_ref().map_or(0, |reply| reply.len());
    let added_line = SIZE_HEADER.len() + ": \r\n".len() + payload_size.len();
    let stored_headers =
        if headers.len() == 1 { 0 } else { message.length.saturating_sub(subjects + added_line) };
    Some(payload_size.parse::<u64>().ok()? + stored_headers as u64)
}

/// Returns the stream sequence and the number of pending messages from a delivery's reply subject, which has
/// [two formats](https://github.com/nats-io/nats-architecture-and-design/blob/main/adr/ADR-15.md).
fn parse_ack_subject(subject: &str) -> Option<(u64, u64)> {
    let tokens: Vec<&str> = subject.split('.').collect();
    let offset = if tokens.len() == 9 { 5 } else { 7 };
    Some((tokens.get(offset)?.parse().ok()?, tokens.get(offset + 3)?.parse().ok()?))
}
