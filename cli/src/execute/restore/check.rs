//! Has a node plan a restore before anything is changed, and describes that plan.

use forest_basics::binary::EngineKind;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::backup::{BackedUpStream, DataListings, SnapshotFileKind};
use forest_core::nats::account::account_of;
use forest_core::rpc::UnlockedSnapshot;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus};
use forest_core::streams::restore::{DisplacedMessages, PlannedStreamRestore, StreamRestoreAction};
use forest_core::streams::{RIVER, format_count};

use super::advice::{advise_on_damage, restore_alternatives};
use super::{describe_contents, is_kept, open_backup, remarks, restore_request};
use crate::binaries::upgrade_check::node_server_version;
use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::backup::OpenedBackup;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::BackupRestore;
use crate::sanitize;

/// Adds each stream of `restore` to `summary`, or fails with the reasons why the forest cannot take them. The executor keeps
/// the plan, because the restore may delete only the streams that the summary has named.
pub(in crate::execute) async fn check_restore(
    executor: &mut Executor<'_>,
    restore: &BackupRestore,
    target: &ForestDocument,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    executor.inputs.takes_over_restore = executor.document.unfinished_restore().is_some();
    let backup = open_backup(executor, restore)?;
    if !restore.accept_revoked {
        // Since the backup was opened, the nodes may have supplied a document that the share withheld.
        backup.require_not_revoked_in(&executor.document)?;
    }
    require_files(&backup).map_err(|error| advise_on_damage(executor, error, restore, &backup))?;

    let author = backup.author_note().map(|note| format!("; {note}")).unwrap_or_default();
    summary.notes.push(format!("the streams come from backup {}{author}", restore.reference));
    if backup.manifest.backup.during_restore {
        summary.warnings.push("the backup is of a partly restored forest, and may lack streams".to_owned());
    }

    if executor.forest.record.status == ForestLifecycleStatus::Provisioning {
        for snapshot in &backup.snapshots {
            describe_unchecked(&snapshot.stream, summary);
        }
        return check_server_version(executor, &backup).await;
    }

    let node = executor.forest.select_working_node("restore the backup").await?;
    let (mut request, files) = restore_request(executor, restore, &backup).await;

    // The node can check these streams only when it has their accounts, which it does before it restores any.
    let is_in_new_account = |snapshot: &mut UnlockedSnapshot| {
        let account = account_of(&snapshot.stream.name);
        executor.document.spec.account(account).is_none() && target.spec.account(account).is_some()
    };
    for snapshot in request.snapshots.extract_if(.., is_in_new_account) {
        describe_unchecked(&snapshot.stream, summary);
    }

    let plan = executor.forest.call_with_files(&node, request, files, &mut executor.cx.ui.progress()).await;
    let plan = plan.map_err(|error| advise_on_damage(executor, error, restore, &backup))?;
    if !plan.blockers.is_empty() {
        let causes: Vec<_> = plan.blockers.iter().map(|blocker| sanitize::line(blocker)).collect();
        let message =
            format!("the backup cannot be restored, and no stream was changed:\n  {}", causes.join("\n  "));
        let error = CliError::new(Reason::RestoreRefused, message);
        if restore.is_resumed {
            return Err(error.with_next(restore_alternatives(executor, restore)));
        }
        return Err(error);
    }

    for UnlockedSnapshot { stream, .. } in &backup.snapshots {
        let name = &stream.name;
        if is_kept(name, executor, restore, &backup) && (name == RIVER || stream.messages > 0) {
            summary.notes.push(format!(
                "{name} is kept, so that the events which wait for NimsForest now are processed afterwards; only --stream \
                 {name} restores its copy, which has {}",
                format_count(stream.messages, "event")
            ));
        }
    }

    for stream in &plan.streams {
        describe_stream(stream, restore, &backup, summary);
    }
    let replaced = plan.streams.iter().filter(|stream| stream.action == StreamRestoreAction::Replace);
    executor.inputs.replaced_streams.extend(replaced.map(|stream| stream.name.clone()));

    let has_bucket = executor.document.spec.backup.as_ref().is_some_and(|backup| backup.to.is_some());
    if restore.takes_safety_backup
        && !executor.inputs.replaced_streams.is_empty()
        && executor.share().storage.is_built_in()
        && !has_bucket
    {
        let message = "the streams cannot be backed up first, because the forest has no bucket; nothing was \
            changed";
        let next = "take a backup into another directory with --to, and then add --no-safety-backup";
        return Err(CliError::new(Reason::BackupTargetMissing, message).with_next(next));
    }

    executor.results.tasks.restored.streams = plan.streams;
    Ok(())
}

