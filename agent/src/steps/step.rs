//! The interface of a reconcile step: a name, a check and an apply.

use futures::future::{BoxFuture, FutureExt};

use super::disk::off_thread;
use crate::fault::Fault;
use crate::node::{Fact, Seen};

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
    TakeOver,
    /// The witness runs on this node exactly when it is needed here.
    Witness,
    /// The engine's supervisor has the desired command and configuration.
    Engine,
    /// The ingress server runs if any external client has a key.
    Front,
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
        Self::TakeOver,
        Self::Witness,
        Self::Engine,
        Self::Front,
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
            Self::TakeOver => "store_import",
            Self::Witness => "witness",
            Self::Engine => "engine",
            Self::Front => "ingress",
        }
    }

    /// Returns the steps that must be in sync before this one is checked.
    ///
    /// The engine needs neither the share nor the registry entry, because it can start from the cached registry and
    /// reports it if there is none. It does not wait for the firewall either: if rules cannot be written, it is better
    /// to serve clients and report the problem.
    pub fn needs(self) -> &'static [Self] {
        match self {
            Self::Address
            | Self::Share
            | Self::NodeInfo
            | Self::DataDir
            | Self::Binaries
            | Self::Firewall
            | Self::Leave
            | Self::TakeOver => &[],
            Self::Secrets => &[Self::Share],
            Self::Registry => &[Self::Address, Self::Share],
            Self::Witness | Self::Front => &[Self::Address],
            Self::Engine => &[Self::Address, Self::NodeInfo, Self::DataDir, Self::Binaries],
        }
    }
}

/// The result of checking a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Look {
    /// The step is in sync. The text is a short human-readable status.
    Stands(String),
    /// The step has drifted and needs an apply. The fault describes the drift, and is reported if the apply cannot fix
    /// it.
    Differs(Fault),
}

/// A step's decision: its state and, if it has drifted, the action `A` to apply.
#[derive(Debug)]
pub enum Verdict<A> {
    /// The step is in sync. The text is a short human-readable status.
    Stands(String),
    /// The step is not in sync, but nothing can be done yet.
    Waits(Fault),
    /// The step is not in sync, and this action should be applied.
    Due(Fault, A),
}

impl<A> From<Verdict<A>> for Result<Look, Fault> {
    fn from(verdict: Verdict<A>) -> Self {
        match verdict {
            Verdict::Stands(detail) => Ok(Look::Stands(detail)),
            Verdict::Waits(fault) => Err(fault),
            Verdict::Due(fault, _) => Ok(Look::Differs(fault)),
        }
    }
}

/// A blocking function that persists state for later agent runs and returns the resulting facts.
type Note = Box<dyn FnOnce() -> Result<Vec<Fact>, Fault> + Send>;

/// The result of a check, with the facts that it observed for later steps and for `/health`.
pub struct Looked {
    /// The check result. `Err` means that the state is unknown or that an apply would not help.
    pub result: Result<Look, Fault>,
    /// The facts observed during the check.
    pub facts: Vec<Fact>,
    note: Option<Note>,
}

impl From<Result<Look, Fault>> for Looked {
    fn from(result: Result<Look, Fault>) -> Self {
        Self::with(result, Vec::new())
    }
}

impl Looked {
    pub fn with(result: Result<Look, Fault>, facts: Vec<Fact>) -> Self {
        Self { result, facts, note: None }
    }

    /// Attaches a function that persists state after the check.
    pub fn noting(self, note: impl FnOnce() -> Result<Vec<Fact>, Fault> + Send + 'static) -> Self {
        Self { note: Some(Box::new(note)), ..self }
    }

    /// Runs the attached function that persists state. The daemon calls this, and read-only commands do not.
    ///
    /// A failure is reported only if the step is otherwise in sync, so that a full disk does not block work that needs
    /// no space.
    pub async fn noted(mut self) -> Self {
        if let Some(note) = self.note.take() {
            match off_thread(note).await {
                Ok(facts) => self.facts.extend(facts),
                Err(fault) if matches!(self.result, Ok(Look::Stands(_))) => self.result = Err(fault),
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
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked>;

    /// Moves the actual state towards the desired state, and returns a description of what was done.
    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>>;

    /// Preflight check: reports problems that the agent would run into, without side effects. `is_drifted` says whether the
    /// step has drifted.
    fn foresee(&self, seen: Seen, due: bool) -> BoxFuture<'static, Result<(), Fault>> {
        drop((seen, due));
        std::future::ready(Ok(())).boxed()
    }
}
