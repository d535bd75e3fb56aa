//! Runs the checks and applies that the [state machine](super::state_machine) asks for. They run concurrently with the
//! reconciler's loop and have timeouts, so a step that hangs blocks nothing else.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::ReconcileStepName;
use forest_host::log_repeats::RepeatedLogFilter;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};

use crate::host::blocking::DiskThreadQuota;
use crate::node::ObservedNodeState;
use crate::reconciler::state_machine::{
    ReconcileAction, ReconcileEvent, ReconcileStateMachine, ReconcileStepState,
};
use crate::reconciler::steps::{
    OrderedSteps, ReconcileStepCheckOutcome, ReconcileStepSyncStatus, StepRequest,
};

/// Timeout of a reconcile step's check. It ensures that a pass ends, and exceeds every check's own timeouts except that
/// of a binary's `--version`, which continues on its thread and leaves its result for a later check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of applying a reconcile step. It is long because a registry update may wait minutes for another holder of
/// the registry lease or on corrupt contents.
const APPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether a reconcile pass reads the share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShareAccess {
    Read,
    /// The pass assumes that the share is unchanged, and reuses the last results of the steps that read it.
    Skip,
}

/// A check or an apply that has finished.
pub(super) enum FinishedStepJob {
    Checked(ReconcileStepName, ReconcileStepCheckOutcome),
    Applied(ReconcileStepName, Result<String, Fault>, Duration),
}

/// Owner of the reconcile steps, their state and their running jobs.
pub(super) struct ReconcileStepRunner {
    steps: OrderedSteps,
    machine: ReconcileStateMachine,
    jobs: FuturesUnordered<BoxFuture<'static, FinishedStepJob>>,
    thread_quotas: HashMap<ReconcileStepName, DiskThreadQuota>,
    share_access: ShareAccess,
    /// Last error of each reconcile step whose apply has not succeeded since, used to avoid logging the same error
    /// twice.
    last_apply_errors: HashMap<ReconcileStepName, String>,
    logged_summaries: RepeatedLogFilter,
}

impl ReconcileStepRunner {
    /// Creates a runner that has not checked any step yet. A failed apply is first retried after `initial_retry_delay`.
    pub(super) fn new(steps: OrderedSteps, initial_retry_delay: Duration) -> Self {
        let names: Vec<ReconcileStepName> = steps.iter().map(|(name, _)| *name).collect();
        Self {
            steps,
            machine: ReconcileStateMachine::new(&names, initial_retry_delay),
            jobs: FuturesUnordered::new(),
            thread_quotas: HashMap::new(),
            share_access: ShareAccess::Read,
            last_apply_errors: HashMap::new(),
            logged_summaries: RepeatedLogFilter::default(),
        }
    }

    pub(super) fn machine(&self) -> &ReconcileStateMachine {
        &self.machine
    }

    /// Starts a pass over all steps, or schedules one if a pass is in progress.
    pub(super) fn request_pass(&mut self, share_access: ShareAccess, observed: &ObservedNodeState) {
        self.share_access = share_access;
        self.advance(ReconcileEvent::PassRequested, observed);
    }

    /// Checks one step without waiting for a pass, and applies it if it has drifted. The step must have no dependencies.
    pub(super) fn request_check(&mut self, name: ReconcileStepName, observed: &ObservedNodeState) {
        self.advance(ReconcileEvent::CheckRequested(name), observed);
    }

    /// Returns what each step needs now that the observed state has changed from `before` to `after`.
    pub(super) fn requests_after_change(
        &self,
        before: &ObservedNodeState,
        after: &ObservedNodeState,
    ) -> Vec<(ReconcileStepName, StepRequest)> {
        let mut requests = Vec::new();
        for (name, step) in &self.steps {
            requests.extend(
                step.requests_after_change(before, after).into_iter().map(|request| (*name, request)),
            );
        }
        requests
    }

    /// Returns what the step `name` needs after its apply.
    pub(super) fn requests_after_apply(
        &self,
        name: ReconcileStepName,
        observed: &ObservedNodeState,
        has_succeeded: bool,
    ) -> Vec<StepRequest> {
        let step = self.steps.iter().find(|(other, _)| *other == name);
        step.map(|(_, step)| step.requests_after_apply(observed, has_succeeded)).unwrap_or_default()
    }

    /// Lets the next check that finds drift apply the step, regardless of earlier failures.
    pub(super) fn reset_backoff(&mut self, name: ReconcileStepName) {
        self.machine.reset_backoff(name);
    }

    /// Renews the results of the steps without a pass, because their inputs are known to be unchanged. A running ingress
    /// server is still checked, because only its step probes it. So is a tunnel that morpheus may be waiting for, because no
    /// event announces a handshake.
    pub(super) fn confirm_unchanged(&mut self, observed: &ObservedNodeState) {
        let awaits_tunnel = observed.network.tunnel_state()
            == Some(forest_core::health::TunnelState::Preparing)
            && observed.share.document.as_ref().is_some_and(|document| !document.is_open());
        let check_from = if awaits_tunnel {
            Some(ReconcileStepName::Tunnel)
        } else {
            observed.ingress.pid.map(|_| ReconcileStepName::Ingress)
        };
        self.advance(ReconcileEvent::InputsUnchanged { check_from }, observed);
    }

