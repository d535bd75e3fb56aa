//! Supervises the agent's child processes: starts, watches and stops them, and adopts those of a previous agent. This
//! module does not know which programs they are.
//!
//! ```text
//!   ChildProcessSupervisorHandle ──► task (one per child) ──► state_machine: pure decisions
//!                          │        │       │
//!                       spawner   pidfd    log
//!                     (one thread)      (one thread)
//! ```
//!
//! A child outlives its agent unless it is shut down explicitly. Whenever the agent is killed, the next agent can find
//! the child through `children.json` or, failing that, through the token in the child's environment. The module changes
//! only `<runtime_dir>/children.{json,lock}`, `<state_dir>/log/`, `<state_dir>/instance`, the ownership of a child's
//! store, and processes that carry one of this installation's tokens.

mod adopt;
mod command;
mod env_marker;
mod handle;
mod hold;
mod limits;
mod log;
mod pid_records;
mod process;
mod request;
mod spawn;
mod spawn_lock;
mod state_machine;
mod status;
mod task;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::reason::Reason;

pub use self::command::{ChildCommand, inherited_env};
pub use self::handle::ChildProcessSupervisorHandle;
pub use self::hold::HoldState;
pub use self::limits::{ChildLogLimits, SupervisorLimits};
pub use self::log::{
    CHILD_OUTPUT_TARGET, ChildLogFilter, ChildLogLineRetentionClass, LOG_DIR, LogRotationGate,
    LogRotationHold, RetainedLogLine, RetainedRunLog,
};
pub use self::request::ChildProcessControlRequest;
pub use self::spawn::{PreStartHook, SpawnError, SpawnErrorKind};
pub use self::status::{ChildProcessPhase, ChildProcessStatus};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;

use self::log::LogThread;
use self::pid_records::PidRecordStore;
use self::spawn::ProcessSpawner;
use self::task::SupervisorDeps;
use crate::atomic_file::{FileError, create_private_dir};

/// The name of the file in `runtime_dir` from which the next agent adopts the child processes.
pub const PID_RECORDS_FILE: &str = "children.json";

/// Resources shared by all child processes of one agent. Created once. The spawner thread and the log thread run as
/// long as this value or any of its supervisors exists.
#[derive(Debug)]
pub struct SupervisorFactory {
    state_dir: PathBuf,
    instance_id: String,
    records: Arc<PidRecordStore>,
    spawn_lock_path: PathBuf,
    spawner: ProcessSpawner,
    log_thread: LogThread,
    log_filter: ChildLogFilter,
}

impl SupervisorFactory {
    /// Loads the pid records and starts the spawner and log threads. `env` is the base environment of every child
    /// process (see [`inherited_env`]). Only one agent at a time may open a given `state_dir`.
    ///
    /// # Errors
    /// Fails with `state_dir` if the log directory or the instance id cannot be created, or a thread cannot be started.
    pub fn open(state_dir: &Path, runtime_dir: &Path, env: Vec<(OsString, OsString)>) -> Result<Self, Fault> {
        let to_fault = |err: FileError| Fault::new(Reason::StateDir, format_chain(&err));
        // A child process's output may contain secrets.
        create_private_dir(&state_dir.join(LOG_DIR)).map_err(to_fault)?;
        let instance_id = crate::instance_id::load_or_create(state_dir).map_err(to_fault)?;
        let records = Arc::new(PidRecordStore::open(runtime_dir.join(PID_RECORDS_FILE)));
        let spawn_lock_path = runtime_dir.join(PID_RECORDS_FILE).with_extension("lock");
        let spawner = ProcessSpawner::start(Arc::clone(&records), spawn_lock_path.clone(), env);
        Ok(Self {
            state_dir: state_dir.to_owned(),
            instance_id,
            records,
            spawn_lock_path,
            spawner: spawner.map_err(|err| thread_start_fault(&err))?,
            log_thread: LogThread::start().map_err(|err| thread_start_fault(&err))?,
            log_filter: ChildLogFilter::default(),
        })
    }

    /// Sets the log filter for supervisors that are created from now on.
    pub fn with_log_filter(self, log_filter: ChildLogFilter) -> Self {
        Self { log_filter, ..self }
    }

    /// Starts a supervisor for the child `name`, which is also the name of its log. The supervisor adopts the child
    /// process if it is running, and otherwise waits for a desired state. Only one supervisor per name may exist at a
    /// time. Must be called within a tokio runtime.
    pub fn supervise(&self, name: &str, limits: SupervisorLimits) -> ChildProcessSupervisorHandle {
        self.supervise_with_hook(None, name, limits)
    }

    /// Starts a supervisor with an optional pre-start hook, which can refuse each start.
    pub fn supervise_with_hook(
        &self,
        pre_start_hook: Option<PreStartHook>,
        name: &str,
        limits: SupervisorLimits,
    ) -> ChildProcessSupervisorHandle {
        let log_path = log::path(&self.state_dir, name);
        let log = self.log_thread.tail(
            log_path.clone(),
            limits.log.clone(),
            self.log_filter.clone(),
            log::tracing_sink(name, self.log_filter.level),
        );
        ChildProcessSupervisorHandle::start(SupervisorDeps {
            name: name.to_owned(),
            token_prefix: env_marker::prefix(&self.instance_id, name),
            limits,
            records: Arc::clone(&self.records),
            spawn_lock_path: self.spawn_lock_path.clone(),
            spawner: self.spawner.clone(),
            log_path,
            log,
            pre_start_hook,
            redactor: self.log_filter.redactor.clone(),
        })
    }
}

fn thread_start_fault(err: &std::io::Error) -> Fault {
    Fault::new(Reason::StateDir, format!("failed to start a supervisor thread: {err}"))
}
