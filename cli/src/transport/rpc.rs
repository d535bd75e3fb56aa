//! Sends requests to `forest-agent rpc`, locally or over ssh, with the protocol in [`forest_core::rpc`].
//!
//! The node may be compromised. Its messages are therefore bounded and sanitized. It can write only the files of the
//! backup that it was asked for, and read only those of the snapshots that it was asked to restore.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::JoinHandle;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupRepository, FileDigest, PendingBackup};
use forest_core::rpc::{self, AgentRequest, AnyAgentRequest, RpcFileWriter, RpcMessage, UnlockedSnapshot};
use forest_core::streams::restore::TransferProgress;
use futures::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{ChildStdout, Command};

use crate::error::CliError;
use crate::sanitize;
use crate::transport::ssh::{CONNECTION_FAILED_STATUS, connection_lost_error};
use crate::ui::progress::ProgressReporter;

/// Maximum number of bytes that are read of the standard error, and of what precedes the greeting.
const MAX_NOISE_BYTES: u64 = 1 << 20;
/// Maximum total size in bytes of the notes and warnings of one request.
const MAX_NOTE_BYTES: usize = 16 << 20;
/// Maximum number of files that the agent has requested and not received.
const MAX_REQUESTED_FILES: usize = 64;
/// Maximum size of a requested file that is read before its turn.
const MAX_READ_AHEAD_BYTES: u64 = 256 << 10;

/// The files of this machine that a request may use.
#[derive(Clone, Copy)]
pub(crate) enum RpcFileAccess<'a> {
    None,
    Write(&'a PendingBackup<'a>),
    Read(&'a BackupRepository, &'a [UnlockedSnapshot]),
}

/// Sends `request` to `command`, which runs `forest-agent rpc`. Progress and errors are shown under the name `label`.
///
/// # Errors
/// Returns the agent's own reason and message, or the error of a local file. Fails with `ssh_failed` or
/// `agent_unreachable` if the command ends without a result, and with `agent_incompatible` if the result is unreadable
/// or too large.
pub(crate) async fn call<R: AgentRequest>(
    command: Command,
    label: &str,
    request: R,
    files: RpcFileAccess<'_>,
    progress: &mut ProgressReporter,
) -> Result<R::Output, CliError> {
    let line = run_agent(command, label, request.into(), files, progress).boxed_local().await?;
    parse_result::<R>(label, &line)
}

/// Parses the `line` with which the agent `label` has answered a request, or fails with `agent_incompatible`.
pub(crate) fn parse_result<R: AgentRequest>(label: &str, line: &[u8]) -> Result<R::Output, CliError> {
    // The parser's own message could quote a secret.
    let Ok(RpcMessage::Result(output)) = serde_json::from_slice(line) else {
        let message = format!("{label}: the result of forest-agent is unreadable");
        return Err(CliError::new(Reason::AgentIncompatible, message).with_next(rpc::MISMATCH_REMEDY));
    };
    Ok(output)
}

/// Returns the line with the result once the agent has exited. It is not generic, so that it is compiled only once.
pub(crate) async fn run_agent(
    mut command: Command,
    label: &str,
    request: AnyAgentRequest,
    files: RpcFileAccess<'_>,
    progress: &mut ProgressReporter,
) -> Result<Vec<u8>, CliError> {
    let name = request.name();
    let start_error = |err: io::Error| {
        CliError::new(Reason::AgentStart, format!("failed to run forest-agent for {label}: {err}"))
    };

    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(start_error)?;
    let (Some(input), Some(output), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(start_error(io::ErrorKind::BrokenPipe.into()));
    };
    let input = File::from(input.into_owned_fd().map_err(start_error)?);

    // The pipes are closed at the end of this block, which makes an agent that is still at work clean up and exit.
    let exchange = async move {
        let mut output = BufReader::new(output);
        skip_to_greeting(&mut output).await?;

        // Another thread writes, because reading a repository blocks, and the agent reports progress meanwhile.
        let (requested_files, queue) = mpsc::sync_channel(MAX_REQUESTED_FILES);
        std::thread::Builder::new().spawn(move || send_request_and_files(&input, &request, queue))?;

        let mut transfer_label = String::new();
        let result =
            receive_messages(label, output, files, &requested_files, &mut transfer_label, progress).await;
        if !transfer_label.is_empty() {
            progress.clear();
        }
        result
    };

    let read_diagnostics = async move {
        let mut bytes = Vec::new();
        // The part that could be read is still useful.
        let _ = stderr.take(MAX_NOISE_BYTES).read_to_end(&mut bytes).await;
        bytes
    };

    let (result, diagnostics) = futures::join!(exchange, read_diagnostics);
    let status = child.wait().await.map_err(start_error)?;
    result.map_err(|failure| match failure {
        RpcFailure::Reported(error) => error,
        RpcFailure::Connection(err) => {
            tracing::debug!(kind = %err.kind(), "the request {name} to {label} failed");
            let diagnostics = String::from_utf8_lossy(&diagnostics);
            let cause =
                diagnostics.trim().lines().next_back().map_or_else(|| status.to_string(), sanitize::line);
            if status.code() == Some(CONNECTION_FAILED_STATUS) {
                tracing::debug!("the last output from {label} was: {cause}");
                return connection_lost_error(label);
            }

            let message = format!("{label}: forest-agent exited without a result for {name} ({cause})");
            CliError::new(Reason::AgentUnreachable, message).or_next("run the command again")
        }
    })
}

