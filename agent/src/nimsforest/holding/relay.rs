//! The task that releases held messages to a serving NimsForest, drains it before a planned stop, and measures the age
//! of the oldest held message on every node.
//!
//! It releases messages only through NimsForest's own server, and never during a drain.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::nats::monitor::StreamState;
use forest_jetstream::api::node_tag;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsRequestErrorCause, NatsResult};
use futures::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::timeout;

use super::transfer::MessageTransfer;
use super::{RETRY_INTERVAL, ensure_stream, request};
use crate::config::AgentSettings;
use crate::nimsforest::drain::before_stop::drain_while_requested;
use crate::nimsforest::streams::{STORED_NOTICE_SUBJECTS, holding_stream_config};
use crate::node::nimsforest::drain::NimsforestDrainHandle;
use crate::node::nimsforest::relay::HeldMessageRelayHandle;
use crate::node::{ClientProxyTarget, NodeStatus, ObservedNodeState};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::forest_yaml::BUILT_IN_SUBJECTS;
use crate::servers::engine::nimsforest::stream_names::{
    HELD, HELD_NEW_PREFIX, HELD_OLD_PREFIX, RIVER_SUBJECTS,
};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Interval between checks of `HELD` while it announces no message.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of messages that are released at a time. A `kill -9` of NimsForest lost up to 8 messages with batches of 10,
/// and up to 46 with batches of 50.
const RELEASE_BATCH_SIZE: usize = 10;

/// The part of a response to `$JS.API.STREAM.INFO` that describes the held messages.
#[derive(Deserialize)]
struct HeldStreamInfo {
    state: StreamState,
    /// The time of the response on the stream leader's clock, which also dated the messages.
    ts: Timestamp,
}

/// The held messages whose original subjects match one filter.
struct HeldMessageQueue {
    subjects: &'static str,
    /// Whether messages that were set aside may remain. None are added until NimsForest is about to stop.
    has_old_messages: bool,
}

impl HeldMessageQueue {
    fn new(subjects: &'static str) -> Self {
        Self { subjects, has_old_messages: true }
    }

    /// Releases up to `limit` of the oldest messages, and returns their number. The messages that were set aside are
    /// older than the diverted ones, although they were stored later.
    async fn release_batch(&mut self, nats: &NatsClient, limit: usize) -> NatsResult<usize> {
        let [old, new] =
            [HELD_OLD_PREFIX, HELD_NEW_PREFIX].map(|prefix| format!("{prefix}{}", self.subjects));
        if self.has_old_messages {
            match MessageTransfer::Release.move_batch(nats, &old, limit).await? {
                0 => self.has_old_messages = false,
                moved => return Ok(moved),
            }
        }
        MessageTransfer::Release.move_batch(nats, &new, limit).await
    }
}

struct HeldMessageRelay {
    settings: Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
    status_updates: watch::Receiver<Arc<NodeStatus>>,
    handle: HeldMessageRelayHandle,
    drain: NimsforestDrainHandle,
    cached_client: CachedNatsClient,
}

/// Runs the relay for the lifetime of the agent. Returns immediately unless the engine has a standby server.
pub async fn run_relay(
    settings: Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
    status_updates: watch::Receiver<Arc<NodeStatus>>,
) {
    if !EngineProperties::of(&settings).has_standby_server {
        return;
    }

    let handle = observed.borrow().nimsforest.relay.clone();
    let drain = observed.borrow().nimsforest.drain.clone();
    let mut relay = HeldMessageRelay {
        settings: Arc::clone(&settings),
        observed,
        status_updates,
        handle,
        drain,
        cached_client: CachedNatsClient::default(),
    };

    let retry = Poller::without_timeout(RETRY_INTERVAL);
    let mut last_error = None;
    loop {
        if let Some(pid) = relay.drain.draining_pid() {
            drain_while_requested(&relay.observed, pid).await;
        } else if let Some(target) = relay.release_target() {
            if let Err(err) = relay.release_messages(target).await {
                if last_error.as_ref() != Some(&err) {
                    tracing::info!(%err, "failed to release held messages; retrying");
                }
                last_error = Some(err);
                retry.pause().await;
            }
        } else {
            relay.observe_while_waiting(settings.listen.client).await;
        }
    }
}

impl HeldMessageRelay {
    /// Returns the NimsForest process that should receive the held messages now.
    fn release_target(&self) -> Option<ClientProxyTarget> {
        let target = self.status_updates.borrow().proxy_target;
        target.filter(|_| self.drain.draining_pid().is_none())
    }

