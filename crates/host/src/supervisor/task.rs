//! The supervisor task of one child. It applies the decisions of the state machine and publishes the child's status. No
//! other task acts on the child.
//!
//! Work that may block (writing records, reading `/proc`, killing leftovers) runs on a blocking thread, and the task
//! handles nothing else until that work is done. Events queue up in the meantime, so none is lost.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::platform::proc::boot_id;
use forest_basics::redact::Redactor;
use forest_basics::time::rfc3339;
use forest_shared_file::{Clock, SystemClock};
use futures::future::OptionFuture;
use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::adopt::{self, AgentTaggedProcess};
use super::command::ChildCommand;
use super::hold::{self, HoldState, OutputHold};
use super::limits::SupervisorLimits;
use super::log::{ChildProcessLogSummary, LogTailerHandle};
use super::pid_records::{ChildPidFileEntry, PidRecordStore, PidWithStartTime};
use super::process::{ChildProcess, ProcessExit};
use super::request::{ChildProcessControlRequest, SupervisorMessage};
use super::spawn::{PreStartHook, ProcessSpawner, SpawnError, SpawnRequest, SpawnedProcess};
use super::state_machine::{
    DesiredChildState, SupervisorAction, SupervisorEvent, SupervisorEventTimeAndJitter, SupervisorPhase,
    SupervisorState, step,
};
use super::status::{ChildProcessPhase, ChildProcessStatus};
use super::{env_marker, spawn_lock};

/// The code with which a Go program exits after a panic or a fatal error.
const GO_PANIC_EXIT_CODE: i32 = 2;

/// The dependencies and settings of a supervisor task.
pub(super) struct SupervisorDeps {
    pub(super) name: String,
    pub(super) token_prefix: String,
    pub(super) limits: SupervisorLimits,
    pub(super) records: Arc<PidRecordStore>,
    pub(super) spawn_lock_path: std::path::PathBuf,
    pub(super) spawner: ProcessSpawner,
    pub(super) log_path: std::path::PathBuf,
    pub(super) log: LogTailerHandle,
    pub(super) pre_start_hook: Option<PreStartHook>,
    pub(super) redactor: Redactor,
}

type SpawnResultReceiver = oneshot::Receiver<Result<SpawnedProcess, SpawnError>>;

/// A running process and the command that it was started with.
struct RunningChild {
    process: ChildProcess,
    token: String,
    command_digest: Option<String>,
    adopted: bool,
    hold: Option<OutputHold>,
}

/// A spawn request that has no response yet.
struct PendingSpawn {
    result: SpawnResultReceiver,
    token: String,
    command_digest: String,
}

pub(super) struct SupervisorTask {
    deps: SupervisorDeps,
    started_at: Instant,
    state: SupervisorState,
    command: Option<ChildCommand>,
    running: Option<RunningChild>,
    pending: Option<PendingSpawn>,
    /// The parts of the status that describe earlier processes. The others are derived when it is published.
    history: ChildProcessStatus,
    status: watch::Sender<ChildProcessStatus>,
    shutdown_tx: Option<oneshot::Sender<()>>,
}

impl SupervisorTask {
    pub(super) fn new(deps: SupervisorDeps, status: watch::Sender<ChildProcessStatus>) -> Self {
        Self {
            deps,
            started_at: Instant::now(),
            state: SupervisorState::default(),
            command: None,
            running: None,
            pending: None,
            history: ChildProcessStatus::default(),
            status,
            shutdown_tx: None,
        }
    }

