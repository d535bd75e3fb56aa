//! `morpheus backup create`. A node copies and encrypts the streams. It writes them to the share itself, and sends them to
//! this machine only for `--to`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use forest_core::backup::{
    BackupDirectory, BackupId, BackupManifest, BackupRecipient, BackupRepository, BackupSummary, BackupTrust,
    PendingBackup,
};
use forest_core::id::{ForestId, NodeId};
use forest_core::output::ReportedError;
use forest_core::rpc::{AgentRequest, BackUpToCaller, BackUpToShare};
use forest_core::size::format_bytes;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use super::omission_lines;
use crate::atomic_file;
use crate::config::operator_key;
use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::dispatch::{CliCommandContext, OpenedForest};
use crate::sanitize;
use crate::transport::rpc::RpcFileAccess;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::table::render_table;
use crate::ui::{CliCommandResult, Ui, pluralize};

/// Arguments of `morpheus backup create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup create grove
  morpheus backup create grove --to ./backups --stream ORDERS")]
pub struct CreateBackupArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: ForestId,
    /// Store the backup in this directory of this machine (default: on the share)
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Back up only this stream; can be repeated
    #[arg(long, value_name = "STREAM")]
    pub stream: Vec<String>,
    /// Copy every stream, even if an earlier backup has it unchanged
    #[arg(long)]
    pub full: bool,
}

/// A new backup.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupCreateOutput<'a> {
    backup: &'a BackupSummary,
    /// The path or URL of the manifest.
    path: &'a str,
    streams: Vec<BackedUpStreamOutput<'a>>,
    /// Names the streams that could not be copied, or is `null` if there are none.
    error: Option<ReportedError>,
}

/// A stream in a new backup.
#[derive(Debug, Serialize, JsonSchema)]
struct BackedUpStreamOutput<'a> {
    name: &'a str,
    messages: u64,
    consumers: usize,
    /// Size of the compressed snapshot in bytes.
    stored_bytes: u64,
    /// Whether the stream had not changed, and was therefore not copied again.
    reused: bool,
}

impl CreateBackupArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = opened.locate().await;
        let node = forest.select_working_node("take a backup").await?;
        let (manifest, path) = match &self.to {
            Some(dir) => self.create_in_directory(&forest, &node, dir, cx.ui).await?,
            None => {
                let request = BackUpToShare { streams: self.stream.clone(), full: self.full };
                let manifest = run_on_node(&forest, &node, request, RpcFileAccess::None, cx.ui).await?;
                let path = opened
                    .provider
                    .registry_client()
                    .backups(&self.forest)
                    .display_path(&manifest.backup.id.manifest_path());
                (manifest, path)
            }
        };
        Ok(build_output(&manifest, &path, cx))
    }

    /// Returns the manifest of the new backup, and its path.
    async fn create_in_directory(
        &self,
        forest: &LocatedForest<'_>,
        node: &NodeId,
        dir: &Path,
        ui: &Ui,
    ) -> Result<(BackupManifest, String), CliError> {
        let document = forest.provider.registry_client().read_signed(&self.forest)?;
        let recipients: Vec<_> =
            BackupRecipient::all_of(&document)?.iter().map(ToString::to_string).collect();
        atomic_file::create_private_dir(dir)?;
        let repository = BackupRepository::in_directory(Arc::new(BackupDirectory::at(dir)?), &self.forest);
        let id = BackupId::at(Timestamp::now());
        let path = repository.display_path(&id.manifest_path());
        let pending = PendingBackup::begin(&repository, id.clone(), "a backup by morpheus")?;
        let trust = &BackupTrust::of(&document);
        let mut reusable = if self.full {
            Vec::new()
        } else {
            pending.reusable_streams(trust, node, &document.instance, &recipients)?
        };
        reusable.retain(|stream| self.stream.is_empty() || self.stream.contains(&stream.name));
        let damaged = reusable.iter().filter(|stream| !pending.is_intact(stream));
        let damaged = damaged.map(|stream| stream.name.clone()).collect();
        let request = BackUpToCaller { streams: self.stream.clone(), id, damaged, reusable, recipients };
        let manifest = run_on_node(forest, node, request, RpcFileAccess::Write(&pending), ui).await?;
        pending.commit(&manifest, trust)?;
        Ok((manifest, path))
    }
}

async fn run_on_node(
    forest: &LocatedForest<'_>,
    node: &NodeId,
    request: impl AgentRequest<Output = BackupManifest>,
    files: RpcFileAccess<'_>,
    ui: &Ui,
) -> Result<BackupManifest, CliError> {
    let mut progress = ui.progress();
    progress.set_resume_hint(InterruptedCommandHint {
        notice: "the unfinished backup is discarded, and earlier backups are unchanged".to_owned(),
        resume_command: progress.resume_command(&[]),
        undo_command: None,
    });
    forest.call_with_files(node, request, files, &mut progress).await
}

fn build_output(manifest: &BackupManifest, path: &str, cx: &CliCommandContext<'_>) -> CliCommandResult {
    let backup = &manifest.backup;
    let streams = manifest.streams.iter().map(|stream| BackedUpStreamOutput {
        name: &stream.name,
        messages: stream.messages,
        consumers: stream.consumers,
        stored_bytes: stream.archive.bytes,
        reused: stream.copied_by != backup.id,
    });
    let streams: Vec<_> = streams.collect();
    let rows = streams.iter().map(|stream| {
        vec![
            stream.name.to_owned(),
            stream.messages.to_string(),
            stream.consumers.to_string(),
            format_bytes(stream.stored_bytes),
            if stream.reused { "unchanged" } else { "copied" }.to_owned(),
        ]
    });
    let mut lines = vec![format!("created backup {} with {}", backup.id, pluralize(streams.len(), "stream"))];
    if !streams.is_empty() {
        lines.push(render_table(&["stream", "messages", "consumers", "size", "result"], rows));
    }
    lines.push(format!("\npath:     {path}"));
    lines.push(format!("note:     {}", operator_key::backup_key_notice(cx.config_path, cx.env)));
    lines.extend(backup.damage_warning().map(|warning| format!("warning:  {}", sanitize::line(&warning))));
    lines.extend(omission_lines(backup));
    let error = backup.incompleteness().map(CliError::from);
    let output =
        BackupCreateOutput { backup, path, streams, error: error.as_ref().map(CliError::to_reported) };
    CliCommandResult::new(&output, lines.join("\n")).with_error(error)
}
