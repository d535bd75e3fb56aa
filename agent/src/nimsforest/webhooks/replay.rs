//! Sends a parked webhook to NimsForest again, from the process of a command. The active node never touches such a request,
//! so it delivers none a second time.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::time::Instant;

use super::forward::HOLD_TIMEOUT;
use super::relay::WebhookRelay;
use crate::node::nimsforest::webhooks::WebhookHandle;

/// NimsForest's response to a replayed request.
pub(in crate::nimsforest) enum ReplayOutcome {
    Accepted,
    Refused,
    /// It has certainly not got the request.
    NotOperational,
}

pub(in crate::nimsforest) struct WebhookReplayer(WebhookRelay);

impl WebhookReplayer {
    /// Returns a replayer that uses the client port `server`.
    pub(in crate::nimsforest) fn new(server: SocketAddr) -> Self {
        Self(WebhookRelay::new(server, WebhookHandle::default()))
    }

    pub(in crate::nimsforest) async fn send(&self, request: &Bytes) -> ReplayOutcome {
        match self.0.send(request, Instant::now() + HOLD_TIMEOUT).await {
            Some(response) if response.status().is_success() => ReplayOutcome::Accepted,
            Some(_) => ReplayOutcome::Refused,
            None => ReplayOutcome::NotOperational,
        }
    }
}
