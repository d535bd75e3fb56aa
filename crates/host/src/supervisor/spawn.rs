//! Spawns all child processes from a dedicated thread, so that a binary on a hung file system blocks nothing else.
//!
//! A child gets its own process group, `/dev/null` as stdin, and its log file (opened with `O_APPEND`) as stdout and
//! stderr, unless stdout is the pipe of its [`hold`]. It keeps none of the agent's descriptors open, so neither is affected when the other dies.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, mpsc};

use forest_basics::fault::Fault;
use forest_basics::platform::proc::{boot_id, stat};
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::command::ChildCommand;
use super::pid_records::{ChildPidFileEntry, PidRecordStore, PidWithStartTime};
use super::{env_marker, hold, log, process, spawn_lock};
use crate::service_user::ServiceUser;
use crate::signals::with_signals_unblocked;

/// Variables that name the directories in which a program may write its own files. The agent's private `/tmp` is
/// removed when the agent stops.
const HOME_ENV_VARS: [&str; 2] = ["HOME", "TMPDIR"];

/// The reason why a command did not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpawnErrorKind {
    /// The binary does not exist.
    Missing,
    /// The binary has no execute permission.
    NotExecutable,
    /// The pre-start hook or the setup of the service user refused the start with this fault.
    Rejected(Box<Fault>),
    /// Any other failure to spawn a process, such as running out of memory or processes.
    Other,
}

/// A failure to start a command. The same message appears in the log and in `/health`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SpawnError {
    /// The reason, for callers that act on it.
    pub kind: SpawnErrorKind,
    /// Human-readable message that names the file and the cause.
    pub message: String,
}

impl SpawnError {
    pub(super) fn other(message: impl Into<String>) -> Self {
        Self { kind: SpawnErrorKind::Other, message: message.into() }
    }

    fn rejected(fault: Fault) -> Self {
        let message = fault.message.clone();
        Self { kind: SpawnErrorKind::Rejected(Box::new(fault)), message }
    }
}

pub(super) struct SpawnRequest {
    pub(super) name: String,
    pub(super) command: ChildCommand,
    /// Unique token to put in the child process's environment, by which a later agent can find it.
    pub(super) token: String,
    pub(super) log_path: PathBuf,
    /// Hook to run before the spawn.
    pub(super) pre_start_hook: Option<PreStartHook>,
}

/// A hook that runs on the spawner thread before each start of a child process, may block, and may refuse the start.
#[derive(Clone)]
pub struct PreStartHook(Arc<PreStartFn>);

type PreStartFn = dyn Fn(&ChildCommand) -> Result<(), Fault> + Send + Sync;

impl PreStartHook {
    /// Creates a hook that refuses the start if `hook` returns a fault.
    pub fn new(hook: impl Fn(&ChildCommand) -> Result<(), Fault> + Send + Sync + 'static) -> Self {
        Self(Arc::new(hook))
    }

    /// Returns a hook that calls this hook and, if it succeeds, `next`.
    #[must_use]
    pub fn followed_by(self, next: Self) -> Self {
        Self::new(move |command| (self.0)(command).and_then(|()| (next.0)(command)))
    }
}

#[derive(Debug)]
pub(super) struct SpawnedProcess {
    pub(super) id: PidWithStartTime,
    pub(super) fd: OwnedFd,
    /// The pipe of its standard output, if it is to be held.
    pub(super) pipe: Option<File>,
}

type SpawnResultSender = oneshot::Sender<Result<SpawnedProcess, SpawnError>>;

/// Handle of the thread that spawns child processes. The thread exits once all handles are dropped and its queue is
/// empty.
#[derive(Debug, Clone)]
pub(super) struct ProcessSpawner {
    requests: mpsc::Sender<(SpawnRequest, SpawnResultSender)>,
}

