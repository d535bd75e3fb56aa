//! The active node's care of the [stored requests](super::store). It creates their stream, delivers the waiting
//! requests one at a time, and reports those that remain.
//!
//! A request is deleted only after NimsForest has accepted it, so a crash in between repeats that one. A planned stop waits
//! for the deletion. A request that gets three server errors while `RIVER` works is parked.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::health::ParkCause;
use forest_core::output::EventState;
use forest_core::streams::{MIN_NODES_FOR_FAILOVER, format_count, format_name_list};
use forest_host::log_repeats::RepeatedLogFilter;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use tokio::sync::{Notify, watch};

use super::deliver::LocalDeliverer;
use super::relay::{WebhookRelay, connect};
use super::store::{self, StoredWebhookCounts, StoredWebhookState, StoredWebhookSubject};
use crate::nimsforest::queue;
use crate::nimsforest::queue::store::StoredEvent;
use crate::nimsforest::streams::fetch_stream;
use crate::node::ObservedNodeState;
use crate::node::nimsforest::event_life::{EventLife, EventObservation};
use crate::node::nimsforest::webhooks::{StoredWebhookFaults, WebhookHandle};
use crate::servers::engine::nimsforest::stream_names::{LEASE_STREAM, RIVER, WEBHOOK_STREAM};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delays before a request is sent again that NimsForest has not got, and one that it has answered with a server error.
const HELD_DELAY: Duration = Duration::from_secs(1);
const SERVER_ERROR_DELAY: Duration = Duration::from_secs(5);
/// Time after which waiting requests are reported.
const WAITING_THRESHOLD: Duration = Duration::from_mins(1);

/// The tasks for the stored requests while NimsForest is operational on this node.
pub(super) struct WebhookBacklog<'a> {
    /// The client port of NimsForest's server.
    pub(super) server: SocketAddr,
    pub(super) observed: &'a watch::Receiver<ObservedNodeState>,
    pub(super) handle: &'a WebhookHandle,
    pub(super) local: &'a LocalDeliverer,
}

/// The result of one attempt to deliver a stored request.
enum DeliveryAttempt {
    /// The request has been deleted or parked.
    Finished,
    /// It still waits, and is sent again after this delay.
    Repeat(Duration),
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
        let mut logged_errors = RepeatedLogFilter::default();
        let mut waiting_since = None;
        loop {
            if let Some(nats) = connect(&mut client, self.server).await {
                if let Ok(counts) = store::count(&nats).await {
                    if counts.keys().any(|(_, state)| *state == StoredWebhookState::Waiting) {
                        waiting_since.get_or_insert_with(Instant::now);
                        found_waiting.notify_one();
                    } else {
                        waiting_since = None;
                    }
                    let waited = waiting_since.map(|since| since.elapsed()).unwrap_or_default();
                    self.handle.set_stored_faults(describe_stored(&counts, waited));
                    self.drop_excess(&nats, &counts).await;
                }

                // A command may be moving replicas itself.
                if !self.observed.borrow().share.is_command_running()
                    && let Err(err) = create_missing_stream(&nats).await
                    && logged_errors.admits(&err.to_string(), Instant::now())
                {
                    tracing::warn!(%err, "failed to create the stream that stores webhooks during a failover; retrying");
                }
            }
            poller.pause().await;
        }
    }

    /// Makes room in the sources that have refused requests, and counts the drops. The next round repeats what fails.
    async fn drop_excess(&self, nats: &NatsClient, counts: &StoredWebhookCounts) {
        for (source, _) in counts.keys().filter(|(_, state)| state.park_cause() == Some(ParkCause::Refused)) {
            if let Some(accepted_at) = self.handle.last_acceptance(source)
                && let Ok(count @ 1..) = store::drop_excess(nats, source, accepted_at).await
            {
                tracing::warn!(source, count, "dropped refused webhooks to make room");
                self.observed.borrow().nimsforest.queue.update(|ledger| ledger.dropped_webhooks += count);
            }
        }
    }

    async fn deliver(&self, found_waiting: &Notify) -> ! {
        let relay = WebhookRelay::new(self.server, self.handle.clone()).with_local(self.local.clone());
        let mut client = CachedNatsClient::default();
        loop {
            found_waiting.notified().await;
            if let Some(nats) = connect(&mut client, self.server).await
                && let Err(err) = self.deliver_waiting(&nats, &relay).await
            {
                tracing::info!(%err, "failed to deliver the stored webhooks; retrying");
            }
        }
    }

    /// Delivers the waiting requests in the order in which they were stored.
    async fn deliver_waiting(&self, nats: &NatsClient, relay: &WebhookRelay) -> NatsResult<()> {
        let filter = store::filter(EventState::Waiting).unwrap_or_default();
        let mut next_seq = 1;
        // Each attempt reads its request again, because the operator may have discarded it.
        while let Some(message) = store::store(nats).read(&filter, next_seq, 1).await?.pop() {
            // Only a message that no agent has written can be malformed.
            let attempt = match StoredWebhookSubject::parse(&message.subject) {
                Some(subject) => self.deliver_once(nats, relay, &message, &subject).await?,
                None => DeliveryAttempt::Finished,
            };
            match attempt {
                DeliveryAttempt::Finished => next_seq = message.seq + 1,
                DeliveryAttempt::Repeat(delay) => {
                    Poller::without_timeout(delay).pause().await;
                }
            }
        }
        Ok(())
    }

    async fn deliver_once(
        &self,
        nats: &NatsClient,
        relay: &WebhookRelay,
        message: &StoredEvent,
        subject: &StoredWebhookSubject,
    ) -> NatsResult<DeliveryAttempt> {
        let key = self.observed.borrow().share.node_key().cloned();
        let (Some(key), Some(_running)) = (key, self.handle.admit()) else {
            return Ok(DeliveryAttempt::Repeat(HELD_DELAY));
        };

        let source = &subject.source;
        let Some(request) = store::unseal(message, &key) else {
            tracing::warn!(source, "this node cannot read a stored webhook");
            store::park(nats, message, &subject.with_state(StoredWebhookState::Unreadable)).await?;
            return Ok(DeliveryAttempt::Finished);
        };
        let Some(response) = relay.send(&request, tokio::time::Instant::now()).await else {
            return Ok(DeliveryAttempt::Repeat(HELD_DELAY));
        };

        let status = response.status();
        let queue = self.observed.borrow().nimsforest.queue.clone();
        if status.is_server_error() {
            if river_takes_events(nats).await {
                let suspected = EventObservation::Suspected(ParkCause::ServerErrors.into());
                queue.update(|ledger| ledger.observe(message.id(), suspected));
            }
            if !matches!(queue.life(message.id()), EventLife::Ended(_)) {
                return Ok(DeliveryAttempt::Repeat(SERVER_ERROR_DELAY));
            }
        }

        if status.is_success() {
            store::delete(nats, message).await;
        } else {
            tracing::info!(source, %status, "NimsForest has refused a stored webhook");
            let state = StoredWebhookState::Refused { status: status.as_u16() };
            store::park(nats, message, &subject.with_state(state)).await?;
        }
        if queue.life(message.id()) != EventLife::default() {
            queue.update(|ledger| ledger.settle(message.id()));
        }
        Ok(DeliveryAttempt::Finished)
    }
}

