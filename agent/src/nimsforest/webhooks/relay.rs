//! The accepting node's side of the [exchange](super::message): it waits until the active node admits a request, and
//! then sends it there once. The active node calls NimsForest without that exchange.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_nats::client::RequestErrorKind;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use tokio::sync::{Mutex, Notify, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use super::deliver::{LocalDeliverer, NIMSFOREST_TIMEOUT, NimsforestPort};
use super::message::{OFFER_SUBJECT, REQUEST_SUBJECT_PREFIX, RelayedResponseHead, decode};
use crate::node::nimsforest::webhooks::{RunningWebhook, WebhookHandle};

/// Maximum wait for the response to a request that has been sent.
const RESPONSE_TIMEOUT: Duration = NIMSFOREST_TIMEOUT.saturating_add(Duration::from_secs(1));
/// Timeout for connecting to the local server, and for the reply to an offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
const OFFER_INTERVAL: Duration = Duration::from_millis(20);
/// Number of requests that a node offers or sends at a time. The active node admits those of two.
const MAX_RELAYED_REQUESTS: usize = 32;

const NO_RESPONSE: (StatusCode, &str) =
    (StatusCode::GATEWAY_TIMEOUT, "the active node did not respond, but may have accepted the request\n");
const INVALID_RESPONSE: (StatusCode, &str) =
    (StatusCode::BAD_GATEWAY, "the active node's response is invalid\n");

/// Sends requests to the active node through a server of this node.
pub(super) struct WebhookRelay {
    server: SocketAddr,
    handle: WebhookHandle,
    client: Mutex<CachedNatsClient>,
    local: LocalDeliverer,
    /// Taken from the first offer until the response, in the order of arrival.
    places: Semaphore,
    /// Locked by the one held request that repeats its offer, so that the others cause no traffic.
    offer_turn: Mutex<()>,
    /// Wakes the held requests when an offer has been accepted.
    offer_accepted: Notify,
}

/// The active node's permission to send it one request.
struct Admission {
    route: Route,
    /// Keeps this node's server from stopping before the response has arrived.
    _running: RunningWebhook,
}

enum Route {
    Local(Arc<NimsforestPort>),
    /// A connection, and the subject for this request.
    Remote(Box<NatsClient>, String),
}

impl WebhookRelay {
    /// Returns a relay that uses the client port `server`.
    pub(super) fn new(server: SocketAddr, handle: WebhookHandle) -> Self {
        Self {
            server,
            handle,
            client: Mutex::default(),
            local: LocalDeliverer::default(),
            places: Semaphore::new(MAX_RELAYED_REQUESTS),
            offer_turn: Mutex::default(),
            offer_accepted: Notify::new(),
        }
    }

    /// Returns the relay with a shortcut for the time in which NimsForest is operational on this node.
    pub(super) fn with_local(self, local: LocalDeliverer) -> Self {
        Self { local, ..self }
    }

    /// Offers `message` until `deadline`, and at least once. Returns `None` only if it is certain that NimsForest has not
    /// received it.
    pub(super) async fn send(&self, message: &Bytes, deadline: Instant) -> Option<Response> {
        let _place = timeout_at(deadline, self.places.acquire()).await.ok()?;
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
        if let Some(port) = self.local.borrow().clone() {
            return Some(Admission { route: Route::Local(port), _running: running });
        }

        let connecting = async { connect(&mut *self.client.lock().await, self.server).await };
        let nats = timeout(OFFER_TIMEOUT, connecting).await.ok()??;

        let offer = async_nats::Request::new().timeout(Some(OFFER_TIMEOUT));
        let reply = nats.client().send_request(OFFER_SUBJECT, offer).await.ok()?;
        let subject = String::from_utf8(reply.payload.into()).ok()?;
        if !subject.starts_with(REQUEST_SUBJECT_PREFIX) {
            return None;
        }
        Some(Admission { route: Route::Remote(Box::new(nats), subject), _running: running })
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
        let reply = match &self.route {
            Route::Local(port) => port.call(&message).await.into(),
            Route::Remote(nats, subject) => {
                let request = async_nats::Request::new().payload(message).timeout(Some(RESPONSE_TIMEOUT));
                match nats.client().send_request(subject.clone(), request).await {
                    Ok(reply) => reply.payload,
                    Err(err) if err.kind() == RequestErrorKind::NoResponders => return None,
                    Err(_) => return Some(NO_RESPONSE.into_response()),
                }
            }
        };
        if reply.is_empty() {
            return None;
        }
        Some(decode_response(&reply).unwrap_or_else(|| INVALID_RESPONSE.into_response()))
    }
}

fn decode_response(message: &Bytes) -> Option<Response> {
    let (head, body) = decode::<RelayedResponseHead>(message)?;
    let status = StatusCode::from_u16(head.status).ok()?;
    Some((status, head.headers.to_header_map(), body).into_response())
}