impl ProcessSpawner {
    /// Starts the spawner thread. `base_env` is the base environment of every child process.
    pub(super) fn start(
        records: Arc<PidRecordStore>,
        spawn_lock_path: PathBuf,
        base_env: Vec<(OsString, OsString)>,
    ) -> io::Result<Self> {
        let thread = SpawnerThread { records, spawn_lock_path, base_env };
        let (requests, inbox) = mpsc::channel::<(SpawnRequest, SpawnResultSender)>();
        std::thread::Builder::new().name("spawner".to_owned()).spawn(move || {
            for (request, reply) in inbox {
                // If the requester is gone, the child is still recorded and the next agent adopts it.
                let _ = reply.send(thread.spawn_and_record(&request));
            }
        })?;
        Ok(Self { requests })
    }

    /// Requests a spawn. The child process is started and recorded even if the receiver is dropped.
    pub(super) fn request_spawn(
        &self,
        request: SpawnRequest,
    ) -> oneshot::Receiver<Result<SpawnedProcess, SpawnError>> {
        let (reply, receiver) = oneshot::channel();
        // A failed send drops the reply sender, which the receiver sees as an error.
        let _ = self.requests.send((request, reply));
        receiver
    }
}

struct SpawnerThread {
    records: Arc<PidRecordStore>,
    spawn_lock_path: PathBuf,
    base_env: Vec<(OsString, OsString)>,
}

impl SpawnerThread {
    /// Writes the pid record, spawns the child process and adds its pid to the record. If the agent is killed between
    /// these steps, the child can still be found by the token in its environment.
    fn spawn_and_record(&self, request: &SpawnRequest) -> Result<SpawnedProcess, SpawnError> {
        let mut record = ChildPidFileEntry {
            token: request.token.clone(),
            boot_id: boot_id().unwrap_or_default(),
            command: request.command.digest(),
            process: None,
        };

        if let Some(PreStartHook(hook)) = &request.pre_start_hook {
            hook(&request.command).map_err(SpawnError::rejected)?;
        }
        let user = request.command.chown_store_to_user().map_err(SpawnError::rejected)?;

        self.records.set(&request.name, Some(record.clone()));
        let spawned = self.spawn(request, user.as_ref());
        match &spawned {
            Ok(process) => {
                record.process = Some(process.id);
                self.records.set(&request.name, Some(record));
            }
            Err(_) => self.records.set(&request.name, None),
        }
        spawned
    }

    fn spawn(
        &self,
        request: &SpawnRequest,
        user: Option<&ServiceUser>,
    ) -> Result<SpawnedProcess, SpawnError> {
        let command = &request.command;
        let log = log::open_or_create(&request.log_path).map_err(|err| {
            SpawnError::other(format!("cannot open log file {}: {err}", request.log_path.display()))
        })?;
        let (pipe, stdout) = open_stdout(command, &log).map_err(|err| to_spawn_error(command, &err))?;

        // The child also holds the lock until its exec. Failing to take it matters only if the agent is killed during
        // this spawn.
        let _spawn_lock = match spawn_lock::try_lock(&self.spawn_lock_path) {
            Ok(lock) => Some(lock),
            Err(err) => {
                tracing::warn!(
                    path = %self.spawn_lock_path.display(),
                    %err,
                    "failed to take the lock that marks a child process spawn in progress"
                );
                None
            }
        };

        let mut process = std::process::Command::new(&command.binary);
        process
            .args(&command.args)
            .env_clear()
            .envs(self.base_env.iter().cloned())
            // The operator's variables come before those that the agent sets below, so they cannot override them.
            .envs(command.operator_env.iter().map(|(name, value)| (name, value.expose())))
            .envs(user.into_iter().flat_map(|user| HOME_ENV_VARS.map(|name| (name, &user.home))))
            .envs(command.env.iter().cloned())
            .env(env_marker::ENV_VAR, &request.token)
            .current_dir(&command.cwd)
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(log)
            .process_group(0);

        let child = match user {
            Some(user) if command.binds_privileged_port => spawn_with_bind_capability(&mut process, user),
            // This also drops all supplementary groups and capabilities.
            Some(user) => spawn_unblocked(process.gid(user.gid).uid(user.uid)),
            None => spawn_unblocked(&mut process),
        };
        let (id, fd) = child.and_then(into_pidfd).map_err(|err| to_spawn_error(command, &err))?;
        Ok(SpawnedProcess { id, fd, pipe })
    }
}

