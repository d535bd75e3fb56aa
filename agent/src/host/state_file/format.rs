//! The format version of the agent's local state, recorded in `state_dir/format.json`.
//!
//! One version covers every file in `state_dir` and `runtime_dir`. The agent treats a file that it cannot parse as
//! damaged and replaces it, so it must not run on state of another version. Raise [`VERSION`] whenever a build would
//! misread the files of its predecessor, or the reverse.
//!
//! A missing or damaged `format.json` counts as the first version. Otherwise the loss of one small file would keep a
//! node down, which no other state file does.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::atomic_file::{FileError, write_atomic};
use serde_json::{Value, json};

use crate::fault::state_dir_fault;
use crate::host::state_file::StateFileKind;

/// The version of the state file format that this build writes.
pub const VERSION: u64 = 2;
/// The version that releases 0.1 and 0.2 have written. It has the same files.
const FIRST_VERSION: u64 = 1;

const VERSION_KEY: &str = "format_version";

/// Maximum time for another binary's `check-state`. Loading a binary took over 10 s on a slow, busy machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

fn path(state_dir: &Path) -> PathBuf {
    state_dir.join(StateFileKind::FormatVersion.name())
}

/// Checks that this build can read the state in `state_dir`. Writes nothing.
///
/// # Errors
/// `state_format` if the state has another version, and `state_dir` if the version file cannot be read.
pub fn check(state_dir: &Path) -> Result<(), Fault> {
    let path = path(state_dir);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        Err(err) => return Err(state_dir_fault(format!("cannot read {}: {err}", path.display()), &err)),
    };
    let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    match json.get(VERSION_KEY) {
        Some(version) if *version != VERSION && *version != FIRST_VERSION => {
            let message = format!(
                "{} records state format {version}, but this forest-agent reads only formats up to {VERSION}",
                path.display()
            );
            Err(Fault::new(Reason::StateFormat, message))
        }
        _ => Ok(()),
    }
}

/// Writes the file with the state format version unless it is intact. The caller holds the agent's lock and has
/// called [`check`].
///
/// # Errors
/// [`FileError`] if the file cannot be written.
pub fn record(state_dir: &Path) -> Result<(), FileError> {
    let path = path(state_dir);
    let text = json!({VERSION_KEY: VERSION}).to_string();
    if std::fs::read(&path).is_ok_and(|existing| existing == text.as_bytes()) {
        return Ok(());
    }
    write_atomic(&path, text.as_bytes(), 0o600)
}

/// Runs `binary check-state` to find out whether another agent binary can read the state in `state_dir`.
///
/// The other binary decides, because only it knows which formats it can read or migrate.
///
/// # Errors
/// `state_format` unless the binary confirms it in time. The message includes the binary's own explanation.
pub async fn check_with(binary: &Path, state_dir: &Path) -> Result<(), Fault> {
    let mut command = tokio::process::Command::new(binary);
    command.arg("check-state").arg(state_dir).stdin(Stdio::null()).kill_on_drop(true);
    let cause = match tokio::time::timeout(CHECK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            stderr.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Ok(Err(err)) => err.to_string(),
        Err(_) => format!("`check-state` timed out after {} s", CHECK_TIMEOUT.as_secs()),
    };
    let message = format!("{} cannot read the state in {} ({cause})", binary.display(), state_dir.display());
    let remedy =
        "upgrade to a forest-agent that reads this node's state format; the current agent keeps running";
    Err(Fault::new(Reason::StateFormat, message).with_remedy(remedy))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use forest_basics::testing::read_sample;

    use super::*;

    #[test]
    fn missing_or_damaged_state_format_version_file_is_accepted_and_rewritten() {
        for content in [None, Some(""), Some(r#"{"format_version":1"#), Some("{}"), Some("[2]")] {
            let dir = tempfile::tempdir().unwrap();
            if let Some(content) = content {
                fs::write(path(dir.path()), content).unwrap();
            }
            assert_eq!(check(dir.path()), Ok(()), "{content:?}");
            record(dir.path()).unwrap();
            assert_eq!(fs::read_to_string(path(dir.path())).unwrap(), read_sample("0.2/node/format.json"));
            assert_eq!(check(dir.path()), Ok(()));
        }
    }

    #[test]
    fn state_directory_with_an_older_or_newer_format_version_is_refused() {
        for version in ["0", "3", r#""2.1""#] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(path(dir.path()), format!(r#"{{"format_version":{version},"more":true}}"#)).unwrap();
            let fault = check(dir.path()).unwrap_err();
            assert_eq!(fault.reason, Reason::StateFormat);
            assert!(fault.message.contains(&format!("state format {version},")), "{fault}");
        }
    }

    #[test]
    fn unreadable_state_format_version_file_is_an_error_rather_than_treated_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(path(dir.path())).unwrap();
        assert_eq!(check(dir.path()).unwrap_err().reason, Reason::StateDir);
    }
}