    /// Makes the rest of the current pass read the share.
    pub(super) fn require_share_read(&mut self) {
        self.share_access = ShareAccess::Read;
    }

    /// Waits for a check or an apply to finish. Returns `None` if none is running. Cancel safe.
    pub(super) async fn next_finished(&mut self) -> Option<FinishedStepJob> {
        self.jobs.next().await
    }

    /// Continues the pass after a check, whose updates must already be merged into `observed`.
    pub(super) fn record_check(
        &mut self,
        name: ReconcileStepName,
        result: Result<ReconcileStepSyncStatus, Fault>,
        observed: &ObservedNodeState,
    ) {
        self.advance(ReconcileEvent::Checked(name, result), observed);
    }

    /// Logs the result of an apply and continues the pass.
    pub(super) fn record_apply(
        &mut self,
        name: ReconcileStepName,
        result: Result<String, Fault>,
        observed: &ObservedNodeState,
    ) {
        let step = name.as_str();
        match &result {
            Ok(summary) => {
                let has_recovered = self.last_apply_errors.remove(&name).is_some();
                // The firewall's summary differs for each number of peers.
                let kind = if name == ReconcileStepName::Firewall { step } else { summary.as_str() };
                if self.logged_summaries.admits(kind, Instant::now()) || has_recovered {
                    tracing::info!(step, "{summary}");
                } else {
                    tracing::debug!(step, "{summary}");
                }
            }
            // The step has to wait for other nodes. A health check reports it if that lasts.
            Err(fault) if matches!(fault.reason, Reason::WaitsForFounder | Reason::Leaving) => {
                if self.logged_summaries.admits(&fault.message, Instant::now()) {
                    tracing::info!(step, reason = fault.reason.code(), "{fault}");
                }
            }
            Err(fault) => {
                let previous_error = self.last_apply_errors.insert(name, fault.message.clone());
                if previous_error.as_ref() != Some(&fault.message) {
                    tracing::warn!(step, reason = fault.reason.code(), "{fault}");
                }
            }
        }

        self.require_share_read();
        self.advance(ReconcileEvent::Applied(name, result), observed);
    }

    fn advance(&mut self, event: ReconcileEvent, observed: &ObservedNodeState) {
        for action in self.machine.handle_event(event, Instant::now(), rand::random()) {
            let (ReconcileAction::Check(name) | ReconcileAction::Apply(name)) = action;
            let Some((_, step)) = self.steps.iter().find(|(known, _)| *known == name) else { continue };
            let quota = self.thread_quotas.entry(name).or_default().clone();
            self.jobs.push(match action {
                ReconcileAction::Check(_) => match self.cached_check(name) {
                    Some(outcome) => std::future::ready(FinishedStepJob::Checked(name, outcome)).boxed(),
                    None => quota.limit(run_check(name, step.check_with(observed))).boxed(),
                },
                ReconcileAction::Apply(_) => {
                    tracing::debug!(step = name.as_str(), "applying step");
                    quota.limit(run_apply(name, step.apply_with(observed))).boxed()
                }
            });
        }
    }

    /// Returns the cached check result of a reconcile step that reads the share, if this pass skips the share.
    fn cached_check(&self, name: ReconcileStepName) -> Option<ReconcileStepCheckOutcome> {
        if self.share_access != ShareAccess::Skip {
            return None;
        }

        let record = self.machine.record(name)?;
        let ReconcileStepState::InSync(detail) = &record.state else { return None };
        match name {
            ReconcileStepName::Share
            | ReconcileStepName::Document
            | ReconcileStepName::ClusterRecord
            | ReconcileStepName::Registry => Some(Ok(ReconcileStepSyncStatus::InSync(detail.clone())).into()),
            _ => None,
        }
    }
}

async fn run_check(
    name: ReconcileStepName,
    check: BoxFuture<'static, ReconcileStepCheckOutcome>,
) -> FinishedStepJob {
    let outcome = tokio::time::timeout(CHECK_TIMEOUT, check.then(ReconcileStepCheckOutcome::persist)).await;
    FinishedStepJob::Checked(name, outcome.unwrap_or_else(|_| Err(timeout_fault(name, CHECK_TIMEOUT)).into()))
}

async fn run_apply(
    name: ReconcileStepName,
    apply: BoxFuture<'static, Result<String, Fault>>,
) -> FinishedStepJob {
    let started_at = Instant::now();
    let result = tokio::time::timeout(APPLY_TIMEOUT, apply).await;
    let result = result.unwrap_or_else(|_| Err(timeout_fault(name, APPLY_TIMEOUT)));
    FinishedStepJob::Applied(name, result, started_at.elapsed())
}

fn timeout_fault(name: ReconcileStepName, timeout: Duration) -> Fault {
    let message = format!("step {} timed out after {} s", name.as_str(), timeout.as_secs());
    Fault::new(Reason::Stale, message)
}
