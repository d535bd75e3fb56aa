//! Runs local disk I/O off the async threads, so that a stalled disk blocks neither the reconciler nor HTTP responses.
//! The reconciler sets the timeout for a check.

use std::path::Path;
use std::sync::Arc;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::share::io_worker::IoWorkerError;
use rustix::fs::Access;
use tokio::sync::{Mutex, oneshot};
use tokio::task::spawn_blocking;

tokio::task_local! {
    static CURRENT_QUOTA: DiskThreadQuota;
}

/// Limits a reconcile step to one thread of the blocking pool.
///
/// A check that times out leaves its thread blocked. Without this limit, the retries of one step would occupy the
/// whole pool, and the supervisors could no longer restart a server.
#[derive(Debug, Clone, Default)]
pub struct DiskThreadQuota(Arc<Mutex<()>>);

impl DiskThreadQuota {
    /// Applies the quota to every call of [`run_blocking`] in `future`.
    pub fn limit<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT_QUOTA.scope(self, future)
    }
}

/// Runs `work` on the blocking thread pool, after earlier work with the same [`DiskThreadQuota`] has returned.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let (sender, result) = oneshot::channel();
    run_job(Box::new(move || drop(sender.send(work())))).await?;
    result.await.map_err(|err| interrupted_fault(&err))?
}

/// The job is boxed because tokio's task code, several kilobytes, is otherwise compiled once for every caller.
async fn run_job(job: Box<dyn FnOnce() + Send>) -> Result<(), Fault> {
    let DiskThreadQuota(quota) = CURRENT_QUOTA.try_with(Clone::clone).unwrap_or_default();
    let permit = quota.lock_owned().await;
    let task = spawn_blocking(move || {
        job();
        drop(permit);
    });
    task.await.map_err(|err| interrupted_fault(&err))
}

fn interrupted_fault(err: &dyn std::error::Error) -> Fault {
    Fault::new(Reason::StateDir, format!("a background task panicked or was cancelled: {err}"))
}

/// Checks that files can be created in `dir`. If `dir` does not exist, its nearest existing ancestor is checked.
///
/// # Errors
/// Fails with `reason` and the path that is not a writable directory.
pub fn ensure_dir_creatable(dir: &Path, reason: Reason) -> Result<(), Fault> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("/"));
    let path = existing.display();
    if !existing.is_dir() {
        return Err(Fault::new(
            reason,
            format!("{path} is not a directory, so {} cannot be created", dir.display()),
        ));
    }
    rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK).map_err(|err| {
        let fault = Fault::new(reason, format!("{path} is not writable: {err}"));
        if err == rustix::io::Errno::ACCESS { fault.mark_needs_root() } else { fault }
    })
}

/// Converts an I/O worker error to a `registry_hung` fault.
pub(crate) fn hung_fault(err: &IoWorkerError) -> Fault {
    Fault::new(Reason::RegistryHung, format_chain(err))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn retries_of_a_blocked_step_leave_the_other_pool_threads_free() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.max_blocking_threads(2).enable_time().build().unwrap().block_on(async {
            let quota = DiskThreadQuota::default();
            let mut releases = Vec::new();
            for _ in 0..5 {
                let (release, gate) = std::sync::mpsc::channel::<()>();
                releases.push(release);
                let abandoned = quota.clone().limit(run_blocking(move || Ok(gate.recv())));
                assert!(abandoned.now_or_never().is_none());
            }
            let other_step = DiskThreadQuota::default().limit(run_blocking(|| Ok(1)));
            assert_eq!(tokio::time::timeout(Duration::from_secs(60), other_step).await, Ok(Ok(1)));

            drop(releases);
            assert_eq!(quota.limit(run_blocking(|| Ok(2))).await, Ok(2));
        });
    }

    #[test]
    fn directory_creation_check_names_the_regular_file_that_is_in_the_way() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ensure_dir_creatable(&dir.path().join("a/b/c"), Reason::DataDir), Ok(()));
        std::fs::write(dir.path().join("a"), "").unwrap();
        let fault = ensure_dir_creatable(&dir.path().join("a/b/c"), Reason::DataDir).unwrap_err();
        assert!(fault.message.starts_with(&dir.path().join("a").display().to_string()), "{fault}");
    }
}
