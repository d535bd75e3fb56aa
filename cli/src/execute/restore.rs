//! Restores streams from a backup. A node plans and does the work. It gets the keys of the selected snapshots only, and
//! reads their files from the share or from its forest's bucket if they are there.

mod advice;
pub(super) mod check;

use std::ops::ControlFlow::{Break, Continue};
use std::rc::Rc;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_basics::wait::Poller;
use forest_core::backup::BackedUpStream;
use forest_core::diagnosis::describe_cause;
use forest_core::rpc::{self, SnapshotLocation, UnlockedSnapshot};
use forest_core::signed_document::ClosedPorts;
use forest_core::streams::restore::PlannedStreamRestore;
use forest_core::streams::{HELD, RIVER, format_count, format_name_list};

use self::advice::{
    advise_on_damage, advise_on_outage, describe_safety_backups, describe_undo, restore_alternatives,
};
use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::bucket::check_bucket;
use crate::execute::settings::{apply_settings, await_accounts};
use crate::observe::backup::{BackupContentArgs, BackupSignerArg, OpenedBackup};
use crate::observe::state::is_working_member;
use crate::plan::SettingsChange;
use crate::plan::task::BackupRestore;
use crate::sanitize;
use crate::transport::rpc::RpcFileAccess;
use crate::ui::progress::ProgressReporter;
use crate::ui::table::Table;
use crate::ui::{Text, pluralize};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run_restore(
    executor: &mut Executor<'_>,
    restore: &BackupRestore,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let backup = open_backup(executor, restore)?;
    if restore.closed_ports != ClosedPorts::None {
        apply_settings(executor, &SettingsChange::default(), progress).await?;
    }

    let node = executor.forest.select_working_node("restore the backup").await?;
    let (planned, files) = restore_request(executor, restore, &backup).await;
    let request = rpc::Restore {
        planned,
        confirmed_replacements: executor.inputs.replaced_streams.clone(),
        backup: restore.backup.clone(),
        takes_safety_backup: restore.takes_safety_backup,
    };
    let report = match executor.forest.call_with_files(&node, request, files, progress).await {
        Ok(report) => report,
        Err(error) => {
            let error = advise_on_outage(executor, advise_on_damage(executor, error, restore, &backup)).await;
            return Err(match describe_safety_backups(executor, restore) {
                Some(saved) => error.with_note(saved),
                None => error,
            });
        }
    };

    // The safety backup of a later attempt lacks the streams that an earlier one has deleted.
    let is_later_attempt = restore.is_resumed || executor.inputs.takes_over_restore;
    let saved = if is_later_attempt { describe_safety_backups(executor, restore) } else { None };
    let undo = saved.or_else(|| report.safety_backup.as_ref().map(|id| describe_undo(executor, id)));

    let lines = describe_result(executor, restore, &backup, &report.streams, undo).await;
    executor.results.tasks.lines.push(lines);
    executor.results.tasks.restored = report;

    // A forest that was planted for the restore has already taken an empty scheduled backup, which would count
    // as the last good one for a whole interval. After a partial restore, however, `latest` must keep selecting the
    // backup that has the other streams.
    if executor.document.spec.backup_schedule().is_some()
        && executor.document.instance != backup.manifest.backup.instance
        && restore.streams.is_empty()
    {
        let line = back_up_restored_streams(executor, &node).await;
        executor.results.tasks.lines.push(line);
    }
    Ok(())
}

