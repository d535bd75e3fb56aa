//! The safety check that morpheus and forest-agent run around every operation that stops or removes a server.
//!
//! [`DataGuard::check`] plans the operation and [`DataGuard::compare`] checks its result. The decisions are the pure
//! functions of [`crate::streams`]. This module only repeats the readings, so that an election neither prevents an
//! operation nor counts as a loss. It changes nothing.

use std::fmt::Display;
use std::time::Duration;

use forest_basics::wait::Poller;
use tokio::time::Instant;

use crate::streams::{
    DataAvailability, DataRegression, DataRegressionKind, DataSafetyPlan, DataSafetyReport,
    InventoryCompleteness, ServerOperation, StreamInventory,
};

/// Maximum wait for elections to end before an operation. An election takes up to nine seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for one more stream or consumer to have a leader after an operation.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for which a loss must be visible. A consumer that has just moved can report position 0 for a second.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of failed readings in a row after which the inventory counts as unreadable.
const MAX_FAILED_READINGS: u32 = 3;

/// The plan of an operation, with the state of the streams and consumers before it.
#[derive(Debug, Clone)]
pub struct DataGuard {
    plan: DataSafetyPlan,
    baseline: Option<StreamInventory>,
    /// Why the baseline is missing or may lack streams.
    baseline_gap: Option<String>,
    read_at: Instant,
}

impl DataGuard {
    /// Plans `operation` from the inventory that `read` returns. If the plan has losses that an election or a slow
    /// server could explain, the reading is repeated for up to 15 seconds.
    pub async fn check<E: Display>(
        operation: &ServerOperation,
        read: impl AsyncFn() -> Result<StreamInventory, E>,
    ) -> Self {
        let poller = Poller::new(ELECTION_TIMEOUT, POLL_INTERVAL);
        let mut failed_readings = 0;
        loop {
            let read_at = Instant::now();
            let reading = read().await.map_err(|err| err.to_string());
            failed_readings = if reading.is_ok() { 0 } else { failed_readings + 1 };

            let (plan, may_change) = match &reading {
                Ok(inventory) => (DataSafetyPlan::new(inventory, operation), is_unsettled(inventory)),
                Err(cause) => (
                    DataSafetyPlan::without_inventory(cause.clone(), operation),
                    failed_readings < MAX_FAILED_READINGS,
                ),
            };

            let accept_data_loss = false;
            let is_refused = plan.approve(accept_data_loss).is_err();
            if is_refused && may_change && poller.pause().await {
                continue;
            }

            // An operation that stops no server, such as starting a stopped forest, has no need of a baseline.
            let baseline_gap = match &reading {
                _ if operation.nodes().is_empty() => None,
                Ok(inventory) if inventory.completeness != InventoryCompleteness::Unknown => None,
                Ok(inventory) => inventory.describe_gaps(),
                Err(cause) => Some(cause.clone()),
            };
            return Self { plan, baseline: reading.ok(), baseline_gap, read_at };
        }
    }

    /// Returns the guard with the effects of all operations that follow its reading.
    #[must_use]
    pub fn with_plan(self, plan: DataSafetyPlan) -> Self {
        Self { plan, ..self }
    }

    /// Returns the predicted effects of the operation.
    #[must_use]
    pub fn plan(&self) -> &DataSafetyPlan {
        &self.plan
    }

    /// Returns the inventory before the operation, unless it could not be read or may lack streams.
    #[must_use]
    pub fn baseline(&self) -> Option<&StreamInventory> {
        self.baseline.as_ref().filter(|inventory| inventory.completeness != InventoryCompleteness::Unknown)
    }

