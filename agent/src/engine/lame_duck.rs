//! A nats-server's lame duck, cut short: it hands on what it leads, and then ends at once.
//!
//! By itself it would let its clients go one a second, for half a minute. All that time the streams that only it has are
//! away: JetStream ends as soon as its leaders are handed on (measured: 2.12.8, 2.15.1).

use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::proc::stat;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::said::Since;

/// A large store takes its time to be closed; then the server may be ended.
const PATIENCE: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(50);
/// A server that still starts takes the signal and forgets it (measured on 2.15.1), so it is told again.
const AGAIN: Duration = Duration::from_millis(500);
/// By this it shows that it heard.
const SHOWS: &str = "Entering lame duck mode";
/// A second later, where it led something, it closes its store, and says both.
const CLOSES: &str = "Initiating JetStream Shutdown";
const CLOSED: &str = "JetStream Shutdown\n";
/// Maximum wait for those lines. They never appear if JetStream is disabled or the log is on a full disk.
const HANDED_ON: Duration = Duration::from_millis(1500);

/// Signals the server `pid`, whose log is `log`, until it shows that it heard, ends it once it leads nothing any more, and
/// waits for that end; `false`: it lives on, or could not be signalled.
pub async fn retire(pid: u32, log: &Path) -> bool {
    let Some(target) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return false;
    };
    let (since, begun) = (Since::now(pid, log).await, Instant::now());
    let (mut told, mut shown, mut ends) = (None::<Instant>, None::<Instant>, false);
    while begun.elapsed() < PATIENCE {
        match state(pid) {
            // A zombie has ended: only its parent has not looked yet.
            None | Some('Z' | 'X') => return true,
            // Stopped by a signal: it hears no other but KILL.
            Some('T') => return false,
            Some(_) => {}
        }
        let said = if ends { String::new() } else { since.said().await };
        if said.contains(SHOWS) {
            shown.get_or_insert_with(Instant::now);
        }
        let signal = match shown {
            None if told.is_none_or(|told| told.elapsed() >= AGAIN) => Some(Signal::USR2),
            // A lame duck is deaf to TERM.
            Some(shown) if !ends && has_handed_on(&said, shown.elapsed()) => Some(Signal::INT),
            _ => None,
        };
        if let Some(signal) = signal {
            if let Err(err) = kill_process(target, signal) {
                tracing::warn!(pid, %err, "cannot tell the engine to let its clients go");
                return false;
            }
            (told, ends) = (Some(Instant::now()), signal == Signal::INT);
        }
        tokio::time::sleep(PAUSE).await;
    }
    tracing::warn!(pid, "the engine still runs after {} s; it is ended", PATIENCE.as_secs());
    false
}

/// Has a lame duck that `said` this handed on what it led, so long after it began?
fn has_handed_on(said: &str, lasts: Duration) -> bool {
    said.contains(CLOSED) || (lasts >= HANDED_ON && !said.contains(CLOSES))
}

/// Asks the process `pid` to end at once. One that is no child of the agent's supervisors: those kill what does not end.
pub fn end(pid: u32) {
    if let Some(target) = i32::try_from(pid).ok().and_then(Pid::from_raw)
        && let Err(err) = kill_process(target, Signal::TERM)
    {
        tracing::warn!(pid, %err, "cannot be asked to end");
    }
}

/// Does the process `pid` run?
pub fn lives(pid: u32) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

/// The letter of its state; `None` once it is gone.
fn state(pid: u32) -> Option<char> {
    stat(pid).ok().map(|stat| stat.state)
}
