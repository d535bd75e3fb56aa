//! Transfers the leadership of streams and consumers. [`forest_core::streams::choose_leader`] says who may get it.
//!
//! ```text
//!  read the leader ──► ask it to step down ──► confirm the successor ──► done
//!        ▲                                              │ another replica has won, or none yet
//!        └── pause, counted from the first new leader ◄─┘
//! ```
//!
//! A replica that must copy messages from the leader ignores a transfer, and cannot win the election that follows. It asks
//! for the copy every five seconds, and a new leader reports it as current until such a request arrives (`processSnapshot`
//! and `checkClusterInfo` in nats-server 2.12.8). A leader that steps down as soon as it is elected misses every request,
//! so a transfer that is repeated without a pause can never succeed
//! (`findings/nats-server-ignores-a-step-down-to-a-current-follower.sh`).

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{JetStreamMetadata, RaftGroup};
use forest_core::streams::LeaderCandidate;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult};
use crate::hedge::hedge_request;
use crate::source_position::SourcePinOutcome;

/// Maximum wait for the next leader. A transfer takes about 20 ms, and the election after a failed one is not awaited.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(25);
/// Time for which a leader stays after a failed transfer. It exceeds the interval between two requests for a copy.
const FAILED_TRANSFER_PAUSE: Duration = Duration::from_secs(7);
/// Age at which a step-down is forgotten. By then, an election of up to nine seconds and the pause have both passed.
const STEP_DOWN_MEMORY: Duration = Duration::from_secs(20);

/// Names the Raft group of a stream, or of one of its consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupName<'a> {
    /// The qualified name of the stream.
    pub stream: &'a str,
    /// The name of the consumer, or `None` for the stream's own group.
    pub consumer: Option<&'a str>,
}

impl<'a> GroupName<'a> {
    /// Names the group of `stream`.
    #[must_use]
    pub fn stream(stream: &'a str) -> Self {
        Self { stream, consumer: None }
    }

    /// Names the group of a `consumer` of `stream`.
    #[must_use]
    pub fn consumer(stream: &'a str, consumer: &'a str) -> Self {
        Self { stream, consumer: Some(consumer) }
    }

    fn key(self) -> GroupKey {
        (self.stream.to_owned(), self.consumer.map(str::to_owned))
    }

    /// Returns the subject of `operation` on this kind of group, such as `STREAM.INFO`.
    fn verb(self, operation: &str) -> String {
        let kind = if self.consumer.is_some() { "CONSUMER" } else { "STREAM" };
        format!("{kind}.{operation}")
    }
}

/// The part of a `STREAM.INFO` or `CONSUMER.INFO` response that concerns leadership.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct GroupReport {
    /// The leader and its followers. A standalone server reports neither.
    #[serde(rename = "cluster")]
    pub group: RaftGroup,
    config: GroupConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GroupConfig {
    metadata: JetStreamMetadata,
}

impl GroupReport {
    /// Returns the followers as candidates for [`forest_core::streams::choose_leader`].
    pub fn followers(&self) -> impl Iterator<Item = LeaderCandidate<'_>> {
        let peers = self.group.replicas.iter();
        peers.map(|peer| LeaderCandidate::reported_by_leader(peer, &self.config.metadata))
    }
}

impl NatsClient {
    /// Asks the leader of `group` for its report.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn group_report(&self, group: GroupName<'_>) -> NatsResult<GroupReport> {
        let verb = group.verb("INFO");
        let response =
            hedge_request(|| self.stream_request(&verb, group.stream, group.consumer, &Value::Null));
        self.parse_response(&verb, response.await?)
    }
}

/// The result of an attempt to transfer a leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferOutcome {
    /// The successor has responded as the leader.
    Confirmed,
    /// The leader has stepped down, but another replica leads now, or none does yet.
    Unconfirmed,
    /// Nothing was requested. The group has no leader, a transfer has just failed, or the stream would read its sources
    /// again.
    Postponed,
}

/// Transfers leaderships, and remembers the transfers that have failed. A caller that repeats one must keep its mover.
#[derive(Debug, Default)]
pub struct LeaderMover {
    step_downs: Mutex<StepDownHistory>,
}

