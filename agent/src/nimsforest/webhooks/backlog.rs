//! The active node's care of the [stored requests](super::store). It creates their stream, keeps its leader on another
//! node, delivers the waiting requests one at a time, and reports those that remain.
//!
//! A request is deleted only after NimsForest has accepted it, so a crash in between repeats that one. A planned stop waits
//! for the deletion.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::output::{StoredWebhookGroup, StoredWebhookState};
use forest_core::streams::{MIN_NODES_FOR_FAILOVER, format_count, format_name_list};
use forest_host::log_repeats::RepeatedLogFilter;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use forest_jetstream::leadership::{GroupName, LeaderMover};
use tokio::sync::{Notify, watch};

use super::relay::{WebhookRelay, connect};
use super::store::{StoredWebhook, StoredWebhookSelection, WebhookStore};
use crate::nimsforest::streams::fetch_stream;
use crate::node::ObservedNodeState;
use crate::node::nimsforest::webhooks::{StoredWebhookFaults, WebhookHandle};
use crate::servers::engine::nimsforest::stream_names::{LEASE_STREAM, WEBHOOK_STREAM};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a request that fails is repeated before the later ones get their turn. It outlasts an election in
/// `RIVER`.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which waiting requests are reported.
const WAITING_THRESHOLD: Duration = Duration::from_mins(1);

/// The tasks for the stored requests while NimsForest is operational on `node`.
pub(super) struct WebhookBacklog<'a> {
    pub(super) node: &'a str,
    /// The client port of NimsForest's server.
    pub(super) server: SocketAddr,
    pub(super) observed: &'a watch::Receiver<ObservedNodeState>,
    pub(super) handle: &'a WebhookHandle,
}

/// The result of one attempt to deliver a stored request.
enum DeliveryAttempt {
    /// The request has been deleted or set aside.
    Finished,
    /// NimsForest admits no requests now.
    Held,
    /// NimsForest has responded with a server error, or not at all.
    Failed,
}

