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
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Error for a blocking I/O job that produced no result.
#[derive(Debug, thiserror::Error)]
pub enum IoWorkerError {
    /// This caller's I/O job, or one ahead of it, has not finished in time.
    #[error("{description} has been blocked for {:.1?}", since.elapsed())]
    Hung {
        /// Description of the I/O job that blocks the worker.
        description: String,
        /// The time since which it has been blocked.
        since: Instant,
    },
    /// The I/O job panicked.
    #[error("{description} panicked: {message}")]
    Panicked {
        /// Description of the I/O job, for error messages.
        description: String,
        /// The message of the panic.
        message: String,
    },
    /// The worker's thread could not be started.
    #[error("failed to start I/O worker thread {worker}")]
    SpawnFailed {
        /// The name of the worker.
        worker: String,
        /// The cause.
        source: io::Error,
    },
}

type BlockingJob = Box<dyn FnOnce() + Send>;

/// An I/O worker that runs one job at a time. Its thread starts with the first job and exits when the worker is dropped.
#[derive(Debug)]
pub struct IoWorker {
    name: String,
    /// Lock held by the running I/O job. Callers queue on it, each until its own deadline.
    queue_lock: Arc<tokio::sync::Mutex<()>>,
    running: Arc<Mutex<Option<RunningIoJob>>>,
    thread: Mutex<Option<SyncSender<BlockingJob>>>,
}

/// The job that the I/O worker is currently running.
#[derive(Debug, Clone)]
struct RunningIoJob {
    description: String,
    since: Instant,
    deadline: Instant,
}

impl RunningIoJob {
    fn into_hung_error(self) -> IoWorkerError {
        IoWorkerError::Hung { description: self.description, since: self.since }
    }
}

impl IoWorker {
    /// Creates an idle worker. `name` becomes the thread name, which the kernel truncates to 15 bytes.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            queue_lock: Arc::default(),
            running: Arc::default(),
            thread: Mutex::default(),
        }
    }

    /// Waits up to `max_wait` for the worker to become idle, and returns whether it did. Used to let a job finish
    /// before shutdown. Cancel safe.
    pub async fn wait_until_idle(&self, max_wait: Duration) -> bool {
        timeout(max_wait, self.queue_lock.lock()).await.is_ok()
    }

    /// Runs `job` on the worker thread and waits for at most `max_wait`, including the time spent in the queue.
    /// `description` names the job in errors, for example "reading /mnt/forest".
    ///
    /// Cancel safe: a job that has started runs to completion even if its caller is dropped.
    ///
    /// # Errors
    /// Fails if this job or an earlier one hangs, the job panics, or the thread cannot be started.
    pub async fn run<T, F>(&self, description: &str, max_wait: Duration, job: F) -> Result<T, IoWorkerError>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let since = Instant::now();
        let running = RunningIoJob { description: description.to_owned(), since, deadline: since + max_wait };
        let queue_guard = self.acquire_queue_lock(&running).await?;

        let (sender, result) = oneshot::channel();
        let slot = Arc::clone(&self.running);
        *slot.lock() = Some(running.clone());
        self.send(Box::new(move || {
            let outcome = panic::catch_unwind(AssertUnwindSafe(job));
            // Drop an unwanted result here, while the worker still counts as busy, because closing a file on a hung
            // share can also hang.
            drop(sender.send(outcome));
            *slot.lock() = None;
            drop(queue_guard);
        }))?;

        let Ok(received) = timeout_at(running.deadline, result).await else {
            return Err(running.into_hung_error());
        };
        let Ok(outcome) = received else {
            return Err(panic_error(description, &"the I/O job exited without a result"));
        };
        outcome.map_err(|panic| panic_error(description, panic.as_ref()))
    }

    /// Waits for the I/O worker to become free, until the deadline of the running job or of `next`, whichever is
    /// earlier.
    async fn acquire_queue_lock(&self, next: &RunningIoJob) -> Result<OwnedMutexGuard<()>, IoWorkerError> {
        loop {
            let current_job = self.running.lock().clone();
            let wake_at = current_job.map_or(next.deadline, |job| job.deadline.min(next.deadline));
            if let Ok(queue_guard) = timeout_at(wake_at, Arc::clone(&self.queue_lock).lock_owned()).await {
                return Ok(queue_guard);
            }
            let now = Instant::now();
            let current_job = self.running.lock().clone();
            match current_job {
                Some(job) if job.deadline <= now || next.deadline <= now => return Err(job.into_hung_error()),
                None if next.deadline <= now => return Err(next.clone().into_hung_error()),
                // Another job has started in the meantime and is still within its deadline.
                _ => {}
            }
        }
    }

    /// Sends `job` to the I/O worker's thread, starting it if necessary. Never blocks, because the caller holds the
    /// queue lock and the channel is therefore empty.
    fn send(&self, job: BlockingJob) -> Result<(), IoWorkerError> {
        let mut thread = self.thread.lock();
        let job = match thread.as_ref() {
            Some(jobs) => match jobs.send(job) {
                Ok(()) => return Ok(()),
                Err(send_error) => send_error.0,
            },
            None => job,
        };

        let (jobs, receiver) = mpsc::sync_channel::<BlockingJob>(1);
        let spawn_result = thread::Builder::new().name(self.name.clone()).spawn(move || {
            for job in receiver {
                job();
            }
        });
        if let Err(source) = spawn_result {
            *self.running.lock() = None;
            let worker = self.name.clone();
            return Err(IoWorkerError::SpawnFailed { worker, source });
        }

        // The send cannot fail, because the new thread holds the receiver.
        drop(jobs.send(job));
        *thread = Some(jobs);
        Ok(())
    }
}

/// Locks a mutex and ignores poisoning. The values are replaced whole, so a panic cannot leave them half-written.
fn panic_error(description: &str, panic: &(dyn Any + Send)) -> IoWorkerError {
    let message = panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned());
    IoWorkerError::Panicked { description: description.to_owned(), message }
}

#[cfg(test)]
mod tests;
