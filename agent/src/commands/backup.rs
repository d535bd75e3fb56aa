//! `forest-agent backup`: takes a backup on this node, and serves the requests of `morpheus backup`.

use std::process::ExitCode;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_core::backup::{
    BackupManifest, PendingBackup, StoragePermissions, WritableRepository, map_concurrently,
};
use forest_core::backup_location::BackupId;
use forest_core::output::NodeBackupOutput;
use forest_core::rpc::{
    BackUp, BackUpToCaller, CheckBucket, PlanRestore, Restore, RpcMessage, SnapshotLocation, VerifySnapshots,
};
use forest_core::signed_document::TrustedDocument;
use forest_core::streams::format_name_list;
use forest_core::streams::restore::{RestorePlan, RestoreReport, SnapshotVerification, TransferProgress};
use forest_jetstream::snapshot::restore::finish_restore;
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::output::{print, print_diagnostic, print_json};
use super::{CommandResult, cancel_when_input_ends, connect};
use crate::cli::{CommonArgs, CreateBackupArgs};
use crate::commands::rpc::caller::RpcCaller;
use crate::config::AgentSettings;
use crate::data::backup::create::{BackupDestination, BackupMode, BackupRequest};
use crate::data::backup::source::{EncryptedSnapshots, FileOpener};
use crate::data::backup::{
    interrupted_fault, open_bucket_repository, open_share_repository, open_target, server_access,
};
use crate::data::schedule::record_manual_backup;
use crate::host::node_key;
use crate::share;

/// Runs `forest-agent backup create`.
pub(super) fn create(
    settings: &AgentSettings,
    common: &CommonArgs,
    args: &CreateBackupArgs,
) -> CommandResult {
    let cancel = CancellationToken::new();
    let mode = if args.scheduled {
        cancel_when_input_ends(cancel.clone())?;
        BackupMode::Scheduled
    } else {
        BackupMode::Manual { full: args.full }
    };

    let document = require_document(settings)?;
    let request =
        BackupRequest { progress: &|_| {}, ..backup_request(settings, &document, &args.stream, &cancel)? };
    let manifest = run_cancellable(&cancel, request.write_to_target(&mode))?;
    let backup = manifest.map(|manifest| manifest.backup);
    if let Some(backup) = backup.as_ref().filter(|backup| !backup.scheduled) {
        record_manual_backup(settings, backup);
    }

    let error = backup.as_ref().and_then(|backup| Some(backup.incompleteness()?.to_reported()));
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
    print_diagnostic(&error.render());
    Ok(ExitCode::FAILURE)
}

/// Returns the inputs of a backup that reports its progress to the rpc caller.
fn backup_request<'a>(
    settings: &'a AgentSettings,
    document: &'a TrustedDocument,
    streams: &'a [String],
    cancel: &'a CancellationToken,
) -> Result<BackupRequest<'a>, Fault> {
    Ok(BackupRequest {
        settings,
        document,
        reread_document: share::accepted_document,
        key: node_key::load(settings)?,
        logins: share::account_logins(settings),
        streams,
        progress: &send_progress,
        cancel,
    })
}

/// Tests a bucket in the way that a backup would use it.
pub(super) fn check_bucket(
    settings: &AgentSettings,
    request: &CheckBucket,
) -> CommandResult<Option<StoragePermissions>> {
    let repository = open_bucket_repository(&request.bucket, &settings.forest)?;
    Ok(if request.is_read_only { repository.ids().map(|_| None)? } else { Some(repository.probe()?) })
}

pub(super) fn to_target(
    settings: &AgentSettings,
    request: &BackUp,
    caller: &RpcCaller,
) -> CommandResult<BackupManifest> {
    let document = &require_document(settings)?;
    let backup = backup_request(settings, document, &request.streams, &caller.cancel)?;
    let mode = if request.ends_restore {
        BackupMode::AfterRestore
    } else {
        BackupMode::Manual { full: request.full }
    };
    let manifest =
        run_cancellable(&caller.cancel, backup.write_to_target(&mode))?.ok_or_else(interrupted_fault)?;
    record_manual_backup(settings, &manifest.backup);
    Ok(manifest)
}

