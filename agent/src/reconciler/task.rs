//! The reconciler's loop. It is the only writer of the observed state: it waits for an event from one of its
//! components, merges it into that state, passes it on to the other components, and publishes the result.

mod guards;
mod pacing;
mod servers;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{AgentStep, ReconcileStepName};
use forest_core::output::EventSubject;
use forest_host::signals::StopOrReloadSignal;
use futures::FutureExt;

use crate::config::AgentSettings;
use crate::node::{NodeHealthProbeResult, ObservedNodeState};
use crate::reconciler::checks::HealthCheckInputs;
use crate::reconciler::children::{ChildStatusReceivers, ChildSupervisors};
use crate::reconciler::diagnosis::EngineExitDiagnoser;
use crate::reconciler::disk_guard::FullDiskGuard;
use crate::reconciler::engine_guard::EngineGuardEvent;
use crate::reconciler::host_changes::HostChangeDetector;
use crate::reconciler::inbox::{InboxMessage, ReconcilerInbox};
use crate::reconciler::peer_changes::PendingPeerChanges;
use crate::reconciler::publish::{NodeStatusPublisher, ReconcilerOutputs};
use crate::reconciler::schedule::PeriodicPassSchedule;
use crate::reconciler::server_monitor::{RunningServerMonitor, StoreDirectory};
use crate::reconciler::step_runner::{FinishedStepJob, ReconcileStepRunner};
use crate::reconciler::steps::{
    OrderedSteps, ReconcileStepCheckOutcome, ReconcileStepSyncStatus, StepRequest,
};
use crate::reconciler::systemd::SystemdNotifier;
use crate::reconciler::timers::{HEARTBEAT_INTERVAL, ReconcilerTimers};
use crate::servers::ingress::drain::drain_clients;

/// When the node's status is published after an event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Publish {
    Now,
    /// Nothing new is known yet, or another event is about to publish it.
    Later,
}

/// The reconciler. [`Reconciler::run`] is its main loop.
pub struct Reconciler {
    settings: Arc<AgentSettings>,
    observed: ObservedNodeState,
    last_probe: Option<NodeHealthProbeResult>,
    peer_changes: PendingPeerChanges,
    steps: ReconcileStepRunner,
    schedule: PeriodicPassSchedule,
    host_changes: HostChangeDetector,
    /// Whether the last probe found the forest healthy and complete.
    is_forest_settled: bool,
    children: ChildSupervisors,
    status: ChildStatusReceivers,
    monitor: RunningServerMonitor,
    disk_guard: FullDiskGuard,
    diagnoser: EngineExitDiagnoser,
    publisher: NodeStatusPublisher,
    systemd: SystemdNotifier,
}

impl Reconciler {
    /// Creates a reconciler that has not checked any reconcile step yet.
    pub fn new(
        settings: Arc<AgentSettings>,
        steps: OrderedSteps,
        children: ChildSupervisors,
        outputs: ReconcilerOutputs,
        systemd: SystemdNotifier,
    ) -> Self {
        let observed = outputs.observed.borrow().clone();
        Self {
            observed,
            last_probe: None,
            peer_changes: PendingPeerChanges::default(),
            steps: ReconcileStepRunner::new(steps, settings.poll_interval.max(Duration::from_secs(1))),
            schedule: PeriodicPassSchedule::new(settings.certificate_lifetime, Instant::now()),
            host_changes: HostChangeDetector::new(&settings),
            is_forest_settled: false,
            status: children.subscribe(),
            children,
            monitor: RunningServerMonitor::new(Arc::clone(&settings)),
            disk_guard: FullDiskGuard::default(),
            diagnoser: EngineExitDiagnoser::default(),
            publisher: NodeStatusPublisher::new(outputs, systemd),
            systemd,
            settings,
        }
    }

