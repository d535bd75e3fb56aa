//! Logging setup. The agent logs to journald under systemd and to stderr otherwise.

mod journal;
pub mod tasks;

use std::fs;
use std::io::{IsTerminal, StderrLock};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use forest_host::supervisor::CHILD_OUTPUT_TARGET;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::journal::JournalLayer;

/// The size above which the log file of a local node is rotated.
const MAX_LOG_FILE_BYTES: u64 = 8 << 20;

/// Environment variables that configure logging. Only `main` reads them.
#[derive(Debug, Clone, Default)]
pub struct LoggingEnvVars {
    /// `FOREST_AGENT_LOG`: a comma-separated list of levels or `target=level` pairs. The default is `info`.
    pub filter: Option<String>,
    /// `JOURNAL_STREAM`: `device:inode` of the stream that systemd connected to journald.
    pub journal_stream: Option<String>,
    /// `FOREST_AGENT_LOG_FILE`: the file to which morpheus has redirected the stderr of a local node, in append mode.
    pub file: Option<PathBuf>,
}

/// Initializes logging for the process. Further calls have no effect.
pub fn init(env: &LoggingEnvVars) {
    let (filter, parse_error) = match env.filter.as_deref().map(str::parse::<Targets>).transpose() {
        Ok(filter) => (filter.unwrap_or_else(default_filter), None),
        Err(err) => (default_filter(), Some(err)),
    };

    let registry = tracing_subscriber::registry().with(filter);
    let journald =
        if is_stderr_journal(env.journal_stream.as_deref()) { JournalLayer::new().ok() } else { None };
    let result = match journald {
        Some(layer) => registry.with(layer).try_init(),
        None => {
            let file = env.file.clone();
            let layer = tracing_subscriber::fmt::layer()
                .with_writer(move || lock_stderr(file.as_deref()))
                .with_ansi(std::io::stderr().is_terminal())
                .with_target(false);
            registry.with(layer).try_init()
        }
    };

    if let Err(err) = result {
        tracing::debug!("logging is already initialized: {err}");
    }
    if let Some(err) = parse_error {
        tracing::warn!(
            "ignoring invalid FOREST_AGENT_LOG filter: {err}; use a value such as info,hyper=warn"
        );
    }
}

/// Locks stderr for one entry. If `file` is full, it is first copied to `<file>.1` and truncated.
fn lock_stderr(file: Option<&Path>) -> StderrLock<'static> {
    let stderr = std::io::stderr().lock();
    if let Some(file) = file
        && fs::metadata(file).is_ok_and(|metadata| metadata.len() > MAX_LOG_FILE_BYTES)
    {
        // These errors cannot be logged. If a full disk prevents the copy, the truncation is needed all the more.
        let _ = fs::copy(file, file.with_added_extension("1"));
        let _ = fs::write(file, "");
    }
    stderr
}

/// Returns the default log filter.
fn default_filter() -> Targets {
    let noisy_crates = ["async_nats", "hyper"].map(|target| (target, LevelFilter::WARN));
    // The connector logs an error when a server refuses it. The agent reports failed connections itself.
    Targets::new()
        .with_default(LevelFilter::INFO)
        .with_targets(noisy_crates)
        // A server writes debug lines only if the operator has asked for them.
        .with_target(CHILD_OUTPUT_TARGET, LevelFilter::DEBUG)
        .with_target("async_nats::connector", LevelFilter::OFF)
}

/// Returns whether stderr is the stream named in `JOURNAL_STREAM`. A child process of a unit inherits the variable, but
/// not always the stream.
fn is_stderr_journal(journal_stream: Option<&str>) -> bool {
    let Some((device, inode)) = journal_stream.and_then(|text| text.split_once(':')) else {
        return false;
    };
    let Ok(stat) = rustix::fs::fstat(std::io::stderr().as_fd()) else {
        return false;
    };
    device.parse() == Ok(stat.st_dev) && inode.parse() == Ok(stat.st_ino)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stderr_counts_as_journald_only_if_its_device_and_inode_match_journal_stream() {
        let stat = rustix::fs::fstat(std::io::stderr().as_fd()).unwrap();
        assert!(is_stderr_journal(Some(&format!("{}:{}", stat.st_dev, stat.st_ino))));
        assert!(!is_stderr_journal(Some(&format!("{}:{}", stat.st_dev, stat.st_ino + 1))));
        assert!(!is_stderr_journal(Some("nonsense")));
        assert!(!is_stderr_journal(None));
    }
}
