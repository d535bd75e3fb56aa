//! Reloads a running nats-server and reads the result from its log, the only place where it reports a failed reload.

use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::said::Since;
use crate::fault::Fault;

const TAKEN: &str = "Reloaded server configuration";
const REFUSED: &str = "Failed to reload server configuration";

/// Timeout for the server to log the result. It normally takes milliseconds.
const DEADLINE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(20);

/// Sends SIGHUP to the server `pid` and waits for the result in the log file `log`. The server must already have
/// responded to a request, because the signal kills a server that is still starting.
///
/// # Errors
/// Fails with `engine_reload_refused` and the server's message if it rejects the configuration. Fails with
/// `engine_reload_unconfirmed` if it cannot be signalled or logs no result in time.
pub async fn reload(pid: u32, log: &Path) -> Result<(), Fault> {
    let since = Since::now(pid, log).await;
    let silent = |message: String| Fault::new(Reason::EngineReloadSilent, message);
    let target =
        i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or_else(|| silent(format!("invalid pid {pid}")))?;
    kill_process(target, Signal::HUP).map_err(|err| silent(format!("failed to send SIGHUP to pid {pid}: {err}")))?;
    let until = Instant::now() + DEADLINE;
    loop {
        match answer(&since.said().await) {
            Some(Ok(())) => return Ok(()),
            Some(Err(said)) => {
                let message = format!("nats-server (pid {pid}) rejected the new configuration: {said}");
                let public = Reason::EngineReloadRefused.meaning().trim();
                return Err(Fault::new(Reason::EngineReloadRefused, message).withhold(public));
            }
            None if Instant::now() >= until => {
                let seconds = DEADLINE.as_secs();
                let message =
                    format!("nats-server (pid {pid}) did not confirm the reload within {seconds} s");
                return Err(silent(message));
            }
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Returns the last reload result in the log text.
fn answer(text: &str) -> Option<Result<(), String>> {
    text.lines().rev().find_map(|line| {
        if line.contains(TAKEN) {
            return Some(Ok(()));
        }
        let (_, said) = line.split_once(REFUSED)?;
        Some(Err(said.trim_start_matches(':').trim().to_owned()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_reload_result_in_the_log_is_used() {
        let taken = "[1] 2026/11/22 20:00:00.000000 [INF] Reloaded server configuration\n";
        let refused = "[1] [ERR] Failed to reload server configuration: config reload not supported\n";
        assert_eq!(answer("nothing\n"), None);
        assert_eq!(answer(taken), Some(Ok(())));
        let said = "config reload not supported".to_owned();
        assert_eq!(answer(&format!("{taken}{refused}")), Some(Err(said)));
    }
}