fn describe_stream(
    stream: &PlannedStreamRestore,
    restore: &BackupRestore,
    backup: &OpenedBackup,
    summary: &mut PlanSummary,
) {
    let name = sanitize::line(&stream.name);
    let contents = describe_contents(stream, backup);
    match stream.action {
        StreamRestoreAction::Keep => {
            summary.notes.push(format!("{name} is already restored, and is kept"));
        }
        StreamRestoreAction::Create => summary.add(ChangeAction::Restore, name, contents),
        StreamRestoreAction::Replace => {
            let fate = match restore.takes_safety_backup {
                true => "backed up, and then deleted",
                false => "permanently deleted",
            };
            let displaced = describe_displaced(stream.displaced);
            let detail = format!("{contents}; its {displaced} and its consumers will be {fate}");
            summary.add(ChangeAction::Replace, name, detail);
        }
    }
    for difference in &stream.live_differences {
        summary.add(ChangeAction::Change, sanitize::line(&stream.name), sanitize::line(difference));
    }
    summary.notes.extend(remarks(stream));
}

/// Checks that the planned server can restore the snapshots, before any machine is created.
async fn check_server_version(executor: &Executor<'_>, backup: &OpenedBackup) -> Result<(), CliError> {
    let needed = backup.server_version();
    if let Some(quote) = executor.inputs.order.as_ref().map(|order| order.quote())
        && quote.binaries.engine_kind == EngineKind::NatsServer
        && let Some(server) = &quote.local_engine
        && let Some(found) = node_server_version(server).await
        && found < needed
        && !found.has_same_minor(needed)
    {
        let message = format!("nats-server {found} cannot restore a backup of {needed}; nothing was changed");
        let next = "pass a newer one with --engine-binary";
        return Err(CliError::new(Reason::RestoreRefused, message).with_next(next));
    }
    Ok(())
}

/// Fails if a selected stream lacks a file. It reads none.
fn require_files(backup: &OpenedBackup) -> Result<(), CliError> {
    let repository = &backup.repository;
    let missing = repository.missing_files(&backup.manifest, &mut DataListings::default())?;
    let files = backup.snapshots.iter().flat_map(|UnlockedSnapshot { stream, .. }| {
        stream.archive_files().map(|(path, _)| path).chain([stream.path(SnapshotFileKind::Record)])
    });
    if let Some(path) = files.map(|path| repository.display_path(&path)).find(|path| missing.contains(path)) {
        return Err(Fault::backup_file_missing(&path).into());
    }
    Ok(())
}

/// Adds a stream to the plan whose restore no node can plan yet.
fn describe_unchecked(stream: &BackedUpStream, summary: &mut PlanSummary) {
    summary.add(
        ChangeAction::Restore,
        sanitize::line(&stream.name),
        format_count(stream.messages, "message"),
    );
}

fn describe_displaced(displaced: Option<DisplacedMessages>) -> String {
    let Some(DisplacedMessages { total, newer, is_exact }) = displaced else {
        return "current messages (which cannot be counted now)".to_owned();
    };
    // A backup of another instance, or from before another restore, can lack messages that are older than its last one.
    if newer == 0 {
        return format_count(total, "current message");
    }

    let precision = if is_exact { "" } else { "up to " };
    format!("{} ({precision}{newer} newer than the backup)", format_count(total, "current message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_does_not_suggest_that_the_backup_has_all_displaced_messages() {
        let describe =
            |newer| describe_displaced(Some(DisplacedMessages { total: 150, newer, is_exact: true }));
        assert_eq!(describe(0), "150 current messages");
        assert_eq!(describe(2), "150 current messages (2 newer than the backup)");
    }
}
