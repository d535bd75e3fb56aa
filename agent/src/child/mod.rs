//! Supervises the agent's child processes: starts, watches and stops them, and adopts those of a previous agent. This
//! module does not know which programs they are.
//!
//! ```text
//!   SupervisorHandle ──► task (one per child) ──► state_machine: pure decisions
//!                          │        │       │
//!                       spawner   pidfd    log
//!                     (one thread)      (one thread)
//! ```
//!
//! A child outlives its agent unless it is shut down explicitly. Whenever the agent is killed, the next agent can find
//! the child through `children.json` or, failing that, through the token in the child's environment. The module touches
//! only `<runtime_dir>/children.{json,lock}`, `<state_dir>/log/`, `<state_dir>/instance`, and processes that carry one
//! of this installation's tokens.

mod adopt;
mod command;
mod driver;
mod limits;
mod log;
mod machine;
mod mark;
mod process;
mod record;
mod spawn;
mod status;
mod supervisor;
mod token;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::reason::Reason;

pub use self::command::{Command, Gifts, inherited};
pub use self::limits::Limits;
pub use self::log::{Ears, Heard, Masks};
pub use self::spawn::{Gate, SpawnError, SpawnErrorKind};
pub use self::status::{ChildPhase, ChildStatus};
pub use self::supervisor::{SupervisorHandle, Want};

use self::driver::Parts;
use self::log::Reader;
use self::record::Records;
use self::spawn::Spawner;
use crate::fault::{Fault, chain};

/// Resources shared by all children of one agent. Created once. The spawner thread and the log thread run as long as
/// this value or any of its supervisors exists.
#[derive(Debug)]
pub struct Children {
    state_dir: PathBuf,
    instance: String,
    records: Arc<Records>,
    mark_path: PathBuf,
    spawner: Spawner,
    logs: Reader,
    ears: Ears,
}

impl Children {
    /// Loads the pid records and starts the spawner and log threads. `env` is the base environment of every child (see
    /// [`inherited`]). Only one agent at a time may open a given `state_dir`.
    ///
    /// # Errors
    /// Fails with `state_dir` if the log directory or the instance id cannot be created, or a thread cannot be started.
    pub fn open(state_dir: &Path, runtime_dir: &Path, env: Vec<(OsString, OsString)>) -> Result<Self, Fault> {
        log::make_dir(state_dir).map_err(|err| {
            let dir = state_dir.join("log");
            Fault::new(Reason::StateDir, format!("cannot create log directory {}: {err}", dir.display()))
        })?;
        let instance = crate::instance::of(state_dir, true);
        let instance = instance.map_err(|err| Fault::new(Reason::StateDir, chain(&err)))?;
        let records = Arc::new(Records::open(runtime_dir.join("children.json")));
        let mark_path = runtime_dir.join("children.lock");
        let spawner = Spawner::start(Arc::clone(&records), mark_path.clone(), env);
        Ok(Self {
            state_dir: state_dir.to_owned(),
            instance: instance.unwrap_or_default(),
            records,
            mark_path,
            spawner: spawner.map_err(|err| no_thread(&err))?,
            logs: Reader::start().map_err(|err| no_thread(&err))?,
            ears: Ears::default(),
        })
    }

    /// Sets the log filter for supervisors that are created from now on.
    pub fn heard_by(self, ears: Ears) -> Self {
        Self { ears, ..self }
    }

    /// Starts a supervisor for the child `name`, which is also the name of its log. The supervisor adopts the child if
    /// it is running, and otherwise waits for a desired state. Only one supervisor per name may exist at a time. Must
    /// be called within a tokio runtime.
    pub fn supervise(&self, name: &str, limits: Limits) -> SupervisorHandle {
        self.supervise_behind(None, name, limits)
    }

    /// Starts a supervisor with an optional pre-start hook, which can refuse each start.
    pub fn supervise_behind(&self, gate: Option<Gate>, name: &str, limits: Limits) -> SupervisorHandle {
        let log_path = log::path(&self.state_dir, name);
        let log =
            self.logs.follow(log_path.clone(), limits.log.clone(), self.ears.clone(), log::to_tracing(name));
        SupervisorHandle::start(Parts {
            name: name.to_owned(),
            prefix: token::prefix(&self.instance, name),
            limits,
            records: Arc::clone(&self.records),
            mark_path: self.mark_path.clone(),
            spawner: self.spawner.clone(),
            log_path,
            log,
            gate,
            masks: self.ears.masks.clone(),
        })
    }
}

fn no_thread(err: &std::io::Error) -> Fault {
    Fault::new(Reason::StateDir, format!("failed to start a supervisor thread: {err}"))
}
