//! A process held by a pidfd, so that waiting and signalling never affect another process that reused the pid.
//!
//! This does not use `std::process::Child`, because the agent keeps its children across its own exec but loses the
//! `Child` values. If the agent that started a process has died, another parent reaps it, and its exit status is
//! unknown.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, kill_process_group, pidfd_open, pidfd_send_signal, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::pid_records::PidWithStartTime;

/// Exit status of a process. Both fields are `None` if it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ProcessExit {
    pub(super) code: Option<i32>,
    pub(super) signal: Option<i32>,
}

/// Opens a pidfd for `pid`.
pub(super) fn open_pidfd(pid: i32) -> io::Result<OwnedFd> {
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(pidfd_open(pid, PidfdFlags::NONBLOCK)?)
}

/// Sends `signal` through a pidfd. Succeeds if the process has already exited.
pub(super) fn send_signal(fd: impl AsFd, signal: Signal) -> io::Result<()> {
    match pidfd_send_signal(fd, signal) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

/// Returns whether the process behind `fd` has exited or exits within `timeout`. A zombie counts as exited.
pub(super) fn has_exited_within(fd: impl AsFd, timeout: std::time::Duration) -> bool {
    let timeout = Timespec::try_from(timeout).ok();
    let fd = fd.as_fd();
    poll(&mut [PollFd::new(&fd, PollFlags::IN)], timeout.as_ref()).is_ok_and(|ready| ready > 0)
}

/// A running child process.
#[derive(Debug)]
pub(super) struct ChildProcess {
    id: PidWithStartTime,
    fd: AsyncFd<OwnedFd>,
    is_own_child: bool,
}

impl ChildProcess {
    /// Wraps the process `id` and its pidfd `fd`. Must be called within a tokio runtime.
    #[expect(
        deprecated,
        reason = "the replacement API is unsafe, which this workspace forbids; OwnedFd meets its contract"
    )]
    pub(super) fn new(id: PidWithStartTime, fd: OwnedFd) -> io::Result<Self> {
        let is_own_child = !matches!(peek_exit(&fd), Err(rustix::io::Errno::CHILD));
        let fd = AsyncFd::with_interest(fd, Interest::READABLE)?;
        Ok(Self { id, fd, is_own_child })
    }

    pub(super) fn pid(&self) -> u32 {
        self.id.pid.unsigned_abs()
    }

    /// Waits for the process to exit. It remains a zombie, which reserves its pid, until [`ChildProcess::reap`].
    /// Cancel-safe.
    pub(super) async fn wait_for_exit(&self) -> ProcessExit {
        loop {
            let ready = self.fd.readable().await;
            if has_exited_within(self.fd.get_ref(), std::time::Duration::ZERO) {
                return peek_exit(self.fd.get_ref()).ok().flatten().unwrap_or_default();
            }
            if let Ok(mut ready) = ready {
                ready.clear_ready();
            }
        }
    }

    /// Sends `signal` to the process but not to its group.
    pub(super) fn terminate(&self, signal: Signal) -> io::Result<()> {
        send_signal(self.fd.get_ref(), signal)
    }

    /// Kills the process, and also its group if it is a child of this process. Only then is it certain that the pid,
    /// and so the group id, has not been reused. The leftovers of an adopted process are found by the marker token in
    /// their environment.
    pub(super) fn kill(&self) -> io::Result<()> {
        send_signal(self.fd.get_ref(), Signal::KILL)?;
        self.kill_group();
        Ok(())
    }

    /// Kills the rest of the process group and reaps the process. Call it after [`ChildProcess::wait_for_exit`].
    pub(super) fn reap(self) {
        self.kill_group();
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        // This fails if the process has another parent, which then reaps it.
        let _ = waitid(WaitId::PidFd(self.fd.get_ref().as_fd()), options);
    }

    fn kill_group(&self) {
        if let Some(group) = Pid::from_raw(self.id.pid)
            && self.is_own_child
        {
            // This usually fails because the group is empty.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Returns the exit status without reaping the process, or `Ok(None)` if it is running. Fails with `ECHILD` if it is
/// not a child of this process.
fn peek_exit(fd: &OwnedFd) -> rustix::io::Result<Option<ProcessExit>> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let status = waitid(WaitId::PidFd(fd.as_fd()), options)?;
    Ok(status.map(|status| ProcessExit { code: status.exit_status(), signal: status.terminating_signal() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pidfd_of_the_current_process_shows_it_alive_and_waiting_on_it_fails_with_echild() {
        let pid = std::process::id().cast_signed();
        let fd = open_pidfd(pid).unwrap();
        assert!(!has_exited_within(&fd, std::time::Duration::ZERO));
        assert_eq!(peek_exit(&fd), Err(rustix::io::Errno::CHILD));
    }
}
