//! Carries one HTTP request and its response in a NATS request and its reply. Each message is a line of JSON followed by
//! the unchanged body, so signatures stay valid.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use async_nats::client::RequestErrorKind;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use forest_basics::http;
use forest_basics::wait::Poller;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::monitor::dial_address;
use futures::StreamExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};

/// The subject of the requests. It has no queue group, because the subscription of a dead node lingers for a minute.
const SUBJECT: &str = "_FOREST_AGENT.webhook";
/// Maximum size of a body in bytes. NimsForest encodes it in base64 and must fit it into a message of 1 MiB.
const MAX_BODY_BYTES: usize = 768 << 10;
/// Maximum number of requests in progress on a node, which bounds the memory for their bodies.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Timeout for the active node's response. The HTTP server closes a connection after five seconds without one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Headers that describe one connection and are not passed on (RFC 9110, section 7.6.1).
const CONNECTION_HEADERS: [&str; 7] =
    ["connection", "content-length", "expect", "keep-alive", "te", "transfer-encoding", "upgrade"];

#[derive(Debug, Serialize, Deserialize)]
struct RelayedRequestHead {
    method: String,
    /// The path and the query.
    target: String,
    headers: Vec<(String, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RelayedResponseHead {
    status: u16,
    headers: Vec<(String, String)>,
}

fn encode(head: &impl Serialize, body: &[u8]) -> Bytes {
    // Strings and numbers always serialize, and compact JSON has no line feed.
    let mut message = serde_json::to_vec(head).unwrap_or_default();
    message.push(b'\n');
    message.extend_from_slice(body);
    message.into()
}

fn decode<T: DeserializeOwned>(message: &Bytes) -> Option<(T, Bytes)> {
    let end = memchr::memchr(b'\n', message)?;
    Some((serde_json::from_slice(&message[..end]).ok()?, message.slice(end + 1..)))
}

fn encode_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let encode = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((name.to_string(), value.to_str().ok()?.to_owned()))
    };
    headers.iter().filter_map(encode).collect()
}

fn decode_headers(headers: &[(String, String)]) -> HeaderMap {
    let decode = |(name, value): &(String, String)| {
        Some((name.parse::<HeaderName>().ok()?, value.parse::<HeaderValue>().ok()?))
    };
    headers
        .iter()
        .filter_map(decode)
        .filter(|(name, _)| !CONNECTION_HEADERS.contains(&name.as_str()))
        .collect()
}

/// What the request handlers on a standby node share.
struct WebhookForwardingState {
    server: SocketAddr,
    client: Mutex<CachedNatsClient>,
    permits: Semaphore,
}

/// Returns the HTTP service of a standby node, which sends every request through the standby server at `server`.
pub(super) fn router(server: SocketAddr) -> Router {
    let permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
    let state = Arc::new(WebhookForwardingState { server, client: Mutex::default(), permits });
    Router::new().fallback(forward).with_state(state)
}

async fn forward(
    State(state): State<Arc<WebhookForwardingState>>,
    request: Request,
) -> Result<Response, (StatusCode, &'static str)> {
    const UNAVAILABLE: (StatusCode, &str) =
        (StatusCode::SERVICE_UNAVAILABLE, "no node accepts NimsForest's webhooks now; try again\n");
    const INVALID: (StatusCode, &str) = (StatusCode::BAD_GATEWAY, "the active node's response is invalid\n");

    let _permit = state.permits.acquire().await.map_err(|_| UNAVAILABLE)?;
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, MAX_BODY_BYTES).await;
    let body =
        body.map_err(|_| (StatusCode::PAYLOAD_TOO_LARGE, "the body is incomplete or exceeds 768 KiB\n"))?;
    let head = RelayedRequestHead {
        method: parts.method.to_string(),
        target: parts.uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned(),
        headers: encode_headers(&parts.headers),
    };

    let nats = state.client.lock().await.get_or_connect(state.server, None, CONNECT_TIMEOUT).await;
    let nats = nats.map_err(|_| UNAVAILABLE)?;
    let request = async_nats::Request::new().payload(encode(&head, &body)).timeout(Some(RESPONSE_TIMEOUT));
    let reply = nats.client().send_request(SUBJECT, request).await.map_err(|err| match err.kind() {
        RequestErrorKind::TimedOut => {
            (StatusCode::GATEWAY_TIMEOUT, "the active node did not respond; try again\n")
        }
        _ => UNAVAILABLE,
    })?;

    let (head, body) = decode::<RelayedResponseHead>(&reply.payload).ok_or(INVALID)?;
    let status = StatusCode::from_u16(head.status).map_err(|_| INVALID)?;
    Ok((status, decode_headers(&head.headers), body).into_response())
}

