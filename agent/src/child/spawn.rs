//! Spawns all child processes from one long-lived thread. The kernel ties the parent-death signal to the thread that
//! forked, and tokio's threads are short-lived. A dedicated thread also means that a binary on a hung file system
//! blocks nothing else.
//!
//! A child gets its own process group, `/dev/null` as stdin, and its log file (opened with `O_APPEND`) as stdout and
//! stderr. It keeps none of the agent's descriptors open, so neither is affected when the other dies.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, mpsc};

use forest_core::proc::{boot_id, stat};
use forest_core::reason::Reason;
use tokio::sync::oneshot;

use super::command::Command;
use super::log;
use super::mark;
use super::process;
use super::record::{ProcessId, Record, Records};
use super::token;
use crate::account::Account;
use crate::fault::Fault;
use crate::signals::unblocked;

/// Variables that name the directories in which a program may write its own files. The agent's private `/tmp` is
/// removed when the agent stops.
const HOMES: [&str; 2] = ["HOME", "TMPDIR"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpawnErrorKind {
    Missing,
    /// The program path is not a regular file, for example a directory.
    NotAFile,
    /// The program file has no execute permission.
    NotExecutable,
    /// The file is not a valid executable for this machine.
    WrongFormat,
    /// The interpreter or dynamic loader that the program names does not exist.
    InterpreterMissing,
    /// Execution is denied for another reason, such as a `noexec` mount or a security module.
    Permission,
    /// The file is open for writing.
    Busy,
    WorkingDirectory,
    /// The log file cannot be opened.
    Log,
    /// The pre-start hook or the setup of the service user refused the start.
    Withheld(Reason),
    /// Any other failure, such as running out of memory or processes.
    Other,
}

/// A failure to start a command. The same message appears in the log and in `/health`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SpawnError {
    pub kind: SpawnErrorKind,
    /// Human-readable message that names the file and the cause.
    pub message: String,
}

pub(super) struct Launch {
    pub(super) name: String,
    pub(super) command: Command,
    /// Token to put in the child's environment.
    pub(super) token: String,
    pub(super) log: PathBuf,
    /// Hook to run before the spawn.
    pub(super) gate: Option<Gate>,
}

/// A pre-start hook. It runs on the spawner thread before each start, may block, and may refuse the start.
#[derive(Clone)]
pub struct Gate(Arc<Question>);

type Question = dyn Fn(&Command) -> Result<(), Fault> + Send + Sync;

impl Gate {
    pub fn new(ask: impl Fn(&Command) -> Result<(), Fault> + Send + Sync + 'static) -> Self {
        Self(Arc::new(ask))
    }

    /// Returns a hook that calls `prepare` first and then this hook.
    pub fn after(self, ready: impl Fn() + Send + Sync + 'static) -> Self {
        Self::new(move |command| {
            ready();
            (self.0)(command)
        })
    }
}

#[derive(Debug)]
pub(super) struct Started {
    pub(super) id: ProcessId,
    pub(super) fd: OwnedFd,
}

type Reply = oneshot::Sender<Result<Started, SpawnError>>;

/// Handle of the spawner thread. The thread exits once all handles are dropped and its queue is empty.
#[derive(Debug, Clone)]
pub(super) struct Spawner {
    orders: mpsc::Sender<(Launch, Reply)>,
}

impl Spawner {
    /// Starts the thread. `base_env` is the base environment of every child.
    pub(super) fn start(
        records: Arc<Records>,
        mark: PathBuf,
        base: Vec<(OsString, OsString)>,
    ) -> io::Result<Self> {
        let thread = Thread { records, mark, base };
        let (orders, inbox) = mpsc::channel::<(Launch, Reply)>();
        std::thread::Builder::new().name("spawner".to_owned()).spawn(move || {
            for (launch, reply) in inbox {
                // If the requester is gone, the child is still recorded and the next agent adopts it.
                let _ = reply.send(thread.start(&launch));
            }
        })?;
        Ok(Self { orders })
    }

    /// Requests a spawn. The child is started and recorded even if the receiver is dropped.
    pub(super) fn launch(&self, launch: Launch) -> oneshot::Receiver<Result<Started, SpawnError>> {
        let (reply, answer) = oneshot::channel();
        // A failed send drops the reply sender, which the receiver sees as an error.
        let _ = self.orders.send((launch, reply));
        answer
    }
}

struct Thread {
    records: Arc<Records>,
    mark: PathBuf,
    base: Vec<(OsString, OsString)>,
}