async fn describe_result(
    executor: &Executor<'_>,
    restore: &BackupRestore,
    backup: &OpenedBackup,
    streams: &[PlannedStreamRestore],
    undo: Option<String>,
) -> Text {
    let forest = &executor.document.forest;
    let count = pluralize(streams.len(), "stream");
    let mut lines = Text::default();
    lines.push(format!("restored {count} from backup {} into {forest}", restore.reference));
    if !streams.is_empty() {
        let rows = streams.iter().map(|stream| {
            vec![stream.name.clone(), stream.action.label().to_owned(), describe_contents(stream, backup)]
        });
        lines.push(Table::new(&["stream", "action", "contents"], rows).shortened());
    }
    lines.extend(streams.iter().flat_map(remarks).map(Text::note));
    lines.extend(undo.map(|text| Text::field("undo", text)));

    let probes = executor.forest.probe_all().await;
    // The servers tend to place the streams that are restored together on the same nodes.
    if streams.iter().filter(|stream| stream.replicas < probes.len()).count() > 1 {
        let step = format!("to spread the streams, run `morpheus stream rebalance {forest}`");
        lines.push(Text::field("next", step));
    }
    for probe in probes.iter().filter(|probe| probe.health.is_err()) {
        let silent = &probe.target.node;
        lines.push(Text::warning(format!("{silent} does not respond; run `morpheus doctor {forest}`")));
    }
    lines
}

/// Takes a backup on `node`, and describes the result.
async fn back_up_restored_streams(executor: &Executor<'_>, node: &NodeId) -> Text {
    let forest = &executor.document.forest;
    let request = rpc::BackUp { streams: Vec::new(), full: false, ends_restore: true };
    let result = executor.forest.call(node, request, &mut executor.cx.ui.progress()).await;
    let result = result.and_then(|new| match new.backup.incompleteness() {
        Some(fault) => Err(fault.into()),
        None => Ok(new.backup.id),
    });
    match result {
        Ok(id) => Text::note(format!("took backup {id} of the restored streams")),
        Err(err) => Text::warning(format!(
            "the restored streams may have no backup yet: {}; run `morpheus backup create {forest}`",
            sanitize::line(&err.message)
        )),
    }
}

/// Waits until the servers have loaded the accounts' limits, and fails unless every restored stream works with them.
pub(super) async fn enforce_account_limits(executor: &Executor<'_>) -> Result<(), CliError> {
    await_accounts(executor).await?;
    let check = || async {
        let inventory = executor.read_streams().await?;
        let restored = executor.results.tasks.restored.streams.iter().map(|stream| stream.name.as_str());
        let broken: Vec<_> = restored
            .filter(|name| inventory.stream(name).is_none_or(|stream| stream.replication.leader.is_none()))
            .collect();
        if broken.is_empty() {
            return Ok(());
        }
        let message = format!(
            "these streams were restored, but are now absent or unreadable: {}",
            sanitize::line(&format_name_list(&broken))
        );
        let next = format!("run `morpheus doctor {}`", executor.document.forest);
        Err(CliError::new(Reason::RestoreFailed, message).or_next(next))
    };
    Poller::new(executor.restart_timeout(), POLL_INTERVAL).until(check).await
}

/// Waits until the ports that a restore has closed are open, and until the nodes that respond are healthy.
pub(super) async fn await_clients_served(executor: &Executor<'_>) -> Result<(), CliError> {
    let progress = &mut executor.cx.ui.progress();
    apply_settings(executor, &SettingsChange::default(), progress).await?;
    let wait = executor.forest.await_reports(executor.restart_timeout(), |reports| {
        let Some(failing) = reports.iter().find(|report| !is_working_member(report)) else {
            return Break(Ok(()));
        };
        let message = format!(
            "the restore has ended, but {} is unhealthy: {}",
            failing.node_id,
            describe_cause(failing)
        );
        let next = format!("run `morpheus doctor {}`", executor.document.forest);
        Continue(Err(CliError::new(Reason::NotHealthy, sanitize::line(&message)).or_next(next)))
    });
    wait.await
}