    /// Reconciles the node until a stop or reload is requested, then stops the child processes or detaches from them.
    ///
    /// Cancel safety: every `select!` branch awaits only a receiver, a timer or a background job, none of which loses
    /// data when another branch completes first.
    pub async fn run(mut self, mut inbox: ReconcilerInbox) -> StopOrReloadSignal {
        let mut timers = ReconcilerTimers::normal(self.settings.poll_interval);
        self.systemd.notify_ready();
        self.guard_engine(EngineGuardEvent::AgentStarted);

        loop {
            self.adjust_timers(&mut timers);
            let mut publish = Publish::Now;
            tokio::select! {
                _ = timers.poll.tick() => publish = self.handle_poll_tick(&inbox.registry_changes, &timers),
                change = self.host_changes.next_change(timers.is_slow) => {
                    self.handle_host_change(change, &inbox.registry_changes);
                    publish = Publish::Later;
                }
                _ = timers.heartbeat.tick() => publish = self.handle_heartbeat(),
                Some(store) = self.monitor.finish_disk_check() => publish = self.handle_disk_check(store, &timers),
                Some(job) = self.steps.next_finished() => publish = self.handle_finished_job(job),
                Some(result) = self.diagnoser.next_finished() => {
                    let is_crash_loop = self.status.engine.borrow().crash_loop;
                    if self.diagnoser.record_result(result, is_crash_loop) {
                        self.children.engine.retry_now();
                    }
                }
                Some(child) = self.status.next_change() => self.handle_child_status(child),
                Ok(()) = self.observed.nimsforest.failover_status.0.changed() => self.reconcile_now(),
                () = self.peer_changes.wait_until_due() => self.reconcile_now(),
                message = inbox.next() => match self.handle_message(message) {
                    ControlFlow::Continue(next) => publish = next,
                    ControlFlow::Break(signal) => return self.shut_down(signal).await,
                },
            }

            if publish == Publish::Now {
                self.publish();
            }
        }
    }

    /// Handles a message from the rest of the agent. `Break` holds the signal that ends the loop.
    fn handle_message(&mut self, message: InboxMessage) -> ControlFlow<StopOrReloadSignal, Publish> {
        match message {
            InboxMessage::Probe(report) => self.handle_prober_report(report),
            InboxMessage::RegistryChanged => {
                self.handle_peer_change();
                return ControlFlow::Continue(Publish::Later);
            }
            InboxMessage::DesiredRun(child, desired) => self.set_desired_run(child, desired),
            InboxMessage::Reconcile => {
                // The request may announce a signed document, and a pass may hang on the share.
                self.steps.request_check(ReconcileStepName::Document, &self.observed);
                self.reconcile_now();
            }
            InboxMessage::OverrideFullDisk => self.override_disk_guard(),
            InboxMessage::BackgroundEvent(message) => {
                self.publisher.record_event(EventSubject::Streams, None, &message);
            }
            InboxMessage::Panic(panic) => self.record_panic(panic),
            InboxMessage::Shutdown(signal) => return ControlFlow::Break(signal),
            InboxMessage::ReloadRefused(cause) => self.record_refused_reload(&cause),
        }
        ControlFlow::Continue(Publish::Now)
    }

    fn handle_heartbeat(&mut self) -> Publish {
        self.systemd.ping_watchdog();

        // The status is published when the disk check finishes.
        let has_started = self.monitor.start_disk_check();
        if has_started { Publish::Later } else { Publish::Now }
    }

    fn handle_disk_check(&mut self, store: StoreDirectory, timers: &ReconcilerTimers) -> Publish {
        self.update_disk_guard();
        self.update_hangs();
        if store == StoreDirectory::Changed {
            self.reconcile_now();
        }

        // On an idle node, the probe that started at the same tick is about to publish.
        let is_status_recent = self.publisher.status_age() < timers.heartbeat.period() * 3 / 2;
        if timers.is_slow && is_status_recent { Publish::Later } else { Publish::Now }
    }

    fn handle_finished_job(&mut self, job: FinishedStepJob) -> Publish {
        match job {
            FinishedStepJob::Checked(name, outcome) => {
                self.handle_checked(name, outcome);
                // In the middle of a pass, the next check starts at once, and the heartbeat publishes if one hangs.
                if self.steps.machine().is_in_pass() { Publish::Later } else { Publish::Now }
            }
            FinishedStepJob::Applied(name, result, duration) => {
                let has_succeeded = result.is_ok();
                self.publisher.record_apply(name, has_succeeded, duration);
                self.steps.record_apply(name, result, &self.observed);

                for request in self.steps.requests_after_apply(name, &self.observed, has_succeeded) {
                    self.handle_step_request(name, request);
                }
                Publish::Now
            }
        }
    }

    /// Records an event, because `systemctl reload` has already returned success.
    fn record_refused_reload(&self, cause: &anyhow::Error) {
        let message = format!("not reloading: {cause}; the current agent keeps running");
        self.publisher.record_event(EventSubject::Reload, Some(Reason::ReloadRefused), &message);
        tracing::error!("{message}");
    }

