//! The planned stop of NimsForest: it finishes its work first, and whatever it cannot finish is reported.
//!
//! ```text
//!   pause the input ──► wait until idle ──► prepare the next start ──► hold webhooks, finish the running ones ──► SIGTERM
//! ```
//!
//! Webhooks wait from the hold until the next NimsForest is operational, so all that can be done earlier precedes it.
//! NimsForest does not finish its HTTP requests at SIGTERM, and in 5 of 12 runs a request that was cut still became a task.
//!
//! A command that can fail instead of discarding work has drained NimsForest before it asks for the stop. The wait here
//! then ends at once. It matters for the stops that the agent decides on, which must take place in the end.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_jetstream::leadership::LeaderMover;
use tokio::sync::watch;

use super::fence::stop_nimsforest;
use super::holding::set_backlog_aside_before_stop;
use super::leader_evacuation::evacuate_leaders;
use crate::node::nimsforest::drain::{DrainLimits, DrainRequest};
use crate::node::nimsforest::webhooks::{WebhookHandle, WebhookHold};
use crate::node::{DesiredRunSender, ObservedNodeState};
use crate::servers::engine::lame_duck::is_alive;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time for setting the backlog aside before a stop. It covers several thousand messages.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(30);
/// The replacement for [`BACKLOG_TIMEOUT`] in a stop that has a time limit.
const URGENT_BACKLOG_TIMEOUT: Duration = Duration::from_secs(3);

/// The start of NimsForest that follows a stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NextStart {
    /// None is due, or the streams must be left alone until then.
    Unprepared,
    /// NimsForest starts again on this node.
    InPlace,
    /// NimsForest moves from `node` to `successor`. A shutdown makes that urgent.
    Switchover { node: String, successor: String, is_urgent: bool },
}

/// Stops the NimsForest process `pid` like [`stop_nimsforest`] once it has finished its work. Returns immediately, and
/// does nothing if such a stop is under way. The stop follows even if its cause has passed by then.
pub(super) fn stop_when_idle(
    supervisor_tx: &DesiredRunSender,
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
    kill_delay: Duration,
    next_start: NextStart,
) {
    let Some(drain) = observed.borrow().nimsforest.drain.request_for_stop(pid) else { return };

    let supervisor_tx = supervisor_tx.clone();
    let observed = observed.clone();
    tokio::spawn(async move {
        drain.wait_or_discard(DrainLimits::UNATTENDED).await;
        finish_preparation(&observed, pid, drain, &next_start).await;
        stop_nimsforest(&supervisor_tx, pid, kill_delay);
    });
}

/// Prepares the stop of the NimsForest process `pid`, whose work gets at most a minute. The caller must stop that process
/// afterwards.
pub(crate) async fn prepare_urgent_stop(
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
    next_start: &NextStart,
) {
    let handle = observed.borrow().nimsforest.drain.clone();
    let drain = handle.request_for_stop(pid).unwrap_or_else(|| handle.request(pid));
    drain.wait_or_discard(DrainLimits::URGENT).await;
    finish_preparation(observed, pid, drain, next_start).await;
}

async fn finish_preparation(
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
    drain: DrainRequest,
    next_start: &NextStart,
) {
    let nimsforest = observed.borrow().nimsforest.clone();
    let hold = match Box::pin(prepare_next_start(observed, pid, next_start)).await {
        Some(hold) => hold,
        None => nimsforest.webhooks.hold().await,
    };

    nimsforest.work.record_planned_stop(pid, drain.busy_components());
    keep_until_exit(pid, (hold, drain));
}

/// Does the work of `next_start` that is possible while the process `pid` still takes webhooks. The start repeats whatever
/// fails here. Returns the hold if the last step has needed one.
async fn prepare_next_start(
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
    next_start: &NextStart,
) -> Option<WebhookHold> {
    let backlog_timeout = match next_start {
        NextStart::Unprepared => return None,
        NextStart::Switchover { is_urgent: true, .. } => URGENT_BACKLOG_TIMEOUT,
        NextStart::InPlace | NextStart::Switchover { .. } => BACKLOG_TIMEOUT,
    };
    let nimsforest = observed.borrow().nimsforest.clone();
    let is_serving = nimsforest.runs.serving_pid() == Some(pid);
    let target =
        nimsforest.failover_status.client_target().filter(|target| is_serving && target.pid == pid)?;
    let nats = NatsClient::connect(target.address, QUICK_REQUEST_TIMEOUT).await.ok()?;

    match set_backlog_aside_before_stop(&nats, backlog_timeout).await {
        Ok(count) => tracing::info!(count, "set the waiting messages aside before NimsForest stops"),
        Err(err) => tracing::info!(%err, "failed to set the waiting messages aside before NimsForest stops"),
    }

    let NextStart::Switchover { node, successor, .. } = next_start else { return None };
    Some(evacuate_leaders(&nats, &LeaderMover::default(), &[node, successor], &nimsforest.webhooks).await)
}

/// Holds the webhooks that need the engine process `pid`, which may also be a standby server, and waits for the running
/// ones. The caller must stop that process afterwards.
pub(crate) async fn hold_webhooks_until_exit(webhooks: &WebhookHandle, pid: u32) {
    keep_until_exit(pid, webhooks.hold().await);
}

/// Drops `guard` when the process `pid` has exited.
fn keep_until_exit(pid: u32, guard: impl Send + 'static) {
    tokio::spawn(async move {
        Poller::without_timeout(EXIT_POLL_INTERVAL).until_true(|| async { !is_alive(pid) }).await;
        drop(guard);
    });
}
