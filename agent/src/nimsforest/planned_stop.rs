//! The planned stop of NimsForest: it finishes its work first, and whatever it cannot finish is reported.
//!
//! ```text
//!   pause the input ──► wait until idle ──► hold new webhooks ──► wait for the running ones ──► SIGTERM
//! ```
//!
//! NimsForest does not finish its HTTP requests at SIGTERM, and in 5 of 12 runs a request that was cut still became a task.
//!
//! A command that can fail instead of discarding work has drained NimsForest before it asks for the stop. The wait here
//! then ends at once. It matters for the stops that the agent decides on, which must take place in the end.

use std::time::Duration;

use forest_basics::wait::Poller;
use tokio::sync::watch;

use super::fence::stop_nimsforest;
use crate::node::nimsforest::drain::{DrainLimits, DrainRequest};
use crate::node::nimsforest::webhooks::WebhookHandle;
use crate::node::{DesiredRunSender, ObservedNodeState};
use crate::servers::engine::lame_duck::is_alive;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stops the NimsForest process `pid` like [`stop_nimsforest`] once it has finished its work. Returns immediately, and
/// does nothing if such a stop is under way. The stop follows even if its cause has passed by then.
pub(super) fn stop_when_idle(
    supervisor_tx: &DesiredRunSender,
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
    kill_delay: Duration,
) {
    let Some(drain) = observed.borrow().nimsforest.drain.request_for_stop(pid) else { return };

    let supervisor_tx = supervisor_tx.clone();
    let observed = observed.clone();
    tokio::spawn(async move {
        drain.wait_or_discard(DrainLimits::UNATTENDED).await;
        finish_preparation(&observed, pid, drain).await;
        stop_nimsforest(&supervisor_tx, pid, kill_delay);
    });
}

/// Prepares the stop of the NimsForest process `pid` within a minute. The caller must stop that process afterwards.
pub(crate) async fn prepare_urgent_stop(observed: &watch::Receiver<ObservedNodeState>, pid: u32) {
    let drain = observed.borrow().nimsforest.drain.request(pid);
    drain.wait_or_discard(DrainLimits::URGENT).await;
    finish_preparation(observed, pid, drain).await;
}

async fn finish_preparation(observed: &watch::Receiver<ObservedNodeState>, pid: u32, drain: DrainRequest) {
    let nimsforest = observed.borrow().nimsforest.clone();
    hold_webhooks_until_exit(&nimsforest.webhooks, pid).await;

    nimsforest.work.record_planned_stop(pid, drain.busy_components());
    keep_until_exit(pid, drain);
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
