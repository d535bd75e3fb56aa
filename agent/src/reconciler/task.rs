//! The reconciler task: runs checks and applies, tracks the child processes and probe results, and publishes the state.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::node::{ChildProcessName, NodeHealthProbeResult, NodeStatusSnapshot, ObservedNodeState};
use crate::poll_schedule::IdlePollingTracker;
use crate::reconciler::checks::HealthCheckInputs;
use crate::reconciler::crash_cause::LastEngineCrashCause;
use crate::reconciler::diagnosis::diagnose;
use crate::reconciler::log_errors::EngineLogErrorTracker;
use crate::reconciler::publish::NodeStatusPublisher;
use crate::reconciler::state_machine::{ReconcileAction, ReconcileEvent, ReconcileStateMachine};
use crate::reconciler::watchdog::{FreeDiskSpaceLevel, ServerHangWatchdog};
use crate::registry_watcher::RegistryChangeReceiver;
use crate::signals::StopOrReloadSignal;
use crate::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepName, ReconcileStepSyncStatus};
use crate::supervisor::{
    ChildProcessControlRequest, ChildProcessPhase, ChildProcessStatus, ChildProcessSupervisorHandle,
};
use crate::systemd;

mod nimsforest;
mod schedule;
mod shutdown;
mod watchdog;

/// Heartbeat interval. The reconciler signals liveness at least this often, regardless of `poll_interval`.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a reconcile step's check. It exceeds every check's own timeouts and ensures that a pass ends even if one
/// is missing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of applying a reconcile step. It is long because a registry update may wait minutes for another holder of
/// the registry lease or on corrupt contents.
const APPLY_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub struct ChildSupervisors {
    pub engine: ChildProcessSupervisorHandle,
    pub witness: ChildProcessSupervisorHandle,
    /// Supervisor of the admin server, which runs only while a request needs it.
    pub admin_server: ChildProcessSupervisorHandle,
    /// Supervisor of the ingress server, which accepts external clients.
    pub ingress: ChildProcessSupervisorHandle,
}

/// The way in which the reconciler exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentStopOrReload {
    /// On exit, the child processes are stopped.
    Stop,
    /// The child processes keep running and are adopted by the next agent.
    Reload,
}

pub struct ReconcilerDeps {
    pub settings: Arc<AgentSettings>,
    pub steps: Vec<(ReconcileStepName, Arc<dyn ReconcileStep>)>,
    /// Initial observed state, such as the cached registry and a removal marker.
    pub observed: ObservedNodeState,
    pub children: ChildSupervisors,
    /// Probe results from the prober.
    pub probe_results: mpsc::Receiver<NodeHealthProbeResult>,
    /// Notifications of writes to the registry or the secrets.
    pub registry_changes: RegistryChangeReceiver,
    /// Sends the observed state to the prober, which takes its targets from it.
    pub observed_tx: watch::Sender<ObservedNodeState>,
    /// Channel on which snapshots are published.
    pub snapshots: watch::Sender<Arc<NodeStatusSnapshot>>,
    /// Channel on which the engine's pid is published.
    pub engine_pid_tx: watch::Sender<Option<u32>>,
    /// Desired states of the child processes, sent by the reconcile steps.
    pub desired_runs: mpsc::UnboundedReceiver<(ChildProcessName, ChildProcessControlRequest)>,
    /// Stop and reload requests from signals.
    pub signal_requests: mpsc::UnboundedReceiver<StopOrReloadSignal>,
    /// Requests for a reconcile pass, from the control socket.
    pub reconcile_requests: Arc<Notify>,
    /// Check that must pass before the agent reloads by re-executing itself.
    pub reload_check: Arc<ReloadCheck>,
}

/// Checks whether an agent reload (re-exec) may proceed. The error gives the reason for a refusal.
pub type ReloadCheck = dyn Fn() -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync;