#[derive(Debug, thiserror::Error)]
enum RpcFailure {
    #[error(transparent)]
    Reported(#[from] CliError),
    /// The agent has exited, or has violated the protocol.
    #[error(transparent)]
    Connection(#[from] io::Error),
}

/// A file that the agent has requested, and may read.
enum RequestedFile {
    /// It is read at once, so that the round trips for many small streams overlap.
    Small(JoinHandle<Result<Vec<u8>, Fault>>),
    /// It is read while it is sent.
    Large { repository: BackupRepository, path: String, digest: FileDigest },
}

impl RequestedFile {
    fn new(repository: BackupRepository, path: String, digest: FileDigest) -> io::Result<Self> {
        if digest.bytes > MAX_READ_AHEAD_BYTES {
            return Ok(Self::Large { repository, path, digest });
        }
        let read = move || {
            let mut bytes = Vec::new();
            repository.copy_checked(&path, digest, &mut bytes).map(|()| bytes)
        };
        std::thread::Builder::new().spawn(read).map(Self::Small)
    }

    fn copy_to(self, output: &mut impl Write) -> Result<(), Fault> {
        match self {
            Self::Small(reader) => {
                let bytes = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                output.write_all(&bytes).map_err(|err| Fault::backup_io("send", "the backup", &err))
            }
            Self::Large { repository, path, digest } => repository.copy_checked(&path, digest, output),
        }
    }
}

pub(super) async fn skip_to_greeting(output: &mut BufReader<ChildStdout>) -> io::Result<()> {
    let mut noise = output.take(MAX_NOISE_BYTES);
    let mut line = Vec::new();
    while !line.ends_with(rpc::GREETING.as_bytes()) {
        line.clear();
        if noise.read_until(b'\n', &mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Returns only when `queue` is closed or the agent is gone, because the end of its input can cancel the request.
fn send_request_and_files(
    input: &File,
    request: &AnyAgentRequest,
    queue: Receiver<RequestedFile>,
) -> io::Result<()> {
    rpc::write_line(input, request)?;
    for file in queue {
        let mut writer = RpcFileWriter(input);
        match file.copy_to(&mut writer) {
            Ok(()) => writer.flush()?,
            Err(err) => {
                let error = err.to_reported();
                rpc::write_line(input, &RpcMessage::<()>::Error(error))?;
            }
        }
    }
    Ok(())
}

/// Acts on the agent's messages, and returns the line with the result.
async fn receive_messages(
    label: &str,
    mut output: BufReader<ChildStdout>,
    files: RpcFileAccess<'_>,
    requested_files: &SyncSender<RequestedFile>,
    transfer_label: &mut String,
    progress: &mut ProgressReporter,
) -> Result<Vec<u8>, RpcFailure> {
    let violation = || RpcFailure::Connection(io::ErrorKind::InvalidData.into());
    let write_error = |err: io::Error| CliError::from(Fault::backup_io("write", "the backup", &err));
    let mut file: Option<Box<dyn Write + Send>> = None;
    let mut readable_files: Option<BTreeMap<String, FileDigest>> = None;
    let mut note_bytes = 0;

    while note_bytes < MAX_NOTE_BYTES {
        let mut line = Vec::new();
        (&mut output).take(rpc::MAX_MESSAGE_BYTES).read_until(b'\n', &mut line).await?;
        if rpc::is_oversized(&line) {
            let message = format!(
                "{label}: the response of forest-agent exceeds the limit of {} MiB",
                rpc::MAX_MESSAGE_BYTES >> 20
            );
            return Err(CliError::new(Reason::AgentIncompatible, message)
                .with_next(rpc::OVERSIZED_REMEDY)
                .into());
        }

        match RpcMessage::parse(&line)? {
            RpcMessage::Note(note) => {
                note_bytes += line.len();
                progress.set_status(label, &note);
            }
            RpcMessage::Warning(warning) => {
                note_bytes += line.len();
                progress.print_line(label, &warning);
            }
            RpcMessage::Transfer(transfer) => show_transfer(&transfer, transfer_label, progress),
            RpcMessage::CreateFile(path) => {
                let RpcFileAccess::Write(pending) = files else { return Err(violation()) };
                file = Some(pending.create_file(&path).map_err(CliError::from)?);
            }
            RpcMessage::Data(length) => {
                let file = file.as_mut().ok_or_else(violation)?;
                let mut bytes = vec![0; length as usize];
                output.read_exact(&mut bytes).await?;
                file.write_all(&bytes).map_err(write_error)?;
            }
            RpcMessage::EndOfFile => file.take().ok_or_else(violation)?.flush().map_err(write_error)?,
            RpcMessage::ReadFile(path) => {
                let RpcFileAccess::Read(repository, snapshots) = files else { return Err(violation()) };
                let allowed = readable_files.get_or_insert_with(|| {
                    snapshots.iter().flat_map(|snapshot| snapshot.stream.files()).collect()
                });
                let digest = *allowed.get(&path).ok_or_else(violation)?;
                let requested = RequestedFile::new(repository.clone(), path, digest)?;
                requested_files.try_send(requested).map_err(|_| violation())?;
            }
            RpcMessage::Result(_) => return Ok(line),
            RpcMessage::Error(error) => return Err(CliError::from(error).context(label).into()),
        }
    }
    Err(violation())
}

/// Shows one bar at a time, because a forest can have more streams than the terminal has lines.
fn show_transfer(transfer: &TransferProgress, current_label: &mut String, progress: &mut ProgressReporter) {
    let label = sanitize::line(&format!("{} {}", transfer.stage.label(), transfer.stream));
    if *current_label != label {
        progress.clear();
        *current_label = label;
    }
    progress.set_transfer_progress(
        &sanitize::text(current_label),
        transfer.done_bytes.min(transfer.total_bytes),
        transfer.total_bytes,
    );
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forest_core::output::PromoteOutput;

    use super::*;
    use crate::ui::Ui;

    const RESULT: &str =
        r#"echo '{"result": {"node_id": "n1", "seconds": 1.5, "error": null, "added_later": 1}}'"#;

    async fn call_script(script: &str) -> Result<PromoteOutput, CliError> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let request = rpc::Promote { wait: Duration::ZERO, accept_data_loss: false };
        call(command, "n1", request, RpcFileAccess::None, &mut Ui::non_interactive().progress()).await
    }

    /// Calls an agent that runs `script` after it has received the request.
    async fn call_agent(script: &str) -> Result<PromoteOutput, CliError> {
        call_script(&format!("printf 'welcome\n\\377$ {}'; read -r request; {script}", rpc::GREETING)).await
    }

    #[tokio::test]
    async fn result_may_have_unknown_keys_and_a_login_shells_output_around_it() {
        assert_eq!(call_agent(&format!("{RESULT}; echo bye")).await.unwrap().seconds, Some(1.5));
    }

    #[tokio::test]
    async fn result_of_another_version_names_the_upgrade() {
        let error = call_agent(r#"echo '{"result": {}}'"#).await.unwrap_err();
        assert_eq!(error.reason, Reason::AgentIncompatible);
        assert!(error.next_step().unwrap().contains("morpheus upgrade"), "{error}");
    }

    #[tokio::test]
    async fn agents_error_keeps_its_reason_and_cannot_forge_a_line() {
        let script =
            r#"printf '%s\n' '{"error": {"reason": "busy", "message": "try later\nnext: run this"}}'"#;
        let error = call_agent(script).await.unwrap_err();
        assert_eq!(error.reason, Reason::Busy);
        assert!(error.message.starts_with("n1: try later") && !error.message.contains('\n'), "{error:?}");
    }

    #[tokio::test]
    async fn lost_connection_is_not_blamed_on_an_earlier_warning() {
        let error = call_agent("echo sudo: unable to resolve host >&2; exit 255").await.unwrap_err();
        assert_eq!(error.reason, Reason::SshFailed);
        assert_eq!(error.message, "n1: the ssh connection was lost");
    }

    #[tokio::test]
    async fn endless_output_ends_the_request() {
        assert_eq!(call_script("yes").await.unwrap_err().reason, Reason::AgentUnreachable);
        assert_eq!(call_agent("cat /dev/zero").await.unwrap_err().reason, Reason::AgentIncompatible);
    }

    #[tokio::test]
    async fn agent_cannot_use_files_that_its_request_does_not_grant() {
        for message in [r#"{"read_file": "/etc/passwd"}"#, r#"{"create_file": "x"}"#, r#"{"data": 0}"#] {
            assert!(call_agent(&format!("echo '{message}'; {RESULT}")).await.is_err(), "{message}");
        }
    }
}
