//! The messages that the rest of the agent sends to the reconciler.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_host::signals::StopOrReloadSignal;
use forest_host::supervisor::ChildProcessControlRequest;
use tokio::sync::{Notify, mpsc};

use crate::host::panics::PanicReceiver;
use crate::node::{ChildProcessName, ProberReport};
use crate::reconciler::registry_watcher::RegistryChangeReceiver;
use crate::reconciler::shutdown::ShutdownRequests;

/// The channels on which the rest of the agent notifies the reconciler.
pub struct ReconcilerInbox {
    /// Probe results from the prober.
    pub probe_results: mpsc::Receiver<ProberReport>,
    /// Notifications of writes to the registry or the cluster record.
    pub registry_changes: RegistryChangeReceiver,
    /// Desired states of the child processes, sent by the reconcile steps.
    pub desired_runs: mpsc::UnboundedReceiver<(ChildProcessName, ChildProcessControlRequest)>,
    /// Requests for a reconcile pass, from the control socket.
    pub reconcile_requests: Arc<Notify>,
    /// Requests to run the engine although its disk is full, from the control socket.
    pub full_disk_overrides: Arc<Notify>,
    /// Messages for the event log, from the tasks that change streams.
    pub background_events: mpsc::UnboundedReceiver<String>,
    /// The panics of the other tasks and threads.
    pub panics: PanicReceiver,
    /// Stop and reload requests from signals.
    pub shutdown_requests: ShutdownRequests,
}

/// A message from one of the channels of the [`ReconcilerInbox`].
pub(super) enum InboxMessage {
    Probe(ProberReport),
    RegistryChanged,
    DesiredRun(ChildProcessName, ChildProcessControlRequest),
    Reconcile,
    OverrideFullDisk,
    BackgroundEvent(String),
    Panic(Option<Fault>),
    Shutdown(StopOrReloadSignal),
    ReloadRefused(anyhow::Error),
}

impl ReconcilerInbox {
    /// Waits for the next message. Cancel safe.
    pub(super) async fn next(&mut self) -> InboxMessage {
        tokio::select! {
            Some(report) = self.probe_results.recv() => InboxMessage::Probe(report),
            Some(()) = self.registry_changes.next() => InboxMessage::RegistryChanged,
            Some((child, desired)) = self.desired_runs.recv() => InboxMessage::DesiredRun(child, desired),
            () = self.reconcile_requests.notified() => InboxMessage::Reconcile,
            () = self.full_disk_overrides.notified() => InboxMessage::OverrideFullDisk,
            Some(message) = self.background_events.recv() => InboxMessage::BackgroundEvent(message),
            Ok(()) = self.panics.changed() => InboxMessage::Panic(self.panics.borrow().clone()),
            request = self.shutdown_requests.next() => match request {
                Ok(signal) => InboxMessage::Shutdown(signal),
                Err(cause) => InboxMessage::ReloadRefused(cause),
            },
        }
    }
}
