//! The NATS messages that carry a webhook.
//!
//! ```text
//!   accepting node                               active node
//!   offer, on OFFER_SUBJECT ───────────────────► admits it, or replies with an empty message
//!                           ◄─────────────────── the subject for this one request
//!   the request, on that subject ──────────────► calls NimsForest
//!                           ◄─────────────────── the response, or an empty message if it could not connect
//! ```
//!
//! An offer carries nothing, so it can be repeated whatever has become of it. The active node does not stop while it awaits
//! a request that it has admitted. A request is therefore never in flight towards a server that is stopping, where its
//! sender could not tell whether it has arrived.
//!
//! A request or a response is a line of JSON followed by the unchanged body, so signatures stay valid.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The subject of the offers. It has no queue group, because the subscription of a dead node lingers for a minute.
pub(super) const OFFER_SUBJECT: &str = "_FOREST_AGENT.webhook.offer";
/// The start of the subject of each request.
pub(super) const REQUEST_SUBJECT_PREFIX: &str = "_FOREST_AGENT.webhook.request.";
/// Maximum size of a body in bytes. NimsForest encodes it in base64 and must fit it into a message of 1 MiB.
pub(super) const MAX_BODY_BYTES: usize = 768 << 10;
/// Headers that describe one connection and are not passed on (RFC 9110, section 7.6.1).
const CONNECTION_HEADERS: [&str; 7] =
    ["connection", "content-length", "expect", "keep-alive", "te", "transfer-encoding", "upgrade"];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RelayedRequestHead {
    pub(super) method: String,
    /// The path and the query.
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RelayedResponseHead {
    pub(super) status: u16,
    pub(super) headers: Vec<(String, String)>,
}

pub(super) fn encode(head: &impl Serialize, body: &[u8]) -> Vec<u8> {
    // Strings and numbers always serialize, and compact JSON has no line feed.
    let mut message = serde_json::to_vec(head).unwrap_or_default();
    message.push(b'\n');
    message.extend_from_slice(body);
    message
}

pub(super) fn decode<T: DeserializeOwned>(message: &Bytes) -> Option<(T, Bytes)> {
    let end = memchr::memchr(b'\n', message)?;
    Some((serde_json::from_slice(&message[..end]).ok()?, message.slice(end + 1..)))
}

pub(super) fn encode_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let encode = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((name.to_string(), value.to_str().ok()?.to_owned()))
    };
    headers.iter().filter_map(encode).collect()
}

pub(super) fn decode_headers(headers: &[(String, String)]) -> HeaderMap {
    let decode = |(name, value): &(String, String)| {
        Some((name.parse::<HeaderName>().ok()?, value.parse::<HeaderValue>().ok()?))
    };
    headers
        .iter()
        .filter_map(decode)
        .filter(|(name, _)| !CONNECTION_HEADERS.contains(&name.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::read_sample;

    use super::*;

    #[test]
    fn relayed_message_keeps_its_body_and_drops_the_headers_of_the_connection() {
        let headers = [("x-signature-256", "ab"), ("transfer-encoding", "chunked")];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let message = encode(&RelayedResponseHead { status: 200, headers }, b"one\n\xfftwo");
        let (head, body) = decode::<RelayedResponseHead>(&message.into()).unwrap();
        assert_eq!(&body[..], b"one\n\xfftwo");
        let kept = encode_headers(&decode_headers(&head.headers));
        assert_eq!(kept, [("x-signature-256".to_owned(), "ab".to_owned())]);
    }

    #[test]
    fn sample_relayed_request_is_understood() {
        let message = Bytes::from(read_sample("0.1/wire/relayed-webhook.txt"));
        let (head, body) = decode::<RelayedRequestHead>(&message).unwrap();
        assert_eq!(head.target, "/shop");
        assert_eq!(&body[..], b"order\n");
    }
}
