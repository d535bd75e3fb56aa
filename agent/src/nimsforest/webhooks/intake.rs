//! Stores a request that no NimsForest has taken, on the node that has accepted it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsRequestErrorCause;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use super::relay::connect;
use super::store::{self, SourceUsage, StoredWebhookSubject};
use crate::config::AgentSettings;
use crate::node::ObservedNodeState;

/// Maximum time until a request is sent to the stream. After that, NimsForest gets another chance to take it.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a reading of the used room serves. A source can exceed its quota by what other nodes store meanwhile.
const USAGE_TTL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The result of an attempt to store a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreOutcome {
    /// A majority of the replicas has it.
    Stored,
    /// It was not stored, because its source has no room.
    QuotaReached,
    /// It was not stored, but a later attempt may succeed.
    Unavailable,
    /// It may have been stored, so it must not reach NimsForest in another way.
    Unconfirmed,
}

/// This node's way into the stream.
pub(super) struct WebhookIntake {
    settings: Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
    client: Mutex<CachedNatsClient>,
    /// The room that each source has used, and the time of that reading. What this node has admitted since is added.
    usage: Mutex<BTreeMap<String, (Instant, SourceUsage)>>,
}

impl WebhookIntake {
    pub(super) fn new(settings: Arc<AgentSettings>, observed: watch::Receiver<ObservedNodeState>) -> Self {
        Self { settings, observed, client: Mutex::default(), usage: Mutex::default() }
    }

    /// Returns whether the forest is large enough to keep a request through the death of a node.
    pub(super) fn is_enabled(&self) -> bool {
        self.observed.borrow().share.peers().node_ids().len() >= MIN_NODES_FOR_FAILOVER
    }

    /// Tries to store `message` for `source`, and returns by `deadline`.
    pub(super) async fn store(&self, source: &str, message: &Bytes, deadline: Instant) -> StoreOutcome {
        let subject = StoredWebhookSubject::waiting(source, message.len());
        let prepared =
            timeout_at(deadline.min(Instant::now() + PREPARATION_TIMEOUT), self.reserve(&subject)).await;
        let Ok(Some(has_room)) = prepared else { return StoreOutcome::Unavailable };
        if !has_room {
            return StoreOutcome::QuotaReached;
        }
        let Some(sealed) = self.seal(message) else { return StoreOutcome::Unavailable };

        timeout_at(deadline, self.publish(&subject, sealed)).await.unwrap_or(StoreOutcome::Unconfirmed)
    }

    /// Takes room for a request with `subject`, and returns whether there was any. Returns `None` if that is unknown.
    async fn reserve(&self, subject: &StoredWebhookSubject) -> Option<bool> {
        let mut by_source = self.usage.lock().await;
        if by_source.get(&subject.source).is_none_or(|(read_at, _)| read_at.elapsed() >= USAGE_TTL) {
            let usage = store::usage_of(&self.connect().await?, &subject.source).await.ok()?;
            by_source.insert(subject.source.clone(), (Instant::now(), usage));
        }
        by_source.get_mut(&subject.source).map(|(_, usage)| usage.admit(subject))
    }

    /// Repeats the request under one id until it is stored, unless the first attempt has certainly failed.
    async fn publish(&self, subject: &StoredWebhookSubject, sealed: Bytes) -> StoreOutcome {
        let id = format!("{:032x}", rand::random::<u128>());
        let Some(nats) = self.connect().await else { return StoreOutcome::Unavailable };
        match store::add(&nats, subject, &id, sealed.clone()).await {
            Ok(()) => return StoreOutcome::Stored,
            Err(err) if err.cause == NatsRequestErrorCause::NoResponders => return StoreOutcome::Unavailable,
            Err(err) => tracing::debug!(%err, "failed to store a webhook; retrying"),
        }

        let poller = Poller::without_timeout(RETRY_INTERVAL);
        loop {
            poller.pause().await;
            if let Some(nats) = self.connect().await
                && store::add(&nats, subject, &id, sealed.clone()).await.is_ok()
            {
                return StoreOutcome::Stored;
            }
        }
    }

    /// Connects to the engine's own port, because the client port is closed while its server catches up.
    async fn connect(&self) -> Option<NatsClient> {
        let server = {
            let observed = self.observed.borrow();
            observed.nimsforest.client_address(&self.settings, &observed.engine)?
        };
        connect(&mut *self.client.lock().await, server).await
    }

    fn seal(&self, message: &[u8]) -> Option<Bytes> {
        let document = Arc::clone(&self.observed.borrow().share.admitted()?.document);
        forest_core::keys::seal::seal_to_nodes(message, document.content().admitted_keys()).map(Bytes::from)
    }
}