/// Returns whether `RIVER` has a leader and room. Otherwise NimsForest answers every request with a server error.
async fn river_takes_events(nats: &NatsClient) -> bool {
    let Ok(river) = nats.stream_info(RIVER).await else { return false };
    let has_leader = river.cluster.is_none_or(|group| !group.leader.is_empty());
    has_leader && !queue::is_full(&river.config, river.state.messages)
}

/// Returns the warnings about the requests, of which some have been waiting for the time `waited`.
fn describe_stored(counts: &StoredWebhookCounts, waited: Duration) -> StoredWebhookFaults {
    let (waiting, refused): (Vec<_>, Vec<_>) =
        counts.iter().partition(|((_, state), _)| *state == StoredWebhookState::Waiting);
    let fault = |reason, groups: Vec<(&(String, StoredWebhookState), &u64)>, summary: &str| {
        if groups.is_empty() {
            return None;
        }
        let count = format_count(groups.iter().map(|(_, count)| **count).sum(), "stored webhook");
        let details: Vec<_> =
            groups.iter().map(|((source, state), count)| format!("{count} for {source} ({state})")).collect();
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

/// Creates the stream once the forest can replicate it. The failover controller changes its replicas later.
async fn create_missing_stream(nats: &NatsClient) -> NatsResult<()> {
    // The stream does not respond during an election, which is no failure of this task.
    let Ok(None) = fetch_stream(nats, WEBHOOK_STREAM).await else { return Ok(()) };

    // The lease's stream is scaled up once the witness has gone, on which no replica may land.
    let lease = fetch_stream(nats, LEASE_STREAM).await?;
    if lease.is_some_and(|lease| lease.replicas >= MIN_NODES_FOR_FAILOVER) {
        store::create(nats).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_requests_are_reported_at_once_and_waiting_ones_after_a_minute() {
        let groups = StoredWebhookCounts::from([
            (("github".to_owned(), StoredWebhookState::Waiting), 1),
            (("shop".to_owned(), StoredWebhookState::Refused { status: 401 }), 2),
        ]);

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
