//! Accompanies each NimsForest process, in a forest of any size. It has the released process fed, and watches
//! the leaders of its streams. It stops the process if an operation suspends it, its observers are
//! gone or its work has stalled. The usual start follows.

use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::BUILT_IN_SUBJECTS;
use forest_jetstream::client::CachedNatsClient;
use tokio::sync::{mpsc, watch};

use super::planned_stop::{self, NextStart};
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::nimsforest::failover::fence::{STORE_CLOSE_TIMEOUT, nimsforest_pid};
use crate::nimsforest::queue::feeder;
use crate::nimsforest::streams;
use crate::nimsforest::streams::output_leaders::OutputLeaderKeeper;
use crate::nimsforest::streams::webhook_leader::watch_webhook_leader;
use crate::node::{DesiredRunSender, ObservedNodeState};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of consecutive checks that must miss an observer. A consumer's new leader needs a moment to see its subscriber.
const MISSING_THRESHOLD: u32 = 3;
/// Time without progress after which NimsForest is restarted. Its AI clients have no timeout.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);

/// Runs until the agent exits. `events` receives the cause of each stop.
pub(crate) async fn run_watchdog(
    mut observed: watch::Receiver<ObservedNodeState>,
    supervisor_tx: DesiredRunSender,
    restarts: PlannedRestartCoordinator,
    events: mpsc::UnboundedSender<String>,
) {
    let mut observers = ObserverTracker::default();
    loop {
        let pid = nimsforest_pid(&observed.borrow());
        let mut latest = observed.clone();
        let accompany = async {
            let Some(pid) = pid else { return std::future::pending().await };
            observers.begin_run();
            let stop_when_due = async {
                let cause = tokio::select! {
                    () = follow_run(pid, latest.clone(), &mut observers) => "its observers on RIVER are missing",
                    () = wait_for_stall(&restarts.context) => "its work has made no progress for five minutes",
                    () = wait_for(&mut latest, |observed| observed.share.suspends_nimsforest()) => {
                        "an operation changes its streams"
                    }
                };

                tracing::info!(pid, cause, "stopping NimsForest");
                // Sending fails only while the agent shuts down.
                let _ = events.send(format!("stopping NimsForest (pid {pid}), because {cause}"));
                restarts.prepare_unattended().await;
                let next_start = NextStart::Unprepared;
                planned_stop::stop_when_idle(
                    &supervisor_tx,
                    &restarts.context,
                    pid,
                    STORE_CLOSE_TIMEOUT,
                    next_start,
                );
            };
            tokio::join!(stop_when_due, serve_run(pid, &restarts.context, &restarts.streams));
        };

        tokio::select! {
            () = accompany => {}
            () = wait_for(&mut observed, |observed| nimsforest_pid(observed) != pid) => {}
        }
    }
}

