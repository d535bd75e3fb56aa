//! Runs a nats-server binary with `--version`. No process is left behind, even if the binary ignores the option.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::version::NatsVersion;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::fault::Fault;
use crate::host::signals::with_signals_unblocked;

/// Timeout of running a server binary with `--version`, which takes milliseconds on a healthy host.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the line that a server binary prints for `--version`, in bytes.
const MAX_VERSION_LINE_BYTES: u64 = 200;

pub(super) fn query_version(binary: &Path) -> Result<Option<NatsVersion>, Fault> {
    let mut command = Command::new(binary);
    command.arg("--version").env_clear().process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = match with_signals_unblocked(|| command.spawn()) {
        Ok(Ok(child)) => child,
        // The file may become executable a moment later. An unknown version would then let it pass the downgrade guard.
        Ok(Err(err)) if err.kind() == io::ErrorKind::ExecutableFileBusy => {
            let message =
                format!("cannot read the version of {}: the file is open for writing", binary.display());
            return Err(
                Fault::new(Reason::EngineNotExecutable, message).with_remedy("wait for the agent to retry")
            );
        }
        // Any other spawn failure is reported later, when the server is started.
        _ => return Ok(None),
    };
    let line = child.stdout.take().map(read_first_line);
    // Kill the whole process group, because the child may have ignored `--version` and started a server.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    let _ = child.wait();
    match line {
        Some(Ok(line)) => Ok(NatsVersion::from_version_output(&line)),
        Some(Err(mpsc::RecvTimeoutError::Timeout)) => {
            let message = format!(
                "`{} --version` timed out after {} s, so its compatibility with the store cannot be checked",
                binary.display(),
                VERSION_TIMEOUT.as_secs()
            );
            Err(Fault::new(Reason::EngineNotExecutable, message).with_remedy("wait for the agent to retry"))
        }
        _ => Ok(None),
    }
}

/// Reads the first line of a child's output on a separate thread, because pipe reads have no timeout. The thread ends
/// at the latest when the last writer closes the pipe.
fn read_first_line(stdout: ChildStdout) -> Result<String, mpsc::RecvTimeoutError> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut text = Vec::new();
        let _ = BufReader::new(stdout.take(MAX_VERSION_LINE_BYTES)).read_until(b'\n', &mut text);
        // Sending fails if the caller has timed out.
        let _ = sender.send(String::from_utf8_lossy(&text).into_owned());
    });
    receiver.recv_timeout(VERSION_TIMEOUT)
}
