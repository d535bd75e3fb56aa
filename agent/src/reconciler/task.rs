//! The reconciler's loop. It is the only writer of the observed state: it waits for an event from one of its
//! components, merges it into that state, passes it on to the other components, and publishes the result.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{AgentStep, ReconcileStepName};
use forest_core::output::EventSubject;
use forest_host::signals::StopOrReloadSignal;
use forest_host::supervisor::ChildProcessControlRequest;
use futures::FutureExt;

use crate::config::AgentSettings;
use crate::nimsforest::process::run_tracking::track_runs;
use crate::node::{ChildProcessName, NodeHealthProbeResult, ObservedNodeState, ProberReport};
use crate::reconciler::checks::HealthCheckInputs;
use crate::reconciler::children::{ChildStatusReceivers, ChildSupervisors};
use crate::reconciler::diagnosis::EngineExitDiagnoser;
use crate::reconciler::disk_guard::{DiskGuardInputs, FullDiskGuard};
use crate::reconciler::engine_guard::{EngineGuardEvent, stop_reason};
use crate::reconciler::host_changes::HostChangeDetector;
use crate::reconciler::inbox::{InboxMessage, ReconcilerInbox};
use crate::reconciler::kernel_events::HostChange;
use crate::reconciler::peer_changes::PendingPeerChanges;
use crate::reconciler::publish::{NodeStatusPublisher, ReconcilerOutputs};
use crate::reconciler::registry_watcher::RegistryChangeReceiver;
use crate::reconciler::schedule::{PeriodicPassSchedule, PeriodicWork};
use crate::reconciler::server_monitor::{RunningServerMonitor, StoreDirectory};
use crate::reconciler::step_runner::{FinishedStepJob, ReconcileStepRunner, ShareAccess};
use crate::reconciler::steps::{
    OrderedSteps, ReconcileStepCheckOutcome, ReconcileStepSyncStatus, StepRequest,
};
use crate::reconciler::systemd::SystemdNotifier;
use crate::reconciler::timers::{HEARTBEAT_INTERVAL, ReconcilerTimers};
use crate::servers::engine::configured_engine;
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

    fn handle_child_status(&mut self, child: ChildProcessName) {
        match child {
            ChildProcessName::Engine => self.handle_engine_status(),
            ChildProcessName::Witness => self.handle_witness_status(),
            ChildProcessName::Ingress => self.handle_ingress_status(),
        }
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

    fn handle_prober_report(&mut self, report: ProberReport) {
        match report {
            ProberReport::Finished(probe) => self.handle_probe(*probe),
            ProberReport::LostPeers(peers) => {
                if let Some(probe) = &mut self.last_probe {
                    probe.update_peers(peers);
                }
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

    /// Starts the checks that a change of this host calls for. The node stays idle unless they find drift.
    fn handle_host_change(&mut self, change: HostChange, registry_changes: &RegistryChangeReceiver) {
        match change {
            HostChange::Files => {
                let now = Instant::now();
                self.update_idle(now);
                self.poll(registry_changes, now);
            }
            HostChange::MountsOrNetwork => self.steps.request_pass(ShareAccess::Read, &self.observed),
            // Ports without a password may be open, so this cannot wait for a pass, which may hang on the share. The
            // agent's own changes arrive here too, and end with one check that finds the table in sync.
            HostChange::AgentFirewallTable => {
                self.steps.request_check(ReconcileStepName::Firewall, &self.observed);
            }
            // Another table cannot open a port, so the next periodic pass is early enough. A check at this moment would
            // report the half-loaded rules of a firewall that is reloading as a conflict.
            HostChange::OtherFirewallTable => {}
        }
    }

    /// Starts a pass for a change that another node has caused, or postpones it if such changes are frequent.
    fn handle_peer_change(&mut self) {
        let share = &self.observed.share;
        // The whole forest waits for the two nodes that bootstrap it.
        let local_node = self.settings.node.as_str();
        let is_awaited = share.cluster_record().is_some_and(|record| {
            record.is_pair_bootstrap
                && (record.founder == local_node || record.bootstrap_peer() == Some(local_node))
        });
        if is_awaited || self.peer_changes.record_change(share.peers().peers.len()) {
            self.reconcile_now();
        }
    }

    /// Starts a full reconcile pass immediately and ends the idle period.
    fn reconcile_now(&mut self) {
        self.peer_changes.record_pass();
        self.schedule.activity.record_activity(Instant::now());
        self.set_idle(false);
        self.steps.request_pass(ShareAccess::Read, &self.observed);
    }

    /// Slows the timers down while the node is idle and nothing is wrong, and speeds them up again afterwards.
    fn adjust_timers(&self, timers: &mut ReconcilerTimers) {
        let should_be_slow = self.observed.is_idle
            && self.is_forest_settled
            && self.steps.machine().first_out_of_sync().is_none()
            && !self.monitor.is_disk_at_risk(Instant::now());
        if should_be_slow && !timers.is_slow {
            tracing::debug!("the node is idle; waiting for events");
            *timers = ReconcilerTimers::slow(self.settings.poll_interval, self.systemd.watchdog_timeout);
        } else if !should_be_slow && timers.is_slow {
            *timers = ReconcilerTimers::normal(self.settings.poll_interval);
        }
    }

    fn handle_poll_tick(
        &mut self,
        registry_changes: &RegistryChangeReceiver,
        timers: &ReconcilerTimers,
    ) -> Publish {
        let now = Instant::now();
        self.update_idle(now);

        // A slow timer already ticks at the idle rate, so none of its ticks is skipped.
        if !timers.is_slow {
            let is_due = self.schedule.activity.try_start_poll(self.settings.poll_interval, now);
            if !is_due {
                return Publish::Later;
            }
        }
        self.poll(registry_changes, now)
    }

    fn update_idle(&mut self, now: Instant) {
        if self.steps.machine().first_out_of_sync().is_some() || self.observed.engine.pid().is_none() {
            self.schedule.activity.record_activity(now);
        }
        self.set_idle(self.schedule.activity.is_idle(now));
    }

    /// Starts a pass, or only confirms the last one if nothing that the steps read has changed.
    fn poll(&mut self, registry_changes: &RegistryChangeReceiver, now: Instant) -> Publish {
        let is_host_unchanged = self.is_forest_settled && self.host_changes.is_unchanged(now);
        // The watcher does not notice when a quarantined file is deleted, and a pass in progress may hang on the share.
        let is_registry_unchanged = self.observed.share.quarantined_files.is_empty()
            && registry_changes.is_watcher_healthy(now)
            && !self.steps.machine().is_in_pass();
        let minimum = if is_registry_unchanged && is_host_unchanged {
            PeriodicWork::Confirm
        } else if is_registry_unchanged && (self.settings.share.is_some() || self.settings.has_built_in_share)
        {
            PeriodicWork::Pass(ShareAccess::Skip)
        } else {
            PeriodicWork::Pass(ShareAccess::Read)
        };

        let work = self.schedule.next_work(minimum, now);
        if work != PeriodicWork::Pass(ShareAccess::Read) {
            self.observed.share.confirmed_at = Some(now);
            self.publisher.publish_share_confirmation(now);
        }
        let PeriodicWork::Pass(share_access) = work else {
            self.steps.confirm_unchanged(&self.observed);
            return Publish::Later;
        };

        self.diagnoser.recheck_port_in_use(&self.status.engine.borrow());
        self.steps.request_pass(share_access, &self.observed);
        Publish::Now
    }

    /// Publishes the idle state, so that the prober slows down too.
    fn set_idle(&mut self, is_idle: bool) {
        if std::mem::replace(&mut self.observed.is_idle, is_idle) != is_idle {
            self.publisher.publish_observed(&self.observed);
        }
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

    /// Stops the engine if it must not run, regardless of the state of the reconcile steps.
    fn guard_engine(&self, event: EngineGuardEvent) {
        if let Some(reason) = stop_reason(&self.observed, event) {
            self.children.engine.set_desired(ChildProcessControlRequest::Stop { reason });
        }
    }

    fn update_disk_guard(&mut self) {
        self.disk_guard.update(DiskGuardInputs {
            store_dir: &self.settings.engine.data_dir,
            disk: self.monitor.store_disk(),
            has_peers: self.observed.share.peer_ids().next().is_some(),
            is_engine_running: self.observed.engine.pid().is_some(),
        });
        self.enforce_disk_guard();
    }

    fn override_disk_guard(&mut self) {
        let message = "an operator has allowed the engine to run on a full disk";
        self.publisher.record_event(EventSubject::Step(ReconcileStepName::Engine), None, message);
        self.disk_guard.allow_start();
        self.enforce_disk_guard();
    }

    /// Stops the engine if its disk has become full, or lets the engine step start it again.
    fn enforce_disk_guard(&mut self) {
        let fault = self.disk_guard.fault().map(|fault| self.monitor.name_largest_streams(fault));
        if fault == self.observed.full_disk {
            return;
        }

        if fault.is_none() {
            // Any step may have failed for lack of space.
            for &step in ReconcileStepName::ALL {
                self.steps.reset_backoff(step);
            }
        }

        self.observed.full_disk = fault;
        self.guard_engine(EngineGuardEvent::DiskChanged);
        self.publisher.publish_observed(&self.observed);
        self.reconcile_now();
    }

    fn set_desired_run(&self, child: ChildProcessName, desired: ChildProcessControlRequest) {
        if let ChildProcessControlRequest::Release { reason, .. } = &desired {
            self.publisher.record_event(EventSubject::Step(ReconcileStepName::Engine), None, reason);
        }
        let is_engine_start =
            child == ChildProcessName::Engine && !matches!(desired, ChildProcessControlRequest::Stop { .. });
        if !is_engine_start || stop_reason(&self.observed, EngineGuardEvent::StartRequested).is_none() {
            self.children.get(child).set_desired(desired);
        }
    }

    fn handle_engine_status(&mut self) {
        let status = self.status.engine.borrow_and_update().clone();
        let ObservedNodeState { engine, nimsforest, .. } = &mut self.observed;
        let previous_pid = engine.pid();
        let has_changed = engine.merge_status(&self.settings, &status);
        let have_runs_changed =
            track_runs(&mut nimsforest.runs, configured_engine(&self.settings), engine, &status);
        let program = engine.last_program(&self.settings);
        let pid = status.pid();

        if has_changed || have_runs_changed {
            // The prober takes the process to probe from the observed state.
            self.publisher.publish_observed(&self.observed);
        }
        self.publisher.publish_engine_pid(pid);
        if has_changed || have_runs_changed {
            self.reconcile_now();
        }

        self.monitor.record_status(program, &self.status);
        self.update_hangs();

        // Probe results of an exited engine do not apply to the next one. The results for the peers remain valid.
        if let Some(probe) = &mut self.last_probe
            && (pid.is_none() || pid != previous_pid)
        {
            probe.engine = None;
            probe.jetstream = None;
        }

        self.publisher.record_server_status(ReconcileStepName::Engine, &status);
        let was_operational =
            status.last_released_pid.is_some() && self.observed.nimsforest.runs.was_last_run_operational;
        self.diagnoser.record_status(program, status, was_operational);
    }

    fn handle_witness_status(&mut self) {
        self.publisher.record_server_status(ReconcileStepName::Witness, &self.status.witness.borrow());
        let has_changed = self.observed.witness.merge_status(&self.status.witness.borrow_and_update());
        let program = self.observed.engine.last_program(&self.settings);
        self.monitor.record_status(program, &self.status);
        self.update_hangs();
        if has_changed {
            self.reconcile_now();
        }
    }

    fn handle_ingress_status(&mut self) {
        self.publisher.record_server_status(ReconcileStepName::Ingress, &self.status.ingress.borrow());
        if self.observed.ingress.merge_status(&self.status.ingress.borrow_and_update()) {
            self.reconcile_now();
        }
    }

    fn handle_probe(&mut self, probe: NodeHealthProbeResult) {
        if self.observed.engine.unidentified_pid().is_some() {
            // Determine the kind of process before any step learns that it responds.
            self.handle_engine_status();
        }

        let ObservedNodeState { share, nimsforest, .. } = &mut self.observed;
        let is_nimsforest_healthy =
            nimsforest.merge_probe(&self.settings, share, probe.pid, probe.nimsforest_health.clone());
        let is_healthy = is_nimsforest_healthy && probe.is_engine_healthy();

        // A leaving engine exits before its supervisor is asked to stop it, and must not be restarted in that window.
        let is_staying = share.departure_of(self.settings.node.as_str()).is_none();
        self.children.engine.report_health(is_healthy && is_staying);

        let client_address = self.observed.nimsforest.client_address(&self.settings, &self.observed.engine);
        self.monitor.record_probe(&probe, client_address);
        self.update_hangs();

        // Steps wait for changes such as a new leader or a member becoming current.
        let previous = &self.observed.cluster.view;
        let has_leader_changed = previous.reported_leader != probe.view.reported_leader
            || previous.peer_reported_leader != probe.view.peer_reported_leader;
        let has_view_changed = self.observed.merge_probe(&probe);
        if has_leader_changed {
            self.reconcile_now();
        } else if has_view_changed {
            self.handle_peer_change();
        } else if !is_healthy || probe.has_connectivity_problem() {
            self.schedule.activity.record_activity(Instant::now());
        }

        self.is_forest_settled = probe.is_settled(&self.settings, &self.observed.share);
        self.last_probe = Some(probe);
    }

    /// Starts a reconcile pass immediately if a server has begun or ceased to hang.
    fn update_hangs(&mut self) {
        if self.monitor.update_hangs(&mut self.observed.engine.process, &mut self.observed.witness) {
            self.reconcile_now();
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
