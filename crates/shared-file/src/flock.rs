//! File locks: the queue of registry updaters, and the lock that allows one agent per state directory. No other module
//! of this crate locks files.
//!
//! Both use `flock`, so a lock is released when the last descriptor of the open file closes, including when the process
//! dies. Locks are polled, because a blocking call has no timeout. For a held lock, CIFS returns EACCES and other file
//! systems return EAGAIN or EWOULDBLOCK. All three are treated alike.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::clock::{Backoff, Clock, SystemClock};
use crate::timeouts::RegistryTimeouts;

/// Maximum poll interval for a local lock, which is cheap to poll.
const MAX_LOCAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tries to lock the file once. Returns `false` if it is already locked.
#[expect(clippy::disallowed_methods, reason = "this is the only function that takes file locks")]
fn try_lock(file: &File) -> io::Result<bool> {
    match fs2::FileExt::try_lock_exclusive(file) {
        Ok(()) => Ok(true),
        Err(err) => match Errno::from_io_error(&err) {
            Some(Errno::ACCESS | Errno::AGAIN) => Ok(false),
            _ => Err(err),
        },
    }
}

/// Opens a lock file on this machine, and creates it if it is missing.
fn open_lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Writes the holder's name into a locked file. The name is only diagnostic, so a failure is ignored.
fn write_holder(file: &mut File, label: &str) {
    let result = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| file.write_all(label.as_bytes()));
    if let Err(err) = result {
        tracing::debug!(%err, "failed to write the holder's name to a lock file");
    }
}

/// Returns the name of the lock's holder, or `unknown` if the file cannot be read. CIFS denies the read.
fn read_holder(file: &mut File) -> String {
    let mut text = String::new();
    let result = file.rewind().and_then(|()| file.take(200).read_to_string(&mut text));
    if result.is_err() || text.is_empty() { "unknown".to_owned() } else { text.trim().to_owned() }
}

/// The queue for the registry lease: a lock on a local file, followed by a lock on a file on the share.
///
/// On CIFS, a second open of the share's lock file on the same host silently drops the first lock, so that file is
/// opened only under the local lock. The queue orders updaters but provides no mutual exclusion. An updater that times
/// out in the queue proceeds to the lease anyway.
#[derive(Debug)]
pub struct RegistryUpdateQueue {
    local: PathBuf,
    bypass_until: Mutex<Duration>,
}

/// Guard for the head of the queue for the registry lease. Dropping it admits the next updater.
#[derive(Debug)]
pub struct RegistryLeaseQueueHeadGuard {
    // The drop order matters: the share's file must be closed before the next updater on this host opens it.
    _share: LockedFile,
    _local: LockedFile,
}

/// A locked file that is unlocked and closed on drop.
#[derive(Debug)]
struct LockedFile(File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // Unlock explicitly, because a child that was just forked may still have the descriptor open.
        if let Err(err) = fs2::FileExt::unlock(&self.0) {
            tracing::debug!(%err, "failed to unlock a registry queue lock file");
        }
    }
}

impl RegistryUpdateQueue {
    /// Creates a queue of registry updaters with the local lock file `local`. Use one such file per share. The file and
    /// its directory are created on first use.
    #[must_use]
    pub fn new(local: PathBuf) -> Self {
        Self { local, bypass_until: Mutex::new(Duration::ZERO) }
    }

    /// Waits for the head of the queue for the registry lease. `share` opens the lock file on the share.
    ///
    /// Returns `None` on a timeout or error, while the queue is bypassed after one, or once `should_stop` returns true.
    pub(super) fn wait_for_head(
        &self,
        share: impl FnOnce() -> io::Result<File>,
        clock: &dyn Clock,
        timeouts: &RegistryTimeouts,
        label: &str,
        should_stop: &mut dyn FnMut() -> bool,
    ) -> Option<RegistryLeaseQueueHeadGuard> {
        let start = clock.boottime();
        if start < *self.bypass_until.lock() {
            return None;
        }

        let mut wait =
            QueueWait { clock, timeouts, label, should_stop, deadline: start + timeouts.queue_wait };
        let local_interval = timeouts.retry_max.min(MAX_LOCAL_POLL_INTERVAL);
        let local = self.lock_or_bypass(|| self.open_local(), local_interval, &mut wait)?;
        let share = self.lock_or_bypass(share, timeouts.retry_max, &mut wait)?;
        Some(RegistryLeaseQueueHeadGuard { _share: share, _local: local })
    }

