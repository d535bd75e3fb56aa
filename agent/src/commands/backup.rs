//! `forest-agent backup`: takes a backup on this node, and serves the requests of `morpheus backup`.

use std::io;
use std::process::ExitCode;

use forest_core::backup::{
    BackupDirectory, BackupError, BackupId, BackupManifest, BackupRecipient, BackupRepository, FileDigest,
    PendingBackup,
};
use forest_core::output::{NodeBackupOutput, ReportedError};
use forest_core::reason::Reason;
use forest_core::rpc::{BackUpToCaller, BackUpToShare, PlanRestore, Restore, RpcMessage, VerifySnapshots};
use forest_core::signed_document::TrustedDocument;
use forest_core::size::format_bytes;
use forest_core::streams::restore::{
    RestorePlan, RestoreReport, SnapshotVerification, StreamRestoreAction, TransferProgress,
};
use forest_jetstream::snapshot::restore::finish_restore;
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, connect};
use crate::backup::caller::RpcCaller;
use crate::backup::create::{BackupDestination, BackupRequest, ShareBackupMode};
use crate::backup::data;
use crate::backup::open_share_repository;
use crate::backup::source::EncryptedSnapshots;
use crate::cli::{CommonArgs, CreateBackupArgs};
use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::{node_key, steps};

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
    let key = &node_key::load(settings)?;
    let request = BackupRequest {
        settings,
        document: &document,
        key,
        logins: steps::account_logins(settings),
        streams: &args.stream,
        progress: &|_| {},
    };
    let manifest = run_cancellable(&cancel, request.write_to_share(mode))?;
    let backup = manifest.map(|manifest| manifest.backup);
    let error = backup.as_ref().and_then(|backup| Some(to_reported(&backup.incompleteness()?.into())));
    let output = NodeBackupOutput { backup, error };
    if common.json {
        print_json(&output);
    } else if let Some(backup) = &output.backup {
        print(&format!("created backup {} ({})", backup.id, format_bytes(backup.stored_bytes)));
        if let Some(warning) = backup.damage_warning() {
            print(&warning);
        }
        for stream in &backup.skipped {
            print(&format!("not in the backup: {stream}"));
        }
    }
    let Some(error) = output.error else { return Ok(ExitCode::SUCCESS) };
    print_diagnostic(&error.message);
    Ok(ExitCode::FAILURE)
}

pub(super) fn to_share(
    settings: &AgentSettings,
    request: &BackUpToShare,
    caller: &RpcCaller,
) -> Result<BackupManifest, AgentCliCommandError> {
    let document = &require_document(settings)?;
    let key = &node_key::load(settings)?;
    let backup = BackupRequest {
        settings,
        document,
        key,
        logins: steps::account_logins(settings),
        streams: &request.streams,
        progress: &send_progress,
    };
    let manifest = run_cancellable(
        &caller.cancel,
        backup.write_to_share(ShareBackupMode::Manual { full: request.full }),
    )?;
    Ok(manifest.ok_or_else(interrupted)?)
}

pub(super) fn to_caller(
    settings: &AgentSettings,
    request: &BackUpToCaller,
    caller: &RpcCaller,
) -> Result<BackupManifest, AgentCliCommandError> {
    let document = &require_document(settings)?;
    let key = &node_key::load(settings)?;
    let recipients = BackupRecipient::all_of(document.content()).map_err(Fault::from)?;
    let recipients: Vec<_> = recipients.iter().map(ToString::to_string).collect();
    let reusable = if recipients == request.recipients { &request.reusable[..] } else { &[] };
    let backup = BackupRequest {
        settings,
        document,
        key,
        logins: steps::account_logins(settings),
        streams: &request.streams,
        progress: &send_progress,
    };
    let destination = BackupDestination {
        id: &request.id,
        reusable,
        is_intact: &|stream| !request.damaged.contains(&stream.name),
        create_file: &RpcCaller::create_file,
        is_scheduled: false,
    };
    run_cancellable(&caller.cancel, backup.write_files(destination))
}

pub(super) fn plan_restore(
    settings: &AgentSettings,
    request: &PlanRestore,
    caller: &RpcCaller,
) -> Result<RestorePlan, AgentCliCommandError> {
    let PlanRestore { snapshots, on_share_of, overwrite, resume } = request;
    run_cancellable(&caller.cancel, async {
        let repository =
            on_share_of.as_ref().map(|forest| open_share_repository(settings, forest)).transpose()?;
        let source = EncryptedSnapshots {
            snapshots,
            open_file: &|path, digest| open_file(repository.as_ref(), caller, path, digest),
        };
        let records = source.read_records()?;
        let nats = connect(settings, Reason::RestoreRefused).await?;
        Ok(data::prepare_restore(settings, &nats, &records, *overwrite, *resume).await?.plan().clone())
    })
}

