//! The HTTP service on every node. It holds each request until the active node admits it, or until it has been stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{BodyDataStream, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::header::CONNECTION;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::map_response_with_state;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::WebhookService;
use super::budget::{BodyBudget, BodyReservation};
use super::intake::{StoreOutcome, WebhookIntake};
use super::message::{MAX_BODY_BYTES, RelayedHeaders, RelayedRequestHead, encode};
use super::relay::WebhookRelay;
use super::sources::WebhookSources;
use crate::node::nimsforest::webhooks::WebhookHandle;

/// Maximum time for which a request waits for an operational NimsForest, or to be stored. GitHub gives up after ten
/// seconds.
pub(super) const HOLD_TIMEOUT: Duration = Duration::from_secs(9);
/// Time after which a waiting request is stored. The rest of the hold allows for a change of servers or of a leader.
const STORE_AFTER: Duration = Duration::from_secs(3);
/// Time for which a request is offered between two attempts to store it.
const STORE_INTERVAL: Duration = Duration::from_millis(250);
/// Time that a request gets for being stored after a server error, even if that has come at the end of its hold.
const LATE_STORE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time for receiving a body.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time from the first byte of a request to its response. It exceeds the sum of the timeouts of its stages.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size in bytes of the bodies that a node has in memory.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// The header of a signature that NimsForest accepts for only five minutes. Stripe repeats a failed request itself.
const EXPIRING_SIGNATURE_HEADER: &str = "stripe-signature";

