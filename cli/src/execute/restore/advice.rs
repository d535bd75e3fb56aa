//! Says how to go on after a restore has failed, and how to undo one.

use forest_basics::reason::Reason;
use forest_core::backup::BackupTrust;
use forest_core::signed_document::ClosedPorts;
use forest_core::spec::MachineProviderKind;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::backup::location::BackupLocation;
use crate::observe::backup::{MAX_CHECKED_MANIFESTS, OpenedBackup};
use crate::plan::task::BackupRestore;
use crate::sanitize;
use crate::transport::shell_quote::quote;
use crate::ui::format_node_list;

/// Chooses the next step of a restore that has failed with `error` while a node is down. A repeated restore would fail
/// too, because the meta leader keeps placing replicas on that node, whereas a repair starts the node first.
pub(super) async fn advise_on_outage(executor: &Executor<'_>, error: CliError) -> CliError {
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

/// Replaces the usual remedy if `error` is about a damaged file. A new backup cannot bring back what a forest has lost.
pub(super) fn advise_on_damage(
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
        Ok(Some(id)) => {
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
        Ok(None) if is_half_recreated || executor.inputs.takes_over_restore => {
            format!(
                "no older backup can take its place; run `morpheus node repair {forest} --cancel`; afterwards,"
            )
        }
        Ok(None) => "no older backup can take its place;".to_owned(),
        Err(fault) => format!(
            "the older backups cannot be read ({}); once they can be, see `morpheus backup list {forest}`;",
            sanitize::line(&fault.message)
        ),
    };
    error.with_next(format!("{advice} you can restore the intact streams of this backup with --stream"))
}

/// Says how to proceed if `restore` cannot be resumed as it is.
pub(super) fn restore_alternatives(executor: &Executor<'_>, restore: &BackupRestore) -> String {
    let forest = &executor.document.forest;
    let command = restore_command(executor, restore);
    format!("adapt and run `{command}`, or give up with `morpheus node repair {forest} --cancel`")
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

pub(super) fn describe_undo(executor: &Executor<'_>, safety_backup: impl std::fmt::Display) -> String {
    format!(
        "`morpheus backup restore {} --from {safety_backup} --overwrite` brings the replaced streams back; that \
         backup stays until you delete it",
        executor.document.forest
    )
}

/// Names the recent safety backups of `restore`. An attempt that did not finish has reported none.
pub(super) fn describe_safety_backups(executor: &Executor<'_>, restore: &BackupRestore) -> Option<String> {
    if !restore.overwrite {
        return None;
    }

    let ids = match find_safety_backups(executor, restore) {
        Ok(ids) => ids,
        Err(error) => {
            return Some(format!(
                "it is unknown in which backups the replaced streams were saved, because the backups cannot be read: {}; \
                 once they can be, see `morpheus backup list {}`",
                sanitize::line(&error.message),
                executor.document.forest
            ));
        }
    };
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

fn find_safety_backups(executor: &Executor<'_>, restore: &BackupRestore) -> Result<Vec<String>, CliError> {
    let repository = BackupLocation::target(executor.share(), &executor.document.forest)?.repository;
    let trust = BackupTrust::of(&executor.document);

    let mut ids = Vec::new();
    for id in repository.ids()?.into_iter().take(MAX_CHECKED_MANIFESTS) {
        if let Some(found) = repository.verified_if_valid(&id, &trust)?
            && found.manifest.backup.before_restore_of.as_ref() == Some(&restore.backup)
        {
            ids.push(id.to_string());
        }
    }
    Ok(ids)
}
