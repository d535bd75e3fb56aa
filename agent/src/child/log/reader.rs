//! The thread that tails the logs of all children. One thread is enough, because the logs share a disk and would all
//! block if it hung.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::file::LogFile;
use super::follower::{CHUNK, Follower};
use super::{Ears, Log, LogState, Sink};
use crate::child::limits::LogLimits;

/// Bytes per poll above which a log is polled faster.
const MUCH: u64 = CHUNK as u64;
/// Time without output after which a log is polled less often. Usually three of the four children are not running.
const QUIET: Duration = Duration::from_secs(30);

/// Handle of the log thread. The thread exits when all handles and logs have been dropped.
#[derive(Debug, Clone)]
pub(in crate::child) struct Reader {
    tasks: mpsc::Sender<Task>,
}

pub(super) enum Task {
    Follow(u64, Box<Followed>),
    /// A request that is acknowledged when it is done. If the log cannot be opened, the error is logged and no
    /// acknowledgement is sent.
    Ask(u64, Question, oneshot::Sender<()>),
}

pub(super) enum Question {
    /// Read everything in the file into the state.
    Followed,
    /// Read everything in the file into the state, including an unterminated last line.
    ChildEnded,
    /// Save the position and stop tailing.
    Close,
}

impl Reader {
    pub(in crate::child) fn start() -> io::Result<Self> {
        let (tasks, inbox) = mpsc::channel();
        std::thread::Builder::new().name("child-logs".to_owned()).spawn(move || work(&inbox))?;
        Ok(Self { tasks })
    }

    /// Starts tailing the log at `path` into `sink`.
    pub(in crate::child) fn follow(&self, path: PathBuf, limits: LogLimits, ears: Ears, sink: Sink) -> Log {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        let (sender, state) = watch::channel(LogState::default());
        let followed = Followed {
            path,
            limits,
            wanted: Some((ears, sink, sender)),
            follower: None,
            has_complained: false,
            heard: Instant::now(),
            due: Instant::now(),
        };
        // The send cannot fail, because the thread runs as long as this handle exists.
        let _ = self.tasks.send(Task::Follow(id, Box::new(followed)));
        Log { id, state, tasks: self.tasks.clone() }
    }
}

fn work(inbox: &mpsc::Receiver<Task>) {
    let mut logs = BTreeMap::new();
    loop {
        let due = logs.values().map(|log: &Followed| log.due).min();
        let task = match due {
            Some(due) => inbox.recv_timeout(due.saturating_duration_since(Instant::now())),
            None => inbox.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match task {
            Ok(Task::Follow(id, log)) => drop(logs.insert(id, *log)),
            Ok(Task::Ask(id, Question::Close, done)) => {
                if let Some(mut log) = logs.remove(&id) {
                    log.close();
                }
                // The requester may no longer be waiting, here and below.
                let _ = done.send(());
            }
            Ok(Task::Ask(id, question, done)) => {
                if logs.get_mut(&id).is_some_and(|log| log.answer(&question)) {
                    let _ = done.send(());
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                logs.values_mut().for_each(Followed::close);
                return;
            }
        }
        let now = Instant::now();
        // A wakeup costs more than a poll, so idle logs are polled whenever the thread is awake.
        let is_due = |log: &&mut Followed| log.due <= now || log.heard + QUIET <= now;
        logs.values_mut().filter(is_due).for_each(Followed::look);
    }
}

/// The log thread's state for one log.
pub(super) struct Followed {
    path: PathBuf,
    limits: LogLimits,
    /// Arguments for the tailer, held until the file has been opened.
    wanted: Option<(Ears, Sink, watch::Sender<LogState>)>,
    follower: Option<Follower>,
    /// Whether the current failure has been logged. Reset by the next success.
    has_complained: bool,
    /// Time of the last output or request.
    heard: Instant,
    due: Instant,
}

impl Followed {
    fn look(&mut self) {
        let arrived = self.tried(Follower::look).unwrap_or_default();
        let now = Instant::now();
        if arrived > 0 {
            self.heard = now;
        }
        self.due = now + pause(self.limits.poll, arrived, now.saturating_duration_since(self.heard));
    }

    /// Handles a request and returns whether the log is open. The requester must not wait for a log that cannot be
    /// opened.
    fn answer(&mut self, question: &Question) -> bool {
        match question {
            Question::ChildEnded => self.tried(Follower::end_of_child),
            _ => self.tried(|follower| follower.look().map(drop)),
        };
        // Output is likely soon, from this child or its replacement.
        self.heard = Instant::now();
        self.due = self.heard + self.limits.poll;
        self.follower.is_some()
    }

    fn close(&mut self) {
        self.tried(Follower::look);
        self.tried(Follower::keep);
    }

    /// Runs `work` on the tailer, opening the log first if necessary. A panic is caught, so that it affects only this
    /// log.
    fn tried<T>(&mut self, work: impl FnOnce(&mut Follower) -> io::Result<T>) -> Option<T> {
        let done = catch_unwind(AssertUnwindSafe(|| match &mut self.follower {
            Some(follower) => work(follower),
            None => self.open().and_then(|follower| work(self.follower.insert(follower))),
        }));
        match done.unwrap_or_else(|_| Err(io::Error::other("the log tailer panicked"))) {
            Ok(value) => {
                self.has_complained = false;
                Some(value)
            }
            Err(err) => {
                complain(&self.path, &err, &mut self.has_complained);
                None
            }
        }
    }

    fn open(&mut self) -> io::Result<Follower> {
        let file = LogFile::open(&self.path)?;
        let (ears, sink, state) =
            self.wanted.take().ok_or_else(|| io::Error::other("the log was already opened"))?;
        let mut follower = Follower::new(file, self.limits.clone(), ears, sink, state);
        if let Err(err) = follower.refill_tail() {
            complain(&self.path, &err, &mut self.has_complained);
        }
        Ok(follower)
    }
}

/// Returns the delay until the next poll, given the number of new bytes at this poll and how long the log has been
/// idle.
fn pause(usual: Duration, arrived: u64, quiet: Duration) -> Duration {
    match arrived {
        0 if quiet >= QUIET => usual * 5,
        ..=MUCH => usual,
        _ => usual / 10,
    }
}

fn complain(path: &Path, err: &io::Error, has_complained: &mut bool) {
    if !std::mem::replace(has_complained, true) {
        tracing::warn!(path = %path.display(), %err, "failed to tail child log");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_adapts_to_the_output_rate() {
        let usual = Duration::from_millis(200);
        assert_eq!(pause(usual, MUCH + 1, Duration::ZERO), usual / 10);
        assert_eq!(pause(usual, 1, Duration::ZERO), usual);
        assert_eq!(pause(usual, 0, Duration::from_secs(29)), usual);
        assert_eq!(pause(usual, 0, QUIET), Duration::from_secs(1));
    }
}
