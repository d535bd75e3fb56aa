//! The planned stop of NimsForest: it finishes the events that it has, so that the next run repeats none.
//!
//! ```text
//!   stop feeding ──► wait until idle ──► prepare the next start ──► hold webhooks, finish the running ones ──► SIGTERM
//! ```
//!
//! The wait takes at most a minute. An event that is unfinished by then is still stored, and is repeated.
//!
//! Webhooks wait from the hold until the next NimsForest is operational, so all that can be done earlier precedes it.
//! NimsForest does not finish its HTTP requests at SIGTERM, and a request that is cut can still become a task.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_jetstream::leadership::LeaderMover;
use tokio::time::{Instant, timeout};

use crate::context::NodeContext;
use crate::nimsforest::failover::fence::stop_nimsforest;
use crate::nimsforest::streams::leader_evacuation::{ServerStop, evacuate_leaders};
use crate::nimsforest::{internals, streams};
use crate::node::DesiredRunSender;
use crate::node::nimsforest::webhooks::{WebhookHandle, WebhookHold};
use crate::servers::engine::lame_duck::is_alive;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time for deleting NimsForest's consumers before a stop. The next start repeats that anyway.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The start of NimsForest that follows a stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NextStart {
    /// None is due, or the streams must be left alone until then.
    Unprepared,
    /// NimsForest starts again on this node.
    InPlace,
    /// NimsForest moves to this node.
    Switchover(String),
}

/// Stops the NimsForest process `pid` like [`stop_nimsforest`] once it has finished its work. Returns immediately, and
/// does nothing if such a stop is under way. The stop follows even if its cause has passed by then.
pub(crate) fn stop_when_idle(
    supervisor_tx: &DesiredRunSender,
    context: &NodeContext,
    pid: u32,
    kill_delay: Duration,
    next_start: NextStart,
) {
    let queue = context.observed.borrow().nimsforest.queue.clone();
    if queue.is_stopping(pid) {
        return;
    }
    queue.begin_stop(pid);

    let supervisor_tx = supervisor_tx.clone();
    let context = context.clone();
    tokio::spawn(async move {
        prepare_stop(&context, pid, &next_start).await;
        stop_nimsforest(&supervisor_tx, pid, kill_delay);
    });
}

/// Prepares the stop of the NimsForest process `pid`. The caller must stop that process afterwards.
pub(crate) async fn prepare_stop(context: &NodeContext, pid: u32, next_start: &NextStart) {
    let nimsforest = context.observed.borrow().nimsforest.clone();
    let mut deadline = nimsforest.queue.begin_stop(pid);
    if !nimsforest.queue.wait_for_open_batches(deadline).await {
        let count = nimsforest.queue.open_count();
        tracing::warn!(pid, count, "stopping NimsForest with unfinished events, which its next run repeats");
        deadline = Instant::now();
    }

    let hold = match Box::pin(prepare_next_start(context, pid, next_start, deadline)).await {
        Some(hold) => hold,
        None => nimsforest.webhooks.hold().await,
    };
    keep_until_exit(pid, hold);
}

/// Does the work of `next_start` that is possible while the process `pid` still takes webhooks, and gives that process until
/// `deadline` for work that no batch accounts for. The start repeats whatever fails here. Returns the hold if the last step
/// has needed one.
async fn prepare_next_start(
    context: &NodeContext,
    pid: u32,
    next_start: &NextStart,
    deadline: Instant,
) -> Option<WebhookHold> {
    let nimsforest = context.observed.borrow().nimsforest.clone();
    let is_serving = nimsforest.runs.serving_pid() == Some(pid);
    let target =
        nimsforest.failover_status.client_target().filter(|target| is_serving && target.pid == pid)?;
    let nats = NatsClient::connect(target.address, QUICK_REQUEST_TIMEOUT).await.ok()?;

    if *next_start != NextStart::Unprepared {
        let _ = timeout(CLEANUP_TIMEOUT, streams::delete_observers(&nats)).await;
    }
    if let Err(err) = internals::wait_until_idle(&nats, context.settings.listen.monitor, deadline).await {
        tracing::info!("NimsForest may still be working when it stops: {err:#}");
    }

    let NextStart::Switchover(successor) = next_start else { return None };
    let stop = ServerStop { node: context.settings.node.as_str(), successor: Some(successor) };
    Some(evacuate_leaders(&nats, &LeaderMover::default(), stop, &nimsforest.webhooks).await)
}

/// Holds the webhooks that need the engine process `pid`, which may also be held, and waits for the running
/// ones. The caller must stop that process afterwards.
pub(crate) async fn hold_webhooks_until_exit(webhooks: &WebhookHandle, pid: u32) {
    keep_until_exit(pid, webhooks.hold().await);
}

/// Ends `hold` when the process `pid` has exited.
fn keep_until_exit(pid: u32, hold: WebhookHold) {
    tokio::spawn(async move {
        Poller::without_timeout(EXIT_POLL_INTERVAL).until_true(|| async { !is_alive(pid) }).await;
        drop(hold);
    });
}
