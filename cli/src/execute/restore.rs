//! Restores streams from a backup. A node plans and does the work. It gets the keys of the selected snapshots only, and
//! reads their files from the share or from its forest's bucket if they are there.

use std::ops::ControlFlow::{Break, Continue};
use std::rc::Rc;
use std::time::Duration;

use forest_basics::binary::EngineKind;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_basics::wait::Poller;
use forest_core::backup::{BackedUpStream, BackupTrust, DataListings, SnapshotFileKind};
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::describe_cause;
use forest_core::nats::account::account_of;
use forest_core::rpc::{self, SnapshotLocation, UnlockedSnapshot};
use forest_core::signed_document::{ClosedPorts, ForestDocument, ForestLifecycleStatus};
use forest_core::spec::MachineProviderKind;
use forest_core::streams::restore::{DisplacedMessages, PlannedStreamRestore, StreamRestoreAction};
use forest_core::streams::{HELD, RIVER, format_count, format_name_list};

use crate::binaries::upgrade_check::node_server_version;
use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::bucket::check_bucket;
use crate::execute::settings::{apply_settings, await_accounts};
use crate::observe::backup::location::BackupLocation;
use crate::observe::backup::{BackupContentArgs, BackupSignerArg, MAX_CHECKED_MANIFESTS, OpenedBackup};
use crate::observe::state::is_working_member;
use crate::plan::SettingsChange;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::task::BackupRestore;
use crate::sanitize;
use crate::transport::rpc::RpcFileAccess;
use crate::transport::shell_quote::quote;
use crate::ui::progress::ProgressReporter;
use crate::ui::table::Table;
use crate::ui::{Text, format_node_list, pluralize};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Adds each stream of `restore` to `summary`, or fails with the reasons why the forest cannot take them.
pub(super) async fn check_restore(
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
        return check_snapshots(executor, &backup).await;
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
        let name = sanitize::line(&stream.name);
        let contents = describe_contents(stream, &backup);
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
                executor.inputs.replaced_streams.push(stream.name.clone());
            }
        }
        for difference in &stream.live_differences {
            summary.add(ChangeAction::Change, sanitize::line(&stream.name), sanitize::line(difference));
        }
        summary.notes.extend(remarks(stream));
    }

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