/// Opens the backup, or names the key or the directory that this machine lacks.
fn open_backup(executor: &Executor<'_>, restore: &BackupRestore) -> Result<Rc<OpenedBackup>, CliError> {
    if let Some(backup) = &executor.inputs.backup {
        return Ok(Rc::clone(backup));
    }
    // On another device, the operator key may do instead of the file.
    let identity = restore.identity.clone().filter(|path| path.is_file());
    let content = BackupContentArgs {
        stream: restore.streams.clone(),
        identity,
        signer: BackupSignerArg { key: restore.signer.clone() },
        accept_revoked: restore.accept_revoked,
    };
    OpenedBackup::open(&executor.document.forest.clone().into(), &restore.reference, &content, executor.cx)
        .map(Rc::new)
        .map_err(|error| {
            let alternatives = restore_alternatives(executor, restore);
            let next = match error.next_step() {
                Some(first) => format!("{first}; to do so, {alternatives}"),
                None => alternatives,
            };
            error.context("cannot resume the restore on this machine").with_next(next)
        })
}

/// Returns whether `stream` stays as it is, because it has the events that the forest has accepted and NimsForest has not
/// finished.
fn is_kept(stream: &str, executor: &Executor<'_>, restore: &BackupRestore, backup: &OpenedBackup) -> bool {
    let is_own_backup = executor.document.instance == backup.manifest.backup.instance;
    [RIVER, HELD].contains(&stream)
        && executor.runs_nimsforest()
        && is_own_backup
        && restore.streams.is_empty()
}

/// Returns where the node reads the files of `backup`. This machine sends them unless the node can read them itself.
async fn snapshot_location(executor: &Executor<'_>, backup: &OpenedBackup) -> SnapshotLocation {
    let owner = backup.repository.forest().clone();
    if executor.share().storage.backups(&owner).display_path("") == backup.repository.display_path("") {
        return SnapshotLocation::Share(owner);
    }
    let own = executor.document.backup_bucket().ok().flatten();
    let is_own_bucket = own
        .zip(backup.bucket.as_ref())
        .is_some_and(|(own, used)| own.url == used.url && own.endpoint == used.endpoint);
    // The credentials of a recreated forest may have been revoked since its backup.
    match is_own_bucket && check_bucket(executor, &executor.document, true).await.is_ok() {
        true => SnapshotLocation::Bucket(owner),
        false => SnapshotLocation::Caller,
    }
}

async fn restore_request<'b>(
    executor: &Executor<'_>,
    restore: &BackupRestore,
    backup: &'b OpenedBackup,
) -> (rpc::PlanRestore, RpcFileAccess<'b>) {
    let OpenedBackup { repository, snapshots, .. } = backup;
    let location = snapshot_location(executor, backup).await;
    let files = match location {
        SnapshotLocation::Caller => RpcFileAccess::Read(repository, snapshots),
        _ => RpcFileAccess::None,
    };
    let is_restored =
        |snapshot: &&UnlockedSnapshot| !is_kept(&snapshot.stream.name, executor, restore, backup);
    let request = rpc::PlanRestore {
        snapshots: snapshots.iter().filter(is_restored).cloned().collect(),
        location,
        overwrite: restore.overwrite,
        resume: restore.is_resumed,
    };
    (request, files)
}

fn describe_contents(stream: &PlannedStreamRestore, backup: &OpenedBackup) -> String {
    let snapshot = backup.snapshots.iter().find(|snapshot| snapshot.stream.name == stream.name);
    format!(
        "{} ({}), {}, {}, copied {}",
        format_count(stream.messages, "message"),
        format_bytes(stream.bytes),
        pluralize(stream.replicas, "replica"),
        pluralize(stream.consumers.len(), "consumer"),
        snapshot.map(|snapshot| describe_copy_times(&snapshot.stream)).unwrap_or_default()
    )
}

/// These ids are bound to the keys, so they reveal an old snapshot or range that was put into a newer backup.
fn describe_copy_times(stream: &BackedUpStream) -> String {
    match stream.ranges().iter().map(|range| &range.copied_by).min() {
        Some(oldest) if *oldest < stream.copied_by => format!("{oldest} to {}", stream.copied_by),
        _ => stream.copied_by.to_string(),
    }
}

fn remarks(stream: &PlannedStreamRestore) -> impl Iterator<Item = String> {
    let all = stream.config_changes.iter().chain(&stream.warnings);
    all.map(|remark| sanitize::line(&format!("{}: {remark}", stream.name)))
}
