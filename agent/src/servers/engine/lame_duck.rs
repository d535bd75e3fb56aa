//! Shortened lame duck shutdown: the server transfers its leaderships and is then stopped immediately.
//!
//! On its own the server would disconnect one client per second for half a minute. Streams with no other replica would
//! be unavailable for all that time, because JetStream shuts down as soon as leadership has been transferred (measured
//! on 2.12.8 and 2.15.1).

use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::platform::proc::stat;
use forest_basics::wait::Poller;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::servers::engine::log_cursor::LogCursor;
use crate::servers::log_line::{has_message, strip_message};

/// Maximum wait for a nats-server in lame duck mode to exit. Closing a large store takes time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval for resending the lame duck signal. A server that is still starting ignores it (measured on 2.15.1).
const SIGNAL_RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// Log line that confirms receipt of the lame duck signal.
const LAME_DUCK_LOG_LINE: &str = "[INF] Entering lame duck mode";
/// Log lines at the start and end of closing the JetStream store. A server that was a leader starts closing it a second
/// later.
const SHUTDOWN_STARTED_LOG_LINE: &str = "[INF] Initiating JetStream Shutdown";
const SHUTDOWN_DONE_LOG_LINE: &str = "[INF] JetStream Shutdown";
/// Maximum wait for the JetStream shutdown lines in the server's log. The lines never appear if JetStream is disabled
/// or the log is on a full disk.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Puts the server `pid` into lame duck mode, resending the signal until `log` confirms it. Stops the server once it
/// has transferred its leaderships, and waits for it to exit. Returns `false` if it is still running or could not be
/// signalled.
pub async fn shut_down(pid: u32, log: &Path) -> bool {
    let cursor = LogCursor::at_end(pid, log).await;
    let poller = Poller::new(EXIT_TIMEOUT, POLL_INTERVAL);
    let mut signalled_at = None::<Instant>;
    let mut confirmed_at = None::<Instant>;
    let mut is_stopping = false;

    while !poller.has_timed_out() {
        match process_state(pid) {
            // A zombie has exited and only remains to be reaped.
            None | Some('Z' | 'X') => return true,
            // A stopped process does not react to any termination signal except SIGKILL.
            Some('T') => return false,
            Some(_) => {}
        }

        let log_output = if is_stopping { String::new() } else { cursor.read_lines().await };
        if has_message(&log_output, LAME_DUCK_LOG_LINE) {
            confirmed_at.get_or_insert_with(Instant::now);
        }

        let signal = match confirmed_at {
            None if signalled_at
                .is_none_or(|signalled_at| signalled_at.elapsed() >= SIGNAL_RESEND_INTERVAL) =>
            {
                Some(Signal::USR2)
            }
            // A server in lame duck mode ignores SIGTERM.
            Some(confirmed_at)
                if !is_stopping && has_transferred_leadership(&log_output, confirmed_at.elapsed()) =>
            {
                Some(Signal::INT)
            }
            _ => None,
        };
        if let Some(signal) = signal {
            if let Err(err) = send_signal(pid, signal) {
                tracing::warn!(pid, %err, "failed to signal the engine during lame duck shutdown");
                return false;
            }
            signalled_at = Some(Instant::now());
            is_stopping = signal == Signal::INT;
        }
        poller.pause().await;
    }

    tracing::warn!(
        pid,
        "lame duck shutdown timed out after {} s; stopping the engine",
        EXIT_TIMEOUT.as_secs()
    );
    false
}

/// Puts the server `pid` into lame duck mode, in which it refuses new clients and tells the connected ones to move.
pub fn enter(pid: u32) {
    if let Err(err) = send_signal(pid, Signal::USR2) {
        tracing::warn!(pid, %err, "failed to put the server into lame duck mode");
    }
}

/// Returns whether the server has transferred its leaderships, given its log output and the time spent in lame
/// duck mode.
fn has_transferred_leadership(log_output: &str, elapsed: Duration) -> bool {
    log_output.lines().any(|line| strip_message(line, SHUTDOWN_DONE_LOG_LINE) == Some(""))
        || (elapsed >= LEADER_TRANSFER_TIMEOUT && !has_message(log_output, SHUTDOWN_STARTED_LOG_LINE))
}

/// Sends `signal` to the process `pid`.
pub(crate) fn send_signal(pid: u32, signal: Signal) -> Result<(), Errno> {
    kill_process(i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?, signal)
}

/// Returns whether the process `pid` exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    !matches!(process_state(pid), None | Some('Z' | 'X'))
}

/// Returns the state letter of the process from `/proc`, or `None` if it no longer exists.
fn process_state(pid: u32) -> Option<char> {
    stat(pid).ok().map(|stat| stat.state)
}
