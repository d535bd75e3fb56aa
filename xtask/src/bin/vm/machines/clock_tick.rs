//! Keeps a VM's clock ticking.
//!
//! On a busy host, User-Mode Linux (6.1.176) occasionally misses a timer tick and waits for it forever: the kernel
//! spins in its idle loop and stops responding. A tick is a SIGALRM that it sends to itself. One from outside works
//! too, and extra ones are harmless.

use std::fs;
use std::io;
use std::process::Child;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The bit for SIGALRM in the `SigCgt` mask of `/proc/PID/status`.
const SIGALRM_BIT: u64 = 1 << 13;

/// A background thread that sends SIGALRM to a VM every second, until this value is dropped.
#[derive(Debug)]
pub(super) struct PeriodicVmSigalrmSender(
    #[expect(dead_code, reason = "dropping the sender stops the thread")] Sender<()>,
);

impl PeriodicVmSigalrmSender {
    /// Starts sending periodic SIGALRM ticks to the VM whose kernel process is `child`. It stops if that process exits.
    pub(super) fn start(child: &Child) -> io::Result<Self> {
        let pid =
            i32::try_from(child.id()).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
        let kernel = pidfd_open(pid, PidfdFlags::empty())?;
        let status = format!("/proc/{}/status", child.id());
        let (stop_sender, stop_receiver) = mpsc::channel::<()>();
        std::thread::Builder::new().name("vm-clock-tick".to_owned()).spawn(move || {
            while stop_receiver.recv_timeout(TICK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // SIGALRM would kill the process before it has installed a handler.
                if has_sigalrm_handler(&status) && pidfd_send_signal(&kernel, Signal::ALARM).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self(stop_sender))
    }
}

fn has_sigalrm_handler(status: &str) -> bool {
    let status = fs::read_to_string(status).unwrap_or_default();
    let handler_mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    handler_mask
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & SIGALRM_BIT != 0)
}
