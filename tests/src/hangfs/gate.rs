//! The fault injection state that every request checks.
//!
//! The file system has one thread. It hangs by not responding to one statfs request that it sends to itself, called the
//! hold request. All other requests stay unread in the kernel, where their callers block as they do with an unreachable
//! server and SIGKILL still works. A request that was read but got no response would make its caller unkillable.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;
use rustix::process::Pid;

/// The way in which the fault-injecting FUSE file system handles requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FilesystemFaultMode {
    /// The FUSE file system serves requests normally.
    #[default]
    Serving,
    /// The FUSE file system is about to hang: it waits for a request from this thread, and will block on that request.
    Holding(Pid),
    /// The FUSE file system hangs: it leaves the kernel's requests unread.
    Hanging,
    /// The FUSE file system serves requests, but refuses to create a directory whose name starts with a dot.
    Vetoing,
    /// The FUSE file system fails requests with this errno.
    Failing(i32),
}

/// The FUSE file system's current fault mode, with a condition variable for waiting on changes.
#[derive(Debug, Default)]
pub(super) struct FilesystemFaultSwitch {
    state: Mutex<FilesystemFaultMode>,
    changed: Condvar,
}

impl FilesystemFaultSwitch {
    pub(super) fn set(&self, state: FilesystemFaultMode) {
        *self.lock() = state;
        self.changed.notify_all();
    }

    pub(super) fn state(&self) -> FilesystemFaultMode {
        *self.lock()
    }

    /// Waits until the FUSE file system has received the request that makes it hang.
    pub(super) fn wait_until_hanging(&self) {
        let mut state = self.lock();
        while *state != FilesystemFaultMode::Hanging {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Blocks the FUSE file system until its fault mode changes again, if `sender` is the thread chosen to trigger the
    /// hang.
    pub(super) fn hold(&self, sender: u32) {
        let mut state = self.lock();
        let FilesystemFaultMode::Holding(holder) = *state else {
            return;
        };
        if u32::try_from(holder.as_raw_pid()) != Ok(sender) {
            return;
        }
        *state = FilesystemFaultMode::Hanging;
        self.changed.notify_all();
        while *state == FilesystemFaultMode::Hanging {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns the injected errno if the file system is set to fail.
    pub(super) fn check_fault(&self) -> Result<(), Errno> {
        match self.state() {
            FilesystemFaultMode::Failing(errno) => Err(Errno::from_raw_os_error(errno)),
            FilesystemFaultMode::Serving
            | FilesystemFaultMode::Holding(_)
            | FilesystemFaultMode::Hanging
            | FilesystemFaultMode::Vetoing => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, FilesystemFaultMode> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
