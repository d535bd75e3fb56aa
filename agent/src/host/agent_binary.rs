//! Tests a binary before it takes the place of the running agent.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use forest_basics::version_command::{VERSION_TIMEOUT, VersionCommandError, read_version_line};
use forest_basics::wait::Poller;
use tokio::task::spawn_blocking;

/// Delay between attempts to execute a file that is still open for writing.
const EXEC_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Checks that the file at `path` is a forest-agent that runs on this machine.
///
/// # Errors
/// Fails with the reason why the file did not run, or with what it printed. The caller names the file.
pub async fn check(path: &Path) -> anyhow::Result<()> {
    let poller = Poller::new(VERSION_TIMEOUT, EXEC_RETRY_DELAY);
    let line = loop {
        let binary = path.to_owned();
        match spawn_blocking(move || read_version_line(&binary)).await? {
            // A process that is just being spawned may briefly hold a newly installed file open for writing.
            Err(err @ VersionCommandError::Busy) => poller.pause_or(err).await?,
            result => break result?,
        }
    };

    ensure!(!line.is_empty(), "--version printed nothing");
    ensure!(line.starts_with("forest-agent "), "--version printed {line}");
    Ok(())
}
