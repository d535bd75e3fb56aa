//! The operations that the daemon performs for commands.
//!
//! A durable operation, such as a leave or a restart, records what the operator wants in a state file, wakes the
//! reconciler, and follows the node status until the reconciler has done it. It can be cancelled at any `await`, and
//! the same request then resumes it. Others, such as a rebalance, store no request and do their work themselves.

mod full_disk;
mod leave;
mod promote;
mod rebalance;
mod rejoin;
mod reset_store;
mod restart;
mod self_report;
mod status;
mod switchover;
mod upgrade;

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::HealthReport;
use forest_core::rpc::{AgentRequest, AnyAgentRequest};
use forest_host::signals::StopOrReloadSignal;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::protocol::{ControlProgress, ControlRequest};
use crate::agent_client::ForestHealthSource;
use crate::config::AgentSettings;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::health::full_report;
use crate::host::blocking::run_blocking;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::node::{NodeStatus, ObservedNodeState};
use crate::share::ShareClient;

pub use leave::already_left;

/// Remedy for an operation that timed out waiting for the node.
const STATUS_REMEDY: &str = "run `forest-agent status` for details";

/// The parts of the running daemon that operations use.
#[derive(Clone)]
pub struct DaemonHandles {
    pub settings: Arc<AgentSettings>,
    /// Distinguishes this daemon from its successor, which has the same pid after an exec.
    pub process_id: &'static str,
    pub status_updates: watch::Receiver<Arc<NodeStatus>>,
    pub observed: watch::Receiver<ObservedNodeState>,
    /// Makes the reconciler start a pass.
    pub reconcile_requests: Arc<Notify>,
    /// Makes the reconciler run the engine although its disk is full.
    pub full_disk_overrides: Arc<Notify>,
    /// Reaches the reconciler like a signal. It is weak, because the reconciler stops once signals cannot reach it.
    pub signal_requests: mpsc::WeakUnboundedSender<StopOrReloadSignal>,
    /// The reconciler's registry client, so that the daemon's registry updates share one queue.
    pub share_client: ShareClient,
    pub forest_health: Arc<dyn ForestHealthSource>,
    pub streams: StreamInventoryGatherer,
    pub restarts: PlannedRestartCoordinator,
}

/// The work for one request.
pub(super) struct ControlOperation {
    daemon: DaemonHandles,
    progress: mpsc::UnboundedSender<ControlProgress>,
    last_note: String,
}

impl ControlOperation {
    pub(super) fn new(daemon: DaemonHandles, progress: mpsc::UnboundedSender<ControlProgress>) -> Self {
        Self { daemon, progress, last_note: String::new() }
    }

    pub(super) async fn perform(mut self, request: ControlRequest) -> Result<Value, Fault> {
        match request {
            ControlRequest::Rpc(request) => self.perform_rpc(&request).await,
            ControlRequest::Status { wait } => encode(Ok(self.wait_for_passing_report(wait).await)),
            ControlRequest::Reconcile => {
                self.wake_reconciler();
                Ok(Value::Null)
            }
            ControlRequest::Reload => Err(self.reload().await),
            ControlRequest::AwaitReload { process, .. } if process != self.daemon.process_id => {
                Ok(Value::Null)
            }
            ControlRequest::AwaitReload { earlier_events, .. } => {
                Err(self.wait_for_reload_failure(earlier_events).await)
            }
            ControlRequest::Leave { force } => encode(self.leave(force).await),
            ControlRequest::AwaitLeave { request_id } => encode(self.wait_for_leave(&request_id).await),
            ControlRequest::DelayRemoval => self.daemon.share_client.removal_delay.hold().await,
            ControlRequest::PrepareRestart { node, timeout } => {
                encode(self.prepare_restart(&node, timeout).await)
            }
            ControlRequest::ResumeRejoin(request) => reply(&request, self.rejoin(request, true).await),
            ControlRequest::AwaitHealthyEngine { timeout, must_be_active } => {
                encode(self.finish_restart(timeout, must_be_active).await)
            }
            ControlRequest::AcceptEmptyStore { timeout } => encode(self.accept_empty_store(timeout).await),
            ControlRequest::IgnoreFullDisk { timeout } => encode(self.start_on_full_disk(timeout).await),
            ControlRequest::MarkStoreLossReported => encode(self.mark_store_loss_reported().await),
            ControlRequest::AcceptDowngrade { binary } => encode(self.accept_downgrade(binary).await),
            ControlRequest::FinishUpgrade { engine, standby, restart } => {
                encode(self.finish_upgrade(engine, standby, restart).await)
            }
        }
    }

