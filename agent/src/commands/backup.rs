//! `forest-agent backup`: takes a backup on this node, and runs the jobs of `morpheus backup`.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use forest_core::backup::job::{BackupJob, BackupJobEvent, BackupJobResult, NodeBackupOutput};
use forest_core::backup::{BackupId, BackupRecipient, PendingBackup};
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::signed_document::TrustedDocument;
use forest_core::size::format_bytes;
use forest_core::streams::restore::{SnapshotVerification, StreamRestoreAction, TransferProgress};
use forest_jetstream::snapshot::ProgressCallback;
use forest_jetstream::snapshot::restore::finish_restore;
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult};
use crate::backup::caller::JobCaller;
use crate::backup::create::{BackupRequest, ShareBackupMode};
use crate::backup::data;
use crate::backup::open_share_repository;
use crate::backup::source::EncryptedSnapshots;
use crate::cli::{CommonArgs, CreateBackupArgs};
use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::state_file::format;
use crate::steps;

/// Runs `forest-agent backup create`.
pub(super) fn create(
    settings: &AgentSettings,
    common: &CommonArgs,
    args: &CreateBackupArgs,
) -> CommandResult {
    let cancel = CancellationToken::new();
    let mode = if args.scheduled {
        cancel_when_input_ends(cancel.clone())
            .map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))?;
        ShareBackupMode::Scheduled
    } else {
        ShareBackupMode::Manual { full: args.full }
    };
    let document = require_document(settings)?;
    let request = BackupRequest { settings, document: &document, streams: &args.stream, progress: &|_| {} };
    let manifest = block_on_with_signals(&cancel, until_cancelled(&cancel, request.write_to_share(mode)))?;
    let backup = manifest.map(|manifest| manifest.backup);
    let error = backup.as_ref().and_then(|backup| Some(to_reported(&backup.incompleteness()?.into())));
    let output = NodeBackupOutput { backup, error };
    if common.json {
        print_json(&output);
    } else if let Some(backup) = &output.backup {
        print(&format!("created backup {} ({})", backup.id, format_bytes(backup.stored_bytes)));
        for stream in &backup.skipped {
            print(&format!("not in the backup: {stream}"));
        }
    }
    let Some(error) = output.error else { return Ok(ExitCode::SUCCESS) };
    print_diagnostic(&error.message);
    Ok(ExitCode::FAILURE)
}

/// Runs `forest-agent backup job`. The job's own failure is reported to the caller, and not in the exit code.
#[inline(never)] // Its large future must not become part of a stack frame of the daemon.
pub(super) fn serve_job(common: &CommonArgs) -> CommandResult {
    let connection_fault = |err: io::Error| {
        Fault::new(Reason::BackupInterrupted, format!("lost the connection to morpheus: {err}"))
    };
    let cancel = CancellationToken::new();
    let (caller, job) = JobCaller::accept(cancel.clone()).map_err(connection_fault)?;
    let result = block_on_with_signals(&cancel, run_job(job, &caller, &common.config, &cancel));
    caller
        .send(&BackupJobEvent::Finished(result.map_err(|fault| to_reported(&fault))))
        .map_err(connection_fault)?;
    Ok(ExitCode::SUCCESS)
}