/// Receives requests through NimsForest's server at `server` and sends them to its webhook port at `webhooks`.
pub(super) async fn deliver(server: SocketAddr, webhooks: SocketAddr) -> Infallible {
    let poller = Poller::without_timeout(CONNECT_TIMEOUT);
    loop {
        if let Err(err) = serve_requests(server, dial_address(webhooks)).await {
            tracing::debug!(%err, "failed to subscribe to the webhooks of other nodes; retrying");
        }
        poller.pause().await;
    }
}

async fn serve_requests(server: SocketAddr, webhooks: SocketAddr) -> anyhow::Result<()> {
    let http = &http::plain_client(RESPONSE_TIMEOUT)?;
    let nats = &NatsClient::connect(server, CONNECT_TIMEOUT).await?;
    let requests = nats.client().subscribe(SUBJECT).await?;
    let serve = |request: async_nats::Message| async move {
        let Some(reply) = request.reply else { return };
        let response = call_nimsforest(http, webhooks, &request.payload).await.unwrap_or_else(|err| {
            tracing::debug!(%err, "failed to deliver a webhook to NimsForest");
            let head = RelayedResponseHead { status: StatusCode::BAD_GATEWAY.as_u16(), headers: Vec::new() };
            encode(&head, b"NimsForest did not respond; try again\n")
        });
        // Without the reply, the sender gets a timeout and tries again.
        let _ = nats.client().publish(reply, response).await;
    };
    requests.for_each_concurrent(MAX_CONCURRENT_REQUESTS, serve).await;
    Ok(())
}

async fn call_nimsforest(
    http: &reqwest::Client,
    webhooks: SocketAddr,
    message: &Bytes,
) -> anyhow::Result<Bytes> {
    let (head, body) = decode::<RelayedRequestHead>(message).context("the request is invalid")?;
    let request = http.request(head.method.parse::<Method>()?, webhook_url(webhooks, &head.target)?);
    // The path of a webhook can be its only secret.
    let response = request.headers(decode_headers(&head.headers)).body(body).send().await;
    let response = response.map_err(reqwest::Error::without_url)?;
    let head = RelayedResponseHead {
        status: response.status().as_u16(),
        headers: encode_headers(response.headers()),
    };
    let body = http::read_body(response, MAX_BODY_BYTES).await.ok().context("the response is incomplete")?;
    Ok(encode(&head, &body))
}

/// Returns the URL of `target` on NimsForest's webhook port. Any NATS client can send a request, so the target must not
/// be able to name another host.
fn webhook_url(webhooks: SocketAddr, target: &str) -> anyhow::Result<String> {
    anyhow::ensure!(target.starts_with('/'), "the request target is not a path");
    Ok(format!("http://{webhooks}{target}"))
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
        let (head, body) = decode::<RelayedResponseHead>(&message).unwrap();
        assert_eq!(&body[..], b"one\n\xfftwo");
        let kept = encode_headers(&decode_headers(&head.headers));
        assert_eq!(kept, [("x-signature-256".to_owned(), "ab".to_owned())]);
    }

    #[test]
    fn request_target_cannot_name_another_host() {
        let webhooks = "127.0.0.1:8081".parse().unwrap();
        assert_eq!(webhook_url(webhooks, "/shop?a=1").unwrap(), "http://127.0.0.1:8081/shop?a=1");
        assert!(webhook_url(webhooks, "@canary.invalid/").is_err());
    }

    #[test]
    fn sample_relayed_request_is_understood() {
        let message = Bytes::from(read_sample("0.1/wire/relayed-webhook.txt"));
        let (head, body) = decode::<RelayedRequestHead>(&message).unwrap();
        assert_eq!(head.target, "/shop");
        assert_eq!(&body[..], b"order\n");
    }
}