impl Thread {
    /// Writes the record, spawns the child and adds its pid to the record. If the agent is killed between these steps,
    /// the child can still be found by its token.
    fn start(&self, launch: &Launch) -> Result<Started, SpawnError> {
        let mut record = Record {
            token: launch.token.clone(),
            boot_id: boot_id().unwrap_or_default(),
            command: launch.command.digest(),
            process: None,
        };
        let withheld = |fault: Fault| SpawnError {
            kind: SpawnErrorKind::Withheld(fault.reason),
            message: fault.message,
        };
        if let Some(Gate(ask)) = &launch.gate {
            ask(&launch.command).map_err(withheld)?;
        }
        let account = launch.command.hand_over().map_err(withheld)?;
        self.records.set(&launch.name, Some(record.clone()));
        let started = self.spawn(launch, account.as_ref());
        record.process = started.as_ref().ok().map(|started| started.id);
        self.records.set(&launch.name, started.is_ok().then_some(record));
        started
    }

    fn spawn(&self, launch: &Launch, account: Option<&Account>) -> Result<Started, SpawnError> {
        let command = &launch.command;
        let log = log::open_or_make(&launch.log).map_err(|err| SpawnError {
            kind: SpawnErrorKind::Log,
            message: format!("cannot open log file {}: {err}", launch.log.display()),
        })?;
        let log2 = log.try_clone().map_err(|err| refused(command, &err))?;
        // The child also holds the lock until its exec. Failing to take it matters only if the agent is killed during
        // this spawn.
        let _mark = mark::take(&self.mark)
            .inspect_err(|err| tracing::warn!(path = %self.mark.display(), %err, "failed to take the spawn lock"));
        let mut process = std::process::Command::new(&command.program);
        process
            .args(&command.args)
            .env_clear()
            .envs(self.base.iter().cloned())
            // The operator's variables come before those that the agent sets below, so they cannot override them.
            .envs(command.gifts.env.iter().map(|(name, value)| (name, value.expose())))
            .envs(account.into_iter().flat_map(|account| HOMES.map(|name| (name, &account.home))))
            .envs(command.env.iter().cloned())
            .env(token::VARIABLE, &launch.token)
            .current_dir(&command.cwd)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(log2)
            .process_group(0);
        if let Some(account) = account {
            // This also drops all supplementary groups and capabilities.
            process.gid(account.gid).uid(account.uid);
        }
        let child = unblocked(|| process.spawn()).flatten().map_err(|err| refused(command, &err))?;
        hold(child).map_err(|err| refused(command, &err))
    }
}

/// Replaces the `Child` with a pidfd. The pid cannot be reused in between, because the process is not reaped until the
/// pidfd reports its exit.
fn hold(mut child: std::process::Child) -> io::Result<Started> {
    let pid = child.id().cast_signed();
    let held = process::open(pid).and_then(|fd| Ok((fd, stat(pid.unsigned_abs())?.start_time)));
    match held {
        Ok((fd, start_time)) => Ok(Started { id: ProcessId { pid, start_time }, fd }),
        Err(err) => {
            // The agent may be out of descriptors. Kill a process that cannot be watched, so that it does not run
            // alongside its replacement.
            let _ = child.kill().and_then(|()| child.wait());
            Err(err)
        }
    }
}

fn refused(command: &Command, err: &io::Error) -> SpawnError {
    let kind = kind(command, err);
    let program = command.program.display();
    let message = match kind {
        SpawnErrorKind::Missing => format!("{program} does not exist"),
        SpawnErrorKind::NotAFile => format!("{program} is not a file"),
        SpawnErrorKind::NotExecutable => format!("{program} is not executable; run chmod +x {program}"),
        SpawnErrorKind::WrongFormat => format!("{program} is not a valid executable for this machine"),
        SpawnErrorKind::InterpreterMissing => format!("the interpreter of {program} does not exist"),
        SpawnErrorKind::WorkingDirectory => {
            format!("cannot enter working directory {}: {err}", command.cwd.display())
        }
        _ => format!("cannot start {program}: {err}"),
    };
    SpawnError { kind, message }
}

/// Classifies a spawn error. The errno alone does not show whether it concerns the program, its interpreter or the
/// working directory.
fn kind(command: &Command, err: &io::Error) -> SpawnErrorKind {
    use rustix::io::Errno;

    if !command.cwd.is_dir() {
        return SpawnErrorKind::WorkingDirectory;
    }
    let found = std::fs::metadata(&command.program);
    let mode = found.as_ref().map_or(0, |found| found.permissions().mode());
    match (Errno::from_io_error(err), found) {
        (Some(Errno::NOENT), Ok(_)) => SpawnErrorKind::InterpreterMissing,
        (Some(Errno::NOENT | Errno::NOTDIR), _) => SpawnErrorKind::Missing,
        (Some(Errno::ACCESS), Ok(found)) if !found.is_file() => SpawnErrorKind::NotAFile,
        (Some(Errno::ACCESS), Ok(_)) if mode & 0o111 == 0 => SpawnErrorKind::NotExecutable,
        (Some(Errno::ACCESS | Errno::PERM), _) => SpawnErrorKind::Permission,
        (Some(Errno::NOEXEC), _) => SpawnErrorKind::WrongFormat,
        (Some(Errno::TXTBSY), _) => SpawnErrorKind::Busy,
        _ => SpawnErrorKind::Other,
    }
}
