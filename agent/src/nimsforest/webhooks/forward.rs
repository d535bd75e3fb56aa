//! The HTTP service on every node. It holds each request until the active node admits it, and then sends it there once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_nats::client::RequestErrorKind;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::CONNECTION;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::map_response_with_state;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use futures::StreamExt as _;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout, timeout_at};

use super::budget::{BodyBudget, BodyReservation};
use super::deliver::NIMSFOREST_TIMEOUT;
use super::message::{
    MAX_BODY_BYTES, OFFER_SUBJECT, REQUEST_SUBJECT_PREFIX, RelayedRequestHead, RelayedResponseHead, decode,
    decode_headers, encode, encode_headers,
};
use crate::application_ports::ApplicationPorts;
use crate::node::nimsforest::webhooks::{RunningWebhook, WebhookHandle};

/// Maximum time for which a request waits for an operational NimsForest. GitHub gives up after ten seconds.
const HOLD_TIMEOUT: Duration = Duration::from_secs(9);
/// Maximum time for receiving a body.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for the response to a request that has been sent.
const RESPONSE_TIMEOUT: Duration = NIMSFOREST_TIMEOUT.saturating_add(Duration::from_secs(1));
/// Maximum time from the first byte of a request to its response. It exceeds the sum of the timeouts above.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for connecting to the local server, and for the reply to an offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
const OFFER_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size in bytes of the bodies that a node has in memory.
const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// The agent's own response to a request. It is never a success.
type Refusal = (StatusCode, &'static str);

const UNAVAILABLE: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "no node accepts NimsForest's webhooks now; try again\n");
const OVERLOADED: Refusal = (StatusCode::SERVICE_UNAVAILABLE, "too much data is waiting; try again\n");
const TOO_LARGE: Refusal = (StatusCode::PAYLOAD_TOO_LARGE, "the body exceeds 768 KiB\n");
const INCOMPLETE: Refusal = (StatusCode::REQUEST_TIMEOUT, "the body is incomplete\n");
const NO_RESPONSE: Refusal =
    (StatusCode::GATEWAY_TIMEOUT, "the active node did not respond, but may have accepted the request\n");
const INVALID_RESPONSE: Refusal = (StatusCode::BAD_GATEWAY, "the active node's response is invalid\n");

/// The state that the request handlers of a node share.
struct WebhookForwarder {
    server: SocketAddr,
    handle: WebhookHandle,
    client: Mutex<CachedNatsClient>,
    budget: BodyBudget,
    /// Locked by the one held request that repeats its offer, so that the others cause no traffic.
    offer_turn: Mutex<()>,
    /// Wakes the held requests when an offer has been accepted.
    offer_accepted: Notify,
}

/// The active node's permission to send it one request.
struct Admission {
    nats: NatsClient,
    subject: String,
    /// Keeps this node's server from stopping before the response has arrived.
    _running: RunningWebhook,
}

/// Returns the HTTP service, which sends every request through this node's client port `server`.
pub(super) fn router(server: SocketAddr, handle: WebhookHandle, ports: ApplicationPorts) -> Router {
    let forwarder = WebhookForwarder {
        server,
        handle,
        client: Mutex::default(),
        budget: BodyBudget::new(MAX_BUFFERED_BYTES),
        offer_turn: Mutex::default(),
        offer_accepted: Notify::new(),
    };
    let service = Router::new().fallback(forward).with_state(Arc::new(forwarder));
    service.layer(map_response_with_state(ports, close_while_stopping))
}

