//! Finds out when NimsForest has finished its work, and with what outcome. Everything that the feeder knows about NimsForest's internals is here,
//! as of commit e437216.
//!
//! NimsForest passes work on as messages on core NATS, through one connection to its embedded server. The Go client runs
//! one goroutine for each subscription, and the handlers start none of their own. The server shares the process, so its
//! monitoring port shows both those goroutines and the number of messages for each subscription. A [`Sample`] is taken in
//! this order:
//!
//! ```text
//!   counters ──► ping ──► stacks ──► ping ──► counters
//! ```
//!
//! The first ping returns when the client has queued every counted message, and the second when the server has counted
//! everything that the handlers had published. If the goroutines were idle and the counters are equal, no work is left.
//! [`completion`] makes that decision, for the part of NimsForest that a tree can reach ([`wiring`]). The
//! outcome is only in the log, from which [`trail`] reads it.

pub(super) mod completion;
mod outcome_lines;
mod stacks;
#[cfg(test)]
mod tests;
pub(super) mod trail;
pub(super) mod wiring;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_nats::{HeaderMap, Request};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::ConnzEntry;
use forest_jetstream::client::NatsClient;
use forest_jetstream::monitor::MonitoringClient;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use self::completion::{CompletionTracker, WorkStatus};
pub(super) use self::stacks::HandlerKind;
use self::stacks::{Dispatcher, DispatcherState};
use self::wiring::Reach;

/// The name of NimsForest's own connection.
pub(super) const CLIENT_NAME: &str = "nimsforest-internal";
/// Starts the subjects of its consumers and replies.
const INBOX_PREFIX: &str = "_INBOX.";
/// The subject on which it publishes 90 times a second. No event causes such a message.
const BEAT_SUBJECT: &str = "dance.beat";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which the subscriptions of a sample count as current.
const SUBSCRIPTIONS_TTL: Duration = Duration::from_secs(1);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of messages that the server has sent to NimsForest, by the subject of the subscription.
type Counters = BTreeMap<String, u64>;

/// The state of NimsForest's handlers.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    before: Counters,
    dispatchers: Vec<Dispatcher>,
    after: Counters,
}

/// Returns the counters of the subscriptions on which the components pass work on.
fn counters_of(connection: &ConnzEntry) -> Counters {
    let mut counters = Counters::new();
    for subscription in &connection.subscriptions_list_detail {
        if !subscription.subject.starts_with(INBOX_PREFIX) && subscription.subject != BEAT_SUBJECT {
            *counters.entry(subscription.subject.clone()).or_default() += subscription.msgs;
        }
    }
    counters
}

/// The error of a sample after NimsForest's connection has been replaced. The messages that were under way are lost.
#[derive(Debug, thiserror::Error)]
#[error("NimsForest has lost the connection to its server")]
pub(super) struct ConnectionLost;

/// Takes the samples of one NimsForest process, one at a time, and shares each with all who wait for one.
pub(super) struct Sampler {
    nats: NatsClient,
    monitor: MonitoringClient,
    monitor_address: SocketAddr,
    /// The id of NimsForest's connection.
    cid: u64,
    /// The inbox of the consumer that has had the fewest messages, and is the least likely to have a backlog.
    any_inbox: String,
    turn: Mutex<()>,
    /// The newest sample, and the time at which it was begun.
    latest: watch::Sender<Option<(Instant, Arc<Sample>)>>,
}

impl Sampler {
    /// Finds the connection of the operational NimsForest whose server `nats` is connected to, and checks that this module's
    /// assumptions hold for it.
    ///
    /// # Errors
    /// Fails with the assumption that does not hold, or the request that has failed.
    pub(super) async fn connect(nats: &NatsClient, monitor_address: SocketAddr) -> anyhow::Result<Self> {
        let monitor = MonitoringClient::new(REQUEST_TIMEOUT)?;
        let connections = monitor.connz(monitor_address).await?.connections;
        let own = connections.iter().find(|connection| connection.name == CLIENT_NAME);
        let cid = own.with_context(|| format!("it has no connection named {CLIENT_NAME}"))?.cid;

        let connection = monitor.connection(monitor_address, cid).await?.ok_or(ConnectionLost)?;
        let subscriptions = &connection.subscriptions_list_detail;
        let inboxes = subscriptions
            .iter()
            .filter(|it| it.subject.starts_with(INBOX_PREFIX) && !it.subject.ends_with('*'));
        let inbox =
            inboxes.min_by_key(|subscription| subscription.msgs).map(|subscription| &subscription.subject);
        let sampler = Self {
            nats: nats.clone(),
            monitor,
            monitor_address,
            cid,
            any_inbox: inbox.context("it has no consumer")?.clone(),
            turn: Mutex::default(),
            latest: watch::Sender::default(),
        };

        let goroutines = sampler.take(Instant::now(), None).await?.dispatchers.len();
        let count = subscriptions.len();
        ensure!(goroutines == count, "it has {goroutines} goroutines for {count} subscriptions");
        Ok(sampler)
    }

