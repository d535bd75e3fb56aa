//! `morpheus backup restore`. A node plans and runs the restore. It gets the keys of the selected snapshots only, and reads
//! their files from the share if they are there.

use clap::Args;
use forest_core::backup::BackupSummary;
use forest_core::backup::job::{BackupJob, BackupJobResult};
use forest_core::id::ForestId;
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::size::format_bytes;
use forest_core::streams::restore::{PlannedStreamRestore, RestorePlan, StreamRestoreAction};
use schemars::JsonSchema;
use serde::Serialize;

use super::create::back_up_after_restore;
use super::omission_lines;
use super::recreate::{RecreateForestArgs, recreate_if_lost};
use super::select::{BackupContentArgs, OpenedBackup};
use crate::converge::report::PlanSummary;
use crate::error::CliError;
use crate::forest::backup_job::{JobFileAccess, unexpected_result_error};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand, run_on_forest};
use crate::sanitize;
use crate::shell_quote::quote;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::table::render_table;
use crate::ui::{CliCommandResult, Ui, pluralize, print_stderr};

/// Arguments of `morpheus backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup restore grove --from latest --dry-run
  morpheus backup restore grove --from 20261227-060000-123 --stream ORDERS --overwrite
  morpheus backup restore staging --from grove/latest")]
pub struct RestoreBackupArgs {
    /// Name of the forest to restore into; optional if there is a default (see `morpheus use`)
    pub forest: ForestId,
    /// The backup: its id or `latest`, either of them after `OTHER_FOREST/`, or the path of its manifest or directory
    #[arg(long, value_name = "BACKUP")]
    pub from: String,
    /// The streams and the key
    #[command(flatten)]
    pub content: BackupContentArgs,
    /// Replace streams that already exist, which discards their current messages; no other option implies this
    #[arg(long)]
    pub overwrite: bool,
    /// With --overwrite: keep the streams that an interrupted run has already restored from this backup
    #[arg(long, requires = "overwrite")]
    pub resume: bool,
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
    /// The forest into which the streams are restored.
    forest_id: &'a ForestId,
    backup: &'a BackupSummary,
    dry_run: bool,
    /// The plan for recreating the forest, or `null` if it existed.
    recreated_forest: Option<&'a PlanSummary>,
    /// The streams. The list is empty in a dry run for a forest that does not exist yet.
    streams: &'a [PlannedStreamRestore],
    /// The reasons why the restore is refused.
    blockers: &'a [String],
    /// The refusal, or the streams that the backup lacks. It is `null` if there is neither.
    error: Option<ReportedError>,
}

pub(super) async fn run(
    args: &RestoreBackupArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let backup = OpenedBackup::open(&args.forest, &args.from, &args.content, cx)?;
    let recreated_forest = recreate_if_lost(args, &backup, cx).await?;
    let operation = RestoreOperation { args, backup, recreated_forest };
    if let Some(plan) = operation.recreated_forest.as_ref().filter(|_| args.dry_run) {
        let text = format!("{}\ndry run: nothing was changed", plan.render(args.forest.as_str()));
        return Ok(operation.output(&[], &[], text));
    }
    let forest = &args.forest;
    let owner = operation.backup.repository.forest();
    run_on_forest(forest.as_str(), &operation, cx).await.map_err(|err| {
        if err.reason != Reason::ForestUnknown || owner == forest {
            return err;
        }
        let advice = format!(
            "a backup of {owner} can recreate only {owner}, so create {forest} first with \
                 `morpheus plant --name {forest}` or `morpheus apply -f FILE`"
        );
        CliError::new(err.reason, format!("{err}; {advice}"))
    })
}

/// One run of `morpheus backup restore`.
struct RestoreOperation<'a> {
    args: &'a RestoreBackupArgs,
    backup: OpenedBackup,
    recreated_forest: Option<PlanSummary>,
}

impl ExistingForestCommand for RestoreOperation<'_> {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let OpenedBackup { repository, snapshots, .. } = &self.backup;
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let node = forest.select_working_node("restore the backup").await?;
        let owner = repository.forest();
        let is_on_share =
            provider.registry_client().backups(owner).display_path("") == repository.display_path("");
        let files =
            if is_on_share { JobFileAccess::None } else { JobFileAccess::Read(repository, snapshots) };
        let job = |confirmed_replacements| BackupJob::Restore {
            snapshots: snapshots.clone(),
            on_share_of: is_on_share.then(|| owner.clone()),
            overwrite: self.args.overwrite,
            resume: self.args.resume,
            confirmed_replacements,
        };
        let mut progress = cx.ui.progress();
        let BackupJobResult::Planned(plan) =
            forest.run_backup_job(&node, &job(None), files, &mut progress).await?
        else {
            return Err(unexpected_result_error());
        };
        let mut text = self.render("plan: restore", &plan.streams);
        if self.args.dry_run {
            text.push_str("\ndry run: nothing was changed");
        }
        if self.args.dry_run || !plan.blockers.is_empty() {
            return Ok(self.output(&plan.streams, &plan.blockers, text));
        }
        let confirmed = self.confirm_replacements(&plan, &text, cx.ui)?;
        progress.set_resume_hint(InterruptedCommandHint {
            notice: "the streams that are already restored stay, and the unfinished one is removed"
                .to_owned(),
            resume_command: self.resume_command(),
            undo_command: None,
        });
        match forest.run_backup_job(&node, &job(Some(confirmed)), files, &mut progress).await {
            Ok(BackupJobResult::Restored(report)) => {
                drop(progress);
                let mut lines = vec![self.render("restored", &report.streams)];
                lines.extend(self.protect_restored_streams(&forest, cx.ui).await);
                Ok(self.output(&report.streams, &[], lines.join("\n")))
            }
            Ok(_) => Err(unexpected_result_error()),
            Err(err) if err.reason == Reason::BackupCorrupt => Err(err),
            Err(err) => Err(CliError::new(
                err.reason,
                format!("{err}\nnext: resume with `{}`", self.resume_command()),
            )),
        }
    }
}

