//! The interface of a reconcile step: a name, a check and an apply.

pub(super) mod server_launch;

use forest_basics::fault::Fault;
use forest_core::health::ReconcileStepName;
use futures::future::{BoxFuture, FutureExt};

use crate::host::blocking::run_blocking;
use crate::node::{ChildProcessName, ObservedNodeState, ObservedStateUpdate};

/// Returns the reconcile steps that must be in sync before `step` is checked.
///
/// The engine needs neither the share nor the registry entry, because it can start from the cached registry and
/// reports it if there is none. The servers do not depend on the firewall step either, because a running server
/// must be managed even if that step fails. The step blocks only their start.
pub fn dependencies_of(step: ReconcileStepName) -> &'static [ReconcileStepName] {
    use ReconcileStepName as Step;
    match step {
        Step::Address
        | Step::Share
        | Step::NodeInfo
        | Step::DataDir
        | Step::Binaries
        | Step::Document
        | Step::Firewall
        | Step::Tunnel
        | Step::Certificates
        | Step::TlsPorts
        | Step::PrivatePort
        | Step::Leave => &[],
        Step::ClusterRecord => &[Step::Share],
        Step::Registry => &[Step::Address, Step::Share],
        Step::Witness | Step::Ingress => &[Step::Address],
        Step::Engine => &[Step::Address, Step::NodeInfo, Step::DataDir, Step::Binaries],
    }
}

/// The result of checking a reconcile step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReconcileStepSyncStatus {
    /// The reconcile step is in sync. The text is a short human-readable status.
    InSync(String),
    /// The reconcile step has drifted and needs an apply. The fault describes the drift, and is reported if the apply
    /// cannot fix it.
    Drifted(Fault),
}

/// A reconcile step's decision: its state and, if it has drifted, the action `A` to apply.
#[derive(Debug)]
pub enum ReconcileDecision<A> {
    /// The reconcile step is in sync. The text is a short human-readable status.
    InSync(String),
    /// The reconcile step is not in sync, but nothing can be done yet.
    Waiting(Fault),
    /// The reconcile step is not in sync, and this action should be applied.
    Pending(Fault, A),
}

impl<A> From<ReconcileDecision<A>> for Result<ReconcileStepSyncStatus, Fault> {
    fn from(decision: ReconcileDecision<A>) -> Self {
        match decision {
            ReconcileDecision::InSync(detail) => Ok(ReconcileStepSyncStatus::InSync(detail)),
            ReconcileDecision::Waiting(fault) => Err(fault),
            ReconcileDecision::Pending(fault, _) => Ok(ReconcileStepSyncStatus::Drifted(fault)),
        }
    }
}

/// A blocking function that persists state for later agent runs and returns the resulting state updates.
type PersistFn = Box<dyn FnOnce() -> Result<Vec<ObservedStateUpdate>, Fault> + Send>;

/// The result of a reconcile step's check, with state updates for later steps and for `/health`.
pub struct ReconcileStepCheckOutcome {
    /// The result of the reconcile step's check. `Err` means that the state is unknown or that an apply would not help.
    pub result: Result<ReconcileStepSyncStatus, Fault>,
    /// Updates to the node's observed state, produced by a reconcile step's check.
    pub updates: Vec<ObservedStateUpdate>,
    persist_fn: Option<PersistFn>,
}

impl From<Result<ReconcileStepSyncStatus, Fault>> for ReconcileStepCheckOutcome {
    fn from(result: Result<ReconcileStepSyncStatus, Fault>) -> Self {
        Self::new(result, Vec::new())
    }
}

impl ReconcileStepCheckOutcome {
    pub fn new(result: Result<ReconcileStepSyncStatus, Fault>, updates: Vec<ObservedStateUpdate>) -> Self {
        Self { result, updates, persist_fn: None }
    }

    /// Attaches a function that persists state after a reconcile step's check.
    pub fn with_persist(
        self,
        persist_fn: impl FnOnce() -> Result<Vec<ObservedStateUpdate>, Fault> + Send + 'static,
    ) -> Self {
        Self { persist_fn: Some(Box::new(persist_fn)), ..self }
    }

    /// Runs the function that a reconcile check attached to persist state. The daemon calls this, and read-only
    /// commands do not.
    ///
    /// A failure is reported only if the step is otherwise in sync, so that a full disk does not block work that needs
    /// no space.
    pub async fn persist(mut self) -> Self {
        if let Some(persist_fn) = self.persist_fn.take() {
            match run_blocking(persist_fn).await {
                Ok(updates) => self.updates.extend(updates),
                Err(fault) if matches!(self.result, Ok(ReconcileStepSyncStatus::InSync(_))) => {
                    self.result = Err(fault);
                }
                Err(_) => {}
            }
        }
        self
    }
}

