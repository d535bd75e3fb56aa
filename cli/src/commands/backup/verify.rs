//! `morpheus backup verify`. It runs forest-agent and nats-server on this machine, so it shows that a backup can be
//! restored without anything from the forest. `--checksums-only` runs neither, and therefore works on every system.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use clap::Args;
use forest_basics::binary::EngineKind;
use forest_basics::error::ReportedError;
use forest_basics::fault::Fault;
use forest_basics::platform::{self, OperatingSystem};
use forest_basics::reason::Reason;
use forest_core::backup::{
    BackedUpDocument, BackedUpStream, BackupRepository, BackupSummary, SnapshotFileKind, map_concurrently,
};
use forest_core::keys::OperatorPublicKey;
use forest_core::rpc::{SUBCOMMAND, VerifySnapshots};
use forest_core::signed_document::DocumentRejection;
use forest_core::streams::format_name_list;
use forest_core::streams::restore::SnapshotVerification;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::process::Command;

use super::omission_lines;
use crate::binaries::binary_search::search_local_binary;
use crate::binaries::set::resolve_file;
use crate::commands::plant::load_config;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::machines::backups::find_server_for_snapshots;
use crate::machines::context::CliCommandContext;
use crate::observe::backup::{BackupContentArgs, BackupForestArg, LATEST, OpenedBackup};
use crate::record::artifacts::NodeBinaryKind;
use crate::transport::rpc::{self, RpcFileAccess};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Arguments of `morpheus backup verify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup verify grove
  morpheus backup verify grove --from ./backups --stream ORDERS")]
pub struct VerifyBackupArgs {
    /// Name or spec file of the forest, which need not exist any more; optional if `MORPHEUS_FOREST` is set
    pub forest: BackupForestArg,
    /// The backup: its id, `latest`, or the path or s3:// URL of its manifest or directory
    #[arg(long, value_name = "BACKUP", default_value = LATEST)]
    pub from: String,
    /// The streams and the key
    #[command(flatten)]
    pub content: BackupContentArgs,
    /// Check the key, the signature and the checksums of all files, but restore nothing (required on macOS and Android)
    #[arg(long, conflicts_with_all = ["scratch_dir", "engine_binary", "agent_binary"])]
    pub checksums_only: bool,
    /// Directory for the temporary server's store, with room for twice the largest stream (default: your cache directory)
    #[arg(long, value_name = "DIR")]
    pub scratch_dir: Option<PathBuf>,
    /// Path of nats-server (default: from the configuration, then in PATH; otherwise morpheus offers to download it)
    #[arg(long, value_name = "FILE")]
    pub engine_binary: Option<PathBuf>,
    /// Path of forest-agent (default: next to morpheus, then in PATH)
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
}

/// The result of verifying a backup.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupVerifyOutput<'a> {
    backup: &'a BackupSummary,
    streams: &'a [SnapshotVerification],
    /// Whether the streams were restored. If not, only checksums were compared, and the counts are the manifest's.
    restored: bool,
    /// The key that has signed the backup's spec, or `null` if this machine trusts it.
    other_signer: Option<String>,
    /// The reason why the backup is not sound, or `null` if it is.
    error: Option<ReportedError>,
}

pub(super) async fn run(args: &VerifyBackupArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    if !args.checksums_only && !platform::is_linux() {
        let message = format!(
            "a trial restore needs forest-agent, which does not run on {}",
            OperatingSystem::current()
        );
        let next = "add --checksums-only to check the backup's files, or run this command on Linux";
        return Err(CliError::new(Reason::NotSupported, message).with_next(next));
    }

    let backup = OpenedBackup::open(&args.forest, &args.from, &args.content, cx)?;
    let OpenedBackup { repository, manifest, .. } = &backup;
    let other_signer = check_document(&backup)?;

    let mut results = if args.checksums_only || backup.snapshots.is_empty() {
        let Ok(results) = map_concurrently(&backup.snapshots, |snapshot| {
            Ok::<_, !>(compare_checksums(repository, &snapshot.stream))
        });
        results
    } else {
        args.restore_locally(&backup, cx).await?
    };
    check_metadata(repository, &manifest.streams, &mut results);

    Ok(args.build_output(&backup, &results, other_signer.as_ref()))
}

/// Compares the metadata file of each sound stream in `results` with its digest. A restore does not read that file.
fn check_metadata(
    repository: &BackupRepository,
    streams: &[BackedUpStream],
    results: &mut [SnapshotVerification],
) {
    let streams: BTreeMap<_, _> = streams.iter().map(|stream| (stream.name.as_str(), stream)).collect();
    let check = |result: &SnapshotVerification| {
        let stream = streams.get(result.name.as_str()).filter(|_| result.problem.is_none())?;
        repository.copy_checked(&stream.path(SnapshotFileKind::Metadata), stream.metadata, io::sink()).err()
    };

    let Ok(faults) = map_concurrently(results, |result| Ok::<_, !>(check(result)));
    for (result, fault) in results.iter_mut().zip(faults) {
        if let Some(fault) = fault {
            result.problem = Some(fault.message);
        }
    }
}

/// Compares the files that a restore of `stream` would read with their digests.
fn compare_checksums(repository: &BackupRepository, stream: &BackedUpStream) -> SnapshotVerification {
    let mut files = stream.archive_files().chain([(stream.path(SnapshotFileKind::Record), stream.record)]);
    let result = files.try_for_each(|(path, digest)| repository.copy_checked(&path, digest, io::sink()));
    SnapshotVerification {
        name: stream.name.clone(),
        messages: if result.is_ok() { stream.messages } else { 0 },
        consumers: stream.consumers,
        problem: result.err().map(|err| err.message),
    }
}

/// Checks that the backup's document could recreate the forest. Returns its signer if that would need `--signer`.
fn check_document(backup: &OpenedBackup) -> Result<Option<OperatorPublicKey>, CliError> {
    let OpenedBackup { repository, manifest, trust, .. } = backup;
    match repository.read_document(manifest, trust)? {
        BackedUpDocument::Trusted(sealed) => backup.unseal(sealed).map(|_| None),
        BackedUpDocument::Rejected(DocumentRejection::UnknownSigner(key)) => Ok(Some(key)),
        BackedUpDocument::Rejected(rejection) => {
            let path = repository.display_path(&manifest.backup.id.document_path());
            Err(Fault::backup_corrupt(&path, rejection).into())
        }
    }
}

impl VerifyBackupArgs {
    async fn restore_locally(
        &self,
        backup: &OpenedBackup,
        cx: &CliCommandContext<'_>,
    ) -> Result<Vec<SnapshotVerification>, CliError> {
        let mut command = Command::new(match &self.agent_binary {
            Some(path) => resolve_file(path, NodeBinaryKind::Agent)?,
            None => search_local_binary(NodeBinaryKind::Agent, cx.env).await?,
        });
        command.arg(SUBCOMMAND).env_clear();

        let version = backup.server_version();
        let server_binary = match &self.engine_binary {
            Some(path) => resolve_file(path, NodeBinaryKind::Engine(EngineKind::NatsServer))?,
            None => find_server_for_snapshots(&self.forest.id, version, load_config(cx)?.engine, cx).await?,
        };

        // The system's temporary directory is often in memory, and too small for a stream.
        let cache = || Some(cx.env.xdg_dir("XDG_CACHE_HOME", ".cache")?.join("morpheus"));
        let dir = self
            .scratch_dir
            .clone()
            .or_else(cache)
            .ok_or_else(|| CliError::usage("HOME is not set").with_next("pass --scratch-dir"))?;
        atomic_file::create_private_dir(&dir)?;
        let scratch_dir =
            std::path::absolute(&dir).map_err(|err| CliError::local_io("resolve", &dir, &err))?;

        let request = VerifySnapshots { snapshots: backup.snapshots.clone(), server_binary, scratch_dir };
        let files = RpcFileAccess::Read(&backup.repository, &backup.snapshots);
        rpc::call(command, "verification", request, files, &mut cx.ui.progress()).await
    }

    fn build_output(
        &self,
        opened: &OpenedBackup,
        streams: &[SnapshotVerification],
        other_signer: Option<&OperatorPublicKey>,
    ) -> CliCommandResult {
        let backup = &opened.manifest.backup;
        let id = &backup.id;
        let damaged: Vec<_> = streams
            .iter()
            .filter(|stream| stream.problem.is_some())
            .map(|stream| stream.name.as_str())
            .collect();
        let error = if !damaged.is_empty() {
            let message = format!(
                "these streams of backup {id} failed the verification: {}",
                format_name_list(&damaged)
            );
            Some(Fault::new(Reason::BackupCorrupt, message))
        } else if self.content.stream.is_empty() {
            backup.incompleteness()
        } else {
            None
        };

        // A check of `latest` must not pass because an older backup is sound.
        let error =
            error.or_else(|| opened.skipped.first().map(|newer| newer.cause.clone())).map(CliError::from);
        let error = error.map(|err| match opened.is_explicit && !damaged.is_empty() {
            true => {
                let usual = Reason::BackupCorrupt.remedy();
                err.with_next(format!("{usual}, and add the --to with which this backup was taken"))
            }
            false => err,
        });

        let mut damaged_first: Vec<_> = streams.iter().collect();
        damaged_first.sort_by_key(|stream| stream.problem.is_none());
        let rows = damaged_first.iter().map(|stream| {
            let result = stream.problem.clone().unwrap_or_else(|| "ok".to_owned());
            vec![stream.name.clone(), stream.messages.to_string(), stream.consumers.to_string(), result]
        });

        let sound = streams.len() - damaged.len();
        let outcome = if self.checksums_only {
            "had correct checksums; no restore was tried"
        } else {
            "restored correctly"
        };
        let mut lines =
            Text::from(format!("backup {id}: {sound} of {} {outcome}", pluralize(streams.len(), "stream")));
        if !streams.is_empty() {
            lines.push(
                Table::new(&["stream", "messages", "consumers", "result"], rows)
                    .with_optional(&["consumers", "messages"])
                    .shortened(),
            );
        }
        lines.extend(opened.author_note().map(Text::note));
        lines.push(omission_lines(backup));
        let other_signer = other_signer.map(ToString::to_string);
        if let Some(key) = &other_signer {
            lines.push(Text::warning(format!(
                "the spec names the signer {key}, which is not a current operator key, so it was not checked; \
                 you need --signer to check it or to recreate the forest"
            )));
        }

        let output = BackupVerifyOutput {
            backup,
            streams,
            restored: !self.checksums_only,
            other_signer,
            error: error.as_ref().map(CliError::to_reported),
        };
        CliCommandResult::new(&output, lines).with_error(error)
    }
}
