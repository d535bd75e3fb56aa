//! The supervisor task of one child. It applies the decisions of the state machine and publishes the child's status. No
//! other task acts on the child.
//!
//! Work that may block (writing records, reading `/proc`, killing leftovers) runs on a blocking thread, and the task
//! handles nothing else until that work is done. Events queue up in the meantime, so none is lost.

use std::sync::Arc;
use std::time::Duration;

use forest_core::health::LastExit;
use forest_core::proc::boot_id;
use forest_core::time::rfc3339;
use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::adopt::{self, Adopted};
use super::command::Command;
use super::limits::Limits;
use super::log::{Log, LogState, Masks};
use super::machine::{Action, Event, Goal, Now, Phase, State, step};
use super::mark;
use super::process::{Exit, Process};
use super::record::{Record, Records};
use super::spawn::{Gate, Launch, SpawnError, SpawnErrorKind, Spawner, Started};
use super::status::{ChildPhase, ChildStatus};
use super::supervisor::{Message, Want};
use super::token;

/// The dependencies and settings of a supervisor task.
pub(super) struct Parts {
    pub(super) name: String,
    pub(super) prefix: String,
    pub(super) limits: Limits,
    pub(super) records: Arc<Records>,
    pub(super) mark_path: std::path::PathBuf,
    pub(super) spawner: Spawner,
    pub(super) log_path: std::path::PathBuf,
    pub(super) log: Log,
    pub(super) gate: Option<Gate>,
    pub(super) masks: Masks,
}

type Answer = oneshot::Receiver<Result<Started, SpawnError>>;

/// A running process and the command that it was started with.
struct Living {
    process: Process,
    token: String,
    command: Option<String>,
    adopted: bool,
    /// Whether this is a one-off run.
    once: bool,
}

/// A spawn request that has no response yet.
struct Pending {
    answer: Answer,
    token: String,
    command: String,
    once: bool,
}

pub(super) struct Driver {
    parts: Parts,
    began: (Instant, Timestamp),
    state: State,
    command: Option<Command>,
    /// One-off command for the next start.
    once: Option<Command>,
    living: Option<Living>,
    pending: Option<Pending>,
    last_exit: Option<LastExit>,
    ended_once: Option<u32>,
    last_words: Vec<String>,
    spawn_error: Option<SpawnError>,
    status: watch::Sender<ChildStatus>,
    ending: Option<oneshot::Sender<()>>,
}

impl Driver {
    pub(super) fn new(parts: Parts, status: watch::Sender<ChildStatus>) -> Self {
        Self {
            parts,
            began: (Instant::now(), Timestamp::now()),
            state: State::default(),
            command: None,
            once: None,
            living: None,
            pending: None,
            last_exit: None,
            ended_once: None,
            last_words: Vec::new(),
            spawn_error: None,
            status,
            ending: None,
        }
    }

