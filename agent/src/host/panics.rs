//! Notices a panic anywhere in the daemon, and recovers from it by re-executing the agent as SIGHUP does.
//!
//! A panic hook sees every task and thread, wherever it was started, and ignores those that simply return. The rest of
//! the agent keeps working until the reload. The exception is a panic in the reconciler's own loop: it ends the process,
//! which systemd restarts. The servers keep running in both cases.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::doubling_delay;
use forest_host::signals::StopOrReloadSignal;
use forest_shared_file::{Clock, SystemClock};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use super::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::config::AgentSettings;
use crate::logging::tasks;

/// Delay of the reload after a first panic. It is short enough for NimsForest's leader lease to outlast it.
const INITIAL_RELOAD_DELAY: Duration = Duration::from_secs(1);
/// Upper limit of that delay, which doubles with each further panic.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(60);
/// Time without a panic after which the next one counts as the first again.
const HISTORY_RESET_AFTER: Duration = Duration::from_secs(600);

/// Receives the fault that describes the latest panic, which is `None` until there is one.
pub type PanicReceiver = watch::Receiver<Option<Fault>>;

/// Replaces the panic hook of the process with one that logs each panic and reports it to the returned receiver.
pub fn watch_panics() -> PanicReceiver {
    let (sender, receiver) = watch::channel(None);
    std::panic::set_hook(Box::new(move |panic| {
        // The panic's own message may quote any data, so only the log gets it.
        let location = panic.location().map_or_else(|| "an unknown place".to_owned(), ToString::to_string);
        let task =
            tasks::current_name().map_or_else(|| "a task".to_owned(), |name| format!("the task {name}"));
        let fault = Fault::new(Reason::AgentPanicked, format!("{task} of the agent panicked at {location}"));
        tracing::error!(
            reason = fault.reason.code(),
            thread = std::thread::current().name(),
            cause = panic.payload_as_str(),
            "{}",
            fault.message
        );

        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            tracing::error!("backtrace of the panic:\n{backtrace}");
        }

        sender.send_replace(Some(fault));
    }));
    receiver
}

/// Waits for a panic, and then sends reload `requests` until the task is aborted. A single request would not do,
/// because a reload is refused while agent.yaml or the installed binary is broken.
#[expect(clippy::disallowed_methods, reason = "the delay is a backoff")]
pub async fn reload_after_panic(
    settings: Arc<AgentSettings>,
    mut panics: PanicReceiver,
    requests: mpsc::WeakUnboundedSender<StopOrReloadSignal>,
) {
    if panics.changed().await.is_err() {
        return;
    }

    let recording = spawn_blocking(move || record_panic(&settings, SystemClock.boottime()));
    let mut delay = recording.await.unwrap_or(MAX_RELOAD_DELAY);
    loop {
        tracing::warn!("reloading the agent in {} s because of a panic", delay.as_secs());
        tokio::time::sleep(delay).await;

        let Some(requests) = requests.upgrade() else { return };
        // Sending fails only if the daemon is exiting already.
        let _ = requests.send(StopOrReloadSignal::Reload);
        delay = MAX_RELOAD_DELAY;
    }
}

/// The last panic, which an agent records for its successors.
#[derive(Debug, Serialize, Deserialize)]
struct PanicHistory {
    /// The time since boot at which it occurred.
    occurred_at: Duration,
    reload_delay: Duration,
}

impl AgentStateFileContents for PanicHistory {
    const KIND: StateFileKind = StateFileKind::PanicHistory;
}

/// Records a panic at `now`, the time since boot, and returns the delay of its reload.
fn record_panic(settings: &AgentSettings, now: Duration) -> Duration {
    let file = AgentStateFile::<PanicHistory>::new(settings);
    let reload_delay = match file.read() {
        Some(last) if now.abs_diff(last.occurred_at) < HISTORY_RESET_AFTER => {
            doubling_delay(last.reload_delay, 1, MAX_RELOAD_DELAY).max(INITIAL_RELOAD_DELAY)
        }
        _ => INITIAL_RELOAD_DELAY,
    };

    if let Err(fault) = file.write(&PanicHistory { occurred_at: now, reload_delay }) {
        // Every successor would take its panic for the first, and the delay would never grow.
        tracing::warn!("failed to record the panic: {fault}");
        return MAX_RELOAD_DELAY;
    }
    reload_delay
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::state_file::tests::{assert_reads_sample, settings};

    #[test]
    fn reload_delay_doubles_up_to_a_limit_and_is_reset_by_a_quiet_period() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());

        let panic_times = [0, 2, 5, 10, 20, 40, 80, 150, 750];
        let delays = panic_times.map(|time| record_panic(&settings, Duration::from_secs(time)).as_secs());

        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 1]);
    }

    #[test]
    fn panic_that_cannot_be_recorded_gets_the_longest_delay() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings(dir.path());
        std::fs::create_dir_all(StateFileKind::PanicHistory.path(&settings)).unwrap();

        assert_eq!(record_panic(&settings, Duration::ZERO), MAX_RELOAD_DELAY);
    }

    #[test]
    fn sample_panic_history_loses_nothing() {
        assert_reads_sample::<PanicHistory>("panics.json");
    }
}