    fn open_local(&self) -> io::Result<File> {
        if let Some(dir) = self.local.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        open_lock_file(&self.local)
    }

    /// Locks one of the queue's two files. After a timeout or an error, updates bypass the queue for a while.
    fn lock_or_bypass(
        &self,
        open: impl FnOnce() -> io::Result<File>,
        max_interval: Duration,
        wait: &mut QueueWait<'_>,
    ) -> Option<LockedFile> {
        match open().and_then(|file| wait.poll_lock(file, max_interval)) {
            Ok(LockWaitOutcome::Acquired(file)) => return Some(file),
            Ok(LockWaitOutcome::Cancelled) => return None,
            Ok(LockWaitOutcome::TimedOut { holder }) => {
                tracing::warn!(holder, "timed out waiting in the registry queue, bypassing it");
            }
            Err(err) => tracing::warn!(%err, "failed to lock the registry queue, bypassing it"),
        }

        let until = wait.clock.boottime() + wait.timeouts.queue_bypass;
        *self.bypass_until.lock() = until;
        None
    }
}

/// One updater's wait for the queue's two locks.
struct QueueWait<'a> {
    clock: &'a dyn Clock,
    timeouts: &'a RegistryTimeouts,
    /// The updater's name, which it writes into each file that it locks.
    label: &'a str,
    should_stop: &'a mut dyn FnMut() -> bool,
    /// The deadline for both locks together, as time since boot.
    deadline: Duration,
}

enum LockWaitOutcome {
    Acquired(LockedFile),
    TimedOut {
        holder: String,
    },
    /// The updater no longer needs the lock.
    Cancelled,
}

impl QueueWait<'_> {
    /// Polls the lock on `file`, at intervals that grow up to `max_interval`.
    fn poll_lock(&mut self, mut file: File, max_interval: Duration) -> io::Result<LockWaitOutcome> {
        let mut backoff = Backoff::new(self.timeouts.retry_min, max_interval);
        let mut is_locked = try_lock(&file)?;
        if !is_locked && (self.should_stop)() {
            return Ok(LockWaitOutcome::Cancelled);
        }

        while !is_locked {
            if self.clock.boottime() >= self.deadline {
                return Ok(LockWaitOutcome::TimedOut { holder: read_holder(&mut file) });
            }
            backoff.wait(self.clock);
            // A holder that has just left may have done this updater's work, so that is checked before the lock.
            if (self.should_stop)() {
                return Ok(LockWaitOutcome::Cancelled);
            }
            is_locked = try_lock(&file)?;
        }

        write_holder(&mut file, self.label);
        Ok(LockWaitOutcome::Acquired(LockedFile(file)))
    }
}

/// Maximum wait for the child of a dead agent to exec and so release the inherited single-instance lock. Its binary may
/// be on a slow disk.
const CHILD_EXEC_TIMEOUT: Duration = Duration::from_secs(10);
const CHILD_EXEC_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The lock that allows only one agent per state directory. The lock file contains the holder's pid.
///
/// To keep the lock across an exec, pass it as standard input: call [`Self::duplicate_for_exec`] before and
/// [`Self::from_inherited`] after. All other descriptors of the lock close on exec, so spawned children never keep it.
#[derive(Debug)]
pub struct SingleInstanceLock {
    file: File,
    path: PathBuf,
}

/// Error returned when the agent's single-instance lock cannot be acquired.
#[derive(Debug, thiserror::Error)]
pub enum SingleInstanceLockError {
    /// Another process holds the agent's single-instance lock.
    #[error("{} is held by {}", .path.display(), .pid.map_or("an unknown process".to_owned(), |pid| format!("pid {pid}")))]
    Held {
        /// The lock file.
        path: PathBuf,
        /// The lock holder's pid, if the lock file contains it.
        pid: Option<u32>,
    },
    /// The lock file cannot be opened or locked.
    #[error("cannot lock {}", .path.display())]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The I/O error from opening or locking the lock file.
        source: io::Error,
    },
}

