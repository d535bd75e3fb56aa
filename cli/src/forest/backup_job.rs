//! Runs `forest-agent backup job`, locally or over ssh, with the protocol in [`forest_core::backup::job`].
//!
//! The node may be compromised. It can therefore write only the files of the backup that it was asked for, and read only
//! those of the snapshots that it was asked to restore.

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::process::{ChildStdin, ChildStdout, Stdio};

use forest_core::backup::job::{
    self, BackupJob, BackupJobEvent, BackupJobResult, FileFrameWriter, JobFrame, UnlockedSnapshot,
};
use forest_core::backup::{BackupError, BackupRepository, PendingBackup, ReserveKeepingFile};
use forest_core::health::HealthStatus;
use forest_core::id::NodeId;
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::streams::restore::TransferProgress;
use tokio::process::Command;

use super::discovery::ForestWithNodeAddresses;
use super::provider::NodeAccess;
use crate::error::CliError;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Maximum number of bytes that are read of the standard error, and of what precedes the greeting.
const MAX_TEXT_BYTES: u64 = 1 << 20;

/// The files of this machine that a job may use.
#[derive(Clone, Copy)]
pub(crate) enum JobFileAccess<'a> {
    None,
    Write(&'a PendingBackup<'a>),
    Read(&'a BackupRepository, &'a [UnlockedSnapshot]),
}

impl<P: NodeAccess> ForestWithNodeAddresses<'_, P> {
    /// Returns the responding node that is best able to work with the forest's streams.
    ///
    /// # Errors
    /// Fails if no node responds. `purpose` is what cannot be done then, such as `verify the streams`.
    pub(crate) async fn select_working_node(&self, purpose: &str) -> Result<NodeId, CliError> {
        let probes = self.provider.http().probe_all(&self.nodes.targets).await;
        let responding = probes.iter().filter_map(|probe| Some((probe, &probe.health.as_ref().ok()?.report)));
        let best = responding.min_by_key(|(_, report)| {
            (report.status == HealthStatus::Fail, report.leader.is_none(), report.status)
        });
        best.map(|(probe, _)| probe.target.node.clone()).ok_or_else(|| {
            let name = &self.record.id;
            let message =
                format!("cannot {purpose}, because no node of {name} responds; run `morpheus doctor {name}`");
            CliError::new(Reason::AgentUnreachable, message)
        })
    }

    /// Runs a job on `node`.
    ///
    /// # Errors
    /// Fails like [`run_job`], and if the node has no machine.
    pub(crate) async fn run_backup_job(
        &self,
        node: &NodeId,
        job: &BackupJob,
        files: JobFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<BackupJobResult, CliError> {
        run_job(self.agent_command(node, &job::AGENT_ARGS).await?, node.as_str(), job, files, progress)
    }
}

/// Runs `job` with `command`, which messages call `agent`, and blocks until the agent has exited.
///
/// # Errors
/// Returns the job's own error or that of a local file, or `backup_interrupted` if the agent exits without a result.
pub(crate) fn run_job(
    command: Command,
    agent: &str,
    job: &BackupJob,
    files: JobFileAccess<'_>,
    progress: &mut ProgressReporter,
) -> Result<BackupJobResult, CliError> {
    let start_error = |err: io::Error| {
        CliError::new(Reason::AgentStart, format!("failed to run forest-agent for {agent}: {err}"))
    };
    let mut command = command.into_std();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(start_error)?;
    let (Some(input), Some(output), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(start_error(io::ErrorKind::BrokenPipe.into()));
    };
    let diagnostics = std::thread::Builder::new().spawn(|| read_text(stderr)).map_err(start_error)?;
    // The connection is closed at the end of this statement, which makes an agent that is still at work clean up and exit.
    let result =
        JobConnection { agent, input, output: BufReader::new(output), files }.exchange(job, progress);
    progress.clear();
    let status = child.wait().map_err(start_error)?;
    result.map_err(|failure| match failure {
        JobFailure::Reported(error) => error,
        JobFailure::Connection(err) => {
            tracing::debug!(%err, "the connection to the backup job failed");
            let diagnostics = diagnostics.join().unwrap_or_default();
            let cause = if diagnostics.is_empty() { status.to_string() } else { diagnostics };
            BackupError::new(
                Reason::BackupInterrupted,
                format!("{agent}: forest-agent exited without a result ({cause})"),
            )
            .into()
        }
    })
}

