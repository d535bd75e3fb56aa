//! The spawn lock, which shows that a spawn is in progress. It is taken before the fork, and the forked process holds
//! its descriptor until exec closes it.
//!
//! Between fork and exec a process does not carry its environment token yet. If the agent is killed at that point, the
//! process survives and executes the binary a moment later, and a new agent that scanned too early would miss it. The
//! new agent therefore scans only after it has acquired the lock. By then, every process that the previous agent forked
//! either has its token or has exited.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use forest_basics::wait::Poller;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// Maximum wait for the exec of a process that a previous agent forked. The binary may be on a slow disk.
const EXEC_TIMEOUT: Duration = Duration::from_secs(10);

/// Tries to take the spawn lock at `path`. Returns `None` if a spawn is in progress. The lock is held until the
/// file is dropped and every process forked in the meantime has called exec.
#[expect(
    clippy::disallowed_methods,
    reason = "this lock never blocks; it only detects a descriptor that is still open in a forked process"
)]
pub(super) fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(err) => Err(err.into()),
    }
}

/// Waits, with a timeout, until no spawn is in progress.
pub(super) async fn wait_until_free(path: &Path) {
    let poller = Poller::new(EXEC_TIMEOUT, Duration::from_millis(5));
    loop {
        match try_lock(path) {
            Ok(Some(_)) => return,
            Ok(None) if poller.pause().await => {}
            Ok(None) => {
                tracing::warn!(path = %path.display(), "timed out waiting for the previous agent to finish spawning a child process");
                return;
            }
            Err(err) => {
                tracing::warn!(path = %path.display(), %err, "failed to check the lock that marks a child process spawn in progress");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_the_process_spawn_lock_file_times_out_while_it_stays_locked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("children.lock");
        let lock = try_lock(&path).unwrap();
        assert!(lock.is_some() && try_lock(&path).unwrap().is_none());
        let start = tokio::time::Instant::now();
        wait_until_free(&path).await;
        assert!(start.elapsed() >= EXEC_TIMEOUT);
        drop(lock);
        assert!(try_lock(&path).unwrap().is_some());
    }
}
