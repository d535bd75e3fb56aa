//! `forest-agent import-store`: imports the streams of a standalone store into the forest. If it is killed, running it
//! again resumes the import.
//!
//! The import runs in this process, which is the only writer of its manifest. The daemon reads the manifest for
//! `/health`, and starts the engine once the old store has been moved aside.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use forest_core::reason::Reason;
use forest_core::registry::{SingleInstanceLock, SingleInstanceLockError};
use forest_core::size::format_bytes;
use forest_core::streams::ServerOperation;
use forest_core::streams::restore::{RestoreReport, TransferProgress};
use forest_core::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_jetstream::snapshot::StreamBackupRecord;
use forest_jetstream::snapshot::restore::{PreparedRestore, finish_restore};
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::data_guard::NodeDataGuard;
use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon, connect};
use crate::cli::{CommonArgs, DataSafetyArgs};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::data::backup::data::prepare_restore;
use crate::data::store_import::manifest::{SNAPSHOT_DIR_NAME, StoreImportManifest, StoreImportManifestFile};
use crate::data::store_import::snapshot::LocalSnapshots;
use crate::fault::{Fault, format_chain};
use crate::host::atomic_file::create_trusted_dir;
use crate::host::engine_dir::{EngineOwnedDir, if_exists};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};

mod export;
mod report;
mod survey;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the node to bootstrap or join its forest.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    leave_behind: &[String],
    safety: DataSafetyArgs,
) -> CommandResult {
    let engine = EngineProperties::of(settings);
    if !engine.supports_store_import {
        let message = format!("importing a store is not supported with the {} engine", engine.display_name);
        return Err(Fault::new(Reason::NotSupported, message).into());
    }
    create_trusted_dir(&settings.runtime_dir)?;
    create_trusted_dir(&settings.state_dir)?;
    let _lock = acquire_import_lock(settings)?;
    let excluded: BTreeSet<String> = leave_behind.iter().cloned().collect();
    let command = ImportStoreCommand {
        settings,
        manifest_file: StoreImportManifestFile::new(settings),
        excluded,
        safety,
    };
    if safety.dry_run {
        return Ok(block_on(until_interrupted(command.plan_dry_run()))??.print_dry_run(common.json));
    }
    // The restore verifies the imported streams. This guard covers those that the forest already has.
    let guard = block_on(NodeDataGuard::check(settings, &ServerOperation::Import { effects: Vec::new() }))?;
    let result = block_on(async {
        let result = until_interrupted(command.run()).await?;
        until_interrupted(guard.verify()).await.map(|()| result)
    })??;
    if common.json {
        print_json(&report::to_output(settings, result.as_ref()));
    } else {
        print(&report::format_text(settings, result.as_ref()));
    }
    Ok(ExitCode::SUCCESS)
}

/// Takes the lock that allows only one import at a time.
fn acquire_import_lock(settings: &AgentSettings) -> Result<SingleInstanceLock, AgentCliCommandError> {
    SingleInstanceLock::acquire(&settings.state_dir.join("store-import.lock")).map_err(|err| match err {
        SingleInstanceLockError::Held { .. } => AgentCliCommandError::new(
            Reason::Busy,
            anyhow!("another `forest-agent import-store` is already running: {err}"),
        ),
        SingleInstanceLockError::Io { .. } => Fault::new(Reason::StateDir, format_chain(&err)).into(),
    })
}

/// Runs `work` until it ends or a signal interrupts it.
async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, AgentCliCommandError>>,
) -> Result<T, AgentCliCommandError> {
    tokio::select! {
        result = work => result,
        err = wait_for_interrupt() => Err(err),
    }
}

/// Waits for SIGTERM or SIGINT. Handling them lets the temporary server stop together with the `import-store` command.
async fn wait_for_interrupt() -> AgentCliCommandError {
    let wait = async {
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
        tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
        std::io::Result::Ok(())
    };
    let cause = match wait.await {
        Ok(()) => anyhow!("import interrupted; run `forest-agent import-store` again to resume"),
        Err(err) => anyhow!("failed to install signal handlers: {err}"),
    };
    AgentCliCommandError::new(Reason::Interrupted, cause)
}