/// Returns the error for a result that does not belong to the job.
pub(crate) fn unexpected_result_error() -> CliError {
    CliError::new(
        Reason::AgentUnreachable,
        "forest-agent returned the result of another job; check its version",
    )
}

fn read_text(input: impl Read) -> String {
    let mut bytes = Vec::new();
    // The part that could be read is still useful.
    let _ = input.take(MAX_TEXT_BYTES).read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

#[derive(Debug, thiserror::Error)]
enum JobFailure {
    #[error(transparent)]
    Reported(#[from] CliError),
    /// The agent has exited, or has violated the protocol.
    #[error(transparent)]
    Connection(#[from] io::Error),
}

struct JobConnection<'a> {
    agent: &'a str,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    files: JobFileAccess<'a>,
}

impl JobConnection<'_> {
    fn exchange(
        mut self,
        job: &BackupJob,
        progress: &mut ProgressReporter,
    ) -> Result<BackupJobResult, JobFailure> {
        self.skip_to_greeting()?;
        job::write_message(&self.input, job)?;
        let Self { agent, input, output, files } = self;
        std::thread::scope(|scope| {
            // Files are sent from another thread, because the agent reports progress while it reads them.
            let (requests, requested_paths) = std::sync::mpsc::channel::<String>();
            let send_files =
                move || requested_paths.iter().try_for_each(|path| send_file(files, &path, &input));
            std::thread::Builder::new().spawn_scoped(scope, send_files)?;
            // If the thread has exited, it has closed the agent's input, which ends the job.
            receive_events(agent, output, files, progress, |path| drop(requests.send(path)))
        })
    }

    fn skip_to_greeting(&mut self) -> io::Result<()> {
        let mut text = self.output.by_ref().take(MAX_TEXT_BYTES);
        let mut line = Vec::new();
        while line != job::GREETING.as_bytes() {
            line.clear();
            if text.read_until(b'\n', &mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}

fn receive_events(
    agent: &str,
    mut output: impl Read,
    files: JobFileAccess<'_>,
    progress: &mut ProgressReporter,
    request_file: impl Fn(String),
) -> Result<BackupJobResult, JobFailure> {
    let violation = || io::Error::from(io::ErrorKind::InvalidData);
    let write_error = |err: io::Error| CliError::from(BackupError::io("write", "the backup", &err));
    let mut file: Option<ReserveKeepingFile> = None;
    let mut current_label = String::new();
    loop {
        match job::read_frame(&mut output)? {
            JobFrame::Data(bytes) => {
                file.as_mut().ok_or_else(violation)?.write_all(&bytes).map_err(write_error)?;
            }
            JobFrame::EndOfFile => file.take().ok_or_else(violation)?.flush().map_err(write_error)?,
            JobFrame::Message(BackupJobEvent::CreateFile(path)) => {
                let JobFileAccess::Write(pending) = files else { return Err(violation().into()) };
                file = Some(pending.create_file(&path).map_err(CliError::from)?);
            }
            JobFrame::Message(BackupJobEvent::ReadFile(path)) => request_file(path),
            JobFrame::Message(BackupJobEvent::Progress(transfer)) => {
                show_progress(&transfer, &mut current_label, progress);
            }
            JobFrame::Message(BackupJobEvent::Finished(Ok(result))) => return Ok(result),
            JobFrame::Message(BackupJobEvent::Finished(Err(error))) => {
                let reason = error.reason.known().unwrap_or(Reason::AgentUnreachable);
                return Err(
                    CliError::new(reason, format!("{agent}: {}", sanitize::line(&error.message))).into()
                );
            }
        }
    }
}

/// Shows one bar at a time, because a forest can have more streams than the terminal has lines.
fn show_progress(transfer: &TransferProgress, current_label: &mut String, progress: &mut ProgressReporter) {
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

fn send_file(files: JobFileAccess<'_>, path: &str, input: &ChildStdin) -> io::Result<()> {
    let JobFileAccess::Read(repository, snapshots) = files else {
        return Err(io::ErrorKind::PermissionDenied.into());
    };
    let mut allowed = snapshots.iter().flat_map(|snapshot| snapshot.stream.files());
    let (_, digest) = allowed.find(|(allowed, _)| allowed == path).ok_or(io::ErrorKind::PermissionDenied)?;
    let mut frames = FileFrameWriter(input);
    match repository.copy_checked(path, digest, &mut frames) {
        Ok(()) => frames.flush(),
        Err(err) => {
            job::write_message(input, &ReportedError { reason: err.reason.into(), message: err.message })
        }
    }
}
