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
    #[serde(flatten)]
    pub(super) headers: RelayedHeaders,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RelayedResponseHead {
    pub(super) status: u16,
    #[serde(flatten)]
    pub(super) headers: RelayedHeaders,
}

/// The headers of a request or a response. Their values are bytes, which JSON cannot hold.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RelayedHeaders {
    headers: Vec<(String, String)>,
    /// The positions of the values that are not UTF-8. Each of their characters stands for one byte.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    latin1_headers: Vec<usize>,
}

impl RelayedHeaders {
    pub(super) fn new(headers: &HeaderMap) -> Self {
        let mut relayed = Self::default();
        for (position, (name, value)) in headers.iter().enumerate() {
            let text = if let Ok(text) = str::from_utf8(value.as_bytes()) {
                text.to_owned()
            } else {
                relayed.latin1_headers.push(position);
                value.as_bytes().iter().copied().map(char::from).collect()
            };
            relayed.headers.push((name.to_string(), text));
        }
        relayed
    }

    /// Returns the headers without those of the connection.
    pub(super) fn to_header_map(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (position, (name, text)) in self.headers.iter().enumerate() {
            let bytes: Vec<u8> = if self.latin1_headers.contains(&position) {
                text.chars().filter_map(|character| u8::try_from(character).ok()).collect()
            } else {
                text.bytes().collect()
            };
            if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(&bytes))
                && !CONNECTION_HEADERS.contains(&name.as_str())
            {
                headers.append(name, value);
            }
        }
        headers
    }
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

#[cfg(test)]
mod tests {
    use forest_basics::testing::read_sample;

    use super::*;

    fn response_with(headers: &[(&'static str, &[u8])], body: &[u8]) -> Bytes {
        let parse = |(name, value): &(&'static str, &[u8])| {
            (HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap())
        };
        let headers = RelayedHeaders::new(&headers.iter().map(parse).collect());
        encode(&RelayedResponseHead { status: 200, headers }, body).into()
    }

    #[test]
    fn relayed_message_keeps_all_bytes_and_drops_the_headers_of_the_connection() {
        let values = ["Größe".as_bytes(), b"Gr\xf6\xdfe", b"plain"];
        let mut headers = values.map(|value| ("x-title", value)).to_vec();
        headers.insert(0, ("transfer-encoding", b"chunked"));

        let (head, body) = decode::<RelayedResponseHead>(&response_with(&headers, b"one\n\xfftwo")).unwrap();

        assert_eq!(&body[..], b"one\n\xfftwo");
        let kept = head.headers.to_header_map();
        assert_eq!(kept.values().map(HeaderValue::as_bytes).collect::<Vec<_>>(), values);
    }

    #[test]
    fn previous_release_can_read_headers_that_are_not_ascii() {
        #[derive(Deserialize)]
        struct PreviousHead {
            headers: Vec<(String, String)>,
        }
        let message = response_with(&[("a", "Größe".as_bytes()), ("b", b"Gr\xf6\xdfe")], b"");

        let (head, _) = decode::<PreviousHead>(&message).unwrap();

        assert_eq!(head.headers, [("a".into(), "Größe".into()), ("b".into(), "Größe".into())]);
    }

    #[test]
    fn sample_relayed_request_is_understood() {
        let message = Bytes::from(read_sample("0.1/wire/relayed-webhook.txt"));
        let (head, body) = decode::<RelayedRequestHead>(&message).unwrap();
        assert_eq!(head.target, "/shop");
        assert_eq!(head.headers.to_header_map()["content-type"], "text/plain");
        assert_eq!(&body[..], b"order\n");
    }
}
