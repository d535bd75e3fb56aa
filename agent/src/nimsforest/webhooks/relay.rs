//! The accepting node's side of the [exchange](super::message): it waits until the active node admits a request, and
//! then sends it there once.

use std::net::SocketAddr;
use std::time::Duration;

use async_nats::client::RequestErrorKind;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout, timeout_at};

use super::deliver::NIMSFOREST_TIMEOUT;
use super::message::{OFFER_SUBJECT, REQUEST_SUBJECT_PREFIX, RelayedResponseHead, decode};
use crate::node::nimsforest::webhooks::{RunningWebhook, WebhookHandle};

/// Maximum wait for the response to a request that has been sent.
const RESPONSE_TIMEOUT: Duration = NIMSFOREST_TIMEOUT.saturating_add(Duration::from_secs(1));
/// Timeout for connecting to the local server, and for the reply to an offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
const OFFER_INTERVAL: Duration = Duration::from_millis(20);

const NO_RESPONSE: (StatusCode, &str) =
    (StatusCode::GATEWAY_TIMEOUT, "the active node did not respond, but may have accepted the request\n");
const INVALID_RESPONSE: (StatusCode, &str) =
    (StatusCode::BAD_GATEWAY, "the active node's response is invalid\n");

/// Sends requests to the active node through a server of this node.
pub(super) struct WebhookRelay {
    server: SocketAddr,
    handle: WebhookHandle,
    client: Mutex<CachedNatsClient>,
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

impl WebhookRelay {
    /// Returns a relay that uses the client port `server`.
    pub(super) fn new(server: SocketAddr, handle: WebhookHandle) -> Self {
        Self {
            server,
            handle,
            client: Mutex::default(),
            offer_turn: Mutex::default(),
            offer_accepted: Notify::new(),
        }
    }

    /// Offers `message` until `deadline`, and at least once. Returns `None` only if it is certain that NimsForest has not
    /// received it.
    pub(super) async fn send(&self, message: &Bytes, deadline: Instant) -> Option<Response> {
        let poller = Poller::with_deadline(deadline, OFFER_INTERVAL);
        loop {
            let admission = self.wait_for_admission(deadline).await?;
            let response = admission.send(message.clone()).await;
            if response.is_some() || !poller.pause().await {
                return response;
            }
        }
    }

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
        let connecting = async { connect(&mut *self.client.lock().await, self.server).await };
        let nats = timeout(OFFER_TIMEOUT, connecting).await.ok()??;

        let offer = async_nats::Request::new().timeout(Some(OFFER_TIMEOUT));
        let reply = nats.client().send_request(OFFER_SUBJECT, offer).await.ok()?;
        let subject = String::from_utf8(reply.payload.into()).ok()?;
        if !subject.starts_with(REQUEST_SUBJECT_PREFIX) {
            return None;
        }
        Some(Admission { nats, subject, _running: running })
    }
}

/// Returns a connection to `server`, or `None` if it is down.
pub(super) async fn connect(client: &mut CachedNatsClient, server: SocketAddr) -> Option<NatsClient> {
    // A new connection is quicker than the library's next attempt to restore the old one.
    if client.connected_despite_timeouts().is_none() {
        *client = CachedNatsClient::default();
    }
    client.get_or_connect(server, None, OFFER_TIMEOUT).await.ok()
}

impl Admission {
    /// Sends `message` to the active node. Returns `None` only if it is certain that NimsForest has not received it.
    async fn send(self, message: Bytes) -> Option<Response> {
        let request = async_nats::Request::new().payload(message).timeout(Some(RESPONSE_TIMEOUT));
        match self.nats.client().send_request(self.subject.clone(), request).await {
            Ok(reply) if reply.payload.is_empty() => None,
            Ok(reply) => {
                Some(decode_response(&reply.payload).unwrap_or_else(|| INVALID_RESPONSE.into_response()))
            }
            Err(err) if err.kind() == RequestErrorKind::NoResponders => None,
            Err(_) => Some(NO_RESPONSE.into_response()),
        }
    }
}

fn decode_response(message: &Bytes) -> Option<Response> {
    let (head, body) = decode::<RelayedResponseHead>(message)?;
    let status = StatusCode::from_u16(head.status).ok()?;
    Some((status, head.headers.to_header_map(), body).into_response())
}