/// Waits until `condition` holds. It never returns once the agent is shutting down.
pub(crate) async fn wait_for(
    observed: &mut watch::Receiver<ObservedNodeState>,
    condition: impl FnMut(&ObservedNodeState) -> bool,
) {
    if observed.wait_for(condition).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Follows the process `pid` from its start, and returns when it has lost an observer.
async fn follow_run(
    pid: u32,
    mut observed: watch::Receiver<ObservedNodeState>,
    observers: &mut ObserverTracker,
) {
    let address = wait_for_client_address(&observed, pid).await;
    wait_for(&mut observed, |observed| observed.nimsforest.runs.serving_pid() == Some(pid)).await;

    let mut client = CachedNatsClient::default();
    let poller = Poller::without_timeout(CHECK_INTERVAL);
    loop {
        if let Ok(nats) = client.get_or_connect(address, None, CONNECT_TIMEOUT).await
            && let Ok(consumers) = streams::fetch_observers(&nats).await
            && let Ok(decomposer) = streams::fetch_decomposer(&nats).await
            // A planned stop deletes the observers.
            && !observed.borrow().nimsforest.queue.is_stopping(pid)
        {
            // A stream that was restored by hand has the observers of an earlier run, to which nothing subscribes.
            let bound = consumers.iter().filter(|consumer| consumer.push_bound).count();
            if observers.record(bound, decomposer.is_some()) {
                return;
            }
        }
        poller.pause().await;
    }
}

async fn wait_for_stall(context: &NodeContext) {
    let queue = context.observed.borrow().nimsforest.queue.clone();
    let has_stalled = async || queue.longest_stall().is_some_and(|(_, time)| time >= STALL_TIMEOUT);
    Poller::without_timeout(CHECK_INTERVAL).until_true(has_stalled).await;
}

/// Feeds the process `pid` and places the leaders, from the end of its start.
async fn serve_run(pid: u32, context: &NodeContext, gatherer: &StreamInventoryGatherer) -> ! {
    let mut observed = context.observed.clone();
    let address = wait_for_client_address(&observed, pid).await;
    wait_for(&mut observed, |observed| observed.nimsforest.runs.serving_pid() == Some(pid)).await;

    // A planned stop moves the leaders away.
    let queue = observed.borrow().nimsforest.queue.clone();
    let keep_leaders = async {
        tokio::select! {
            biased;
            () = queue.wait_for_stop(pid) => {}
            never = Box::pin(OutputLeaderKeeper::new(address, context, gatherer).run()) => match never {},
            never = Box::pin(watch_webhook_leader(address, context, gatherer)) => match never {},
        }
    };
    tokio::join!(keep_leaders, Box::pin(feeder::feed(pid, address, context))).1
}

async fn wait_for_client_address(observed: &watch::Receiver<ObservedNodeState>, pid: u32) -> SocketAddr {
    let mut status = observed.borrow().nimsforest.failover_status.clone();
    loop {
        if let Some(target) = status.client_target().filter(|target| target.pid == pid) {
            return target.address;
        }
        if status.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Decides whether a run of NimsForest has lost an observer. NimsForest creates them once and never notices.
#[derive(Debug, Default)]
struct ObserverTracker {
    /// The highest number of observers in this run.
    expected: usize,
    missing_checks: u32,
    /// Whether no observer has been seen since the last restart for a missing one. An untested version may have none
    /// that the agent recognizes, and must not be restarted without end.
    has_restart_failed: bool,
}

impl ObserverTracker {
    fn begin_run(&mut self) {
        self.expected = 0;
        self.missing_checks = 0;
    }

    /// Records the number of `bound` observers, and returns whether NimsForest must be restarted.
    fn record(&mut self, bound: usize, has_decomposer: bool) -> bool {
        self.has_restart_failed &= bound < BUILT_IN_SUBJECTS.len();
        // The observers may have been deleted before the first check, for example while no agent was running.
        let minimum = if has_decomposer && !self.has_restart_failed { BUILT_IN_SUBJECTS.len() } else { 0 };
        self.expected = self.expected.max(bound).max(minimum);
        self.missing_checks = if bound < self.expected { self.missing_checks + 1 } else { 0 };
        let must_restart = self.missing_checks >= MISSING_THRESHOLD;
        self.has_restart_failed |= must_restart;
        must_restart
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_restarted(tracker: &mut ObserverTracker, counts: &[usize]) -> bool {
        tracker.begin_run();
        counts.iter().any(|bound| tracker.record(*bound, true))
    }

    #[test]
    fn lasting_loss_of_any_observer_causes_a_restart() {
        let tracker = &mut ObserverTracker::default();
        assert!(!is_restarted(tracker, &[3, 2, 2, 3, 2, 2, 3]));
        assert!(is_restarted(tracker, &[3, 2, 2, 2]));
        assert!(!is_restarted(tracker, &[2; 10]), "the next run may have fewer trees");
    }

    #[test]
    fn version_without_known_observers_is_restarted_only_once() {
        let tracker = &mut ObserverTracker::default();
        assert!(is_restarted(tracker, &[0; 10]));
        assert!(!is_restarted(tracker, &[0; 10]));
    }
}