    /// Reports a panic in `/health` until the agent reloads, and in an event that outlasts the reload.
    fn record_panic(&mut self, panic: Option<Fault>) {
        // The first panic is the likely cause of the others.
        if self.observed.panic.is_some() {
            return;
        }

        if let Some(fault) = &panic {
            self.publisher.record_event(EventSubject::Agent, Some(fault.reason), &fault.message);
        }
        self.observed.panic = panic;
    }

    fn handle_checked(&mut self, name: ReconcileStepName, outcome: ReconcileStepCheckOutcome) {
        let before = self.observed.clone();
        for update in outcome.updates {
            self.observed.apply_update(update);
        }
        for (step, request) in self.steps.requests_after_change(&before, &self.observed) {
            self.handle_step_request(step, request);
        }

        // The crashes on a missing store are no reason to back off any longer.
        let has_store_returned = name == ReconcileStepName::DataDir
            && matches!(outcome.result, Ok(ReconcileStepSyncStatus::InSync(_)))
            && self.diagnoser.has_reason(&[Reason::StoreMissing, Reason::StoreMismatch]);
        if has_store_returned {
            self.children.engine.retry_now();
        }

        self.guard_engine(EngineGuardEvent::StepChecked(name));
        self.publisher.publish_observed(&self.observed);
        self.steps.record_check(name, outcome.result, &self.observed);
    }

    fn handle_step_request(&mut self, step: ReconcileStepName, request: StepRequest) {
        match request {
            StepRequest::ResetBackoff => self.steps.reset_backoff(step),
            StepRequest::Check => self.steps.request_check(step, &self.observed),
            StepRequest::ReadShare => self.steps.require_share_read(),
            StepRequest::RetryServer(server) => self.children.get(server).retry_now(),
        }
    }

    fn publish(&mut self) {
        let log_error = self.monitor.engine_error();
        let disk_warning = self.disk_guard.warning().map(|fault| self.monitor.name_largest_streams(fault));
        let engine = self.status.engine.borrow().clone();
        let witness = self.status.witness.borrow().clone();
        let inputs = HealthCheckInputs {
            settings: &self.settings,
            machine: self.steps.machine(),
            observed: &self.observed,
            engine: &engine,
            witness: &witness,
            diagnosis: self.diagnoser.fault(),
            log_error: log_error.as_ref(),
            disk_warning: disk_warning.as_ref(),
            low_disk: self.monitor.low_disk(),
            largest_streams: self.monitor.largest_streams(),
            probe: self.last_probe.as_ref(),
            now: Instant::now(),
        };
        self.publisher.publish(&inputs, None);
    }

    /// Stops the child processes or detaches from them, and keeps publishing their state until that is done.
    async fn shut_down(mut self, mode: StopOrReloadSignal) -> StopOrReloadSignal {
        let mut children_done = match mode {
            StopOrReloadSignal::Stop => {
                self.systemd.notify_stopping();
                self.publisher.record_event(
                    EventSubject::Stopping,
                    None,
                    "stopping the agent and its child processes",
                );

                let settings = Arc::clone(&self.settings);
                let key = self.observed.share.node_key().cloned();
                let ingress_pid = self.observed.ingress.pid;
                let children = self.children;
                let stop = async move {
                    if let Some(pid) = ingress_pid {
                        drain_clients(&settings, key.as_ref(), pid, Duration::ZERO).await;
                    }
                    children.stop().await;
                };
                stop.boxed()
            }
            StopOrReloadSignal::Reload => {
                self.systemd.notify_reloading();
                self.publisher.record_event(
                    EventSubject::Reload,
                    None,
                    "reloading the agent; child processes keep running",
                );
                self.children.detach().boxed()
            }
        };

        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            let engine = self.status.engine.borrow_and_update().clone();
            let witness = self.status.witness.borrow().clone();
            let inputs = HealthCheckInputs {
                settings: &self.settings,
                machine: self.steps.machine(),
                observed: &self.observed,
                engine: &engine,
                witness: &witness,
                diagnosis: None,
                log_error: None,
                disk_warning: None,
                low_disk: self.monitor.low_disk(),
                largest_streams: self.monitor.largest_streams(),
                probe: self.last_probe.as_ref(),
                now: Instant::now(),
            };
            let step = if mode == StopOrReloadSignal::Stop { Some(AgentStep::Stopping) } else { None };
            self.publisher.publish(&inputs, step);

            tokio::select! {
                () = &mut children_done => return mode,
                _ = heartbeat.tick() => self.systemd.ping_watchdog(),
                Ok(()) = self.status.engine.changed() => {}
            }
        }
    }
}
