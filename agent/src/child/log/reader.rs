//! The thread that follows the logs of all children. They lie on one disk: where that hangs, all of them do.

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

/// Much has arrived at a look if more than this has.
const MUCH: u64 = CHUNK as u64;
/// A log in which nothing was written for so long is looked at more seldom: of four children three mostly do not run.
const QUIET: Duration = Duration::from_secs(30);

/// Who has logs followed. The thread ends with the last of its handles and logs.
#[derive(Debug, Clone)]
pub(in crate::child) struct Reader {
    tasks: mpsc::Sender<Task>,
}

pub(super) enum Task {
    Follow(u64, Box<Followed>),
    /// Answered once it is done; not at all where the log cannot be opened, which was complained of.
    Ask(u64, Question, oneshot::Sender<()>),
}

pub(super) enum Question {
    /// Is all that is in the file in the state?
    Followed,
    /// The same, its unfinished last line too.
    ChildEnded,
    /// The place is kept, and nobody follows the log any more.
    Close,
}

impl Reader {
    pub(in crate::child) fn start() -> io::Result<Self> {
        let (tasks, inbox) = mpsc::channel();
        std::thread::Builder::new().name("child-logs".to_owned()).spawn(move || work(&inbox))?;
        Ok(Self { tasks })
    }

    /// Follows the log at `path` into `sink`.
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
        // The thread lives as long as this handle.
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
                // The one who asked may have gone, here and below.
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
        // Waking costs more than looking: quiet logs go along with any other.
        let is_due = |log: &&mut Followed| log.due <= now || log.heard + QUIET <= now;
        logs.values_mut().filter(is_due).for_each(Followed::look);
    }
}

/// One log.
pub(super) struct Followed {
    path: PathBuf,
    limits: LogLimits,
    /// Until it could be opened.
    wanted: Option<(Ears, Sink, watch::Sender<LogState>)>,
    follower: Option<Follower>,
    /// A failure is said once, and again only after it was gone.
    has_complained: bool,
    /// When something was written last, or somebody asked.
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

    /// Has it been opened by now? Nothing can be known of one that was not, and who asks shall not wait for that.
    fn answer(&mut self, question: &Question) -> bool {
        match question {
            Question::ChildEnded => self.tried(Follower::end_of_child),
            _ => self.tried(|follower| follower.look().map(drop)),
        };
        // A child writes soon, or another follows it.
        self.heard = Instant::now();
        self.due = self.heard + self.limits.poll;
        self.follower.is_some()
    }

    fn close(&mut self) {
        self.tried(Follower::look);
        self.tried(Follower::keep);
    }

    /// Does something with the log, which is opened if it was not yet. A panic is a failure of this log alone.
    fn tried<T>(&mut self, work: impl FnOnce(&mut Follower) -> io::Result<T>) -> Option<T> {
        let done = catch_unwind(AssertUnwindSafe(|| match &mut self.follower {
            Some(follower) => work(follower),
            None => self.open().and_then(|follower| work(self.follower.insert(follower))),
        }));
        match done.unwrap_or_else(|_| Err(io::Error::other("the agent panicked"))) {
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
            self.wanted.take().ok_or_else(|| io::Error::other("it was open already"))?;
        let mut follower = Follower::new(file, self.limits.clone(), ears, sink, state);
        if let Err(err) = follower.refill_tail() {
            complain(&self.path, &err, &mut self.has_complained);
        }
        Ok(follower)
    }
}

/// Until the next look, after one at which so much had `arrived` in a log that has been `quiet` for so long.
fn pause(usual: Duration, arrived: u64, quiet: Duration) -> Duration {
    match arrived {
        0 if quiet >= QUIET => usual * 5,
        ..=MUCH => usual,
        _ => usual / 10,
    }
}

fn complain(path: &Path, err: &io::Error, has_complained: &mut bool) {
    if !std::mem::replace(has_complained, true) {
        tracing::warn!(path = %path.display(), %err, "cannot follow this log as it should be");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_looked_at_as_often_as_something_is_written() {
        let usual = Duration::from_millis(200);
        assert_eq!(pause(usual, MUCH + 1, Duration::ZERO), usual / 10);
        assert_eq!(pause(usual, 1, Duration::ZERO), usual);
        assert_eq!(pause(usual, 0, Duration::from_secs(29)), usual);
        assert_eq!(pause(usual, 0, QUIET), Duration::from_secs(1));
    }
}