/// A request of a step to the reconciler, which cannot wait for the next pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepRequest {
    /// Its earlier failures no longer matter, so the next check that finds drift may apply it.
    ResetBackoff,
    /// It must be checked now. A pass will not do, because it may hang on the share.
    Check,
    /// The pass in progress must read the share.
    ReadShare,
    /// The earlier crashes of this server no longer matter, so its supervisor may start it at once.
    RetryServer(ChildProcessName),
}

/// A reconcile step. Both check and apply are idempotent, and a check writes nothing. [`ReconcileStepName`] lists the steps,
/// and [`dependencies_of`] says which ones each of them needs.
pub trait ReconcileStep: Clone + Send + Sync + 'static {
    /// The part of the observed state that the step reads. It has no access to the rest.
    type Inputs;

    /// Copies the step's inputs from the observed state.
    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs;

    /// Compares the actual state with the desired state.
    fn check(self, inputs: Self::Inputs) -> impl Future<Output = ReconcileStepCheckOutcome> + Send;

    /// Moves the actual state towards the desired state, and returns a description of what was done.
    fn apply(self, inputs: Self::Inputs) -> impl Future<Output = Result<String, Fault>> + Send;

    /// Preflight check: reports problems that the agent would run into, without side effects. `is_drifted` says whether
    /// the step has drifted.
    fn preflight(self, _: Self::Inputs, _is_drifted: bool) -> impl Future<Output = Result<(), Fault>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns what the step needs now that a check of any step has turned the observed state `_before` into `_after`.
    fn after_change(_before: &ObservedNodeState, _after: &ObservedNodeState) -> Vec<StepRequest> {
        Vec::new()
    }

    /// Returns what the step needs after its own apply.
    fn after_apply(_observed: &ObservedNodeState, _has_succeeded: bool) -> Vec<StepRequest> {
        Vec::new()
    }
}

/// A [`ReconcileStep`] whose input type is erased, so that all steps fit in one list. Each method selects the inputs
/// from the observed state and calls the step.
pub trait ErasedReconcileStep: Send + Sync {
    fn check_with(&self, observed: &ObservedNodeState) -> BoxFuture<'static, ReconcileStepCheckOutcome>;

    fn apply_with(&self, observed: &ObservedNodeState) -> BoxFuture<'static, Result<String, Fault>>;

    fn preflight_with(
        &self,
        observed: &ObservedNodeState,
        is_drifted: bool,
    ) -> BoxFuture<'static, Result<(), Fault>>;

    fn requests_after_change(
        &self,
        before: &ObservedNodeState,
        after: &ObservedNodeState,
    ) -> Vec<StepRequest>;

    fn requests_after_apply(&self, observed: &ObservedNodeState, has_succeeded: bool) -> Vec<StepRequest>;
}

impl<S: ReconcileStep> ErasedReconcileStep for S {
    fn check_with(&self, observed: &ObservedNodeState) -> BoxFuture<'static, ReconcileStepCheckOutcome> {
        self.clone().check(S::select_inputs(observed)).boxed()
    }

    fn apply_with(&self, observed: &ObservedNodeState) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().apply(S::select_inputs(observed)).boxed()
    }

    fn preflight_with(
        &self,
        observed: &ObservedNodeState,
        is_drifted: bool,
    ) -> BoxFuture<'static, Result<(), Fault>> {
        self.clone().preflight(S::select_inputs(observed), is_drifted).boxed()
    }

    fn requests_after_change(
        &self,
        before: &ObservedNodeState,
        after: &ObservedNodeState,
    ) -> Vec<StepRequest> {
        S::after_change(before, after)
    }

    fn requests_after_apply(&self, observed: &ObservedNodeState, has_succeeded: bool) -> Vec<StepRequest> {
        S::after_apply(observed, has_succeeded)
    }
}

/// Returns the requests after a change of a step that locks a revoked node out, which it must do at once.
pub(super) fn lock_out_after_change(
    before: &ObservedNodeState,
    after: &ObservedNodeState,
) -> Vec<StepRequest> {
    let previous = before.share.document_version();
    if previous.is_some() && after.share.document_version() != previous {
        return vec![StepRequest::ResetBackoff, StepRequest::Check];
    }
    Vec::new()
}

/// Returns the requests of such a step after its apply. Only a check can confirm that the document is in effect.
pub(super) fn lock_out_after_apply(observed: &ObservedNodeState) -> Vec<StepRequest> {
    if observed.applied_document().is_none() { vec![StepRequest::Check] } else { Vec::new() }
}
