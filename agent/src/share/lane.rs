//! An I/O worker: one thread for calls that may never return, such as any file operation on a network share.
//!
//! A call into a hung file system cannot be cancelled, so each worker has at most one thread and runs one job at a
//! time. A caller waits no longer than its deadline, and while a job is overdue, other callers fail immediately. A hung
//! share therefore costs one thread, however often it is accessed. When an overdue job finally returns, its result is
//! dropped and the worker is free again.
//!
//! A panic in a job is reported to its caller and does not stop the worker. Dropping a worker does not wait for its
//! job.

use std::any::Any;
use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Error for a job that produced no result.
#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    /// This caller's job, or one ahead of it, has not finished in time.
    #[error("{what} has been blocked for {:.1?}", since.elapsed())]
    Hung { what: String, since: Instant },
    #[error("{what} panicked: {message}")]
    Panicked {
        /// Description of the job.
        what: String,
        message: String,
    },
    #[error("failed to start I/O worker thread {lane}")]
    Thread { lane: String, source: io::Error },
}

type Job = Box<dyn FnOnce() + Send>;

/// Idle time after which the thread exits.
const SPARE: Duration = Duration::from_millis(500);

type Jobs = Arc<Mutex<Option<SyncSender<Job>>>>;

/// An I/O worker that runs one job at a time. Its thread starts on demand and exits when idle.
#[derive(Debug)]
pub struct Lane {
    name: String,
    /// Lock held by the running job. Callers queue on it, each until its own deadline.
    turn: Arc<tokio::sync::Mutex<()>>,
    running: Arc<Mutex<Option<Running>>>,
    thread: Jobs,
}

/// The job that is currently running.
#[derive(Debug, Clone)]
struct Running {
    what: String,
    since: Instant,
    until: Instant,
}

impl Running {
    fn hung(self) -> LaneError {
        LaneError::Hung { what: self.what, since: self.since }
    }
}

impl Lane {
    /// Creates an idle worker. `name` becomes the thread name, which the kernel truncates to 15 bytes.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), turn: Arc::default(), running: Arc::default(), thread: Jobs::default() }
    }

    /// Waits up to `max_wait` for the worker to become idle, and returns whether it did. Used to let a job finish before
    /// shutdown. Cancel safe.
    pub async fn idle(&self, bound: Duration) -> bool {
        timeout(bound, self.turn.lock()).await.is_ok()
    }

    /// Runs `job` on the worker thread and waits for at most `max_wait`, including the time spent in the queue.
    /// `description` names the job in errors, for example "reading /mnt/forest".
    ///
    /// Cancel safe: a job that has started runs to completion even if its caller is dropped.
    ///
    /// # Errors
    /// Fails if this job or an earlier one hangs, the job panics, or the thread cannot be started.
    pub async fn run<T, F>(&self, what: &str, deadline: Duration, job: F) -> Result<T, LaneError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let since = Instant::now();
        let running = Running { what: what.to_owned(), since, until: since + deadline };
        let turn = self.take_turn(&running).await?;
        let (sender, result) = oneshot::channel();
        let slot = Arc::clone(&self.running);
        *lock(&slot) = Some(running.clone());
        self.send(Box::new(move || {
            let outcome = panic::catch_unwind(AssertUnwindSafe(job));
            // Drop an unwanted result here, while the worker still counts as busy, because closing a file on a hung
            // share can also hang.
            drop(sender.send(outcome));
            *lock(&slot) = None;
            drop(turn);
        }))?;
        match timeout_at(running.until, result).await {
            Ok(Ok(Ok(value))) => Ok(value),
            Ok(Ok(Err(panic))) => Err(panicked(what, panic.as_ref())),
            Ok(Err(_)) => Err(panicked(what, &"the job exited without a result")),
            Err(_) => Err(running.hung()),
        }
    }

    /// Waits for the worker to become free, until the deadline of the running job or of `next`, whichever is earlier.
    async fn take_turn(&self, next: &Running) -> Result<OwnedMutexGuard<()>, LaneError> {
        loop {
            let ahead = lock(&self.running).clone();
            let wait = ahead.map_or(next.until, |job| job.until.min(next.until));
            if let Ok(turn) = timeout_at(wait, Arc::clone(&self.turn).lock_owned()).await {
                return Ok(turn);
            }
            let now = Instant::now();
            let ahead = lock(&self.running).clone();
            match ahead {
                Some(job) if job.until <= now || next.until <= now => return Err(job.hung()),
                None if next.until <= now => return Err(next.clone().hung()),
                // Another job has started in the meantime and is still within its deadline.
                _ => {}
            }
        }
    }

    /// Sends `job` to the thread, starting it if necessary. Never blocks, because the caller holds the queue lock and
    /// the channel is therefore empty.
    fn send(&self, job: Job) -> Result<(), LaneError> {
        let mut thread = lock(&self.thread);
        let job = match thread.as_ref() {
            Some(jobs) => match jobs.send(job) {
                Ok(()) => return Ok(()),
                Err(back) => back.0,
            },
            None => job,
        };
        let (jobs, inbox) = mpsc::sync_channel::<Job>(1);
        let own = Arc::downgrade(&self.thread);
        let started = thread::Builder::new().name(self.name.clone()).spawn(move || work(&inbox, &own));
        if let Err(source) = started {
            *lock(&self.running) = None;
            let lane = self.name.clone();
            return Err(LaneError::Thread { lane, source });
        }
        // The send cannot fail, because the new thread holds the receiver.
        drop(jobs.send(job));
        *thread = Some(jobs);
        Ok(())
    }
}

/// The thread's main loop. It exits under the lock that senders hold, so no job is sent to an exiting thread.
fn work(inbox: &Receiver<Job>, own: &Weak<Mutex<Option<SyncSender<Job>>>>) {
    loop {
        match inbox.recv_timeout(SPARE) {
            Ok(job) => job(),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                let Some(jobs) = own.upgrade() else { return };
                let mut sender = lock(&jobs);
                match inbox.try_recv() {
                    Ok(job) => {
                        drop(sender);
                        job();
                    }
                    Err(_) => {
                        *sender = None;
                        return;
                    }
                }
            }
        }
    }
}

/// Locks a mutex and ignores poisoning. The values are replaced whole, so a panic cannot leave them half-written.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn panicked(what: &str, panic: &(dyn Any + Send)) -> LaneError {
    let message = panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned());
    LaneError::Panicked { what: what.to_owned(), message }
}

#[cfg(test)]
mod tests;