/// Keeps a sender from reusing a connection that is about to be cut, which could cost it a request.
async fn close_while_stopping(State(ports): State<ApplicationPorts>, mut response: Response) -> Response {
    if ports.is_stopping() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Handles one request. The HTTP server drops this future if the sender closes its connection.
async fn forward(
    State(forwarder): State<Arc<WebhookForwarder>>,
    request: Request,
) -> Result<Response, Refusal> {
    let reservation = forwarder.budget.begin_upload();
    let message = tokio::select! {
        upload = timeout(UPLOAD_TIMEOUT, read_request(request, &reservation)) => upload.map_err(|_| INCOMPLETE)??,
        () = reservation.wait_until_cut() => return Err(OVERLOADED),
    };
    reservation.finish_upload();

    let hold = Poller::new(HOLD_TIMEOUT, OFFER_INTERVAL);
    let deadline = Instant::now() + HOLD_TIMEOUT;
    loop {
        let admission = forwarder.wait_for_admission(deadline).await.ok_or(UNAVAILABLE)?;
        if let Some(response) = send(admission, message.clone()).await? {
            return Ok(response);
        }
        hold.pause_or(UNAVAILABLE).await?;
    }
}

/// Receives `request`, and returns the message that carries it.
async fn read_request(request: Request, reservation: &BodyReservation<'_>) -> Result<Bytes, Refusal> {
    let (parts, body) = request.into_parts();
    let head = RelayedRequestHead {
        method: parts.method.to_string(),
        target: parts.uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned(),
        headers: encode_headers(&parts.headers),
    };
    let mut message = encode(&head, &[]);
    let head_bytes = message.len();

    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| INCOMPLETE)?;
        if message.len() - head_bytes + chunk.len() > MAX_BODY_BYTES {
            return Err(TOO_LARGE);
        }
        if !reservation.grow(chunk.len()) {
            return Err(OVERLOADED);
        }
        message.extend_from_slice(&chunk);
    }
    Ok(message.into())
}

impl WebhookForwarder {
    /// Waits until the active node admits a request. Returns `None` at `deadline`. An offer is not cancelled, because the
    /// active node would then wait for a request that never comes.
    async fn wait_for_admission(&self, deadline: Instant) -> Option<Admission> {
        loop {
            let other_accepted = self.offer_accepted.notified();
            if let Some(admission) = self.offer().await {
                return Some(admission);
            }
            if Instant::now() >= deadline {
                return None;
            }

            tokio::select! {
                () = other_accepted => {}
                turn = timeout_at(deadline, self.offer_turn.lock()) => {
                    let _turn = turn.ok()?;
                    let poller = Poller::with_deadline(deadline, OFFER_INTERVAL);
                    let admission = poller.until(|| async { self.offer().await.ok_or(()) }).await.ok()?;
                    self.offer_accepted.notify_waiters();
                    return Some(admission);
                }
            }
        }
    }

    /// Makes one offer, unless this node holds its requests.
    async fn offer(&self) -> Option<Admission> {
        let running = self.handle.admit()?;
        let nats = timeout(OFFER_TIMEOUT, self.connect()).await.ok()??;

        let offer = async_nats::Request::new().timeout(Some(OFFER_TIMEOUT));
        let reply = nats.client().send_request(OFFER_SUBJECT, offer).await.ok()?;
        let subject = String::from_utf8(reply.payload.into()).ok()?;
        if !subject.starts_with(REQUEST_SUBJECT_PREFIX) {
            return None;
        }
        Some(Admission { nats, subject, _running: running })
    }

    async fn connect(&self) -> Option<NatsClient> {
        let mut client = self.client.lock().await;
        // A new connection is quicker than the library's next attempt to restore the old one.
        if client.connected_despite_timeouts().is_none() {
            *client = CachedNatsClient::default();
        }
        client.get_or_connect(self.server, None, OFFER_TIMEOUT).await.ok()
    }
}

/// Sends `message` to the active node. Returns `None` only if it is certain that NimsForest has not received it.
async fn send(admission: Admission, message: Bytes) -> Result<Option<Response>, Refusal> {
    let request = async_nats::Request::new().payload(message).timeout(Some(RESPONSE_TIMEOUT));
    let reply = match admission.nats.client().send_request(admission.subject.clone(), request).await {
        Ok(reply) if reply.payload.is_empty() => return Ok(None),
        Ok(reply) => reply,
        Err(err) if err.kind() == RequestErrorKind::NoResponders => return Ok(None),
        Err(_) => return Err(NO_RESPONSE),
    };

    let (head, body) = decode::<RelayedResponseHead>(&reply.payload).ok_or(INVALID_RESPONSE)?;
    let status = StatusCode::from_u16(head.status).map_err(|_| INVALID_RESPONSE)?;
    Ok(Some((status, decode_headers(&head.headers), body).into_response()))
}