/// Checks that the planned server can restore the snapshots, before any machine is created.
async fn check_snapshots(executor: &Executor<'_>, backup: &OpenedBackup) -> Result<(), CliError> {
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

pub(super) async fn run_restore(
    executor: &mut Executor<'_>,
    restore: &BackupRestore,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let backup = open_backup(executor, restore)?;
    let forest = &executor.document.forest;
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

    let streams = &report.streams;
    let lines = &mut executor.results.tasks.lines;
    let count = pluralize(streams.len(), "stream");
    lines.push(format!("restored {count} from backup {} into {forest}", restore.reference));
    if !streams.is_empty() {
        let rows = streams.iter().map(|stream| {
            vec![stream.name.clone(), stream.action.label().to_owned(), describe_contents(stream, &backup)]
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
    executor.results.tasks.restored = report;

    // A forest that was planted for the restore has already taken an empty scheduled backup, which would count
    // as the last good one for a whole interval. After a partial restore, however, `latest` must keep selecting the
    // backup that has the other streams.
    if executor.document.spec.backup_schedule().is_some()
        && executor.document.instance != backup.manifest.backup.instance
        && restore.streams.is_empty()
    {
        let request = rpc::BackUp { streams: Vec::new(), full: false, ends_restore: true };
        let result = executor.forest.call(&node, request, &mut executor.cx.ui.progress()).await;
        let result = result.and_then(|new| match new.backup.incompleteness() {
            Some(fault) => Err(fault.into()),
            None => Ok(new.backup.id),
        });
        lines.push(match result {
            Ok(id) => Text::note(format!("took backup {id} of the restored streams")),
            Err(err) => Text::warning(format!(
                "the restored streams may have no backup yet: {}; run `morpheus backup create {forest}`",
                sanitize::line(&err.message)
            )),
        });
    }
    Ok(())
}

/// Chooses the next step of a restore that has failed with `error` while a node is down. A repeated restore would fail
/// too, because the meta leader keeps placing replicas on that node, whereas a repair starts the node first.
async fn advise_on_outage(executor: &Executor<'_>, error: CliError) -> CliError {
    // The node that has died may be the one that was doing the work.
    if !matches!(error.reason, Reason::RestoreFailed | Reason::SshFailed | Reason::AgentUnreachable) {
        return error;
    }

    let probes = executor.forest.probe_all().await;
    let silent: Vec<_> =
        probes.iter().filter(|probe| probe.health.is_err()).map(|probe| &probe.target.node).collect();
    if silent.is_empty() {
        return error;
    }

    let repair = format!("run `morpheus node repair {}`", executor.document.forest);
    let nodes = format_node_list(&silent);
    let next = match executor.forest.provider.kind() {
        Some(MachineProviderKind::Local | MachineProviderKind::Hetzner) => {
            format!("{repair}, which starts {nodes} and resumes the restore")
        }
        Some(MachineProviderKind::Ssh) | None => {
            format!("power on or reconnect {nodes}, and then {repair} to resume the restore")
        }
    };
    CliError { reason: Reason::RestoreFailed, ..error }.with_next(next)
}

fn describe_undo(executor: &Executor<'_>, safety_backup: impl std::fmt::Display) -> String {
    format!(
        "`morpheus backup restore {} --from {safety_backup} --overwrite` brings the replaced streams back; that \
         backup stays until you delete it",
        executor.document.forest
    )
}

/// Names the recent safety backups of `restore`. An attempt that did not finish has reported none.
fn describe_safety_backups(executor: &Executor<'_>, restore: &BackupRestore) -> Option<String> {
    if !restore.overwrite {
        return None;
    }

    let repository = BackupLocation::target(executor.share(), &executor.document.forest).ok()?.repository;
    let trust = BackupTrust::of(&executor.document);
    let is_own = |id: &BackupId| {
        repository
            .verified(id, &trust)
            .is_ok_and(|found| found.manifest.backup.before_restore_of.as_ref() == Some(&restore.backup))
    };
    let recent = repository.ids().ok()?.into_iter().take(MAX_CHECKED_MANIFESTS);
    let ids = recent.filter(is_own).map(|id| id.to_string()).collect::<Vec<_>>();
    if ids.is_empty() {
        return None;
    }

    if let [id] = ids.as_slice() {
        // It may belong to an earlier restore of the same backup.
        return Some(format!(
            "streams that this backup replaces were saved in {id} (named by the time in UTC); \
             unless that was before this restore began, {}",
            describe_undo(executor, id)
        ));
    }

    let ids = ids.join(", ");
    let undo = describe_undo(executor, "ID");
    Some(format!(
        "streams that this backup replaces were saved in {ids} (named by the time in UTC); \
         only the earliest since this restore began has them all; with its ID, {undo}"
    ))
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

/// Says how to proceed if `restore` cannot be resumed as it is.
fn restore_alternatives(executor: &Executor<'_>, restore: &BackupRestore) -> String {
    let forest = &executor.document.forest;
    let command = restore_command(executor, restore);
    format!("adapt and run `{command}`, or give up with `morpheus node repair {forest} --cancel`")
}

/// Replaces the usual remedy if `error` is about a damaged file. A new backup cannot bring back what a forest has lost.
fn advise_on_damage(
    executor: &Executor<'_>,
    error: CliError,
    restore: &BackupRestore,
    backup: &OpenedBackup,
) -> CliError {
    if error.reason != Reason::BackupCorrupt {
        return error;
    }

    let is_half_recreated = restore.closed_ports == ClosedPorts::All && !executor.is_new;
    let forest = &executor.document.forest;
    let advice = match backup.older_without_file(error.damaged_file.as_deref(), &restore.streams) {
        Some(id) => {
            let reference = backup.reference_to(&id);
            let command = if executor.inputs.backup.is_some() && !executor.has_record {
                // Only the command line has the machines and binaries for a forest that is yet to be planted.
                executor.cx.ui.command_with(&[("--from", reference)])
            } else {
                let overwrite = restore.overwrite || is_half_recreated;
                restore_command(executor, &BackupRestore { reference, overwrite, ..restore.clone() })
            };
            format!(
                "the older backup {id} does not need that file; to go back to it, run `{command}`; afterwards,"
            )
        }
        None if is_half_recreated || executor.inputs.takes_over_restore => {
            format!(
                "no older backup can take its place; run `morpheus node repair {forest} --cancel`; afterwards,"
            )
        }
        None => "no older backup can take its place;".to_owned(),
    };
    error.with_next(format!("{advice} you can restore the intact streams of this backup with --stream"))
}

fn restore_command(executor: &Executor<'_>, restore: &BackupRestore) -> String {
    let forest = &executor.document.forest;
    let mut words = vec![format!("morpheus backup restore {forest} --from {}", quote(&restore.reference))];
    words.extend(restore.streams.iter().map(|stream| format!("--stream {}", quote(stream))));
    words
        .extend(restore.identity.iter().map(|path| format!("--identity {}", quote(&path.to_string_lossy()))));
    words.extend(restore.signer.iter().map(|key| format!("--signer {key}")));

    if restore.accept_revoked {
        words.push("--accept-revoked".to_owned());
    }
    if restore.overwrite {
        words.push("--overwrite".to_owned());
    }
    if !restore.takes_safety_backup {
        words.push("--no-safety-backup".to_owned());
    }
    words.join(" ")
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
