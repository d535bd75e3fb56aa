//! The interface of a reconcile step: a name, a check and an apply.

use futures::future::{BoxFuture, FutureExt};

use super::blocking::run_blocking;
use crate::fault::Fault;
use crate::node::{ObservedState, StateUpdate};

/// The steps of `run`, in execution order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StepName {
    /// The node's address is known.
    Address,
    /// The share is mounted and responds. Without a share, the registry's directory exists.
    Share,
    /// `node-info.json` has this node's identity.
    NodeInfo,
    /// The JetStream directory exists.
    DataDir,
    /// The engine binary is installed.
    Binaries,
    /// The forest is bootstrapped and its secrets exist.
    Secrets,
    /// This node's registry entry is up to date.
    Registry,
    /// The node's firewall allows exactly the intended sources.
    Firewall,
    /// No node is leaving, or the leave is making progress.
    Leave,
    /// No store import is in progress.
    StoreImport,
    /// The witness runs on this node exactly when it is needed here.
    Witness,
    /// The engine's supervisor has the desired command and configuration.
    Engine,
    /// The ingress server runs if any external client has a key.
    Ingress,
}

impl StepName {
    pub const ALL: [Self; 13] = [
        Self::Address,
        Self::Share,
        Self::NodeInfo,
        Self::DataDir,
        Self::Binaries,
        Self::Secrets,
        Self::Registry,
        Self::Firewall,
        Self::Leave,
        Self::StoreImport,
        Self::Witness,
        Self::Engine,
        Self::Ingress,
    ];

    /// Returns the name used in `/health`, `/events` and `check`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Share => "share",
            Self::NodeInfo => "node_info",
            Self::DataDir => "data_dir",
            Self::Binaries => "binaries",
            Self::Secrets => "secrets",
            Self::Registry => "registry",
            Self::Firewall => "firewall",
            Self::Leave => "leave",
            Self::StoreImport => "store_import",
            Self::Witness => "witness",
            Self::Engine => "engine",
            Self::Ingress => "ingress",
        }
    }

    /// Returns the steps that must be in sync before this one is checked.
    ///
    /// The engine needs neither the share nor the registry entry, because it can start from the cached registry and
    /// reports it if there is none. It does not wait for the firewall either: if rules cannot be written, it is better
    /// to serve clients and report the problem.
    pub fn dependencies(self) -> &'static [Self] {
        match self {
            Self::Address
            | Self::Share
            | Self::NodeInfo
            | Self::DataDir
            | Self::Binaries
            | Self::Firewall
            | Self::Leave
            | Self::StoreImport => &[],
            Self::Secrets => &[Self::Share],
            Self::Registry => &[Self::Address, Self::Share],
            Self::Witness | Self::Ingress => &[Self::Address],
            Self::Engine => &[Self::Address, Self::NodeInfo, Self::DataDir, Self::Binaries],
        }
    }
}

/// The result of checking a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepCheck {
    /// The step is in sync. The text is a short human-readable status.
    InSync(String),
    /// The step has drifted and needs an apply. The fault describes the drift, and is reported if the apply cannot fix
    /// it.
    Drifted(Fault),
}

/// A step's decision: its state and, if it has drifted, the action `A` to apply.
#[derive(Debug)]
pub enum Decision<A> {
    /// The step is in sync. The text is a short human-readable status.
    InSync(String),
    /// The step is not in sync, but nothing can be done yet.
    Waiting(Fault),
    /// The step is not in sync, and this action should be applied.
    Pending(Fault, A),
}

impl<A> From<Decision<A>> for Result<StepCheck, Fault> {
    fn from(decision: Decision<A>) -> Self {
        match decision {
            Decision::InSync(detail) => Ok(StepCheck::InSync(detail)),
            Decision::Waiting(fault) => Err(fault),
            Decision::Pending(fault, _) => Ok(StepCheck::Drifted(fault)),
        }
    }
}

/// A blocking function that persists state for later agent runs and returns the resulting state updates.
type PersistFn = Box<dyn FnOnce() -> Result<Vec<StateUpdate>, Fault> + Send>;

/// The result of a check, with state updates for later steps and for `/health`.
pub struct CheckOutcome {
    /// The check result. `Err` means that the state is unknown or that an apply would not help.
    pub result: Result<StepCheck, Fault>,
    /// Updates to the observed state.
    pub updates: Vec<StateUpdate>,
    persist_fn: Option<PersistFn>,
}

impl From<Result<StepCheck, Fault>> for CheckOutcome {
    fn from(result: Result<StepCheck, Fault>) -> Self {
        Self::new(result, Vec::new())
    }
}

impl CheckOutcome {
    pub fn new(result: Result<StepCheck, Fault>, updates: Vec<StateUpdate>) -> Self {
        Self { result, updates, persist_fn: None }
    }

    /// Attaches a function that persists state after the check.
    pub fn with_persist(
        self,
        persist_fn: impl FnOnce() -> Result<Vec<StateUpdate>, Fault> + Send + 'static,
    ) -> Self {
        Self { persist_fn: Some(Box::new(persist_fn)), ..self }
    }

    /// Runs the attached function that persists state. The daemon calls this, and read-only commands do not.
    ///
    /// A failure is reported only if the step is otherwise in sync, so that a full disk does not block work that needs
    /// no space.
    pub async fn persist(mut self) -> Self {
        if let Some(persist_fn) = self.persist_fn.take() {
            match run_blocking(persist_fn).await {
                Ok(updates) => self.updates.extend(updates),
                Err(fault) if matches!(self.result, Ok(StepCheck::InSync(_))) => self.result = Err(fault),
                Err(_) => {}
            }
        }
        self
    }
}

/// A reconcile step. Both check and apply are idempotent, and a check writes nothing. [`StepName`] lists the steps,
/// their order and their dependencies.
pub trait Step: Send + Sync {
    /// Compares the actual state with the desired state.
    fn check(&self, observed: ObservedState) -> BoxFuture<'static, CheckOutcome>;

    /// Moves the actual state towards the desired state, and returns a description of what was done.
    fn apply(&self, observed: ObservedState) -> BoxFuture<'static, Result<String, Fault>>;

    /// Preflight check: reports problems that the agent would run into, without side effects. `is_drifted` says whether
    /// the step has drifted.
    fn preflight(&self, observed: ObservedState, is_drifted: bool) -> BoxFuture<'static, Result<(), Fault>> {
        drop((observed, is_drifted));
        std::future::ready(Ok(())).boxed()
    }
}