    /// Waits until a drain is pending or the release target differs from `current`.
    async fn wait_for_change(&self, current: Option<ClientProxyTarget>) {
        let mut status_updates = self.status_updates.clone();
        let target_changed = async {
            while self.release_target() == current {
                if status_updates.changed().await.is_err() {
                    // The agent is shutting down.
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            () = target_changed => {}
            () = self.drain.wait_for_draining_pid(|pid| pid.is_some()) => {}
        }
    }

    /// Measures the oldest held message through the server at `address`, and waits until the next measurement is due.
    async fn observe_while_waiting(&mut self, address: SocketAddr) {
        let nats = self.cached_client.get_or_connect(address, None, QUICK_REQUEST_TIMEOUT).await;
        let observe = async {
            match &nats {
                Ok(nats) => drop(self.observe_held(nats).await),
                Err(_) => self.handle.set_oldest_held_at(None),
            }
            Poller::without_timeout(IDLE_POLL_INTERVAL).pause().await;
        };
        tokio::select! {
            () = observe => {}
            () = self.wait_for_change(None) => {}
        }
    }

    /// Publishes the time of the oldest held message, and returns the number of held messages.
    async fn observe_held(&self, nats: &NatsClient) -> NatsResult<usize> {
        let subject = format!("STREAM.INFO.{HELD}");
        let response = request(nats, &subject, &Value::Null).await;
        let info = response.and_then(|response| nats.parse_response::<HeldStreamInfo>(&subject, response));
        let oldest_at = info.as_ref().ok().filter(|info| info.state.messages > 0).and_then(|info| {
            let age = Duration::try_from(info.ts.duration_since(info.state.first_ts?)).unwrap_or_default();
            Instant::now().checked_sub(age)
        });
        self.handle.set_oldest_held_at(oldest_at);
        let held_count = info?.state.messages;
        self.handle.record_stream_seen();
        Ok(usize::try_from(held_count).unwrap_or(usize::MAX))
    }

    /// Moves held messages to `RIVER` for as long as `target` should receive them. A batch is never interrupted,
    /// because its messages would then be in both streams.
    async fn release_messages(&mut self, target: ClientProxyTarget) -> NatsResult<()> {
        let nats = self.cached_client.get_or_connect(target.address, None, QUICK_REQUEST_TIMEOUT).await?;
        // Without the stream, the standby servers have nowhere to store their clients' messages.
        ensure_stream(&nats, HELD, &holding_stream_config(1), &self.tags_excluding_other_nodes()).await?;
        let notices = nats.client().subscribe(STORED_NOTICE_SUBJECTS).await;
        let mut notices = notices
            .map_err(|err| nats.request_error(STORED_NOTICE_SUBJECTS, NatsRequestErrorCause::other(err)))?;

        let mut built_in_queues = BUILT_IN_SUBJECTS.map(HeldMessageQueue::new);
        let mut whole_queue = HeldMessageQueue::new(RIVER_SUBJECTS);
        while self.release_target() == Some(target) {
            // The count below covers every message that has been announced so far.
            while notices.next().now_or_never().flatten().is_some() {}
            let held_count = self.observe_held(&nats).await?;
            let limit = held_count.min(RELEASE_BATCH_SIZE);
            let is_complete = self.has_started_completely(target.pid);

            let mut moved = 0;
            // The built-in subjects get their own turns, so that payments do not wait behind another subject's backlog.
            if held_count > limit || !is_complete {
                for queue in &mut built_in_queues {
                    moved += queue.release_batch(&nats, limit).await?;
                }
            }
            // After a partial start, the trees of `forest.yaml` stay subscribed but cannot process anything.
            if is_complete {
                moved += whole_queue.release_batch(&nats, limit).await?;
            }

            if moved == 0 && held_count > 0 {
                // An earlier leader of HELD may have lacked the messages that were set aside.
                for queue in built_in_queues.iter_mut().chain([&mut whole_queue]) {
                    queue.has_old_messages = true;
                }
            }
            if moved == 0 {
                tokio::select! {
                    _ = timeout(IDLE_POLL_INTERVAL, notices.next()) => {}
                    () = self.wait_for_change(Some(target)) => {}
                }
            }
        }
        Ok(())
    }

    /// Returns the placement tags that select NimsForest's own server, which has no tag itself.
    fn tags_excluding_other_nodes(&self) -> Vec<String> {
        let nodes = self.observed.borrow().share.peers().node_ids();
        let others = nodes.iter().filter(|node| node.as_str() != self.settings.node.as_str());
        others.map(|node| format!("!{}", node_tag(node))).collect()
    }

    fn has_started_completely(&self, pid: u32) -> bool {
        let observed = self.observed.borrow();
        let runs = &observed.nimsforest.runs;
        runs.serving_pid() == Some(pid)
            && runs.startup().is_some_and(|startup| startup.runtime_failure.is_none())
    }
}