pub(super) fn to_caller(
    settings: &AgentSettings,
    request: &BackUpToCaller,
    caller: &RpcCaller,
) -> CommandResult<BackupManifest> {
    let document = &require_document(settings)?;
    let backup = backup_request(settings, document, &request.streams, &caller.cancel)?;
    let recipients = document.content().backup_recipients()?;
    let recipients: Vec<_> = recipients.iter().map(ToString::to_string).collect();
    let reusable = if recipients == request.recipients { &request.reusable[..] } else { &[] };
    let destination = BackupDestination {
        id: &request.id,
        reusable,
        damaged: &request.damaged,
        create_file: &RpcCaller::create_file,
        mode: &BackupMode::Manual { full: reusable.is_empty() },
    };
    run_cancellable(&caller.cancel, backup.write_files(destination))
}

pub(super) fn plan_restore(
    settings: &AgentSettings,
    request: &PlanRestore,
    caller: &RpcCaller,
) -> CommandResult<RestorePlan> {
    let PlanRestore { snapshots, location, .. } = request;
    run_cancellable(&caller.cancel, async {
        let repository = open_location(settings, location)?;
        let open_file = file_opener(repository.as_ref(), caller);
        let records = EncryptedSnapshots::new(snapshots, open_file).read_records()?;
        let nats = connect(settings, Reason::RestoreRefused).await?;
        Ok(server_access::prepare_restore(settings, &nats, &records, request).await?.plan().clone())
    })
}

/// Restores the snapshots. If it is cancelled, it still removes the unfinished streams.
pub(super) fn restore(
    settings: &AgentSettings,
    request: &Restore,
    caller: &RpcCaller,
) -> CommandResult<RestoreReport> {
    let PlanRestore { snapshots, location, .. } = &request.planned;
    let cancel = &caller.cancel;
    let restore = async {
        let document = &require_document(settings)?;
        let repository = open_location(settings, location)?;
        let open_file = file_opener(repository.as_ref(), caller);
        let source = &EncryptedSnapshots::new(snapshots, open_file);

        let nats = until_cancelled(cancel, connect(settings, Reason::RestoreRefused)).await?;
        let restore = {
            let records = source.read_records()?;
            until_cancelled(
                cancel,
                server_access::prepare_restore(settings, &nats, &records, &request.planned),
            )
            .await?
        };
        let replaced = restore.replaced_streams();
        if let Some(name) = replaced.iter().find(|name| !request.confirmed_replacements.contains(name)) {
            let message = format!("stream {name} was created after the restore was planned");
            return Err(Fault::new(Reason::RestoreRefused, message));
        }

        // The signed document protects the backup from this forest's retention, but another forest does not read it.
        let _source_marker = repository
            .as_ref()
            .filter(|source| *source.forest() != settings.forest)
            .map(|source| hold(source, settings));
        until_cancelled(cancel, restore.check(source, &send_progress)).await?;

        let mut safety_backup = None;
        if request.takes_safety_backup && !replaced.is_empty() {
            let backup = take_safety_backup(settings, document, &replaced, &request.backup, cancel);
            safety_backup = Some(until_cancelled(cancel, backup).await?);
        }

        // A scheduled backup of the half-restored forest would be of no use.
        let target = document
            .content()
            .spec
            .backup_schedule()
            .and_then(|_| open_target(settings, document.content()).ok());
        let _target_marker = target.as_ref().map(|target| hold(target, settings));
        let mut report = restore.run(source, &send_progress, cancel).await?;
        finish_restore(&nats, &mut report).await;
        Ok(RestoreReport { safety_backup, ..report })
    };
    Ok(block_on_with_signals(cancel, restore)?)
}

/// Keeps backups and retention out of `repository` until the result is dropped. A restore proceeds without the marker,
/// because it must also work from a repository that is full or read-only.
fn hold<'a>(repository: &'a WritableRepository, settings: &AgentSettings) -> Option<PendingBackup<'a>> {
    PendingBackup::hold(
        repository,
        BackupId::at(Timestamp::now()),
        &format!("a restore by {}", settings.node),
    )
    .inspect_err(
        |fault| tracing::warn!(%fault, "failed to keep retention away from the backup during its restore"),
    )
    .ok()
}

