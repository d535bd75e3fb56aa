//! `morpheus backup restore`: restores streams, into a forest that is recreated first if it was lost.

mod accounts;
mod ignored_options;
mod recreate;

use std::collections::BTreeSet;
use std::rc::Rc;

use clap::Args;
use forest_basics::reason::Reason;
use forest_core::backup::BackupSummary;
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::{ClosedPorts, ForestDocument};
use forest_core::spec::MachineProviderKind;
use forest_core::streams::restore::{PlannedStreamRestore, RestoreReport};
use forest_core::streams::{format_name_list, is_mqtt_stream};
use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use self::accounts::add_accounts_of_backup;
use self::recreate::{RecreateForestArgs, recreate_if_lost};
use crate::commands::backup::omission_lines;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::backups::find_backup_share;
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::dispatch::find_on_machines;
use crate::observe::backup::{BackupContentArgs, BackupForestArg, OpenedBackup, describe_choices};
use crate::plan::task::{BackupRestore, Task};
use crate::sanitize;
use crate::ui::CommandResult;
use crate::ui::table::shorten;

/// Arguments of `morpheus backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup restore grove --from latest --dry-run
  morpheus backup restore grove --from 20261227-060000-123 --stream ORDERS --overwrite
  morpheus backup restore staging --from grove/latest
  morpheus backup restore drill --from grove.yaml/latest
  morpheus backup restore grove --from s3://bucket/prefix")]
pub struct RestoreBackupArgs {
    /// Name or spec file of the forest to restore into; optional if `MORPHEUS_FOREST` is set
    pub forest: BackupForestArg,
    /// The backup: its id or `latest`, either of them after `OTHER_FOREST/` or `SPEC_FILE/`, or the path or s3:// URL of
    /// its manifest or directory
    #[arg(long, value_name = "BACKUP")]
    pub from: String,
    /// The streams and the key
    #[command(flatten)]
    pub content: BackupContentArgs,
    /// Replace streams that already exist, after backing them up; no other option implies this
    #[arg(long)]
    pub overwrite: bool,
    /// Do not back up the streams that are replaced, which loses their current messages permanently
    #[arg(long, requires = "overwrite")]
    pub no_safety_backup: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// The options for a forest that no longer exists
    #[command(flatten)]
    pub recreate: RecreateForestArgs,
}

/// The plan of a restore, or its result.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupRestoreOutput<'a> {
    backup: &'a BackupSummary,
    /// The streams. A dry run leaves out those of a forest or an account that does not exist yet.
    streams: &'a [PlannedStreamRestore],
    /// The backup of the streams that this run has replaced, or `null` if it has taken none.
    safety_backup: Option<&'a BackupId>,
}

pub(super) async fn run(args: &RestoreBackupArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    // A computer that has never seen the forest must not take it for lost, and plant a second one.
    if let Some(spec) = &args.forest.spec {
        find_on_machines(spec, cx).boxed_local().await?;
    }

    let backup = OpenedBackup::open(&args.forest, &args.from, &args.content, cx)?;
    let operation = RestoreOperation { args, backup: Rc::new(backup) };
    operation.require_newest(cx)?;
    if let Some(result) = recreate_if_lost(&operation, cx).await? {
        return Ok(result);
    }
    let forest = &args.forest.id;
    let owner = operation.backup.repository.forest();
    cx.with_forest(forest.as_str(), ForestAccess::Manage, |opened| operation.run(opened, cx)).await.map_err(
        |err| {
            if err.reason != Reason::ForestUnknown || owner == forest {
                return err;
            }
            let advice = format!(
                "a backup of {owner} can recreate only {owner}, so create {forest} first with \
                 `morpheus plant local --name {forest}` or `morpheus apply -f FILE`"
            );
            err.with_next(advice)
        },
    )
}

/// One run of `morpheus backup restore`.
struct RestoreOperation<'a> {
    args: &'a RestoreBackupArgs,
    backup: Rc<OpenedBackup>,
}