    async fn perform_rpc(&mut self, request: &AnyAgentRequest) -> Result<Value, Fault> {
        use AnyAgentRequest as Request;

        match request {
            Request::OpenGate(request) => {
                reply(request, self.daemon.restarts.gate.open(&request.announced, false).await)
            }
            Request::CheckGate(request) => reply(request, self.check_gate(request.wait).await),
            Request::Restart(request) => reply(request, self.restart(request.0).await),
            Request::PrepareReboot(request) => reply(request, self.prepare_reboot(request.0).await),
            Request::Promote(request) => reply(request, self.promote(*request).await),
            Request::Rejoin(request) => reply(request, self.rejoin(*request, false).await),
            Request::SelfReport(request) => reply(request, self.self_report().await),
            Request::Rebalance(request) => reply(request, self.rebalance(request).await),
            // Access to the socket must not be enough to install a binary, pin a key or export a secret.
            _ => {
                let message = format!("the running agent does not perform the request {}", request.name());
                Err(Fault::new(Reason::AgentIncompatible, message))
            }
        }
    }

    /// Sends a line to the operator, unless it repeats the previous one.
    fn note(&mut self, note: impl Into<String>) {
        let note = note.into();
        if note != self.last_note {
            self.last_note.clone_from(&note);
            // The receiver lives as long as the operation.
            let _ = self.progress.send(ControlProgress::Note(note));
        }
    }

    /// Tells the command that its request is persisted, and that `resume` continues the operation on the next daemon.
    fn acknowledge(&self, resume: ControlRequest) {
        // The receiver lives as long as the operation.
        let _ = self.progress.send(ControlProgress::Accepted { resume });
    }

    fn wake_reconciler(&self) {
        self.daemon.reconcile_requests.notify_one();
    }

    /// Runs `work`, which may block on the local disk, off the async threads. It completes even if the operation is
    /// cancelled.
    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AgentSettings) -> Result<T, Fault> + Send + 'static,
    ) -> impl Future<Output = Result<T, Fault>> + Send {
        let settings = Arc::clone(&self.daemon.settings);
        run_blocking(move || work(&settings))
    }

    /// Returns the current health report.
    fn report(&self) -> HealthReport {
        let node_status = Arc::clone(&self.daemon.status_updates.borrow());
        full_report(&node_status)
    }

    /// Waits for the next status. The reconciler publishes one after every change, and at least once a second.
    async fn next_status(&mut self) {
        if self.daemon.status_updates.changed().await.is_err() {
            // The daemon is exiting. It closes the connection, and the command resumes on the next daemon.
            std::future::pending::<()>().await;
        }
    }

    /// Waits for the next status, and returns `false` if `deadline` comes first.
    async fn wait_for_next_status(&mut self, deadline: Instant) -> bool {
        tokio::select! {
            biased;
            () = sleep_until(deadline) => false,
            () = self.next_status() => true,
        }
    }

    /// Returns the first health report that meets `condition`, or the latest one at `deadline`.
    async fn wait_for_report(
        &mut self,
        deadline: Instant,
        condition: impl Fn(&HealthReport) -> bool,
    ) -> HealthReport {
        loop {
            let report = self.report();
            if condition(&report) || !self.wait_for_next_status(deadline).await {
                return report;
            }
        }
    }
}

/// Encodes the result of an rpc request. The request is passed so that the compiler checks the type of its output.
fn reply<R: AgentRequest>(_: &R, result: Result<R::Output, Fault>) -> Result<Value, Fault> {
    encode(result)
}

fn encode(result: Result<impl Serialize, Fault>) -> Result<Value, Fault> {
    serde_json::to_value(result?)
        .map_err(|err| Fault::new(Reason::AgentIncompatible, format!("failed to encode the result: {err}")))
}