impl RestoreOperation<'_> {
    /// Backs up the restored streams if necessary, and returns a line about the result. The restore has succeeded either
    /// way.
    async fn protect_restored_streams<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        ui: &Ui,
    ) -> Option<String> {
        // After a partial restore, `latest` must keep selecting the backup that has the other streams.
        if !self.args.content.stream.is_empty() {
            return None;
        }
        let name = &self.args.forest;
        Some(
            match back_up_after_restore(forest, name, &self.backup.manifest.backup, ui).await.transpose()? {
                Ok(backup) => {
                    format!("note:     took backup {} of the restored streams", backup.id)
                }
                Err(err) => format!(
                    "warning:  the restored streams may have no backup yet: {}; run `morpheus backup create {name}`",
                    sanitize::line(&err.message)
                ),
            },
        )
    }

    /// Returns the names of the streams that the plan replaces, once the operator has agreed.
    fn confirm_replacements(&self, plan: &RestorePlan, text: &str, ui: &Ui) -> Result<Vec<String>, CliError> {
        let replaced = plan.streams.iter().filter(|stream| stream.action == StreamRestoreAction::Replace);
        let replaced: Vec<_> = replaced.map(|stream| stream.name.clone()).collect();
        if replaced.is_empty() {
            return Ok(replaced);
        }
        if ui.can_prompt() {
            print_stderr(text, "\n");
        }
        let prompt = format!(
            "the current messages and consumers of {} will be permanently deleted",
            sanitize::line(&replaced.join(", "))
        );
        ui.confirm(&prompt, self.args.forest.as_str()).map(|()| replaced)
    }

    /// Names the backup by its id, because `latest` may by then be a scheduled backup of the half-restored forest.
    fn resume_command(&self) -> String {
        let RestoreBackupArgs { forest, content, overwrite, .. } = self.args;
        let mut words =
            vec![format!("morpheus backup restore {forest} --from {}", quote(&self.backup.reference))];
        words.extend(content.stream.iter().map(|stream| format!("--stream {}", quote(stream))));
        words.extend(
            content.identity.iter().map(|path| format!("--identity {}", quote(&path.to_string_lossy()))),
        );
        words.extend(overwrite.then(|| "--overwrite --resume".to_owned()));
        words.join(" ")
    }

    fn render(&self, verb: &str, streams: &[PlannedStreamRestore]) -> String {
        let count = pluralize(streams.len(), "stream");
        let mut lines =
            vec![format!("{verb} {count} from backup {} into {}", self.backup.reference, self.args.forest)];
        let rows = streams.iter().map(|stream| {
            // This id is bound to the snapshot's key, so it reveals an old snapshot that was put into a newer backup.
            let snapshot = self.backup.snapshots.iter().find(|snapshot| snapshot.stream.name == stream.name);
            vec![
                stream.name.clone(),
                stream.action.label().to_owned(),
                stream.messages.to_string(),
                format_bytes(stream.bytes),
                stream.replicas.to_string(),
                stream.consumers.len().to_string(),
                snapshot.map(|snapshot| snapshot.stream.copied_by.to_string()).unwrap_or_default(),
            ]
        });
        if !streams.is_empty() {
            let headers = ["stream", "action", "messages", "size", "replicas", "consumers", "copied"];
            lines.push(render_table(&headers, rows));
        }
        for stream in streams {
            let describe = |remark: &String| sanitize::line(&format!("{}: {remark}", stream.name));
            lines
                .extend(stream.config_changes.iter().map(|change| format!("note:     {}", describe(change))));
            lines.extend(stream.warnings.iter().map(|warning| format!("warning:  {}", describe(warning))));
        }
        if self.args.content.stream.is_empty() {
            lines.extend(omission_lines(&self.backup.manifest.backup));
        }
        lines.join("\n")
    }

    fn output(
        &self,
        streams: &[PlannedStreamRestore],
        blockers: &[String],
        text: String,
    ) -> CliCommandResult {
        let error = (!blockers.is_empty()).then(|| {
            let causes: Vec<_> = blockers.iter().map(|blocker| sanitize::line(blocker)).collect();
            let message = format!(
                "the backup cannot be restored, and no stream was changed:\n  {}",
                causes.join("\n  ")
            );
            CliError::new(Reason::RestoreRefused, message)
        });
        let incompleteness =
            self.backup.manifest.backup.incompleteness().filter(|_| self.args.content.stream.is_empty());
        let error = error.or(incompleteness.map(|err| {
            let advice = "restore a missing stream with `--from latest --stream NAME`, which finds the last backup that \
                          has it, and create a missing consumer again";
            CliError::new(err.reason, format!("{}; {advice}", sanitize::line(&err.message)))
        }));
        let output = BackupRestoreOutput {
            forest_id: &self.args.forest,
            backup: &self.backup.manifest.backup,
            dry_run: self.args.dry_run,
            recreated_forest: self.recreated_forest.as_ref(),
            streams,
            blockers,
            error: error.as_ref().map(CliError::to_reported),
        };
        CliCommandResult::new(&output, text).with_error(error)
    }
}