impl SingleInstanceLock {
    /// Acquires the agent's single-instance lock at `path`. The file is created if necessary and never removed.
    ///
    /// If the holder died while spawning a child, the child has the descriptor until its exec. This function waits for
    /// that.
    ///
    /// # Errors
    /// Returns [`SingleInstanceLockError::Held`] if another process holds the lock, and an I/O error if the file cannot be
    /// opened or locked.
    pub fn acquire(path: &Path) -> Result<Self, SingleInstanceLockError> {
        let deadline = SystemClock.boottime() + CHILD_EXEC_TIMEOUT;
        loop {
            match Self::lock(open_lock_file(path).map_err(|source| io_error(path, source))?, path) {
                Err(SingleInstanceLockError::Held { pid: Some(pid), .. })
                    if has_exited(pid) && SystemClock.boottime() < deadline =>
                {
                    SystemClock.sleep(CHILD_EXEC_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Returns the pid in the lock file at `path`, if that process still has the file open. Takes no lock.
    #[must_use]
    pub fn holder(path: &Path) -> Option<u32> {
        let pid: u32 = std::fs::read_to_string(path).ok()?.trim().parse().ok()?;
        let file_id =
            |path: &Path| std::fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
        let lock = file_id(path)?;

        let descriptors =
            forest_basics::platform::proc::path(&format!("{pid}/fd")).and_then(std::fs::read_dir).ok()?;
        let has_lock_open = descriptors.flatten().any(|fd| file_id(&fd.path()) == Some(lock));
        if has_lock_open { Some(pid) } else { None }
    }

    /// Returns the single-instance lock that this process held before its exec, if standard input is the lock file.
    /// Standard input is then reset to /dev/null.
    ///
    /// # Errors
    /// Returns [`SingleInstanceLockError`] like [`Self::acquire`].
    pub fn from_inherited(path: &Path) -> Result<Option<Self>, SingleInstanceLockError> {
        let inherited = || -> io::Result<Option<File>> {
            let Some(file) = duplicate_if_same_file(rustix::stdio::stdin().as_fd(), path)? else {
                return Ok(None);
            };
            rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
            Ok(Some(file))
        };
        match inherited().map_err(|source| io_error(path, source))? {
            Some(file) => Self::lock(file, path).map(Some),
            None => Ok(None),
        }
    }

    fn lock(mut file: File, path: &Path) -> Result<Self, SingleInstanceLockError> {
        if !try_lock(&file).map_err(|source| io_error(path, source))? {
            let pid = read_holder(&mut file).parse().ok();
            return Err(SingleInstanceLockError::Held { pid, path: path.to_owned() });
        }
        write_holder(&mut file, &format!("{}\n", std::process::id()));
        Ok(Self { file, path: path.to_owned() })
    }

    /// Returns whether the locked file is still the one at its path. Another process may have removed it before this
    /// one acquired the lock.
    #[must_use]
    pub fn is_still_at_path(&self) -> bool {
        duplicate_if_same_file(&self.file, &self.path).is_ok_and(|file| file.is_some())
    }

    /// Returns a duplicate descriptor of the lock file to pass as standard input to an exec. This process keeps its own
    /// descriptor, so it still holds the lock if the exec fails.
    ///
    /// # Errors
    /// Returns [`SingleInstanceLockError::Io`] if no file descriptor is available.
    pub fn duplicate_for_exec(&self) -> Result<OwnedFd, SingleInstanceLockError> {
        let copy = self.file.try_clone().map_err(|source| io_error(&self.path, source))?;
        Ok(copy.into())
    }
}

/// Returns whether no process has this pid. A zombie still counts as a process.
fn has_exited(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

fn io_error(path: &Path, source: io::Error) -> SingleInstanceLockError {
    SingleInstanceLockError::Io { path: path.to_owned(), source }
}

/// Duplicates `fd` if it refers to the file at `path`.
fn duplicate_if_same_file(fd: impl AsFd, path: &Path) -> io::Result<Option<File>> {
    let file = File::from(rustix::io::fcntl_dupfd_cloexec(fd, 3)?);
    let (fd_metadata, path_metadata) = match (file.metadata(), std::fs::metadata(path)) {
        (Ok(fd_metadata), Ok(path_metadata)) => (fd_metadata, path_metadata),
        (_, Err(err)) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        (Err(err), _) | (_, Err(err)) => return Err(err),
    };

    if fd_metadata.dev() != path_metadata.dev() || fd_metadata.ino() != path_metadata.ino() {
        return Ok(None);
    }
    Ok(Some(file))
}

#[cfg(test)]
mod tests;
