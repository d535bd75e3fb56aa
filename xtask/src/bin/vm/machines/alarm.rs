//! Keeps the clock of a guest going. On a busy host User-Mode Linux (6.1.176) misses a tick now and then, and waits for it
//! for ever: its kernel spins in its idle loop, and whoever connects gets no answer. A tick is a SIGALRM that it sends itself;
//! one from outside does as well, and one too many is none to it.

use std::fs;
use std::io;
use std::process::Child;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

const PERIOD: Duration = Duration::from_secs(1);
/// SIGALRM among the signals that a process catches, in `/proc/PID/status`.
const ALARM: u64 = 1 << 13;

/// Dropped, it rings no more.
#[derive(Debug)]
pub(super) struct Alarm(#[expect(dead_code, reason = "its end is what tells")] Sender<()>);

impl Alarm {
    /// For the guest whose kernel is `child`, for as long as that lives.
    pub(super) fn of(child: &Child) -> io::Result<Self> {
        let pid =
            i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
        let kernel = pidfd_open(pid, PidfdFlags::empty())?;
        let status = format!("/proc/{}/status", child.id());
        let (until_dropped, ended) = mpsc::channel::<()>();
        std::thread::Builder::new().name("guest-alarm".to_owned()).spawn(move || {
            while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
                // Until it is caught it would end the process.
                if catches(&status) && pidfd_send_signal(&kernel, Signal::ALARM).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self(until_dropped))
    }
}

fn catches(status: &str) -> bool {
    let status = fs::read_to_string(status).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & ALARM != 0)
}