impl WebhookBacklog<'_> {
    pub(super) async fn run(&self) -> ! {
        let found_waiting = Notify::new();
        tokio::select! {
            never = self.watch(&found_waiting) => never,
            never = self.deliver(&found_waiting) => never,
        }
    }

    /// Looks after the stream, reports its contents, and notifies `found_waiting` while there is something to deliver.
    async fn watch(&self, found_waiting: &Notify) -> ! {
        let poller = Poller::without_timeout(POLL_INTERVAL);
        let mut client = CachedNatsClient::default();
        let mut placement = StreamPlacement::default();
        let mut waiting_since = None;
        loop {
            if let Some(nats) = connect(&mut client, self.server).await {
                if let Ok(groups) = list_stored(&nats).await {
                    let is_waiting = |group: &StoredWebhookGroup| group.state == StoredWebhookState::Waiting;
                    if groups.iter().any(is_waiting) {
                        waiting_since.get_or_insert_with(Instant::now);
                        found_waiting.notify_one();
                    } else {
                        waiting_since = None;
                    }
                    let waited = waiting_since.map(|since| since.elapsed()).unwrap_or_default();
                    self.handle.set_stored_faults(describe_stored(&groups, waited));
                }

                // A command may be moving replicas and leaders itself.
                if !self.observed.borrow().share.is_command_running() {
                    placement.reconcile(&nats, self.node).await;
                }
            }
            poller.pause().await;
        }
    }

    async fn deliver(&self, found_waiting: &Notify) -> ! {
        let relay = WebhookRelay::new(self.server, self.handle.clone());
        let mut client = CachedNatsClient::default();
        loop {
            found_waiting.notified().await;
            if let Some(nats) = connect(&mut client, self.server).await
                && let Err(err) = self.deliver_waiting(&WebhookStore::new(nats), &relay).await
            {
                tracing::info!(%err, "failed to deliver the stored webhooks; retrying");
            }
        }
    }

    /// Delivers the waiting requests in the order in which they were stored.
    async fn deliver_waiting(&self, store: &WebhookStore, relay: &WebhookRelay) -> NatsResult<()> {
        let mut previous = 0;
        while let Some(webhook) = store.read_next(StoredWebhookSelection::Waiting, None, previous).await? {
            previous = webhook.sequence;

            let mut poller = Poller::new(RETRY_TIMEOUT, RETRY_INTERVAL);
            loop {
                match self.deliver_once(store, relay, &webhook).await? {
                    DeliveryAttempt::Finished => break,
                    DeliveryAttempt::Held => poller.record_progress(),
                    DeliveryAttempt::Failed => {}
                }
                if !poller.pause().await {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn deliver_once(
        &self,
        store: &WebhookStore,
        relay: &WebhookRelay,
        webhook: &StoredWebhook,
    ) -> NatsResult<DeliveryAttempt> {
        let key = self.observed.borrow().share.node_key().cloned();
        let (Some(key), Some(_running)) = (key, self.handle.admit()) else {
            return Ok(DeliveryAttempt::Held);
        };

        let source = &webhook.subject.source;
        let Some(message) = webhook.unseal(&key) else {
            tracing::warn!(source, "this node cannot read a stored webhook");
            store.set_aside(webhook, StoredWebhookState::Unreadable).await?;
            return Ok(DeliveryAttempt::Finished);
        };
        let Some(response) = relay.send(&message, tokio::time::Instant::now()).await else {
            return Ok(DeliveryAttempt::Held);
        };

        let status = response.status();
        if status.is_server_error() {
            return Ok(DeliveryAttempt::Failed);
        }
        if status.is_success() {
            store.delete(webhook).await;
        } else {
            tracing::info!(source, %status, "NimsForest has refused a stored webhook");
            store.set_aside(webhook, StoredWebhookState::Refused { status: status.as_u16() }).await?;
        }
        Ok(DeliveryAttempt::Finished)
    }
}

/// Counts the stored requests. A forest that has never had three nodes has no stream for them.
pub(super) async fn list_stored(nats: &NatsClient) -> NatsResult<Vec<StoredWebhookGroup>> {
    match WebhookStore::new(nats.clone()).list().await {
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Ok(Vec::new()),
        result => result,
    }
}

/// Returns the warnings about `groups`, among which some requests have been waiting for the time `waited`.
fn describe_stored(groups: &[StoredWebhookGroup], waited: Duration) -> StoredWebhookFaults {
    let (waiting, refused): (Vec<_>, Vec<_>) =
        groups.iter().partition(|group| group.state == StoredWebhookState::Waiting);
    let fault = |reason, groups: Vec<&StoredWebhookGroup>, summary: &str| {
        if groups.is_empty() {
            return None;
        }
        let count = format_count(groups.iter().map(|group| group.count).sum(), "stored webhook");
        let details: Vec<_> = groups
            .iter()
            .map(|group| format!("{} for {} ({})", group.count, group.source, group.state))
            .collect();
        let summary = format!("NimsForest {summary} {count}");
        Some(
            Fault::new(reason, format!("{summary}: {}", format_name_list(&details)))
                .with_public_message(summary),
        )
    };

    StoredWebhookFaults {
        refused: fault(Reason::NimsforestWebhooksRefused, refused, "has not accepted"),
        waiting: fault(Reason::NimsforestWebhooksWaiting, waiting, "has yet to take")
            .filter(|_| waited >= WAITING_THRESHOLD),
    }
}

/// Creates the stream, and keeps its leader off the active node. If the leader died with that node, the election could
/// outlast the time for which a sender waits. The failover controller changes the stream's replicas.
#[derive(Default)]
struct StreamPlacement {
    leaders: LeaderMover,
    /// Whether the active node was the leader at the last check. `stream verify` lets each replica lead for a moment.
    was_leader: bool,
    logged_errors: RepeatedLogFilter,
}

impl StreamPlacement {
    async fn reconcile(&mut self, nats: &NatsClient, node: &str) {
        if let Err(err) = self.try_reconcile(nats, node).await
            && self.logged_errors.admits(&err.to_string(), Instant::now())
        {
            tracing::warn!(%err, "failed to prepare the stream that stores webhooks during a failover; retrying");
        }
    }

    async fn try_reconcile(&mut self, nats: &NatsClient, node: &str) -> NatsResult<()> {
        // The stream does not respond during an election, which is no failure of this task.
        let Ok(stream) = fetch_stream(nats, WEBHOOK_STREAM).await else { return Ok(()) };
        let Some(stream) = stream else {
            // The lease's stream is scaled up once the witness has gone, on which no replica may land.
            let lease = fetch_stream(nats, LEASE_STREAM).await?;
            if lease.is_some_and(|lease| lease.replicas >= MIN_NODES_FOR_FAILOVER) {
                WebhookStore::new(nats.clone()).create().await?;
            }
            return Ok(());
        };

        let is_leader = stream.leader.as_deref() == Some(node) && !stream.is_reconfiguring;
        let was_leader = std::mem::replace(&mut self.was_leader, is_leader);
        let followers = stream.followers.iter().map(|(follower, _)| follower.as_str());
        if is_leader
            && was_leader
            && let Ok(successor) = stream.choose_leader(followers, None)
        {
            self.leaders.transfer(nats, GroupName::stream(WEBHOOK_STREAM), successor).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_requests_are_reported_at_once_and_waiting_ones_after_a_minute() {
        let group =
            |source: &str, state, count| StoredWebhookGroup { source: source.to_owned(), state, count };
        let groups = [
            group("github", StoredWebhookState::Waiting, 1),
            group("shop", StoredWebhookState::Refused { status: 401 }, 2),
        ];

        let early = describe_stored(&groups, Duration::ZERO);
        let late = describe_stored(&groups, WAITING_THRESHOLD);

        let refused = early.refused.unwrap();
        assert_eq!(
            refused.message,
            "NimsForest has not accepted 2 stored webhooks: 2 for shop (refused with status 401)"
        );
        assert!(!refused.public_message().contains("shop"));
        assert_eq!(early.waiting, None);
        assert_eq!(
            late.waiting.unwrap().message,
            "NimsForest has yet to take 1 stored webhook: 1 for github (waiting)"
        );
    }
}
