//! Shortened lame duck shutdown: the server transfers its leaderships and is then stopped immediately.
//!
//! On its own the server would disconnect one client per second for half a minute. Streams with no other replica would
//! be unavailable for all that time, because JetStream shuts down as soon as leadership has been transferred (measured
//! on 2.12.8 and 2.15.1).

use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::proc::stat;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::said::Since;

/// Maximum wait for the server to exit. Closing a large store takes time.
const PATIENCE: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(50);
/// Interval for resending the signal. A server that is still starting ignores it (measured on 2.15.1).
const AGAIN: Duration = Duration::from_millis(500);
/// Log line that confirms receipt of the signal.
const SHOWS: &str = "Entering lame duck mode";
/// Log lines at the start and end of closing the store. A server that was a leader starts closing it a second later.
const CLOSES: &str = "Initiating JetStream Shutdown";
const CLOSED: &str = "JetStream Shutdown\n";
/// Maximum wait for those lines. They never appear if JetStream is disabled or the log is on a full disk.
const HANDED_ON: Duration = Duration::from_millis(1500);

/// Puts the server `pid` into lame duck mode, resending the signal until `log` confirms it. Stops the server once it
/// has transferred its leaderships, and waits for it to exit. Returns `false` if it is still running or could not be
/// signalled.
pub async fn retire(pid: u32, log: &Path) -> bool {
    let Some(target) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return false;
    };
    let (since, begun) = (Since::now(pid, log).await, Instant::now());
    let (mut told, mut shown, mut ends) = (None::<Instant>, None::<Instant>, false);
    while begun.elapsed() < PATIENCE {
        match state(pid) {
            // A zombie has exited and only remains to be reaped.
            None | Some('Z' | 'X') => return true,
            // A stopped process does not react to any termination signal except SIGKILL.
            Some('T') => return false,
            Some(_) => {}
        }
        let said = if ends { String::new() } else { since.said().await };
        if said.contains(SHOWS) {
            shown.get_or_insert_with(Instant::now);
        }
        let signal = match shown {
            None if told.is_none_or(|told| told.elapsed() >= AGAIN) => Some(Signal::USR2),
            // A server in lame duck mode ignores SIGTERM.
            Some(shown) if !ends && has_handed_on(&said, shown.elapsed()) => Some(Signal::INT),
            _ => None,
        };
        if let Some(signal) = signal {
            if let Err(err) = kill_process(target, signal) {
                tracing::warn!(pid, %err, "failed to signal the engine during lame duck shutdown");
                return false;
            }
            (told, ends) = (Some(Instant::now()), signal == Signal::INT);
        }
        tokio::time::sleep(PAUSE).await;
    }
    tracing::warn!(pid, "lame duck shutdown timed out after {} s; stopping the engine", PATIENCE.as_secs());
    false
}

/// Returns whether the server has transferred its leaderships, given its log output `log_output` and the time spent in lame
/// duck mode.
fn has_handed_on(said: &str, lasts: Duration) -> bool {
    said.contains(CLOSED) || (lasts >= HANDED_ON && !said.contains(CLOSES))
}

/// Sends SIGTERM to the process `pid`. This is for processes that no supervisor manages. A supervisor would also kill a
/// process that does not exit.
pub fn end(pid: u32) {
    if let Some(target) = i32::try_from(pid).ok().and_then(Pid::from_raw)
        && let Err(err) = kill_process(target, Signal::TERM)
    {
        tracing::warn!(pid, %err, "failed to send SIGTERM");
    }
}

/// Returns whether the process `pid` exists and is not a zombie.
pub fn lives(pid: u32) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

/// Returns the state letter of the process from `/proc`, or `None` if it no longer exists.
fn state(pid: u32) -> Option<char> {
    stat(pid).ok().map(|stat| stat.state)
}
