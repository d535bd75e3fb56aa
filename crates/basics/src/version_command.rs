//! Runs a binary with `--version`, and then kills it, in case it has ignored the option.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

/// Timeout for a binary to print its version. That normally takes milliseconds, but ten seconds proved too short on a
/// machine with a slow disk and a busy CPU.
pub const VERSION_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of the line that is read, in bytes.
const MAX_LINE_BYTES: u64 = 200;

/// The reason why a binary has not answered `--version`. The caller adds the path.
#[derive(Debug, thiserror::Error)]
pub enum VersionCommandError {
    /// The file cannot be executed until its writer closes it.
    #[error("the file is open for writing")]
    Busy,
    /// The file cannot be executed for another reason.
    #[error(transparent)]
    Spawn(io::Error),
    /// The binary has neither printed a line nor exited within [`VERSION_TIMEOUT`].
    #[error("--version timed out after {} s", VERSION_TIMEOUT.as_secs())]
    Timeout,
}

/// Returns the first line that `binary --version` prints in an empty environment, without the line break. The line is
/// empty if the binary exits without output. This call blocks.
///
/// # Errors
/// Fails if the binary cannot be executed, or stays silent for [`VERSION_TIMEOUT`].
pub fn read_version_line(binary: &Path) -> Result<String, VersionCommandError> {
    read_version_line_within(binary, VERSION_TIMEOUT)
}

fn read_version_line_within(binary: &Path, timeout: Duration) -> Result<String, VersionCommandError> {
    let mut command = Command::new(binary);
    command.arg("--version").env_clear().process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(err) if err.kind() == io::ErrorKind::ExecutableFileBusy => return Err(VersionCommandError::Busy),
        Err(err) => return Err(VersionCommandError::Spawn(err)),
    };

    let line = child.stdout.take().and_then(|stdout| read_first_line(stdout, timeout));

    // A script may have started a server, so the whole group is killed. SIGKILL also ends a child that has inherited
    // the agent's blocked signals.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    let _ = child.wait();
    line.ok_or(VersionCommandError::Timeout)
}

/// Reads the first line of a child's output on a separate thread, because pipe reads have no timeout. The thread ends
/// at the latest when the last writer closes the pipe.
fn read_first_line(stdout: ChildStdout, timeout: Duration) -> Option<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Vec::new();
        let _ = BufReader::new(stdout.take(MAX_LINE_BYTES)).read_until(b'\n', &mut text);
        // Sending fails if the caller has timed out.
        let _ = sender.send(String::from_utf8_lossy(&text).trim_end().to_owned());
    });
    receiver.recv_timeout(timeout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(script: &str, timeout: Duration) -> Result<String, VersionCommandError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        crate::testing::write_script(&path, &format!("#!/bin/sh\n{script}\n"));
        read_version_line_within(&path, timeout)
    }

    #[test]
    fn first_line_is_returned_whether_or_not_the_binary_exits() {
        assert_eq!(
            run("echo got $1; echo more; tail -f /dev/null", VERSION_TIMEOUT).unwrap(),
            "got --version"
        );
        assert_eq!(run("exit 1", VERSION_TIMEOUT).unwrap(), "");
    }

    #[test]
    fn silent_binary_is_killed_after_the_timeout() {
        let result = run("tail -f /dev/null", Duration::ZERO);
        assert!(matches!(result, Err(VersionCommandError::Timeout)), "{result:?}");
    }
}