/// Restores the snapshots. If it is cancelled, it still removes the unfinished stream.
pub(super) fn restore(
    settings: &AgentSettings,
    request: &Restore,
    caller: &RpcCaller,
) -> Result<RestoreReport, AgentCliCommandError> {
    let PlanRestore { snapshots, on_share_of, overwrite, resume } = &request.planned;
    let cancel = &caller.cancel;
    let restore = async {
        let repository =
            on_share_of.as_ref().map(|forest| open_share_repository(settings, forest)).transpose()?;
        let source = EncryptedSnapshots {
            snapshots,
            open_file: &|path, digest| open_file(repository.as_ref(), caller, path, digest),
        };
        let records = source.read_records()?;
        let nats = until_cancelled(cancel, connect(settings, Reason::RestoreRefused)).await?;
        let restore =
            until_cancelled(cancel, data::prepare_restore(settings, &nats, &records, *overwrite, *resume))
                .await?;
        let mut replaced =
            restore.plan().streams.iter().filter(|stream| stream.action == StreamRestoreAction::Replace);
        if let Some(stream) = replaced.find(|stream| !request.confirmed_replacements.contains(&stream.name)) {
            let message = format!("stream {} was created after the restore was planned", stream.name);
            return Err(Fault::new(Reason::RestoreRefused, message));
        }
        // Retention must not delete a snapshot after the stream that it replaces is gone. A share that is too full
        // for the marker takes no backup either, so the restore proceeds without it.
        let label = format!("a restore by {}", settings.node);
        // A scheduled backup of the half-restored forest would count as good, so the schedule pauses too.
        let is_own_repository = repository.as_ref().is_some_and(|source| *source.forest() == settings.forest);
        let scheduled_repository = (!is_own_repository && has_backup_schedule(settings))
            .then(|| open_share_repository(settings, &settings.forest))
            .and_then(Result::ok);
        let _markers: Vec<_> = repository
            .iter()
            .chain(&scheduled_repository)
            .map(|repository| PendingBackup::hold(repository, BackupId::at(Timestamp::now()), &label))
            .collect();
        let mut report = restore.run(&source, &send_progress, cancel).await?;
        finish_restore(&nats, &mut report).await;
        Ok(report)
    };
    Ok(block_on_with_signals(cancel, restore)?)
}

/// Opens a file of the repository on the share, or of the caller's if there is none. The caller checks its own digests.
fn open_file(
    repository: Option<&BackupRepository<BackupDirectory>>,
    caller: &RpcCaller,
    path: &str,
    digest: FileDigest,
) -> Result<Box<dyn io::Read + Send>, BackupError> {
    repository.map_or_else(|| caller.open_file(path), |repository| repository.open_checked(path, digest))
}

fn send_progress(progress: &TransferProgress) {
    RpcCaller::notify(&RpcMessage::Transfer(progress.clone()));
}

/// Verifies every snapshot. A damaged record is the result for its stream, and does not hide the state of the others.
pub(super) fn verify_snapshots(
    request: &VerifySnapshots,
    caller: &RpcCaller,
) -> Result<Vec<SnapshotVerification>, AgentCliCommandError> {
    let VerifySnapshots { snapshots, server_binary, scratch_dir } = request;
    let source = &EncryptedSnapshots { snapshots, open_file: &|path, _| caller.open_file(path) };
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
            Err(fault) => return Err(fault.into()),
        }
    }
    let verify = data::verify_snapshots(server_binary, scratch_dir, &records, source, &send_progress);
    results.extend(run_cancellable(&caller.cancel, verify)?);
    Ok(results)
}

fn has_backup_schedule(settings: &AgentSettings) -> bool {
    require_document(settings).is_ok_and(|document| document.content().spec.backup_schedule().is_some())
}

/// Returns the signed document, which decides who can read the backup. An open forest has no key that is secret.
fn require_document(settings: &AgentSettings) -> Result<TrustedDocument, Fault> {
    steps::accepted_document(settings).filter(|document| document.content().open_key.is_none()).ok_or_else(
        || {
            Fault::new(
                Reason::BackupKey,
                "this node knows no operator, so it has no key to encrypt a backup to",
            )
            .with_remedy("run with sudo, or pin an operator key as docs/operators.md describes")
        },
    )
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

/// Like [`block_on_with_signals`], for a future that needs no cleanup and is simply dropped when it is cancelled.
fn run_cancellable<T>(
    cancel: &CancellationToken,
    future: impl Future<Output = Result<T, Fault>>,
) -> Result<T, AgentCliCommandError> {
    Ok(block_on_with_signals(cancel, until_cancelled(cancel, future))?)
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