enum ReconcilerJobResult {
    Checked(ReconcileStepName, ReconcileStepCheckOutcome),
    Applied(ReconcileStepName, Result<String, Fault>, Duration),
    Diagnosed(Option<Fault>),
    PortChecked {
        free: bool,
    },
    DisksChecked {
        engine: FreeDiskSpaceLevel,
        witness: FreeDiskSpaceLevel,
        log_and_store_full: bool,
        store_inode: Option<(u64, u64)>,
    },
    ReloadChecked(anyhow::Result<()>),
}

/// The reconciler. [`Reconciler::run`] is its main loop.
pub struct Reconciler {
    settings: Arc<AgentSettings>,
    children: ChildSupervisors,
    probe_results: mpsc::Receiver<NodeHealthProbeResult>,
    registry_changes: RegistryChangeReceiver,
    observed_tx: watch::Sender<ObservedNodeState>,
    engine_pid_tx: watch::Sender<Option<u32>>,
    desired_runs: mpsc::UnboundedReceiver<(ChildProcessName, ChildProcessControlRequest)>,
    signal_requests: mpsc::UnboundedReceiver<StopOrReloadSignal>,
    reconcile_requests: Arc<Notify>,
    reload_check: Arc<ReloadCheck>,
    steps: HashMap<ReconcileStepName, Arc<dyn ReconcileStep>>,
    machine: ReconcileStateMachine,
    observed: ObservedNodeState,
    engine: watch::Receiver<ChildProcessStatus>,
    witness: watch::Receiver<ChildProcessStatus>,
    ingress: watch::Receiver<ChildProcessStatus>,
    last_probe: Option<NodeHealthProbeResult>,
    diagnosis: Option<Fault>,
    crash_cause: LastEngineCrashCause,
    log_errors: EngineLogErrorTracker,
    engine_watchdog: ServerHangWatchdog,
    witness_watchdog: ServerHangWatchdog,
    /// Whether a background check of free disk space is in progress.
    disk_check_running: bool,
    /// Whether the file systems of both the engine's log and its store are completely full.
    log_and_store_full: bool,
    /// Last error of each reconcile step whose apply has not succeeded since, used to avoid logging the same error
    /// twice.
    last_apply_errors: HashMap<ReconcileStepName, String>,
    jobs: FuturesUnordered<BoxFuture<'static, ReconcilerJobResult>>,
    publisher: NodeStatusPublisher,
    systemd: systemd::SystemdNotifier,
    idle_tracker: IdlePollingTracker,
    /// Start time of the last scheduled reconcile pass that read the share.
    last_share_read: Instant,
    /// Whether the current reconcile pass assumes that the share is unchanged and skips reading it.
    skip_share_read: bool,
    /// Device and inode of the store directory at the last disk check.
    store_inode: Option<(u64, u64)>,
}

impl Reconciler {
    /// Creates a reconciler that has not checked any reconcile step yet.
    pub fn new(deps: ReconcilerDeps, systemd: systemd::SystemdNotifier) -> Self {
        let ReconcilerDeps {
            settings,
            steps,
            observed,
            children,
            probe_results,
            registry_changes,
            observed_tx,
            ..
        } = deps;
        let ReconcilerDeps { snapshots, engine_pid_tx, desired_runs, signal_requests, reload_check, .. } =
            deps;
        let names: Vec<ReconcileStepName> = steps.iter().map(|(name, _)| *name).collect();
        Self {
            machine: ReconcileStateMachine::new(&names, settings.poll_interval.max(Duration::from_secs(1))),
            engine: children.engine.status(),
            witness: children.witness.status(),
            ingress: children.ingress.status(),
            steps: steps.into_iter().collect(),
            publisher: NodeStatusPublisher::new(snapshots, systemd),
            engine_watchdog: ServerHangWatchdog::new(settings.hung_after),
            witness_watchdog: ServerHangWatchdog::new(settings.hung_after),
            disk_check_running: false,
            log_and_store_full: false,
            settings,
            children,
            probe_results,
            registry_changes,
            observed_tx,
            engine_pid_tx,
            desired_runs,
            signal_requests,
            reconcile_requests: deps.reconcile_requests,
            reload_check,
            observed,
            last_probe: None,
            diagnosis: None,
            crash_cause: LastEngineCrashCause::default(),
            log_errors: EngineLogErrorTracker::default(),
            last_apply_errors: HashMap::new(),
            jobs: FuturesUnordered::new(),
            systemd,
            idle_tracker: IdlePollingTracker::new(Instant::now()),
            last_share_read: Instant::now(),
            skip_share_read: false,
            store_inode: None,
        }
    }