impl LeaderMover {
    /// Makes one attempt to have the replica on `successor` lead `group`. It waits up to a second for the result.
    ///
    /// # Errors
    /// Fails if the leader cannot be read, or if the request to step down is refused or times out.
    pub async fn transfer(
        &self,
        nats: &NatsClient,
        group: GroupName<'_>,
        successor: &str,
    ) -> NatsResult<TransferOutcome> {
        let previous = nats.group_report(group).await?.group.leader;
        if previous.is_empty() {
            return Ok(TransferOutcome::Postponed);
        }

        let is_paused = self.step_downs.lock().observe_leader(group, &previous, Instant::now());
        if previous == successor {
            return Ok(TransferOutcome::Confirmed);
        }
        if is_paused {
            return Ok(TransferOutcome::Postponed);
        }

        let request = json!({"placement": {"preferred": successor}});
        match nats
            .stream_request(&group.verb("LEADER.STEPDOWN"), group.stream, group.consumer, &request)
            .await
        {
            Ok(_) => self.step_downs.lock().record(group, successor, Instant::now()),
            Err(err) if err.is(NatsApiErrorKind::AlreadyLeader) => return Ok(TransferOutcome::Confirmed),
            Err(err) => return Err(err),
        }

        let Ok(leader) = timeout(CONFIRM_TIMEOUT, wait_for_next_leader(nats, group, &previous)).await else {
            return Ok(TransferOutcome::Unconfirmed);
        };
        self.step_downs.lock().observe_leader(group, &leader, Instant::now());
        Ok(if leader == successor { TransferOutcome::Confirmed } else { TransferOutcome::Unconfirmed })
    }

    /// Does the same as [`Self::transfer`] for a `stream` that may have sources, whose
    /// [positions](crate::source_position) the successor must find.
    ///
    /// # Errors
    /// Fails if a request is refused or times out.
    pub async fn transfer_with_sources(
        &self,
        nats: &NatsClient,
        stream: &str,
        successor: &str,
    ) -> NatsResult<TransferOutcome> {
        if nats.pin_source_positions(stream).await? == SourcePinOutcome::SourcesBehind {
            return Ok(TransferOutcome::Postponed);
        }
        self.transfer(nats, GroupName::stream(stream), successor).await
    }
}

/// Returns the first leader of `group` other than `previous`.
async fn wait_for_next_leader(nats: &NatsClient, group: GroupName<'_>, previous: &str) -> String {
    let poller = Poller::without_timeout(CONFIRM_INTERVAL);
    loop {
        // A query during the change gets no response, so the first one waits too.
        poller.pause().await;
        let leader = nats.group_report(group).await.unwrap_or_default().group.leader;
        if !leader.is_empty() && leader != previous {
            return leader;
        }
    }
}

/// The name of a stream, and that of its consumer.
type GroupKey = (String, Option<String>);

/// The recent step-downs whose successors have not been seen to lead.
#[derive(Debug, Default)]
struct StepDownHistory(BTreeMap<GroupKey, StepDown>);

#[derive(Debug)]
struct StepDown {
    successor: String,
    requested_at: Instant,
    /// Time at which another leader than the successor was first seen.
    failed_at: Option<Instant>,
}

impl StepDownHistory {
    fn record(&mut self, group: GroupName<'_>, successor: &str, now: Instant) {
        let step_down = StepDown { successor: successor.to_owned(), requested_at: now, failed_at: None };
        self.0.insert(group.key(), step_down);
    }

    /// Notes that `leader` leads `group`, and returns whether it must stay for now.
    fn observe_leader(&mut self, group: GroupName<'_>, leader: &str, now: Instant) -> bool {
        self.0.retain(|_, step_down| now - step_down.requested_at < STEP_DOWN_MEMORY);

        let key = group.key();
        let Some(step_down) = self.0.get_mut(&key) else { return false };
        if step_down.successor == leader {
            self.0.remove(&key);
            return false;
        }
        now - *step_down.failed_at.get_or_insert(now) < FAILED_TRANSFER_PAUSE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDERS: GroupName<'_> = GroupName { stream: "ORDERS", consumer: None };

    /// Returns a history in which the leader of `ORDERS` has just stepped down for `n2`, and the time of that.
    fn after_step_down() -> (StepDownHistory, Instant) {
        let (mut history, now) = (StepDownHistory::default(), Instant::now());
        history.record(ORDERS, "n2", now);
        (history, now)
    }

    #[test]
    fn failed_transfer_is_repeated_only_after_a_pause_that_begins_with_the_new_leader() {
        let (mut history, start) = after_step_down();
        let elected_at = start + Duration::from_secs(9);

        assert!(history.observe_leader(ORDERS, "n1", elected_at));
        assert!(history.observe_leader(ORDERS, "n1", elected_at + Duration::from_secs(6)));
        assert!(!history.observe_leader(ORDERS, "n1", elected_at + FAILED_TRANSFER_PAUSE));
    }

    #[test]
    fn successful_transfer_delays_no_later_one() {
        let (mut history, now) = after_step_down();

        assert!(!history.observe_leader(ORDERS, "n2", now));
        assert!(!history.observe_leader(ORDERS, "n1", now));
    }

    #[test]
    fn failed_transfer_delays_neither_another_group_nor_a_much_later_transfer() {
        let (mut history, now) = after_step_down();

        assert!(!history.observe_leader(GroupName::consumer("ORDERS", "billing"), "n1", now));
        assert!(!history.observe_leader(ORDERS, "n1", now + STEP_DOWN_MEMORY));
    }
}
