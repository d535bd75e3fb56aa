//! File locks: the queue of registry updaters, and the lock that allows one agent per state directory. No other module
//! locks files.
//!
//! Both use `flock`, so a lock is released when the last descriptor of the open file closes, including when the process
//! dies. Locks are polled, because a blocking call has no timeout. For a held lock, CIFS returns EACCES and other file
//! systems return EAGAIN or EWOULDBLOCK. All three are treated alike.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::clock::{Backoff, Clock, SystemClock};
use super::limits::Limits;

/// Maximum poll interval for a local lock, which is cheap to poll.
const LOCAL_PAUSE: Duration = Duration::from_millis(20);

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

/// Writes the holder's name into a locked file. The name is only diagnostic, so a failure is ignored.
fn sign(file: &mut File, label: &str) {
    let signed = file.set_len(0).and_then(|()| file.rewind()).and_then(|()| file.write_all(label.as_bytes()));
    if let Err(err) = signed {
        tracing::debug!(%err, "failed to write the holder's name to a lock file");
    }
}

/// Returns the name of the lock's holder, or `unknown` if the file cannot be read. CIFS denies the read.
fn signature(file: &mut File) -> String {
    let mut text = String::new();
    let read = file.rewind().and_then(|()| file.take(200).read_to_string(&mut text));
    if read.is_err() || text.is_empty() { "unknown".to_owned() } else { text.trim().to_owned() }
}

/// The queue for the lease: a lock on a local file, followed by a lock on a file on the share.
///
/// On CIFS, a second open of the share's lock file on the same host silently drops the first lock, so that file is
/// opened only under the local lock. The queue orders updaters but provides no mutual exclusion. An updater that times
/// out in the queue proceeds to the lease anyway.
#[derive(Debug)]
pub struct Queue {
    local: PathBuf,
    out_until: Mutex<Duration>,
}

/// Guard for the head of the queue. Dropping it admits the next updater.
#[derive(Debug)]
pub struct Turn {
    // The drop order matters: the share's file must be closed before the next updater on this host opens it.
    _share: Locked,
    _local: Locked,
}

/// A locked file that is unlocked and closed on drop.
#[derive(Debug)]
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        // Unlock explicitly, because a child that was just forked may still have the descriptor open.
        if let Err(err) = fs2::FileExt::unlock(&self.0) {
            tracing::debug!(%err, "failed to unlock a registry queue lock file");
        }
    }
}

impl Queue {
    /// Creates a queue with the local lock file `local`. Use one such file per share. The file and its directory are
    /// created on first use.
    #[must_use]
    pub fn new(local: PathBuf) -> Self {
        Self { local, out_until: Mutex::new(Duration::ZERO) }
    }

    /// Waits for the head of the queue. `share` opens the lock file on the share.
    ///
    /// Returns `None` on a timeout or error, while the queue is bypassed after one, or once `should_stop` returns true.
    pub(super) fn stand(
        &self,
        share: impl FnOnce() -> io::Result<File>,
        clock: &dyn Clock,
        limits: &Limits,
        label: &str,
        settled: &mut dyn FnMut() -> bool,
    ) -> Option<Turn> {
        let begun = clock.boottime();
        if begun < *self.out_until.lock().unwrap_or_else(PoisonError::into_inner) {
            return None;
        }
        let until = begun + limits.queue_wait;
        let open = || {
            if let Some(dir) = self.local.parent() {
                DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            }
            OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(&self.local)
        };
        let wait = Wait { until, clock, pauses: (limits.retry_min, limits.retry_max.min(LOCAL_PAUSE)) };
        let local = self.lock(open, &wait, limits, label, settled)?;
        let wait = Wait { pauses: (limits.retry_min, limits.retry_max), ..wait };
        let share = self.lock(share, &wait, limits, label, settled)?;
        Some(Turn { _share: share, _local: local })
    }

    fn lock(
        &self,
        open: impl FnOnce() -> io::Result<File>,
        wait: &Wait<'_>,
        limits: &Limits,
        label: &str,
        settled: &mut dyn FnMut() -> bool,
    ) -> Option<Locked> {
        match poll(open, wait, settled) {
            Ok(Polled::Had(mut file)) => {
                sign(&mut file, label);
                return Some(Locked(file));
            }
            Ok(Polled::Settled) => return None,
            Ok(Polled::Held(holder)) => {
                tracing::warn!(holder, "timed out waiting in the registry queue, bypassing it");
            }
            Err(err) => tracing::warn!(%err, "failed to lock the registry queue, bypassing it"),
        }
        let out_until = wait.clock.boottime() + limits.queue_out;
        *self.out_until.lock().unwrap_or_else(PoisonError::into_inner) = out_until;
        None
    }
}

/// Parameters for polling a lock.
struct Wait<'a> {
    /// The deadline, as time since boot.
    until: Duration,
    clock: &'a dyn Clock,
    /// The initial and maximum poll interval.
    pauses: (Duration, Duration),
}

/// The result of polling a lock.
enum Polled {
    Had(File),
    /// The wait timed out. The value names the holder.
    Held(String),
    /// The caller no longer needs the lock.
    Settled,
}