/// The agent's own response to a request.
type OwnResponse = (StatusCode, &'static str);

const STORED: OwnResponse = (StatusCode::ACCEPTED, "stored until NimsForest can check and process it\n");
const UNAVAILABLE: OwnResponse =
    (StatusCode::SERVICE_UNAVAILABLE, "no node accepts NimsForest's webhooks now; try again\n");
const OVERLOADED: OwnResponse = (StatusCode::SERVICE_UNAVAILABLE, "too much data is waiting; try again\n");
const TOO_LARGE: OwnResponse = (StatusCode::PAYLOAD_TOO_LARGE, "the body exceeds 768 KiB\n");
const INCOMPLETE: OwnResponse = (StatusCode::REQUEST_TIMEOUT, "the body is incomplete\n");
const UNCONFIRMED: OwnResponse =
    (StatusCode::GATEWAY_TIMEOUT, "the stream did not respond, but may have stored the request\n");

/// The state that the request handlers of a node share.
struct WebhookForwarder {
    relay: WebhookRelay,
    intake: WebhookIntake,
    sources: watch::Receiver<WebhookSources>,
    handle: WebhookHandle,
    budget: BodyBudget,
    /// Whether the last request was stored. The next one then does not wait for NimsForest.
    is_storing: AtomicBool,
}

/// Returns the HTTP service.
pub(super) fn router(
    relay: WebhookRelay,
    intake: WebhookIntake,
    sources: watch::Receiver<WebhookSources>,
    handle: WebhookHandle,
    owner: WebhookService,
) -> Router {
    let budget = BodyBudget::new(MAX_BUFFERED_BYTES);
    let forwarder =
        WebhookForwarder { relay, intake, sources, handle, budget, is_storing: AtomicBool::new(false) };
    let service = Router::new().fallback(forward).with_state(Arc::new(forwarder));
    service.layer(map_response_with_state(owner, close_unusable_connection))
}

/// Keeps a sender from reusing a connection that is about to be cut, or on which a body is outstanding. That could cost
/// it a request.
async fn close_unusable_connection(
    State(WebhookService { ports, settings, observed, .. }): State<WebhookService>,
    mut response: Response,
) -> Response {
    let is_ending = ports.is_stopping() || ports.is_draining(&settings, &observed.borrow());
    if is_ending || response.status() == StatusCode::PAYLOAD_TOO_LARGE {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Handles one request. The HTTP server drops this future if the sender closes its connection.
async fn forward(State(forwarder): State<Arc<WebhookForwarder>>, request: Request) -> Response {
    let source = forwarder.sources.borrow().find(request.method(), request.uri().path()).map(str::to_owned);
    let response = forwarder.respond(request, source.as_deref()).await.into_response();
    forwarder.handle.record_response(response.status(), source.as_deref());
    response
}

impl WebhookForwarder {
    async fn respond(&self, request: Request, source: Option<&str>) -> Result<Response, OwnResponse> {
        let can_wait = !request.headers().contains_key(EXPIRING_SIGNATURE_HEADER);

        let reservation = self.budget.begin_upload();
        let message = tokio::select! {
            upload = timeout(UPLOAD_TIMEOUT, read_request(request, &reservation)) => upload.map_err(|_| INCOMPLETE)??,
            () = reservation.wait_until_cut() => return Err(OVERLOADED),
        };
        reservation.finish_upload();

        let deadline = Instant::now() + HOLD_TIMEOUT;
        match source {
            Some(source) if can_wait && self.intake.is_enabled() => {
                self.send_or_store(source, &message, deadline).await
            }
            _ => self.relay.send(&message, deadline).await.ok_or(UNAVAILABLE),
        }
    }

    /// Offers `message` and tries to store it in turn. Each begins only once the other has failed. After a server
    /// error, NimsForest may have it already, but a sender that never retries would otherwise lose it.
    async fn send_or_store(
        &self,
        source: &str,
        message: &Bytes,
        deadline: Instant,
    ) -> Result<Response, OwnResponse> {
        let is_storing = self.is_storing.load(Ordering::Relaxed);
        let mut store_at = Instant::now() + if is_storing { STORE_INTERVAL } else { STORE_AFTER };
        while store_at < deadline {
            if let Some(response) = self.relay.send(message, store_at).await {
                self.is_storing.store(false, Ordering::Relaxed);
                let deadline = deadline.max(Instant::now() + LATE_STORE_TIMEOUT);
                if response.status().is_server_error()
                    && self.intake.store(source, message, deadline).await == StoreOutcome::Stored
                {
                    return Ok(STORED.into_response());
                }
                return Ok(response);
            }

            match self.intake.store(source, message, deadline).await {
                StoreOutcome::Stored => {
                    self.is_storing.store(true, Ordering::Relaxed);
                    return Ok(STORED.into_response());
                }
                StoreOutcome::Unconfirmed => return Err(UNCONFIRMED),
                StoreOutcome::QuotaReached => {
                    return self.relay.send(message, deadline).await.ok_or(OVERLOADED);
                }
                StoreOutcome::Unavailable => store_at = Instant::now() + STORE_INTERVAL,
            }
        }
        Err(UNAVAILABLE)
    }
}

/// Receives `request`, and returns the message that carries it.
async fn read_request(request: Request, reservation: &BodyReservation<'_>) -> Result<Bytes, OwnResponse> {
    let (parts, body) = request.into_parts();
    if body.size_hint().lower() > MAX_BODY_BYTES as u64 {
        return Err(refuse_large_body(body.into_data_stream()));
    }

    let head = RelayedRequestHead {
        method: parts.method.to_string(),
        target: parts.uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned(),
        headers: RelayedHeaders::new(&parts.headers),
    };
    let mut message = encode(&head, &[]);
    let head_bytes = message.len();

    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| INCOMPLETE)?;
        if message.len() - head_bytes + chunk.len() > MAX_BODY_BYTES {
            return Err(refuse_large_body(chunks));
        }
        if !reservation.grow(chunk.len()) {
            return Err(OVERLOADED);
        }
        message.extend_from_slice(&chunk);
    }
    Ok(message.into())
}

/// Returns the response to a body that is too large, and discards its `rest` meanwhile. A sender that reads only after it
/// has written everything would otherwise see a broken connection, and try again.
fn refuse_large_body(mut rest: BodyDataStream) -> OwnResponse {
    tokio::spawn(timeout(UPLOAD_TIMEOUT, async move { while let Some(Ok(_)) = rest.next().await {} }));
    TOO_LARGE
}