struct ImportStoreCommand<'a> {
    settings: &'a AgentSettings,
    manifest_file: StoreImportManifestFile,
    /// Streams that the operator excluded from the store import.
    excluded: BTreeSet<String>,
    safety: DataSafetyArgs,
}

impl ImportStoreCommand<'_> {
    fn open_snapshot_dir(&self) -> Result<EngineOwnedDir, Fault> {
        let dir = &self.settings.engine.data_dir;
        EngineOwnedDir::open(dir).and_then(|dir| dir.subdir(SNAPSHOT_DIR_NAME)).map_err(|err| {
            Fault::new(
                Reason::DataDir,
                format!("failed to open {}: {err}", dir.join(SNAPSHOT_DIR_NAME).display()),
            )
        })
    }

    /// Runs the import of a standalone server's store to completion. Returns `None` if there is nothing to import.
    async fn run(&self) -> Result<Option<StoreImportManifest>, AgentCliCommandError> {
        let mut manifest = self.manifest_file.read()?;
        if self.needs_export(manifest.as_ref())? {
            // It must not outlast the snapshots that it describes.
            self.manifest_file.remove()?;
            manifest = Some(self.export_store().await?);
        }
        let Some(mut manifest) = manifest else { return Ok(None) };
        if manifest.finished_at.is_none() {
            self.complete(&mut manifest).await.map_err(|fault| {
                let message =
                    format!("{fault}; the old store is kept at {}", manifest.old_store_path.display());
                Fault { message, ..fault }
            })?;
            // This only updates /health sooner, so the import does not fail with it.
            let _ = call_daemon::<()>(self.settings, ControlRequest::Reconcile).await;
        }
        self.delete_snapshots();
        Ok(Some(manifest))
    }

    /// Returns whether a standalone store is waiting to be read. Fails if an unfinished import finds two stores or none.
    fn needs_export(&self, manifest: Option<&StoreImportManifest>) -> Result<bool, Fault> {
        let dir = &self.settings.engine.data_dir;
        let is_standalone = store::classify(dir)? == JetStreamStoreContentKind::Standalone;
        let Some(manifest) = manifest.filter(|manifest| manifest.finished_at.is_none()) else {
            return Ok(is_standalone);
        };
        let (message, remedy) = match (is_standalone, store::has_moved_to(&manifest.old_store_path)) {
            (true, true) => (
                format!("a standalone server created a new store in {} during the import", dir.display()),
                "stop that server, move its store aside, then run `forest-agent import-store` again"
                    .to_owned(),
            ),
            (false, false) => (
                format!("the old store disappeared from {} during the import", dir.display()),
                format!(
                    "move the store back, or delete {} to abandon the import",
                    self.manifest_file.path().display()
                ),
            ),
            _ => return Ok(is_standalone),
        };
        Err(Fault::new(Reason::StoreImportFailed, message).with_remedy(remedy))
    }

    /// Completes an import whose store has been moved aside.
    async fn complete(&self, manifest: &mut StoreImportManifest) -> Result<(), Fault> {
        if manifest.report.is_none() {
            let names = manifest.snapshots.iter().map(|record| record.name.clone());
            manifest.left_behind.extend(names.filter(|name| self.excluded.contains(name)));
            self.manifest_file.write(manifest)?;
            manifest.report = Some(self.restore(manifest).await?);
            // Servers do not sync their files immediately.
            self.sync_data_dir()?;
            // Once the restore is finished, another one would take the imported streams for conflicts.
            self.manifest_file.write(manifest)?;
        }
        if let Some(report) = &mut manifest.report {
            finish_restore(&connect(self.settings, Reason::StoreImportFailed).await?, report).await;
        }
        manifest.snapshots.clear();
        manifest.finished_at = Some(Timestamp::now());
        self.manifest_file.write(manifest)
    }

    async fn restore(&self, manifest: &StoreImportManifest) -> Result<RestoreReport, Fault> {
        let records = manifest.selected_snapshots();
        let (restore, existing) = self.wait_for_forest(&records).await?;
        let mut conflicts: Vec<_> =
            restore.plan().blockers.iter().map(|text| without_overwrite_advice(text)).collect();
        // A restore assumes that an origin in the forest is the one from which a stream has read.
        let namesakes: Vec<_> = existing.iter().filter(|name| manifest.left_behind.contains(*name)).collect();
        for origin in namesakes {
            for reader in
                records.iter().filter(|record| record.config.local_origins().any(|name| name == origin))
            {
                conflicts.push(format!(
                    "stream {} would miss messages of the forest's different stream {origin}",
                    reader.name
                ));
            }
        }
        if !conflicts.is_empty() {
            return Err(Fault::new(Reason::StoreImportConflict, conflicts.join("; ")));
        }
        let source = LocalSnapshots { dir: &self.open_snapshot_dir()?, records: &manifest.snapshots };
        let result = restore.run(&source, &print_stage, &CancellationToken::new()).await;
        let mut report = result.map_err(|fault| Fault::new(Reason::StoreImportFailed, fault.message))?;
        for warning in report.streams.iter_mut().flat_map(|stream| &mut stream.warnings) {
            *warning = without_overwrite_advice(warning);
        }
        Ok(report)
    }

    fn sync_data_dir(&self) -> Result<(), Fault> {
        let dir = &self.settings.engine.data_dir;
        let result = EngineOwnedDir::open(dir).and_then(|dir| dir.sync_file_system());
        result.map_err(|err| {
            Fault::new(Reason::DataDir, format!("failed to sync the file system of {}: {err}", dir.display()))
        })
    }

    /// Deletes the stream snapshots that were taken for the store import.
    fn delete_snapshots(&self) {
        let dir = &self.settings.engine.data_dir;
        if let Err(err) = if_exists(EngineOwnedDir::open(dir).and_then(|dir| dir.remove(SNAPSHOT_DIR_NAME))) {
            print_diagnostic(&format!("failed to delete the snapshots in {}: {err}", dir.display()));
        }
    }

    /// Waits until the node has joined its forest. Returns the restore of `records`, and the names of the forest's streams.
    async fn wait_for_forest(
        &self,
        records: &[StreamBackupRecord],
    ) -> Result<(PreparedRestore, Vec<String>), Fault> {
        let poller = Poller::new(JOIN_TIMEOUT, POLL_INTERVAL);
        let mut last_cause = String::new();
        loop {
            let cause = match self.plan_restore(records, JOIN_TIMEOUT.saturating_sub(poller.elapsed())).await
            {
                Ok(planned) => return Ok(planned),
                Err(err) => format!("{err:#}"),
            };
            if cause != last_cause {
                print_diagnostic(&format!("waiting for this node to join the forest: {cause}"));
                last_cause = cause;
            }
            if !poller.pause().await {
                let message = format!(
                    "timed out after {} s waiting for this node to join the forest: {last_cause}",
                    JOIN_TIMEOUT.as_secs()
                );
                return Err(Fault::new(Reason::StoreImportFailed, message));
            }
        }
    }

    /// Hands over to the daemon, waits up to `timeout` for its engine to join the forest, and plans the restore.
    async fn plan_restore(
        &self,
        records: &[StreamBackupRecord],
        timeout: Duration,
    ) -> anyhow::Result<(PreparedRestore, Vec<String>)> {
        call_daemon::<()>(self.settings, ControlRequest::AwaitImportTarget { timeout }).await?;
        let nats = NatsClient::connect(self.settings.listen.client, REQUEST_TIMEOUT).await?;
        let server = nats.client().server_info().server_name;
        if server != self.settings.node.as_str() {
            bail!("a different server ({server}) is listening at {}", self.settings.listen.client);
        }
        Ok((prepare_restore(self.settings, &nats, records, false, true).await?, nats.stream_names().await?))
    }
}

/// Prints the start of each stage of the work on a stream.
fn print_stage(TransferProgress { stream, stage, done_bytes, total_bytes }: &TransferProgress) {
    if *done_bytes == 0 {
        print_diagnostic(&format!("{} stream {stream}: {}", stage.label(), format_bytes(*total_bytes)));
    }
}

/// Removes the advice to pass `--overwrite` from a message of the restore, because an import never replaces a stream.
fn without_overwrite_advice(message: &str) -> String {
    let parts: Vec<_> = message.split("; ").filter(|part| !part.contains("--overwrite")).collect();
    parts.join("; ")
}
