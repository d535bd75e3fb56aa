//! `morpheus backup create`. A node copies and encrypts the streams. It writes them to the forest's target
//! itself, and sends them to this machine only for `--to`.

use std::path::Path;
use std::sync::Arc;

use clap::Args;
use forest_basics::error::ReportedError;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::size::format_bytes;
use forest_core::backup::{
    BackupDirectory, BackupManifest, BackupSummary, BackupTrust, PendingBackup, ReadBack, WritableRepository,
};
use forest_core::backup_location::{BUCKET_SCHEME, BackupId};
use forest_core::rpc::{BackUp, BackUpToCaller};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use super::omission_lines;
use crate::config::operator_key;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::observe::backup::location::{own_bucket, parse_url};
use crate::sanitize;
use crate::share::bucket;
use crate::transport::rpc::RpcFileAccess;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Arguments of `morpheus backup create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup create grove
  morpheus backup create grove --to ./backups --stream ORDERS")]
pub struct CreateBackupArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: ForestId,
    /// Have this machine store the backup, in this directory or at this s3:// URL (default: a node stores it in backup.to, or
    /// else on the share)
    #[arg(long, value_name = "PLACE")]
    pub to: Option<String>,
    /// Back up only this stream; can be repeated
    #[arg(long, value_name = "STREAM", allow_hyphen_values = true)]
    pub stream: Vec<String>,
    /// Copy every message, even if an earlier backup has it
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
    /// The part of `stored_bytes` that this backup wrote.
    new_bytes: u64,
    /// Whether the stream had not changed, and was therefore not copied again.
    reused: bool,
}

/// A backup that has just been committed.
struct CreatedBackup {
    manifest: BackupManifest,
    /// The location of the manifest, for display.
    path: String,
}

impl CreateBackupArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let forest = opened.locate().await;
        let node = forest.select_working_node("take a backup").await?;

        let progress = &mut cx.ui.progress();
        progress.set_resume_hint(InterruptedCommandHint {
            notice: "the unfinished backup is discarded, and earlier backups are unchanged".to_owned(),
            resume_command: cx.ui.command_with(&[]),
            undo_command: None,
        });

        let CreatedBackup { manifest, path } = match &self.to {
            Some(place) => self.create_in(&forest, &node, &self.open_place(place, cx)?, progress).await?,
            None => {
                let request = BackUp { streams: self.stream.clone(), full: self.full, ends_restore: false };
                let manifest = forest.call(&node, request, progress).await?;
                let share = opened.provider.registry_client();
                let file = manifest.backup.id.manifest_path();
                let document = share.documents().read_signed(&self.forest).ok();
                let path = match document.and_then(|document| document.spec.backup?.to) {
                    Some(url) => format!("{url}/{}/{file}", self.forest),
                    None => share.storage.backups(&self.forest).display_path(&file),
                };
                CreatedBackup { manifest, path }
            }
        };
        Ok(build_output(&manifest, &path, cx))
    }

    fn open_place(&self, place: &str, cx: &CliCommandContext<'_>) -> Result<WritableRepository, CliError> {
        if place.starts_with(BUCKET_SCHEME) {
            let access = bucket::operator_access(parse_url(place)?, own_bucket(&self.forest, cx), cx.env)?;
            return bucket::open(&access, &self.forest);
        }
        let dir = Path::new(place);
        atomic_file::create_private_dir(dir)?;
        Ok(WritableRepository::in_directory(Arc::new(BackupDirectory::at(dir)?), &self.forest))
    }

    /// Writes a new backup to `repository` through this machine.
    async fn create_in(
        &self,
        forest: &LocatedForest<'_>,
        node: &NodeId,
        repository: &WritableRepository,
        progress: &mut ProgressReporter,
    ) -> Result<CreatedBackup, CliError> {
        let document = forest.provider.registry_client().documents().read_signed(&self.forest)?;
        let recipients: Vec<_> = document.backup_recipients()?.iter().map(ToString::to_string).collect();

        let id = BackupId::at(Timestamp::now());
        let path = repository.display_path(&id.manifest_path());
        let pending = PendingBackup::begin(repository, id.clone(), "a backup by morpheus")?;

        let trust = &BackupTrust::of(&document);
        let mut reusable = if self.full {
            Vec::new()
        } else {
            pending.reusable_streams(trust, node, &document.instance, &recipients)?
        };
        reusable.retain(|stream| self.stream.is_empty() || self.stream.contains(&stream.name));
        let damaged = pending.damaged_files(&reusable, ReadBack::InTurn);

        let request = BackUpToCaller { streams: self.stream.clone(), id, damaged, reusable, recipients };
        let manifest =
            forest.call_with_files(node, request, RpcFileAccess::Write(&pending), progress).await?;
        pending.commit(&manifest, trust)?;
        Ok(CreatedBackup { manifest, path })
    }
}

fn build_output(manifest: &BackupManifest, path: &str, cx: &CliCommandContext<'_>) -> CliCommandResult {
    let backup = &manifest.backup;
    let streams = manifest.streams.iter().map(|stream| BackedUpStreamOutput {
        name: &stream.name,
        messages: stream.messages,
        consumers: stream.consumers,
        stored_bytes: stream.stored_bytes(),
        new_bytes: stream.new_bytes(&backup.id),
        reused: stream.copied_by != backup.id,
    });
    let streams: Vec<_> = streams.collect();

    let rows = streams.iter().map(|stream| {
        vec![
            stream.name.to_owned(),
            stream.messages.to_string(),
            stream.consumers.to_string(),
            format_bytes(stream.stored_bytes),
            format_bytes(stream.new_bytes),
            if stream.reused { "unchanged" } else { "copied" }.to_owned(),
        ]
    });

    let mut lines =
        Text::from(format!("created backup {} with {}", backup.id, pluralize(streams.len(), "stream")));
    if !streams.is_empty() {
        lines.push(
            Table::new(&["stream", "messages", "consumers", "size", "new", "result"], rows)
                .with_optional(&["new", "consumers", "size"])
                .shortened(),
        );
    }
    lines.push_paragraph(Text::field("path", path));
    lines.push(Text::note(operator_key::backup_key_notice(cx.config_path, cx.env)));
    lines.extend(backup.damage_warning().map(|warning| Text::warning(sanitize::line(&warning))));
    lines.push(omission_lines(backup));

    let error = backup.incompleteness().map(CliError::from);
    let output =
        BackupCreateOutput { backup, path, streams, error: error.as_ref().map(CliError::to_reported) };
    CliCommandResult::new(&output, lines).with_error(error)
}