fn poll(
    open: impl FnOnce() -> io::Result<File>,
    wait: &Wait<'_>,
    settled: &mut dyn FnMut() -> bool,
) -> io::Result<Polled> {
    let mut file = open()?;
    let mut backoff = Backoff::new(wait.pauses.0, wait.pauses.1);
    while !try_lock(&file)? {
        if settled() {
            return Ok(Polled::Settled);
        }
        if wait.clock.boottime() >= wait.until {
            return Ok(Polled::Held(signature(&mut file)));
        }
        backoff.wait(wait.clock);
    }
    Ok(Polled::Had(file))
}

/// Maximum wait for the child of a dead holder to exec and so release the lock. Its binary may be on a slow disk.
const EXEC_WAIT: Duration = Duration::from_secs(10);
const EXEC_PAUSE: Duration = Duration::from_millis(5);

/// The lock that allows only one agent per state directory. The lock file contains the holder's pid.
///
/// To keep the lock across an exec, pass it as standard input: call [`Self::hand_over`] before and
/// [`Self::from_inherited`] after. All other descriptors of the lock close on exec, so spawned children never keep it.
#[derive(Debug)]
pub struct InstanceLock {
    file: File,
    path: PathBuf,
}

/// Error returned when the instance lock cannot be acquired.
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    /// Another process holds the lock.
    #[error("{} is held by {}", .path.display(), .pid.map_or("an unknown process".to_owned(), |pid| format!("pid {pid}")))]
    Held {
        /// The lock file.
        path: PathBuf,
        /// The holder's pid, if the file contains it.
        pid: Option<u32>,
    },
    /// The file cannot be opened or locked.
    #[error("cannot lock {}", .path.display())]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl InstanceLock {
    /// Acquires the lock at `path`. The file is created if necessary and never removed.
    ///
    /// If the holder died while spawning a child, the child has the descriptor until its exec. This function waits for
    /// that.
    ///
    /// # Errors
    /// Returns [`InstanceError::Held`] if another process holds the lock, and an I/O error if the file cannot be opened
    /// or locked.
    pub fn acquire(path: &Path) -> Result<Self, InstanceError> {
        let until = SystemClock.boottime() + EXEC_WAIT;
        loop {
            let open =
                OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
            match Self::lock(open.map_err(|source| io_error(path, source))?, path) {
                Err(InstanceError::Held { pid: Some(pid), .. })
                    if is_gone(pid) && SystemClock.boottime() < until =>
                {
                    SystemClock.sleep(EXEC_PAUSE);
                }
                taken => return taken,
            }
        }
    }

    /// Returns the pid in the lock file at `path`, if that process still has the file open. Takes no lock.
    #[must_use]
    pub fn holder(path: &Path) -> Option<u32> {
        let pid: u32 = std::fs::read_to_string(path).ok()?.trim().parse().ok()?;
        let file = |path: &Path| std::fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
        let lock = file(path)?;
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
        open.flatten().any(|fd| file(&fd.path()) == Some(lock)).then_some(pid)
    }

    /// Returns the lock that this process held before its exec, if standard input is the lock file. Standard input is
    /// then reset to /dev/null.
    ///
    /// # Errors
    /// Returns [`InstanceError`] like [`Self::acquire`].
    pub fn from_inherited(path: &Path) -> Result<Option<Self>, InstanceError> {
        let inherited = || -> io::Result<Option<File>> {
            let Some(file) = same_file(rustix::stdio::stdin().as_fd(), path)? else {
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

    fn lock(mut file: File, path: &Path) -> Result<Self, InstanceError> {
        let path = path.to_owned();
        match try_lock(&file) {
            Ok(true) => {
                sign(&mut file, &format!("{}\n", std::process::id()));
                Ok(Self { file, path })
            }
            Ok(false) => Err(InstanceError::Held { pid: signature(&mut file).parse().ok(), path }),
            Err(source) => Err(InstanceError::Io { path, source }),
        }
    }

    /// Returns whether the locked file is still the one at its path. Another process may have removed it before this
    /// one acquired the lock.
    #[must_use]
    pub fn stands(&self) -> bool {
        same_file(&self.file, &self.path).is_ok_and(|found| found.is_some())
    }

    /// Returns a duplicate descriptor to pass as standard input to an exec. This process keeps its own descriptor, so
    /// it still holds the lock if the exec fails.
    ///
    /// # Errors
    /// Returns [`InstanceError::Io`] if no file descriptor is available.
    pub fn hand_over(&self) -> Result<OwnedFd, InstanceError> {
        let copy = self.file.try_clone().map_err(|source| io_error(&self.path, source))?;
        Ok(copy.into())
    }
}

/// Returns whether no process has this pid. A zombie still counts as a process.
fn is_gone(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

fn io_error(path: &Path, source: io::Error) -> InstanceError {
    InstanceError::Io { path: path.to_owned(), source }
}

/// Duplicates `fd` if it refers to the file at `path`.
fn same_file(fd: impl AsFd, path: &Path) -> io::Result<Option<File>> {
    let file = File::from(rustix::io::fcntl_dupfd_cloexec(fd, 3)?);
    let (ours, named) = match (file.metadata(), std::fs::metadata(path)) {
        (Ok(ours), Ok(named)) => (ours, named),
        (_, Err(err)) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        (Err(err), _) | (_, Err(err)) => return Err(err),
    };
    Ok(((ours.dev(), ours.ino()) == (named.dev(), named.ino())).then_some(file))
}

#[cfg(test)]
mod tests;