/// Returns the supervisor's end of the child's standard output, if it has one, and the child's end.
fn open_stdout(command: &ChildCommand, log: &File) -> io::Result<(Option<File>, OwnedFd)> {
    if command.hold_line.is_none() {
        return Ok((None, log.try_clone()?.into()));
    }
    let (pipe, child_end) = hold::create_pipe()?;
    Ok((Some(pipe), child_end))
}

fn spawn_unblocked(process: &mut std::process::Command) -> io::Result<std::process::Child> {
    with_signals_unblocked(|| process.spawn()).flatten()
}

/// Spawns `process` as `user` with `CAP_NET_BIND_SERVICE` and no other capability.
///
/// A change of user clears the ambient capabilities, which are those that survive `exec`, and no safe code can run between
/// the two in the child. Linux keeps credentials per thread, so a short-lived thread takes them on and forks.
fn spawn_with_bind_capability(
    process: &mut std::process::Command,
    user: &ServiceUser,
) -> io::Result<std::process::Child> {
    use rustix::thread::{self, CapabilitySet, CapabilitySets, Gid, Uid};

    let spawn = || {
        // A host may let every user open such ports, and the agent then needs no capability either.
        let kept = thread::capabilities(None)?.permitted & CapabilitySet::NET_BIND_SERVICE;
        thread::set_keep_capabilities(true)?;
        thread::set_thread_groups(&[])?;
        thread::set_thread_gid(Gid::from_raw(user.gid))?;
        thread::set_thread_uid(Uid::from_raw(user.uid))?;
        thread::set_capabilities(
            None,
            CapabilitySets { effective: kept, permitted: kept, inheritable: kept },
        )?;
        if !kept.is_empty() {
            thread::configure_capability_in_ambient_set(kept, true)?;
        }
        spawn_unblocked(process)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, spawn)?;
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread that starts the process has panicked")))
    })
}

/// Replaces the `Child` with a pidfd. The pid cannot be reused in between, because the process is not reaped until the
/// pidfd reports its exit.
fn into_pidfd(mut child: std::process::Child) -> io::Result<(PidWithStartTime, OwnedFd)> {
    let pid = child.id().cast_signed();
    let opened = process::open_pidfd(pid).and_then(|fd| Ok((fd, stat(pid.unsigned_abs())?.starttime)));
    match opened {
        Ok((fd, start_time)) => Ok((PidWithStartTime { pid, start_time }, fd)),
        Err(err) => {
            // The agent may be out of descriptors. Kill a process that cannot be watched, so that it does not run
            // alongside its replacement.
            let _ = child.kill().and_then(|()| child.wait());
            Err(err)
        }
    }
}

/// Describes a spawn error. The errno alone does not show whether it concerns the binary, its interpreter or the
/// working directory.
fn to_spawn_error(command: &ChildCommand, err: &io::Error) -> SpawnError {
    if !command.cwd.is_dir() {
        return SpawnError::other(format!("cannot enter working directory {}: {err}", command.cwd.display()));
    }

    let binary = command.binary.display();
    match (Errno::from_io_error(err), std::fs::metadata(&command.binary)) {
        (Some(Errno::NOENT), Ok(_)) => {
            SpawnError::other(format!("the interpreter of {binary} does not exist"))
        }
        (Some(Errno::NOENT | Errno::NOTDIR), _) => {
            SpawnError { kind: SpawnErrorKind::Missing, message: format!("{binary} does not exist") }
        }
        (Some(Errno::ACCESS), Ok(metadata)) if !metadata.is_file() => {
            SpawnError::other(format!("{binary} is not a file"))
        }
        (Some(Errno::ACCESS), Ok(metadata)) if metadata.permissions().mode() & 0o111 == 0 => SpawnError {
            kind: SpawnErrorKind::NotExecutable,
            message: format!("{binary} is not executable; run chmod +x {binary}"),
        },
        (Some(Errno::NOEXEC), _) => {
            SpawnError::other(format!("{binary} is not a valid executable for this machine"))
        }
        _ => SpawnError::other(format!("cannot start {binary}: {err}")),
    }
}