async fn run_job(
    job: BackupJob,
    caller: &JobCaller,
    config: &Path,
    cancel: &CancellationToken,
) -> Result<BackupJobResult, Fault> {
    let progress = &|progress: &TransferProgress| {
        // If the caller is gone, the end of the input cancels the job.
        let _ = caller.send(&BackupJobEvent::Progress(progress.clone()));
    };
    match job {
        BackupJob::CreateOnShare { streams, full } => {
            let settings = &load_settings(config)?;
            let request = BackupRequest {
                settings,
                document: &require_document(settings)?,
                streams: &streams,
                progress,
            };
            let manifest =
                until_cancelled(cancel, request.write_to_share(ShareBackupMode::Manual { full })).await?;
            Ok(BackupJobResult::Created(Box::new(manifest.ok_or_else(interrupted)?)))
        }
        BackupJob::CreateForCaller { streams, id, mut reusable, recipients } => {
            let settings = &load_settings(config)?;
            let document = &require_document(settings)?;
            if BackupRecipient::all_of(document.content())?.iter().map(ToString::to_string).ne(recipients) {
                reusable.clear();
            }
            let request = BackupRequest { settings, document, streams: &streams, progress };
            let manifest = until_cancelled(
                cancel,
                request.write_files(&id, &reusable, &|path| caller.create_file(path)),
            )
            .await?;
            Ok(BackupJobResult::Created(Box::new(manifest)))
        }
        BackupJob::Restore { snapshots, on_share_of, overwrite, resume, confirmed_replacements } => {
            let settings = &load_settings(config)?;
            let repository =
                on_share_of.map(|forest| open_share_repository(settings, &forest)).transpose()?;
            let open_file = &|path: &str| match &repository {
                Some(repository) => repository.open(path),
                None => caller.open_file(path),
            };
            let source = EncryptedSnapshots { snapshots: &snapshots, open_file };
            let records = snapshots
                .iter()
                .map(|snapshot| source.read_record(snapshot))
                .collect::<Result<Vec<_>, _>>()?;
            let nats = until_cancelled(cancel, data::connect(settings, Reason::RestoreRefused)).await?;
            let restore =
                until_cancelled(cancel, data::prepare_restore(settings, &nats, &records, overwrite, resume))
                    .await?;
            let Some(confirmed) = confirmed_replacements else {
                return Ok(BackupJobResult::Planned(restore.plan().clone()));
            };
            let mut replaced =
                restore.plan().streams.iter().filter(|stream| stream.action == StreamRestoreAction::Replace);
            if let Some(stream) = replaced.find(|stream| !confirmed.contains(&stream.name)) {
                let message = format!("stream {} was created after the restore was planned", stream.name);
                return Err(Fault::new(Reason::RestoreRefused, message));
            }
            // Retention must not delete a snapshot after the stream that it replaces is gone. A share that is too full
            // for the marker takes no backup either, so the restore proceeds without it.
            let label = format!("a restore by {}", settings.node);
            // A scheduled backup of the half-restored forest would count as good, so the schedule pauses too.
            let is_own_repository =
                repository.as_ref().is_some_and(|source| *source.forest() == settings.forest);
            let scheduled_repository = (!is_own_repository && has_backup_schedule(settings))
                .then(|| open_share_repository(settings, &settings.forest))
                .and_then(Result::ok);
            let _markers: Vec<_> = repository
                .iter()
                .chain(&scheduled_repository)
                .map(|repository| PendingBackup::hold(repository, BackupId::at(Timestamp::now()), &label))
                .collect();
            let mut report = restore.run(&source, progress, cancel).await?;
            finish_restore(&nats, &mut report).await;
            Ok(BackupJobResult::Restored(report))
        }
        BackupJob::Verify { snapshots, server_binary, scratch_dir } => {
            let source =
                EncryptedSnapshots { snapshots: &snapshots, open_file: &|path| caller.open_file(path) };
            let results =
                until_cancelled(cancel, verify(&source, &server_binary, &scratch_dir, progress)).await?;
            Ok(BackupJobResult::Verified(results))
        }
    }
}

/// Verifies every snapshot. A damaged record is the result for its stream, and does not hide the state of the others.
async fn verify(
    source: &EncryptedSnapshots<'_>,
    server_binary: &Path,
    scratch_dir: &Path,
    progress: ProgressCallback<'_>,
) -> Result<Vec<SnapshotVerification>, Fault> {
    let mut records = Vec::new();
    let mut results = Vec::new();
    for snapshot in source.snapshots {
        match source.read_record(snapshot) {
            Ok(record) => records.push(record),
            Err(fault) if fault.reason == Reason::BackupCorrupt => results.push(SnapshotVerification {
                name: snapshot.stream.name.clone(),
                messages: 0,
                consumers: 0,
                problem: Some(fault.message),
            }),
            Err(fault) => return Err(fault),
        }
    }
    results.extend(data::verify_snapshots(server_binary, scratch_dir, &records, source, progress).await?);
    Ok(results)
}

fn has_backup_schedule(settings: &AgentSettings) -> bool {
    steps::authorized_document(settings)
        .is_some_and(|document| document.content().spec.backup_schedule().is_some())
}

fn load_settings(config: &Path) -> Result<AgentSettings, Fault> {
    let settings = AgentSettings::load(config).map_err(|err| Fault::new(err.reason(), err.to_string()))?;
    format::check(&settings.state_dir)?;
    Ok(settings)
}

/// Returns the signed document. It must come from a pinned key, because it decides who can read the backup.
fn require_document(settings: &AgentSettings) -> Result<TrustedDocument, Fault> {
    steps::authorized_document(settings).ok_or_else(|| {
        Fault::new(
            Reason::BackupKey,
            "this node follows no signed document, so it has no key to encrypt a backup to",
        )
        .with_remedy("run with sudo, or pin an operator key as docs/operators.md describes")
    })
}

/// Runs `future` on this thread, and triggers `cancel` at a signal. The future blocks on files, so a worker thread serves
/// the NATS connection meanwhile.
fn block_on_with_signals<T>(
    cancel: &CancellationToken,
    future: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.map_err(|err| Fault::new(Reason::NoRuntime, err.to_string()))?.block_on(async {
        for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
            let mut signals = signal(kind).map_err(|err| Fault::new(Reason::NoSignals, err.to_string()))?;
            let cancel = cancel.clone();
            tokio::spawn(async move {
                signals.recv().await;
                cancel.cancel();
            });
        }
        future.await
    })
}

fn cancel_when_input_ends(cancel: CancellationToken) -> io::Result<()> {
    let wait = move || {
        // An error ends the input too.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        cancel.cancel();
    };
    std::thread::Builder::new().name("backup-parent".to_owned()).spawn(wait).map(drop)
}

async fn until_cancelled<T>(
    cancel: &CancellationToken,
    future: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    cancel.run_until_cancelled(future).await.ok_or_else(interrupted)?
}

fn interrupted() -> Fault {
    Fault::new(Reason::BackupInterrupted, "the command was interrupted, and has changed nothing")
}

fn to_reported(fault: &Fault) -> ReportedError {
    ReportedError { reason: fault.reason.into(), message: format!("{}; {}", fault.message, fault.remedy()) }
}