    /// Compares the inventory that `read` returns with the one before the operation. It waits for streams and consumers
    /// that have no leader or cannot be read, until none has recovered for 45 seconds. A stream that could be read before
    /// and that no reading shows afterwards counts as a regression.
    pub async fn compare<E: Display>(
        &self,
        read: impl AsyncFn() -> Result<StreamInventory, E>,
    ) -> DataSafetyReport {
        let mut report = DataSafetyReport {
            plan: self.plan.clone(),
            regressions: Vec::new(),
            comparison_error: self.baseline_gap.clone(),
        };
        let Some(before) = self.baseline.as_ref().filter(|inventory| !inventory.streams.is_empty()) else {
            return report;
        };

        let mut poller = Poller::new(RECOVERY_TIMEOUT, POLL_INTERVAL);
        let mut tracker = RegressionTracker::default();
        let mut unchecked =
            self.baseline().map(|before| before.streams_to_compare(&self.plan)).unwrap_or_default();
        let mut failed_readings = 0;

        loop {
            let reading = read().await.map_err(|err| err.to_string());
            failed_readings = if reading.is_ok() { 0 } else { failed_readings + 1 };
            let gap = match reading {
                Ok(after) => {
                    tracker.observe(before.regressions_in(&after, &self.plan, self.read_at.elapsed()));
                    poller.record_remaining(tracker.pending.len());
                    unchecked.retain(|stream| !after.covers(stream) || tracker.is_pending(&stream.name));
                    if has_unread_data(&after) { after.describe_gaps() } else { None }
                }
                Err(cause) => Some(cause),
            };

            let is_finished = gap.is_none() && tracker.pending.is_empty();
            let has_given_up = failed_readings >= MAX_FAILED_READINGS && unchecked.is_empty();
            if is_finished || has_given_up || !poller.pause().await {
                report.regressions = tracker.confirmed;
                // A loss in the last successful reading says more than that the stream can no longer be read.
                let pending = tracker.pending.into_iter().map(|(regression, _)| regression);
                report.regressions.extend(pending.filter(|regression| {
                    failed_readings == 0 || regression.kind != DataRegressionKind::Unavailable
                }));

                unchecked.retain(|stream| report.regressions.iter().all(|other| other.stream != stream.name));
                report.regressions.extend(unchecked.iter().map(|stream| DataRegression {
                    stream: stream.name.clone(),
                    consumer: None,
                    kind: DataRegressionKind::Unreadable,
                    detail: "can no longer be read".to_owned(),
                }));

                report.comparison_error = report.comparison_error.or(gap);
                return report;
            }
        }
    }
}

/// Returns whether the inventory may lack data that a running server has.
fn has_unread_data(inventory: &StreamInventory) -> bool {
    inventory.completeness == InventoryCompleteness::Unknown
        || inventory.listing_error.is_some()
        || inventory.unread_nodes.iter().any(|node| node.may_be_running)
}

/// Returns whether a reading a few seconds later could differ although nobody intervenes.
fn is_unsettled(inventory: &StreamInventory) -> bool {
    let consumers = inventory.streams.iter().flat_map(|stream| &stream.consumers);
    let streams = inventory.streams.iter().map(|stream| &stream.replication);
    let mut groups = streams.chain(consumers.map(|consumer| &consumer.replication));
    // While all servers respond, a missing replica is most likely being created.
    let is_starting =
        |availability| inventory.unread_nodes.is_empty() && availability != DataAvailability::Available;
    has_unread_data(inventory)
        || inventory.streams.iter().any(|stream| stream.suspect_leader().is_some())
        || groups.any(|group| {
            group.availability == DataAvailability::Leaderless || is_starting(group.availability)
        })
}

/// Separates lasting regressions from those that a few readings show while leaders change.
#[derive(Debug, Default)]
struct RegressionTracker {
    /// Losses that have lasted. They are kept, because a consumer that was reset can catch up again.
    confirmed: Vec<DataRegression>,
    /// The other regressions of the latest reading, each with the time since which it has been visible.
    pending: Vec<(DataRegression, Instant)>,
}

impl RegressionTracker {
    fn is_pending(&self, stream: &str) -> bool {
        self.pending.iter().any(|(regression, _)| regression.stream == stream)
    }

