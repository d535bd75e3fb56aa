//! Process file descriptors, which only Linux offers.

use std::io;
use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal};

/// A handle to one process. Unlike a pid, it never refers to another process after that one has exited.
#[derive(Debug)]
pub struct Pidfd(OwnedFd);

impl Pidfd {
    /// Opens the process that currently has this `pid`.
    ///
    /// # Errors
    /// Fails if there is no such process, or if the system is not Linux.
    pub fn open(pid: i32) -> io::Result<Self> {
        match Pid::from_raw(pid).ok_or(Errno::SRCH)? {
            #[cfg(target_os = "linux")]
            pid if super::is_linux() => {
                Ok(Self(rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?))
            }
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Sends `signal` to the process.
    ///
    /// # Errors
    /// Fails if the kernel rejects the signal. A process that has already exited is not an error.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "no handle can be opened"))]
    pub fn send_signal(&self, signal: Signal) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        let result = rustix::process::pidfd_send_signal(&self.0, signal);
        #[cfg(not(target_os = "linux"))]
        let result = Err(Errno::NOSYS);
        match result {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns whether the process has exited. A zombie has.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&now)).is_ok_and(|ready| ready > 0)
    }
}
