//! Reloads a running nats-server and reads the result from its log, the only place where it reports a failed reload.

use std::path::Path;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::wait::Poller;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::log_cursor::LogCursor;
use crate::fault::Fault;

const RELOAD_SUCCEEDED_LOG: &str = "Reloaded server configuration";
const RELOAD_FAILED_LOG: &str = "Failed to reload server configuration";

/// Timeout for nats-server to log the result of a configuration reload. It normally takes milliseconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sends SIGHUP to the server `pid` and waits for the result of the configuration reload in the log file `log`. The
/// server must already have responded to a request, because the signal kills a server that is still starting.
///
/// # Errors
/// Fails with `engine_reload_refused` and the server's message if it rejects the configuration. Fails with
/// `engine_reload_unconfirmed` if it cannot be signalled or logs no result in time.
pub async fn reload_server(pid: u32, log: &Path) -> Result<(), Fault> {
    let log_cursor = LogCursor::at_end(pid, log).await;
    let unconfirmed = |message: String| Fault::new(Reason::EngineReloadUnconfirmed, message);
    let target = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or_else(|| unconfirmed(format!("invalid pid {pid}")))?;
    kill_process(target, Signal::HUP)
        .map_err(|err| unconfirmed(format!("failed to send SIGHUP to pid {pid}: {err}")))?;
    let read_result = || async {
        last_reload_result(&log_cursor.read_lines().await).ok_or_else(|| {
            let seconds = RELOAD_TIMEOUT.as_secs();
            unconfirmed(format!("nats-server (pid {pid}) did not confirm the reload within {seconds} s"))
        })
    };
    match Poller::new(RELOAD_TIMEOUT, POLL_INTERVAL).until(read_result).await? {
        LoggedReloadResult::Applied => Ok(()),
        LoggedReloadResult::Rejected { cause } => {
            let message = format!("nats-server (pid {pid}) rejected the new configuration: {cause}");
            let public = Reason::EngineReloadRefused.meaning().trim();
            Err(Fault::new(Reason::EngineReloadRefused, message).with_public_message(public))
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum LoggedReloadResult {
    Applied,
    Rejected { cause: String },
}

/// Returns the result of the last configuration reload in nats-server's log text.
fn last_reload_result(text: &str) -> Option<LoggedReloadResult> {
    text.lines().rev().find_map(|line| {
        if line.contains(RELOAD_SUCCEEDED_LOG) {
            return Some(LoggedReloadResult::Applied);
        }
        let (_, cause) = line.split_once(RELOAD_FAILED_LOG)?;
        Some(LoggedReloadResult::Rejected { cause: cause.trim_start_matches(':').trim().to_owned() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_reload_outcome_is_taken_from_the_last_reload_line_in_the_server_log() {
        let succeeded = "[1] 2026/11/22 20:00:00.000000 [INF] Reloaded server configuration\n";
        let failed = "[1] [ERR] Failed to reload server configuration: config reload not supported\n";
        assert_eq!(last_reload_result("nothing\n"), None);
        assert_eq!(last_reload_result(succeeded), Some(LoggedReloadResult::Applied));
        let cause = "config reload not supported".to_owned();
        assert_eq!(
            last_reload_result(&format!("{succeeded}{failed}")),
            Some(LoggedReloadResult::Rejected { cause })
        );
    }
}