    /// Adopts the child process if it is already running, then supervises it until shutdown or detach.
    pub(super) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<SupervisorMessage>) {
        self.deps.log.sync().await;
        self.adopt().await;

        let mut log = self.deps.log.state();
        let done_tx = loop {
            self.publish(&log.borrow_and_update());
            if self.shutdown_tx.is_some() && self.state.phase == SupervisorPhase::Stopped {
                break self.shutdown_tx.take();
            }

            let deadline = self.state.deadline(&self.deps.limits);
            let timer = OptionFuture::from(deadline.map(|deadline| sleep_until(self.started_at + deadline)));
            let (process, hold) =
                self.running.as_mut().map(|child| (&child.process, &mut child.hold)).unzip();
            let exit = OptionFuture::from(process.map(ChildProcess::wait_for_exit));
            let hold_line = self.command.as_ref().and_then(|command| command.hold_line);
            let hold = hold.and_then(Option::as_mut).zip(hold_line);
            let held = OptionFuture::from(hold.map(|(hold, line)| hold.approach(line)));
            let spawn = OptionFuture::from(self.pending.as_mut().map(|pending| &mut pending.result));
            // Every arm is cancel-safe: it waits for a condition that stays true or a message that stays queued.
            tokio::select! {
                message = inbox.recv() => match message {
                    Some(SupervisorMessage::SetDesired(desired)) => self.set_desired(desired).await,
                    Some(SupervisorMessage::Event(event)) => {
                        self.handle_event(event);
                        // Health is reported regularly, so this replaces a drainer that has been killed.
                        self.ensure_drainer().await;
                    }
                    Some(SupervisorMessage::Shutdown(done_tx)) => self.begin_shutdown(done_tx),
                    Some(SupervisorMessage::Detach(done_tx)) => break Some(done_tx),
                    None => break None,
                },
                Some(exit) = exit => self.handle_exit(exit).await,
                Some(()) = held => {}
                Some(reply) = spawn => {
                    let reply = reply.map_err(|_| SpawnError::other("the process spawner thread has exited"));
                    self.handle_spawn_result(reply.flatten()).await;
                }
                Some(()) = timer => self.handle_event(SupervisorEvent::Tick),
                Ok(()) = log.changed() => {}
            }
        };

        self.finish().await;
        if let Some(done_tx) = done_tx {
            // The caller may have timed out.
            let _ = done_tx.send(());
        }
    }

    async fn adopt(&mut self) {
        spawn_lock::wait_until_free(&self.deps.spawn_lock_path).await;
        let record = self.deps.records.get(&self.deps.name);
        // The record is deleted whenever an agent sees its child exit.
        let was_running = record.as_ref().is_some_and(|record| record.process.is_some());
        let prefix = self.deps.token_prefix.clone();
        let adopted = run_blocking(move || adopt::adopt(record.as_ref(), &prefix)).await.flatten();

        let record = adopted.as_ref().map(|adopted| ChildPidFileEntry {
            token: adopted.token.clone(),
            boot_id: boot_id().unwrap_or_default(),
            command: adopted.command.clone().unwrap_or_default(),
            process: Some(adopted.id),
        });
        self.save_record(record).await;

        let Some(AgentTaggedProcess { id, fd, token, command: command_digest, .. }) = adopted else {
            // The child process may have exited while no agent was running.
            self.history.last_crash =
                if was_running { Some(exited_now(ProcessExit::default())) } else { None };
            self.deps.log.drain_after_exit().await;
            return;
        };

        let pipe = match hold::open_pipe_of(id.pid.unsigned_abs()) {
            // The process has just exited.
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result,
        };
        match pipe.and_then(|pipe| self.watch(id, fd, pipe)) {
            Ok((process, hold)) => {
                tracing::info!(child = self.deps.name, pid = process.pid(), "adopted running child process");
                self.running = Some(RunningChild { process, token, command_digest, adopted: true, hold });
                self.handle_event(SupervisorEvent::Adopted);
                self.ensure_drainer().await;
            }
            Err(err) => self.kill_unwatchable(token, &err).await,
        }
    }

    fn watch(
        &self,
        id: PidWithStartTime,
        fd: OwnedFd,
        pipe: Option<File>,
    ) -> io::Result<(ChildProcess, Option<OutputHold>)> {
        let hold = pipe.map(|pipe| OutputHold::new(pipe, &self.deps.log_path)).transpose()?;
        Ok((ChildProcess::new(id, fd)?, hold))
    }

    async fn set_desired(&mut self, desired: ChildProcessControlRequest) {
        if self.shutdown_tx.is_some() {
            return;
        }

        match desired {
            ChildProcessControlRequest::Run(command) => {
                self.deps.redactor.add_secrets(command.operator_env.iter().map(|(_, value)| value));
                self.command = Some(command);
                self.handle_event(SupervisorEvent::SetDesired(DesiredChildState::Run));
            }
            ChildProcessControlRequest::Stop { reason } => {
                self.handle_event(SupervisorEvent::SetDesired(DesiredChildState::Stop(reason)));
            }
            ChildProcessControlRequest::Release { pid, expires_at, .. } if self.is_running_pid(pid) => {
                self.release(expires_at);
                // The agent must know before the child's work shows.
                self.publish(&self.deps.log.state().borrow());
                self.ensure_drainer().await;
            }
            ChildProcessControlRequest::Replace { pid } if self.is_running_pid(pid) => {
                self.handle_event(SupervisorEvent::Replace);
            }
            ChildProcessControlRequest::ExpectExit { pid } if self.is_running_pid(pid) => {
                self.handle_event(SupervisorEvent::ExpectExit);
            }
            // The request names a process that is no longer running.
            _ => {}
        }
    }

    fn release(&mut self, expires_at: Option<Duration>) {
        let Some(RunningChild { hold: Some(hold), adopted, .. }) = &mut self.running else { return };
        if hold.state() != HoldState::Held || expires_at.is_some_and(|time| SystemClock.boottime() >= time) {
            return;
        }

        match hold.release() {
            Ok(()) => *adopted = false,
            Err(err) => tracing::warn!(child = self.deps.name, %err, "failed to release child process"),
        }
        self.deps.log.expect_output();
    }

    async fn ensure_drainer(&self) {
        if let Some(RunningChild { hold: Some(hold), .. }) = &self.running
            && let Err(err) = hold.ensure_drainer().await
        {
            tracing::warn!(child = self.deps.name, %err, "failed to start the copy of the child's output to its log");
        }
    }

    fn is_running_pid(&self, pid: u32) -> bool {
        let has_pid = |running: &RunningChild| running.process.pid() == pid;
        matches!(self.state.phase, SupervisorPhase::Running) && self.running.as_ref().is_some_and(has_pid)
    }

    fn begin_shutdown(&mut self, done_tx: oneshot::Sender<()>) {
        self.shutdown_tx = Some(done_tx);
        self.handle_event(SupervisorEvent::SetDesired(DesiredChildState::Stop(
            "the agent is shutting down".to_owned(),
        )));
    }

    async fn handle_spawn_result(&mut self, result: Result<SpawnedProcess, SpawnError>) {
        let Some(PendingSpawn { token, command_digest, .. }) = self.pending.take() else {
            return;
        };

        let SpawnedProcess { id, fd, pipe } = match result {
            Ok(spawned) => spawned,
            Err(err) => {
                tracing::warn!(child = self.deps.name, %err, "failed to start child process");
                self.history.spawn_error = Some(err);
                self.handle_event(SupervisorEvent::SpawnFailed);
                return;
            }
        };

        match self.watch(id, fd, pipe) {
            Ok((process, hold)) => {
                tracing::info!(child = self.deps.name, pid = process.pid(), "child process started");
                self.history.spawn_error = None;
                self.running = Some(RunningChild {
                    process,
                    token,
                    command_digest: Some(command_digest),
                    adopted: false,
                    hold,
                });
                self.handle_event(SupervisorEvent::Spawned);
            }
            Err(err) => {
                self.kill_unwatchable(token, &err).await;
                self.handle_event(SupervisorEvent::SpawnFailed);
            }
        }
    }

    /// Kills a process that cannot be watched, because the supervisor would not notice its exit.
    async fn kill_unwatchable(&mut self, token: String, err: &io::Error) {
        let message = format!("failed to monitor the child process: {err}");
        tracing::warn!(child = self.deps.name, message);
        self.history.spawn_error = Some(SpawnError::other(message));
        run_blocking(move || adopt::kill_leftovers(&token)).await;
        self.save_record(None).await;
        self.deps.log.drain_after_exit().await;
    }

    async fn handle_exit(&mut self, exit: ProcessExit) {
        let Some(RunningChild { process, token, command_digest, hold, .. }) = self.running.take() else {
            return;
        };

        let ProcessExit { code, signal } = exit;
        let child = self.deps.name.as_str();
        let pid = process.pid();
        // A server can also panic while it shuts down.
        let has_panicked = code == Some(GO_PANIC_EXIT_CODE);
        if !has_panicked && matches!(self.state.phase, SupervisorPhase::Stopping { .. }) {
            tracing::info!(child, pid, code, signal, "child process stopped on request");
        } else if !has_panicked && self.state.exit_expected {
            tracing::info!(child, pid, code, signal, "child process exited for a planned restart");
        } else {
            tracing::warn!(child, pid, code, signal, "child process exited unexpectedly");
            self.history.last_crash = Some(exited_now(exit));
        }

        run_blocking(move || {
            // Kill the leftovers by token first, because that waits for them to exit. A dying process can no longer be
            // found by its environment but may still hold a port.
            adopt::kill_leftovers(&token);
            process.reap();
        })
        .await;
        self.save_record(None).await;

        let was_released = hold.as_ref().is_some_and(|hold| hold.state() == HoldState::Released);
        if let Some(hold) = hold {
            hold.finish().await;
        }
        self.deps.log.drain_after_exit().await;
        self.history.exit_log_tail = self.deps.log.state().borrow().tail.clone();
        self.history.last_exit = Some(exited_now(exit));
        self.history.last_released_pid = if was_released { Some(pid) } else { None };

        let next_digest = self.command.as_ref().map(ChildCommand::digest);
        let is_same_command = next_digest.is_none() || next_digest == command_digest;
        self.handle_event(if is_same_command && !was_released {
            SupervisorEvent::Exited
        } else {
            SupervisorEvent::ExitedForNewCommand
        });
    }

    fn handle_event(&mut self, event: SupervisorEvent) {
        let now = SupervisorEventTimeAndJitter { at: self.started_at.elapsed(), jitter: rand::random() };
        let was_crash_looping = self.state.crash_loop;
        let actions = step(&mut self.state, event, now, &self.deps.limits);
        if self.state.crash_loop && !was_crash_looping {
            tracing::warn!(
                child = self.deps.name,
                "child process is crash-looping; restarting with maximum backoff"
            );
        }
        for action in actions {
            self.apply(action);
        }
    }

    fn apply(&mut self, action: SupervisorAction) {
        let result = match (action, &self.running) {
            (SupervisorAction::Spawn, _) => return self.spawn(),
            (SupervisorAction::Terminate, Some(running)) => {
                running.process.terminate(self.deps.limits.stop_signal)
            }
            (SupervisorAction::Kill, Some(running)) => running.process.kill(),
            (SupervisorAction::Terminate | SupervisorAction::Kill, None) => return,
        };
        match result {
            Ok(()) => tracing::info!(child = self.deps.name, ?action, "sent signal to child process"),
            Err(err) => {
                tracing::warn!(child = self.deps.name, ?action, %err, "failed to signal child process");
            }
        }
    }

    fn spawn(&mut self) {
        let Some(command) = self.command.clone() else {
            self.handle_event(SupervisorEvent::NoCommand);
            return;
        };

        self.deps.log.expect_output();
        let token = env_marker::generate(&self.deps.token_prefix);
        self.pending = Some(PendingSpawn {
            token: token.clone(),
            command_digest: command.digest(),
            result: self.deps.spawner.request_spawn(SpawnRequest {
                name: self.deps.name.clone(),
                command,
                token,
                log_path: self.deps.log_path.clone(),
                pre_start_hook: self.deps.pre_start_hook.clone(),
            }),
        });
    }

    async fn save_record(&self, record: Option<ChildPidFileEntry>) {
        let records = Arc::clone(&self.deps.records);
        let name = self.deps.name.clone();
        run_blocking(move || records.set(&name, record)).await;
    }

    /// Finishes a pending spawn and saves the log position, so that the next agent can take over.
    async fn finish(self) {
        if let Some(pending) = self.pending {
            // The spawner writes the record before it responds.
            let _ = pending.result.await;
        }
        self.deps.log.close().await;
    }

    fn publish(&self, log: &ChildProcessLogSummary) {
        let running = self.running.as_ref();
        let status = ChildProcessStatus {
            phase: self.phase(),
            restarts: self.state.restarts,
            crash_loop: self.state.crash_loop,
            ignores_sigterm: self.state.ignores_sigterm,
            adopted: running.is_some_and(|running| running.adopted),
            command_digest: running.and_then(|running| running.command_digest.as_ref()?.parse().ok()),
            hold: running.and_then(|running| running.hold.as_ref()).map(OutputHold::state),
            log_tail: log.tail.clone(),
            run_log: log.run_log.clone(),
            log_flood: log.is_flooding,
            ..self.history.clone()
        };

        self.status.send_if_modified(|last| {
            let changed = *last != status;
            *last = status;
            changed
        });
    }

    fn phase(&self) -> ChildProcessPhase {
        let reason = || match &self.state.desired {
            Some(DesiredChildState::Stop(reason)) => Some(reason.clone()),
            _ => None,
        };
        match self.state.phase {
            SupervisorPhase::Idle => ChildProcessPhase::Idle,
            SupervisorPhase::Starting => ChildProcessPhase::Starting,
            SupervisorPhase::Running => ChildProcessPhase::Running {
                pid: self.running.as_ref().map_or(0, |running| running.process.pid()),
            },
            SupervisorPhase::Backoff { .. } => ChildProcessPhase::Backoff,
            SupervisorPhase::Stopping { .. } => ChildProcessPhase::Stopping { reason: reason() },
            SupervisorPhase::Stopped => ChildProcessPhase::Stopped { reason: reason().unwrap_or_default() },
        }
    }
}

fn exited_now(exit: ProcessExit) -> LastEngineExit {
    LastEngineExit { code: exit.code, signal: exit.signal, time: rfc3339(Timestamp::now()) }
}

/// Runs `work` on a blocking thread. Returns `None` if the runtime is shutting down or `work` panics.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}