    fn observe(&mut self, regressions: Vec<DataRegression>) {
        let previous = std::mem::take(&mut self.pending);
        for regression in regressions {
            let has_same_subject = |other: &DataRegression| {
                other.stream == regression.stream && other.consumer == regression.consumer
            };
            if self.confirmed.iter().any(has_same_subject) {
                continue;
            }
            let earlier =
                previous.iter().find(|(other, _)| has_same_subject(other) && other.kind == regression.kind);
            let since = earlier.map_or_else(Instant::now, |(_, since)| *since);
            if regression.kind != DataRegressionKind::Unavailable && since.elapsed() >= CONFIRMATION_DELAY {
                self.confirmed.push(regression);
            } else {
                self.pending.push((regression, since));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::streams::test_inventory::{forest, stream};

    fn restart() -> ServerOperation {
        ServerOperation::Restart { nodes: vec!["n1".to_owned()] }
    }

    fn healthy() -> StreamInventory {
        forest("+++", vec![stream("ORDERS", "+++")])
    }

    /// Returns a reader that yields `first` for `count` readings, and then `later`.
    fn readings(
        first: StreamInventory,
        count: usize,
        later: StreamInventory,
    ) -> impl AsyncFn() -> Result<StreamInventory, std::fmt::Error> {
        let calls = Cell::new(0);
        async move || {
            calls.set(calls.get() + 1);
            Ok(if calls.get() <= count { first.clone() } else { later.clone() })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn check_waits_for_an_election_but_not_for_a_lost_quorum() {
        let electing = readings(StreamInventory::default(), 10, healthy());
        assert!(DataGuard::check(&restart(), electing).await.plan().is_empty());
        let lost = readings(StreamInventory::default(), usize::MAX, healthy());
        assert!(DataGuard::check(&restart(), lost).await.plan().unreadable.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn comparison_ignores_a_brief_regression_and_keeps_a_lasting_one() {
        let guard = DataGuard::check(&restart(), readings(healthy(), 1, healthy())).await;
        let mut emptied = healthy();
        emptied.streams[0].contents = Some(crate::streams::StreamContents::default());
        assert_eq!(guard.compare(readings(emptied.clone(), 2, healthy())).await.regressions, []);
        assert_eq!(guard.compare(readings(emptied, 20, healthy())).await.regressions.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn comparison_names_a_loss_that_it_saw_before_the_readings_failed() {
        let guard = DataGuard::check(&restart(), readings(healthy(), 1, healthy())).await;
        let only_reading = Cell::new(Some(forest("+++", Vec::new())));
        let report = guard.compare(async || only_reading.take().ok_or("forbidden")).await;
        assert_eq!(report.regressions[0].kind, DataRegressionKind::Lost);
    }

    #[tokio::test(start_paused = true)]
    async fn comparison_waits_for_a_leader_and_reports_an_unreadable_inventory() {
        let guard = DataGuard::check(&restart(), readings(healthy(), 1, healthy())).await;
        let leaderless = forest("+++", vec![stream("ORDERS", "+--")]);
        assert_eq!(guard.compare(readings(leaderless.clone(), 40, healthy())).await.regressions, []);
        let report = guard.compare(readings(leaderless, usize::MAX, healthy())).await;
        assert_eq!(report.regressions[0].kind, DataRegressionKind::Unavailable);
        let report = guard.compare(async || Err::<StreamInventory, _>("no agent responds")).await;
        assert_eq!(report.comparison_error.as_deref(), Some("no agent responds"));
        assert!(report.describe_regressions().unwrap().contains("ORDERS"));
    }

    #[tokio::test(start_paused = true)]
    async fn comparison_fails_only_if_streams_that_were_readable_stay_unreadable() {
        let guard = DataGuard::check(&restart(), readings(healthy(), 1, healthy())).await;
        let no_quorum = StreamInventory { listing_error: Some("timed out".to_owned()), ..Default::default() };
        assert_eq!(guard.compare(readings(no_quorum.clone(), 40, healthy())).await.regressions, []);
        let report = guard.compare(readings(no_quorum.clone(), usize::MAX, healthy())).await;
        assert_eq!(report.regressions[0].kind, DataRegressionKind::Unreadable);

        let blind = DataGuard::check(&restart(), readings(no_quorum.clone(), usize::MAX, healthy())).await;
        assert_eq!(blind.compare(readings(no_quorum, usize::MAX, healthy())).await.regressions, []);
    }
}