    /// Reconciles the node until a stop or reload is requested, then stops the child processes or detaches from them.
    ///
    /// Cancel safety: every `select!` branch awaits only a receiver, a timer or the job set, none of which loses data
    /// when another branch completes first.
    pub async fn run(mut self) -> AgentStopOrReload {
        let mut poll_timer = tokio::time::interval(self.settings.poll_interval);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL.min(self.settings.poll_interval));
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.systemd.notify_ready();
        self.stop_engine_if_removed();
        loop {
            let mut shutdown = None;
            let mut skip_publish = false;
            tokio::select! {
                _ = poll_timer.tick() => skip_publish = !self.handle_poll_tick(),
                _ = heartbeat.tick() => {
                    self.systemd.ping_watchdog();
                    // The state is published when the disk check finishes.
                    skip_publish = self.start_disk_check();
                }
                () = self.reconcile_requests.notified() => self.reconcile_now(),
                Some(job) = self.jobs.next() => {
                    // Do not publish in the middle of a pass. The next check starts at once, and the heartbeat
                    // publishes if one hangs.
                    let is_check = matches!(job, ReconcilerJobResult::Checked(..));
                    shutdown = self.handle_job_result(job);
                    skip_publish = is_check && self.machine.is_in_pass();
                }
                Ok(()) = self.engine.changed() => self.handle_engine_status(),
                Ok(()) = self.witness.changed() => self.handle_witness_status(),
                Ok(()) = self.ingress.changed() => self.handle_ingress_status(),
                Some(()) = self.registry_changes.next() => self.reconcile_now(),
                Ok(()) = self.observed.nimsforest.failover_status.0.changed() => self.reconcile_now(),
                Some(probe) = self.probe_results.recv() => self.handle_probe(probe),
                Some((child, desired)) = self.desired_runs.recv() => self.set_desired_run(child, desired),
                request = self.signal_requests.recv() => match request {
                    Some(StopOrReloadSignal::Reload) => self.check_reload(),
                    Some(StopOrReloadSignal::Stop) | None => shutdown = Some(AgentStopOrReload::Stop),
                },
            }
            if let Some(shutdown) = shutdown {
                return self.shut_down(shutdown).await;
            }
            if !skip_publish {
                self.publish();
            }
        }
    }

    fn handle_event(&mut self, event: ReconcileEvent) {
        let actions = self.machine.handle_event(event, Instant::now(), rand::random());
        for action in actions {
            match action {
                ReconcileAction::Check(name) => self.start_check(name),
                ReconcileAction::Apply(name) => self.start_apply(name),
            }
        }
    }

    fn start_check(&mut self, name: ReconcileStepName) {
        let Some(step) = self.steps.get(&name) else { return };
        let check = match self.cached_check(name) {
            Some(outcome) => std::future::ready(outcome).boxed(),
            None => step.check(self.observed.clone()),
        };
        self.jobs.push(Box::pin(async move {
            let outcome =
                tokio::time::timeout(CHECK_TIMEOUT, check.then(ReconcileStepCheckOutcome::persist)).await;
            ReconcilerJobResult::Checked(
                name,
                outcome.unwrap_or_else(|_| Err(step_timeout_fault(name, CHECK_TIMEOUT)).into()),
            )
        }));
    }

    fn start_apply(&mut self, name: ReconcileStepName) {
        let Some(step) = self.steps.get(&name) else { return };
        tracing::debug!(step = name.as_str(), "applying step");
        let apply = step.apply(self.observed.clone());
        self.jobs.push(Box::pin(async move {
            let started_at = Instant::now();
            let result = tokio::time::timeout(APPLY_TIMEOUT, apply).await;
            let result = result.unwrap_or_else(|_| Err(step_timeout_fault(name, APPLY_TIMEOUT)));
            ReconcilerJobResult::Applied(name, result, started_at.elapsed())
        }));
    }

    fn handle_job_result(&mut self, job: ReconcilerJobResult) -> Option<AgentStopOrReload> {
        match job {
            ReconcilerJobResult::Checked(name, outcome) => self.handle_checked(name, outcome),
            ReconcilerJobResult::Applied(name, result, duration) => {
                self.publisher.record_apply(name, result.is_ok(), duration);
                self.handle_applied(name, result);
            }
            ReconcilerJobResult::Diagnosed(fault) => {
                let is_crash_loop = self.engine.borrow().crash_loop;
                self.diagnosis =
                    fault.map(|fault| self.crash_cause.resolve(fault, is_crash_loop, Instant::now()));
            }
            ReconcilerJobResult::PortChecked { free: true } => self.children.engine.retry_now(),
            ReconcilerJobResult::PortChecked { free: false } => {}
            ReconcilerJobResult::DisksChecked { engine, witness, log_and_store_full, store_inode } => {
                self.handle_disk_check(engine, witness, log_and_store_full);
                self.handle_store_inode(store_inode);
            }
            ReconcilerJobResult::ReloadChecked(allowed) => return self.handle_reload_check(allowed),
        }
        None
    }

    fn handle_checked(&mut self, name: ReconcileStepName, outcome: ReconcileStepCheckOutcome) {
        let binary = self.observed.engine.binary_identity;
        let addresses = self.observed.network.addresses.clone();
        for update in outcome.updates {
            self.observed.apply_update(update);
        }
        // If the node's addresses changed, its registry entry must be updated.
        self.skip_share_read &= self.observed.network.addresses == addresses;
        if binary.is_some() && self.observed.engine.binary_identity != binary {
            // The binary changed, so the previous one's crashes are no reason to back off.
            self.children.engine.retry_now();
        }
        let is_store_fault =
            |fault: &Fault| [Reason::StoreMissing, Reason::StoreMismatch].contains(&fault.reason);
        if name == ReconcileStepName::DataDir
            && matches!(outcome.result, Ok(ReconcileStepSyncStatus::InSync(_)))
            && self.diagnosis.as_ref().is_some_and(is_store_fault)
        {
            // The store is available again.
            self.children.engine.retry_now();
        }
        self.stop_engine_if_removed();
        self.observed_tx.send_replace(self.observed.clone());
        self.handle_event(ReconcileEvent::Checked(name, outcome.result));
    }

    fn handle_applied(&mut self, name: ReconcileStepName, result: Result<String, Fault>) {
        let step = name.as_str();
        match &result {
            Ok(summary) => {
                self.last_apply_errors.remove(&name);
                tracing::info!(step, "{summary}");
            }
            Err(fault) => {
                let previous_error = self.last_apply_errors.insert(name, fault.message.clone());
                if previous_error.as_ref() != Some(&fault.message) {
                    tracing::warn!(step, reason = fault.reason.code(), "{fault}");
                }
            }
        }
        self.skip_share_read = false;
        self.handle_event(ReconcileEvent::Applied(name, result));
    }

    /// Stops the engine if the node was removed on purpose, regardless of the state of the other reconcile steps.
    fn stop_engine_if_removed(&self) {
        if let Some(removed_at) = &self.observed.share.removed_at {
            let reason = format!("the node was removed from the forest at {removed_at}");
            self.children.engine.set_desired(ChildProcessControlRequest::Stop { reason });
        }
    }

    fn handle_engine_status(&mut self) {
        let status = self.engine.borrow_and_update().clone();
        let previous = self.observed.engine;
        let has_changed = self.observed.engine.process.merge_status(&status);
        self.track_nimsforest_runs(&status);
        let pid = status.pid();
        self.engine_pid_tx.send_if_modified(|published| std::mem::replace(published, pid) != pid);
        if has_changed || previous.identified_pid() != self.observed.engine.identified_pid() {
            // Notify the prober immediately.
            self.observed_tx.send_replace(self.observed.clone());
            self.reconcile_now();
        }
        self.update_watchdog_processes();
        // Probe results of an exited engine do not apply to the next one. The results for the peers remain valid.
        if let Some(probe) = self.last_probe.as_mut().filter(|_| pid.is_none() || pid != previous.pid()) {
            probe.engine = None;
            probe.jetstream = None;
        }
        if pid.is_some() {
            self.diagnosis = None;
            return;
        }
        let program = self.last_program();
        if status.phase == ChildProcessPhase::Starting {
            // The process is being replaced, or its exit was already diagnosed. One that cannot be restarted enters
            // backoff instead.
            return;
        }
        // The diagnosis may scan `/proc` for the owner of a port, which blocks.
        let diagnosis = tokio::task::spawn_blocking(move || diagnose(program, &status));
        self.jobs.push(Box::pin(async move {
            ReconcilerJobResult::Diagnosed(diagnosis.await.unwrap_or_default())
        }));
    }

    fn handle_witness_status(&mut self) {
        let has_changed = self.observed.witness.merge_status(&self.witness.borrow_and_update());
        self.update_watchdog_processes();
        if has_changed {
            self.reconcile_now();
        }
    }

    fn handle_ingress_status(&mut self) {
        if self.observed.ingress.merge_status(&self.ingress.borrow_and_update()) {
            self.reconcile_now();
        }
    }

    fn handle_probe(&mut self, probe: NodeHealthProbeResult) {
        if self.unidentified_engine_pid().is_some() {
            // Determine the kind of process before any step learns that it responds.
            self.handle_engine_status();
        }
        let is_healthy = self.record_nimsforest_health(&probe);
        // A leaving engine exits before its supervisor is asked to stop it, and must not be restarted in that window.
        let leaving = self.observed.share.cluster_record().and_then(|record| record.leaving.as_ref());
        let is_staying = leaving.is_none_or(|leaving| leaving.node != self.settings.node.as_str());
        self.children.engine.report_health(is_healthy && is_staying);
        self.update_watchdog_probes(&probe);
        // Steps wait for changes such as a new leader or a member becoming current.
        let changed = self.observed.merge_probe(&probe);
        self.last_probe = Some(probe);
        if changed {
            self.reconcile_now();
        } else if !is_healthy
            || self.last_probe.as_ref().is_some_and(NodeHealthProbeResult::has_connectivity_problem)
        {
            self.idle_tracker.record_activity(Instant::now());
        }
    }

    fn set_desired_run(&self, child: ChildProcessName, desired: ChildProcessControlRequest) {
        if let ChildProcessControlRequest::RunOnce { reason, .. } = &desired {
            self.publisher.record_event(ReconcileStepName::Engine.as_str(), reason);
        }
        match child {
            // Ignore a request that was made before the node was removed.
            ChildProcessName::Engine
                if self.observed.share.removed_at.is_some()
                    && !matches!(desired, ChildProcessControlRequest::Stop { .. }) => {}
            ChildProcessName::Engine => self.children.engine.set_desired(desired),
            ChildProcessName::Witness => self.children.witness.set_desired(desired),
            ChildProcessName::AdminServer => self.children.admin_server.set_desired(desired),
            ChildProcessName::Ingress => self.children.ingress.set_desired(desired),
        }
    }

    fn publish(&mut self) {
        let log_error = self.engine_log_error();
        let inputs = HealthCheckInputs {
            settings: &self.settings,
            machine: &self.machine,
            observed: &self.observed,
            engine: &self.engine.borrow().clone(),
            witness: &self.witness.borrow().clone(),
            diagnosis: self.diagnosis.as_ref(),
            log_error: log_error.as_ref(),
            probe: self.last_probe.as_ref(),
            now: Instant::now(),
        };
        self.publisher.publish(&inputs, None);
    }
}

fn step_timeout_fault(name: ReconcileStepName, timeout: Duration) -> Fault {
    let message = format!("step {} timed out after {} s", name.as_str(), timeout.as_secs());
    Fault::new(Reason::Stale, message)
}