    /// Returns `reach`, unless NimsForest now has a subscription that it does not explain.
    pub(super) async fn confirm<'a>(&self, reach: &'a Reach) -> anyhow::Result<&'a Reach> {
        let latest = self.latest.borrow().clone().filter(|(time, _)| time.elapsed() < SUBSCRIPTIONS_TTL);
        Ok(match latest {
            Some((_, sample)) => reach.given(sample.after.keys()),
            None => reach.given(self.read_counters().await?.keys()),
        })
    }

    /// Returns a sample that was begun at `earliest` or later. It may be another caller's, so that all callers see the moment
    /// at which a handler is idle between two batches.
    ///
    /// The ping goes to `inbox`. Its reply waits for the messages that are queued there, so there should be none.
    pub(super) async fn next(&self, earliest: Instant, inbox: &str) -> anyhow::Result<Arc<Sample>> {
        let _turn = self.turn.lock().await;
        if let Some((_, sample)) = self.latest.borrow().clone().filter(|(time, _)| *time >= earliest) {
            return Ok(sample);
        }
        self.take(Instant::now(), Some(inbox)).await
    }

    /// Returns the number of handlers that may be those of busy nims.
    pub(super) async fn count_busy_nims(&self) -> anyhow::Result<usize> {
        let sample = self.next(Instant::now(), &self.any_inbox).await?;
        let may_be_nim =
            |it: &&Dispatcher| matches!(it.state, DispatcherState::Busy(None | Some(HandlerKind::Nim)));
        Ok(sample.dispatchers.iter().filter(may_be_nim).count())
    }

    async fn take(&self, begun_at: Instant, inbox: Option<&str>) -> anyhow::Result<Arc<Sample>> {
        let inbox = inbox.unwrap_or(&self.any_inbox);
        let before = self.read_counters().await?;
        self.ping(inbox).await?;
        let dispatchers = stacks::parse(&self.monitor.stacks(self.monitor_address).await?);
        self.ping(inbox).await?;
        let after = self.read_counters().await?;

        ensure!(!dispatchers.is_empty(), "its server shows no goroutine of a NATS client");
        let sample = Arc::new(Sample { before, dispatchers, after });
        self.latest.send_replace(Some((begun_at, Arc::clone(&sample))));
        Ok(sample)
    }

    async fn read_counters(&self) -> anyhow::Result<Counters> {
        let connection = self.monitor.connection(self.monitor_address, self.cid).await?;
        Ok(counters_of(&connection.ok_or(ConnectionLost)?))
    }

    /// Sends a flow control request to the `inbox` of a consumer. The Go client replies by itself, in the order of the
    /// connection, and no handler sees the request.
    async fn ping(&self, inbox: &str) -> anyhow::Result<()> {
        let mut headers = HeaderMap::new();
        headers.insert("Status", "100");
        headers.insert("Description", "FlowControl Request");
        let request = Request::new().headers(headers).timeout(Some(REQUEST_TIMEOUT));

        let reply = self.nats.client().send_request(inbox.to_owned(), request).await;
        ensure!(
            reply.context("it does not answer a ping")?.payload.is_empty(),
            "it takes a ping for an event"
        );
        Ok(())
    }
}

/// Waits until `deadline` for NimsForest to finish all the work that it has now, including that of its decomposer.
///
/// # Errors
/// Fails if it has not, or cannot be observed.
pub(super) async fn wait_until_idle(
    nats: &NatsClient,
    monitor_address: SocketAddr,
    deadline: Instant,
) -> anyhow::Result<()> {
    let wait = async {
        let connect = || Sampler::connect(nats, monitor_address);
        let sampler = Poller::new(CONNECT_RETRY_TIMEOUT, IDLE_POLL_INTERVAL).until(connect).await?;
        let mut tracker = CompletionTracker::new(&Reach::Everything);
        let poller = Poller::without_timeout(IDLE_POLL_INTERVAL);
        while tracker.record(&*sampler.take(Instant::now(), None).await?) != WorkStatus::Finished {
            poller.pause().await;
        }
        Ok(())
    };
    timeout_at(deadline, wait).await.context("it is still busy")?
}

/// Returns the payload in the envelope `message`. Like Go, it ignores the case of the key.
pub(super) fn decode_payload(message: &[u8]) -> Option<Vec<u8>> {
    let envelope: Map<String, Value> = serde_json::from_str(&String::from_utf8_lossy(message)).ok()?;
    let (_, data) = envelope.iter().find(|(key, _)| key.eq_ignore_ascii_case("data"))?;
    BASE64.decode(data.as_str()?.replace(['\r', '\n'], "")).ok()
}

/// Returns whether `message` is an envelope whose payload is a JSON object. Every tree acknowledges any other payload, and
/// drops it.
pub(super) fn has_usable_payload(message: &[u8]) -> bool {
    let Some(payload) = decode_payload(message) else { return false };
    let text = String::from_utf8_lossy(&payload);
    text.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(&text).is_ok()
}

/// Returns whether a tree's `reply` to an event says that it cannot decode it.
pub(super) fn is_rejection(reply: &[u8]) -> bool {
    reply.starts_with(b"-NAK")
}