/// Backs up the `streams` that the restore of `restored` is about to delete, and tells the caller the id at once.
///
/// # Errors
/// Fails with `safety_backup_failed` unless the backup has all of the streams and their consumers.
async fn take_safety_backup(
    settings: &AgentSettings,
    document: &TrustedDocument,
    streams: &[String],
    restored: &BackupId,
    cancel: &CancellationToken,
) -> Result<BackupId, Fault> {
    let failure = |cause: String| {
        let message =
            format!("no stream was replaced, because the live streams could not be backed up first: {cause}");
        Fault::new(Reason::SafetyBackupFailed, message)
    };

    let request = backup_request(settings, document, streams, cancel)?;
    let backup = match request.write_to_target(&BackupMode::BeforeRestore(restored.clone())).await {
        Err(fault) if !cancel.is_cancelled() => return Err(failure(fault.message)),
        result => result?.ok_or_else(interrupted_fault)?.backup,
    };

    let omitted: Vec<_> = backup.failed.iter().chain(&backup.skipped).map(ToString::to_string).collect();
    if !omitted.is_empty() {
        return Err(failure(format_name_list(&omitted)));
    }

    RpcCaller::notify(&RpcMessage::Warning(format!(
        "the streams that are replaced are in backup {}",
        backup.id
    )));
    Ok(backup.id)
}

/// Opens the repository at `location`, or returns `None` if the caller sends the files.
fn open_location(
    settings: &AgentSettings,
    location: &SnapshotLocation,
) -> Result<Option<WritableRepository>, Fault> {
    match location {
        SnapshotLocation::Caller => Ok(None),
        SnapshotLocation::Share(forest) => open_share_repository(settings, forest).map(Some),
        SnapshotLocation::Bucket(forest) => {
            let bucket = require_document(settings)?.content().backup_bucket()?;
            let bucket = bucket
                .ok_or_else(|| Fault::new(Reason::BackupStorage, "this node knows no backup.to yet"))?;
            open_bucket_repository(&bucket, forest).map(Some)
        }
    }
}

/// Opens the files of `repository`, or of the caller's if there is none. The caller checks its own digests.
fn file_opener(repository: Option<&WritableRepository>, caller: &RpcCaller) -> FileOpener {
    let caller = caller.clone();
    match repository.cloned() {
        Some(repository) => Arc::new(move |path: &str, digest| repository.open_checked(path, digest)),
        None => Arc::new(move |path: &str, _| caller.open_file(path)),
    }
}

fn send_progress(progress: &TransferProgress) {
    RpcCaller::notify(&RpcMessage::Transfer(progress.clone()));
}

/// Verifies every snapshot. A damaged record is the result for its stream, and does not hide the state of the others.
pub(super) fn verify_snapshots(
    request: &VerifySnapshots,
    caller: &RpcCaller,
) -> CommandResult<Vec<SnapshotVerification>> {
    let VerifySnapshots { snapshots, server_binary, scratch_dir } = request;
    let open_file = file_opener(None, caller);
    let source = &EncryptedSnapshots::new(snapshots, open_file);

    let readings = map_concurrently(snapshots, |snapshot| match source.read_record(snapshot) {
        Err(fault) if fault.reason != Reason::BackupCorrupt => Err(fault),
        reading => Ok(reading),
    })?;

    let mut records = Vec::new();
    let mut results = Vec::new();
    for (snapshot, reading) in snapshots.iter().zip(readings) {
        match reading {
            Ok(record) => records.push(record),
            Err(fault) => results.push(SnapshotVerification {
                name: snapshot.stream.name.clone(),
                messages: 0,
                consumers: 0,
                problem: Some(fault.message),
            }),
        }
    }

    let verify =
        server_access::verify_snapshots(server_binary, scratch_dir, &records, source, &send_progress);
    results.extend(run_cancellable(&caller.cancel, verify)?);
    Ok(results)
}

/// Returns the signed document, which decides who can read the backup. An open forest has no key that is secret.
fn require_document(settings: &AgentSettings) -> Result<TrustedDocument, Fault> {
    let refusal = |remedy| {
        Fault::new(Reason::BackupKey, "this node knows no operator, so it has no key to encrypt a backup to")
            .with_remedy(remedy)
    };
    match share::accepted_document(settings) {
        Some(document) if document.content().open_key.is_none() => Ok(document),
        Some(_) => Err(refusal("a hand-made forest has no backups, so plant one from `machines:` in a spec")),
        None => Err(refusal("run with sudo, after the node has joined its forest")),
    }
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
) -> CommandResult<T> {
    Ok(block_on_with_signals(cancel, until_cancelled(cancel, future))?)
}

async fn until_cancelled<T>(
    cancel: &CancellationToken,
    future: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    cancel.run_until_cancelled(future).await.ok_or_else(interrupted_fault)?
}