impl RestoreOperation<'_> {
    /// Fails if `latest` has passed over a newer backup, or has selected one from after a stream lost its messages. Only
    /// the operator can decide how far to go back.
    fn require_newest(&self, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
        let OpenedBackup { skipped, lost, .. } = &*self.backup;
        if skipped.is_empty() && lost.is_empty() {
            return Ok(());
        }

        let id = &self.backup.manifest.backup.id;
        let forest = &self.args.forest.id;
        let current = find_backup_share(forest, None, cx).and_then(|share| share.read_signed(forest));
        if current
            .is_ok_and(|document| document.unfinished_restore().is_some_and(|begun| begun.backup == *id))
        {
            return Ok(());
        }

        let command = |id, signer: Option<&OperatorPublicKey>| {
            let mut options = vec![("--from", self.backup.reference_to(id))];
            options.extend(signer.map(|key| ("--signer", key.to_string())));
            cx.ui.command_with(&options)
        };

        let mut losses = Vec::new();
        for earlier in lost.values().collect::<BTreeSet<_>>() {
            let names: Vec<_> = lost.keys().filter(|name| lost[*name] == *earlier).cloned().collect();
            let names = sanitize::line(&format_name_list(&names));
            losses
                .push(format!("to go back to before the loss in {names}, run `{}`", command(earlier, None)));
        }

        let Some(newer) = skipped.iter().find(|newer| newer.is_usable()).or(skipped.first()) else {
            let message = format!(
                "the latest backup {id} was taken after a loss of messages that an earlier one has; nothing was changed"
            );
            losses.push(format!("to do without those messages, run `{}`", command(id, None)));
            losses.push("with --stream, you can choose for each stream".to_owned());
            return Err(CliError::usage(message).with_next(describe_choices(&losses)));
        };

        let message = format!("{}; nothing was changed", sanitize::line(&newer.cause.message));
        let mut lines = Vec::new();
        if newer.signer.as_ref().is_some_and(|key| !self.backup.trust.is_former_operator(key)) {
            let advice =
                "to trust that key, list it under `operators` in a spec file that you pass as the forest";
            lines.push(advice.to_owned());
        }
        if newer.is_usable() {
            lines.push(format!(
                "if you trust that backup, run `{}`",
                command(&newer.id, newer.signer.as_ref())
            ));
        }
        lines.push(format!("to restore backup {id} instead, run `{}`", command(id, None)));
        lines.extend(losses);
        Err(CliError::new(newer.cause.reason, message).with_next(describe_choices(&lines)))
    }

    /// Returns the trusted key that has signed the backup's spec, unless it is an operator of `target`. Without it,
    /// another device could not resume the restore.
    fn other_signer(&self, target: &ForestDocument) -> Option<OperatorPublicKey> {
        let OpenedBackup { repository, manifest, trust, .. } = &*self.backup;
        let signer = repository.document_signer(&manifest.backup.id);
        signer.filter(|key| trust.operators.contains(key) && !target.operators.contains(key))
    }

    /// Says what the backup lacks, and where to find it. Returns `None` if it has all that was asked for.
    fn gaps_error(&self) -> Option<CliError> {
        let OpenedBackup { repository, manifest, trust, .. } = &*self.backup;
        if !self.args.content.stream.is_empty() {
            return None;
        }
        let gaps = manifest.backup.incompleteness()?;

        let earlier = self.backup.catalog.last_with_failed_streams(&manifest.backup);
        let mut parts = Vec::new();
        for (stream, id) in &earlier {
            let stream = quote_if_needed(&sanitize::line(stream));
            let from = quote_if_needed(&self.backup.reference_to(id));
            let forest = &self.args.forest.id;
            let mut words = vec![format!("morpheus backup restore {forest} --from {from} --stream {stream}")];

            // A recreated forest does not trust the signer that this command was given.
            let BackupContentArgs { signer, identity, .. } = &self.args.content;
            let is_given = |key: &OperatorPublicKey| {
                signer.key.as_ref() == Some(key) || self.args.forest.operators.contains(key)
            };
            if let Some(key) = repository.document_signer(id)
                && is_given(&key)
                && trust.operators.contains(&key)
            {
                words.push(format!("--signer {key}"));
            }
            if let Some(path) = identity {
                words.push(format!("--identity {}", quote_if_needed(&path.to_string_lossy())));
            }
            parts.push(format!("for the last copy of {stream}, run `{}`", words.join(" ")));
        }

        let mut parts = shorten(parts.into_iter());
        if earlier.len() < manifest.backup.failed.len() {
            parts.push(
                "create the missing consumers again, and the streams that no earlier backup has".to_owned(),
            );
        }

        let error = CliError::new(Reason::BackupIncomplete, sanitize::line(&gaps.message));
        if parts.is_empty() {
            return Some(error);
        }
        Some(error.with_next(parts.join("; ")))
    }

    async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options = ExecutionOptions {
            timeout: self.args.recreate.timeout,
            ..ExecutionOptions::with_dry_run(self.args.dry_run)
        };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        require_responding_node(&change)?;
        self.require_options_apply(&change)?;
        add_accounts_of_backup(&mut change, &self.backup)?;
        self.run_with(change).await
    }

    /// Adds the restore to `change`, and runs it.
    async fn run_with(&self, mut change: Change<'_>) -> CommandResult {
        let content = &self.args.content;
        let backup = &self.backup.manifest.backup;
        let identity = content.identity.as_ref().and_then(|path| std::path::absolute(path).ok());
        let has_mqtt_stream =
            self.backup.snapshots.iter().any(|snapshot| is_mqtt_stream(&snapshot.stream.name));
        let closed_ports = match (change.target.is_planting(), has_mqtt_stream) {
            (true, _) => ClosedPorts::All,
            (false, true) => ClosedPorts::Mqtt,
            (false, false) => ClosedPorts::None,
        };

        change.named = self.args.recreate.binaries.clone();
        change.executor.inputs.backup = Some(Rc::clone(&self.backup));
        change.target.tasks.push(Task::Restore(BackupRestore {
            backup: backup.id.clone(),
            reference: self.backup.reference_to(&backup.id),
            streams: content.stream.clone(),
            // The record is JSON, which has no room for other paths.
            identity: identity.filter(|path| path.to_str().is_some()),
            signer: content.signer.key.clone().or_else(|| self.other_signer(&change.target.document)),
            accept_revoked: content.accept_revoked,
            overwrite: self.args.overwrite,
            takes_safety_backup: !self.args.no_safety_backup,
            closed_ports,
            is_resumed: false,
        }));

        for (id, names) in &self.backup.ahead {
            change.target.summary.warnings.push(format!(
                "backup {id} of the previous forest of this name has a higher last sequence in {}, so the latest may be \
                 of a copy that lacks messages; to restore {id} instead, pass --from {}",
                sanitize::line(&format_name_list(names)),
                quote_if_needed(&self.backup.reference_to(id))
            ));
        }

        let gaps = self.gaps_error();
        change.target.summary.warnings.extend(gaps.as_ref().map(ToString::to_string));
        let mut report = change.run().await?;
        if let Some(gaps) = gaps {
            report.fail(gaps);
        }
        if content.stream.is_empty() {
            for line in omission_lines(backup) {
                report.add_line(&line);
            }
        }

        let RestoreReport { streams, safety_backup } = &change.executor.results.tasks.restored;
        Ok(report.with_details(&BackupRestoreOutput {
            backup,
            streams,
            safety_backup: safety_backup.as_ref(),
        }))
    }
}

/// Fails if no node of a remote forest responds. It is recreated only after a teardown, because a failure of the network
/// looks the same as the loss of all machines.
fn require_responding_node(change: &Change<'_>) -> Result<(), CliError> {
    if change.observed.reports().next().is_some() {
        return Ok(());
    }
    let force = match change.executor.forest.provider.kind() {
        Some(MachineProviderKind::Ssh) => " --force",
        Some(MachineProviderKind::Hetzner) => "",
        Some(MachineProviderKind::Local) | None => return Ok(()),
    };

    let forest = &change.observed.document.forest;
    let message =
        format!("cannot restore the backup, because no node of {forest} responds; nothing was changed");
    Err(CliError::new(Reason::AgentUnreachable, message).with_next(format!(
        "if a machine may still exist, run `morpheus doctor {forest}`; only if all are permanently lost, follow \
         \"Everything is lost\" in docs/guides/runbook.md, which begins with `morpheus teardown {forest}{force}`"
    )))
}
