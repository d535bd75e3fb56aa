//! Reloads a running nats-server and confirms the result. A server with a monitoring port is asked when it last loaded
//! its configuration. Its log then only supplies the cause of a failure, which it reports nowhere else.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::wait::Poller;
use forest_jetstream::monitor::MonitoringClient;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::log_cursor::LogCursor;
use crate::fault::Fault;
use crate::log_line::{has_message, strip_message};

const RELOAD_SUCCEEDED_LOG: &str = "[INF] Reloaded server configuration";
const RELOAD_FAILED_LOG: &str = "[ERR] Failed to reload server configuration";

/// Timeout for nats-server to complete a configuration reload. It normally takes milliseconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sends SIGHUP to the server `pid` and waits until it has reloaded its configuration, according to its monitoring port
/// at `monitor` or else its log file `log`. A logged failure counts only if no success follows within the timeout. The
/// server must already have responded to a request, because the signal kills a server that is still starting.
///
/// # Errors
/// Fails with `engine_reload_refused` and the server's message if it rejects the configuration. Fails with
/// `engine_reload_unconfirmed` if it cannot be signalled or logs no result in time.
pub async fn reload_server(pid: u32, log: &Path, monitor: Option<SocketAddr>) -> Result<(), Fault> {
    let client = MonitoringClient::new(RELOAD_TIMEOUT).ok();
    let load_time = || async { Some(client.as_ref()?.varz(monitor?).await.ok()?.config_load_time) };
    let previous_load_time = load_time().await;
    let log_cursor = LogCursor::at_end(pid, log).await;
    let unconfirmed = |message: String| Fault::new(Reason::EngineReloadUnconfirmed, message);
    let target = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or_else(|| unconfirmed(format!("invalid pid {pid}")))?;
    kill_process(target, Signal::HUP)
        .map_err(|err| unconfirmed(format!("failed to send SIGHUP to pid {pid}: {err}")))?;
    let has_reloaded = || async {
        match &previous_load_time {
            Some(previous) => load_time().await.is_some_and(|current| current != *previous),
            None => has_message(&log_cursor.read_lines().await, RELOAD_SUCCEEDED_LOG),
        }
    };
    if Poller::new(RELOAD_TIMEOUT, POLL_INTERVAL).until_true(has_reloaded).await {
        return Ok(());
    }
    let log_output = log_cursor.read_lines().await;
    let Some(cause) = last_rejection_cause(&log_output) else {
        let seconds = RELOAD_TIMEOUT.as_secs();
        return Err(unconfirmed(format!(
            "nats-server (pid {pid}) did not confirm the reload within {seconds} s"
        )));
    };
    let message = format!("nats-server (pid {pid}) rejected the new configuration: {cause}");
    let public = Reason::EngineReloadRefused.meaning().trim();
    Err(Fault::new(Reason::EngineReloadRefused, message).with_public_message(public))
}

/// Returns the cause of the last rejected reload in nats-server's log text.
fn last_rejection_cause(text: &str) -> Option<&str> {
    let cause = text.lines().rev().find_map(|line| strip_message(line, RELOAD_FAILED_LOG))?;
    Some(cause.trim_start_matches(':').trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_of_a_rejected_reload_is_taken_from_the_servers_own_log_lines() {
        let succeeded = "[1] 2026/11/22 20:00:00.000000 [INF] Reloaded server configuration\n";
        let failed = "[1] [ERR] Failed to reload server configuration: config reload not supported\n";
        let quoted = "[1] [ERR] cid:9 - [ERR] Failed to reload server configuration: canary\n";
        assert_eq!(last_rejection_cause(&format!("{succeeded}{quoted}")), None);
        let text = format!("{succeeded}{failed}{quoted}");
        assert_eq!(last_rejection_cause(&text), Some("config reload not supported"));
    }
}