    /// Adopts the child if it is already running, then supervises it until shutdown or detach.
    pub(super) async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Message>) {
        self.parts.log.followed().await;
        self.adopt().await;
        let mut log = self.parts.log.state();
        let done = loop {
            self.publish(&log.borrow_and_update());
            if self.ending.is_some() && self.state.phase == Phase::Stopped {
                break self.ending.take();
            }
            let deadline = self.state.deadline(&self.parts.limits);
            // Every arm is cancel-safe: it waits for a condition that stays true or a message that stays queued.
            tokio::select! {
                message = inbox.recv() => match message {
                    Some(Message::Want(want)) => self.want(want),
                    Some(Message::Healthy(true)) => self.feed(Event::Healthy),
                    Some(Message::Healthy(false)) => self.feed(Event::Unhealthy),
                    Some(Message::Retry) => self.feed(Event::Retry),
                    Some(Message::Shutdown(done)) => self.shut_down(done),
                    Some(Message::Detach(done)) => break Some(done),
                    None => break None,
                },
                exit = exited(self.living.as_ref()) => self.exited(exit).await,
                answer = answered(self.pending.as_mut()) => self.started(answer).await,
                () = until(self.began.0, deadline) => self.feed(Event::Tick),
                () = changed(&mut log) => {}
            }
        };
        self.leave().await;
        if let Some(done) = done {
            // The caller may have timed out.
            let _ = done.send(());
        }
    }

    async fn adopt(&mut self) {
        mark::clear(&self.parts.mark_path).await;
        let record = self.parts.records.get(&self.parts.name);
        let prefix = self.parts.prefix.clone();
        let found = blocking(move || adopt::adopt(record.as_ref(), &prefix)).await.flatten();
        let record = found.as_ref().map(|found| Record {
            token: found.token.clone(),
            boot_id: boot_id().unwrap_or_default(),
            command: found.command.clone().unwrap_or_default(),
            process: Some(found.id),
        });
        self.keep_record(record).await;
        let Some(Adopted { id, fd, token, command }) = found else {
            return;
        };
        match Process::new(id, fd) {
            Ok(process) => {
                tracing::info!(child = self.parts.name, pid = process.pid(), "adopted running child process");
                self.living = Some(Living { process, token, command, adopted: true, once: false });
                self.feed(Event::Adopted);
            }
            Err(err) => self.cannot_watch(token, &err).await,
        }
    }

    fn want(&mut self, want: Want) {
        if self.ending.is_some() {
            return;
        }
        if let Want::Run(command) | Want::Once { command, .. } = &want {
            self.parts.masks.hide(command.gifts.env.iter().map(|(_, value)| value));
        }
        match want {
            Want::Run(command) => {
                self.command = Some(command);
                self.feed(Event::Want(Goal::Run));
            }
            Want::Stop { reason } => {
                self.once = None;
                self.feed(Event::Want(Goal::Stop(reason)));
            }
            Want::Once { instead_of: Some(pid), command, .. } if self.runs(pid) => {
                self.once = Some(command);
                self.feed(Event::Replace);
            }
            Want::Once { instead_of: None, command, .. }
                if matches!(self.state.phase, Phase::Idle | Phase::Stopped) =>
            {
                self.once = Some(command);
                self.feed(Event::Want(Goal::Run));
            }
            Want::Once { .. } => {}
            Want::Replace { pid } if self.runs(pid) => self.feed(Event::Replace),
            Want::Excuse { pid } if self.runs(pid) => self.feed(Event::Excused),
            Want::Replace { .. } | Want::Excuse { .. } => {}
        }
    }

    fn runs(&self, pid: u32) -> bool {
        let is_it = |living: &Living| living.process.pid() == pid;
        matches!(self.state.phase, Phase::Running { .. }) && self.living.as_ref().is_some_and(is_it)
    }

    fn shut_down(&mut self, done: oneshot::Sender<()>) {
        self.ending = Some(done);
        self.feed(Event::Want(Goal::Stop("the agent is shutting down".to_owned())));
    }

    async fn started(&mut self, answer: Result<Started, SpawnError>) {
        let Some(Pending { token, command, once, .. }) = self.pending.take() else {
            return;
        };
        let watched = answer.map(|Started { id, fd }| Process::new(id, fd));
        match watched {
            Ok(Ok(process)) => {
                tracing::info!(child = self.parts.name, pid = process.pid(), "child process started");
                self.spawn_error = None;
                self.living = Some(Living { process, token, command: Some(command), adopted: false, once });
                self.feed(Event::Spawned);
            }
            Ok(Err(err)) => {
                self.cannot_watch(token, &err).await;
                self.feed(Event::SpawnFailed);
            }
            Err(err) => {
                tracing::warn!(child = self.parts.name, %err, "failed to start child process");
                self.spawn_error = Some(err);
                self.feed(Event::SpawnFailed);
            }
        }
    }

    /// Kills a process that cannot be watched, because the supervisor would not notice its exit.
    async fn cannot_watch(&mut self, token: String, err: &std::io::Error) {
        let message = format!("failed to monitor the child process: {err}");
        tracing::warn!(child = self.parts.name, message);
        self.spawn_error = Some(SpawnError { kind: SpawnErrorKind::Other, message });
        blocking(move || adopt::sweep(&token)).await;
        self.keep_record(None).await;
    }

    async fn exited(&mut self, exit: Exit) {
        let Some(Living { process, token, command, once, .. }) = self.living.take() else {
            return;
        };
        let Exit { code, signal } = exit;
        let (child, pid) = (self.parts.name.as_str(), process.pid());
        match self.state.phase {
            Phase::Stopping { .. } => tracing::info!(child, pid, code, signal, "child process stopped on request"),
            _ if self.state.excused => tracing::info!(child, pid, code, signal, "child process exited for a planned restart"),
            _ => tracing::warn!(child, pid, code, signal, "child process exited unexpectedly"),
        }
        blocking(move || {
            // Kill the leftovers by token first, because that waits for them to exit. A dying process can no longer be
            // found by its environment but may still hold a port.
            adopt::sweep(&token);
            process.bury();
        })
        .await;
        self.keep_record(None).await;
        self.parts.log.child_ended().await;
        self.last_words = self.parts.log.state().borrow().tail.clone();
        let time = rfc3339(Timestamp::now());
        self.last_exit = Some(LastExit { code, signal, time });
        self.ended_once = if once { Some(pid) } else { self.ended_once };
        let next = self.once.as_ref().or(self.command.as_ref()).map(Command::digest);
        let on_purpose = self.once.is_some();
        let is_same = next.is_none() || next == command;
        self.feed(if is_same { Event::Exited } else { Event::MadeWay { on_purpose } });
    }

    fn feed(&mut self, event: Event) {
        let now = Now { at: self.began.0.elapsed(), jitter: rand::random() };
        let looped = self.state.crash_loop;
        let state = std::mem::take(&mut self.state);
        let (state, actions) = step(state, event, now, &self.parts.limits);
        self.state = state;
        if self.state.crash_loop && !looped {
            tracing::warn!(child = self.parts.name, "child process is crash-looping; restarting with maximum backoff");
        }
        for action in actions {
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        let signalled = match (action, &self.living) {
            (Action::Spawn, _) => return self.spawn(),
            (Action::Term, Some(living)) => living.process.term(),
            (Action::Kill, Some(living)) => living.process.kill(),
            (Action::Term | Action::Kill, None) => return,
        };
        match signalled {
            Ok(()) => tracing::info!(child = self.parts.name, ?action, "sent signal to child process"),
            Err(err) => tracing::warn!(child = self.parts.name, ?action, %err, "failed to signal child process"),
        }
    }

    fn spawn(&mut self) {
        let once = self.once.is_some();
        let Some(command) = self.once.take().or_else(|| self.command.clone()) else {
            // An adopted child exited before its command was set. Wait for the command.
            self.state.phase = Phase::Idle;
            return;
        };
        self.parts.log.heed();
        let token = token::fresh(&self.parts.prefix);
        self.pending = Some(Pending {
            token: token.clone(),
            command: command.digest(),
            once,
            answer: self.parts.spawner.launch(Launch {
                name: self.parts.name.clone(),
                command,
                token,
                log: self.parts.log_path.clone(),
                gate: self.parts.gate.clone(),
            }),
        });
    }

    async fn keep_record(&self, record: Option<Record>) {
        let (records, name) = (Arc::clone(&self.parts.records), self.parts.name.clone());
        blocking(move || records.set(&name, record)).await;
    }

    /// Finishes a pending spawn and saves the log position, so that the next agent can take over.
    async fn leave(self) {
        if let Some(pending) = self.pending {
            // The spawner writes the record before it responds.
            let _ = pending.answer.await;
        }
        self.parts.log.close().await;
    }

    fn publish(&self, log: &LogState) {
        let living = self.living.as_ref();
        let wanted = self.command.as_ref().map(Command::digest);
        let changed = |living: &Living| wanted.is_some() && living.command != wanted;
        let status = ChildStatus {
            phase: self.phase(),
            restarts: self.state.restarts,
            last_exit: self.last_exit.clone(),
            ended_once: self.ended_once,
            crash_loop: self.state.crash_loop,
            ignores_term: self.state.ignores_term,
            spawn_error: self.spawn_error.clone(),
            adopted: living.is_some_and(|living| living.adopted),
            pending_change: living.is_some_and(changed),
            log_tail: log.tail.clone(),
            telling: log.telling.clone(),
            last_words: self.last_words.clone(),
            log_flood: log.flood,
        };
        self.status.send_if_modified(|last| {
            let changed = *last != status;
            *last = status;
            changed
        });
    }

    fn phase(&self) -> ChildPhase {
        let wall = |at: Duration| self.began.1 + at;
        let reason = || match &self.state.goal {
            Some(Goal::Stop(reason)) => Some(reason.clone()),
            _ => None,
        };
        match self.state.phase {
            Phase::Idle => ChildPhase::Idle,
            Phase::Starting => ChildPhase::Starting,
            Phase::Running { since } => ChildPhase::Running {
                pid: self.living.as_ref().map_or(0, |living| living.process.pid()),
                since: wall(since),
            },
            Phase::Backoff { until } => {
                ChildPhase::Backoff { until: wall(until), attempt: self.state.attempt }
            }
            Phase::Stopping { since, .. } => ChildPhase::Stopping { since: wall(since), reason: reason() },
            Phase::Stopped => ChildPhase::Stopped { reason: reason().unwrap_or_default() },
        }
    }
}

/// Runs `work` on a blocking thread. Returns `None` if the runtime is shutting down or `work` panics.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

async fn exited(living: Option<&Living>) -> Exit {
    match living {
        Some(living) => living.process.exited().await,
        None => std::future::pending().await,
    }
}

async fn answered(pending: Option<&mut Pending>) -> Result<Started, SpawnError> {
    let Some(pending) = pending else {
        return std::future::pending().await;
    };
    (&mut pending.answer).await.unwrap_or_else(|_| {
        Err(SpawnError {
            kind: SpawnErrorKind::Other,
            message: "the process spawner thread has exited".to_owned(),
        })
    })
}

async fn until(began: Instant, deadline: Option<Duration>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(began + deadline).await,
        None => std::future::pending().await,
    }
}

async fn changed(log: &mut watch::Receiver<LogState>) {
    if log.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
