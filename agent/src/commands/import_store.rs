//! `forest-agent import-store`: imports the streams of a standalone store into the forest. If it is killed, running it
//! again resumes the import.
//!
//! The import runs in this process, which is the only writer of its journal. The daemon reads the journal for
//! `/health`, and starts the engine once the old store has been moved aside.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use forest_core::reason::Reason;
use forest_core::registry::{SingleInstanceLock, SingleInstanceLockError};
use forest_core::streams::ServerOperation;
use forest_core::wait::Poller;
use jiff::Timestamp;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use super::data_guard::NodeDataGuard;
use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon};
use crate::atomic_file::create_trusted_dir;
use crate::backup::data::restore::adjustments::{origin_names, reinstate_lifted_settings};
use crate::backup::data::restore::stream::delete_stream;
use crate::cli::{CommonArgs, DataSafetyArgs};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::engine::EngineProperties;
use crate::engine::store;
use crate::engine_dir::{EngineOwnedDir, if_exists};
use crate::fault::{Fault, format_chain};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::store_import::journal::{
    MessageRange, SNAPSHOT_DIR_NAME, StoreImportJournal, StoreImportJournalFile, StoreImportStage,
    StreamBeingImported, StreamRestoreStage,
};
use crate::store_import::plan::{ObservedStream, StoreImportAction, StoreImportInputs, next_import_action};
use crate::store_import::snapshot;

mod consumers;
mod export;
mod report;
mod survey;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the node to bootstrap or join its forest.
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum wait for a partly restored stream to complete, and for consumers to appear after their stream.
const RESTORE_SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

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
        journal_file: StoreImportJournalFile::new(settings),
        excluded,
        retry_count: Cell::default(),
        safety,
    };
    if safety.dry_run {
        return Ok(block_on(until_interrupted(command.plan_dry_run()))??.print_dry_run(common.json));
    }
    // The import verifies its own streams. This guard covers those that the forest already has.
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
    journal_file: StoreImportJournalFile,
    /// Streams that the operator excluded from the store import.
    excluded: BTreeSet<String>,
    /// Number of stream restores that have been undone for a retry.
    retry_count: Cell<u32>,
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
    async fn run(&self) -> Result<Option<StoreImportJournal>, AgentCliCommandError> {
        let mut journal = self.journal_file.read()?;
        let streams = journal.iter().flat_map(|journal| &journal.streams);
        let mut unconfirmed: BTreeSet<_> =
            streams.filter(|stream| stream.is_unconfirmed()).map(|stream| stream.name.clone()).collect();
        if let Some(journal) = &mut journal {
            journal.mark_for_verification();
        }
        self.drop_excluded_streams(journal.as_mut())?;
        let mut forest: Option<(NatsClient, BTreeMap<String, ObservedStream>)> = None;
        loop {
            let old_store = journal.as_ref().map(|journal| &journal.old_store_path);
            let inputs = StoreImportInputs {
                journal: journal.as_ref(),
                store: store::classify(&self.settings.engine.data_dir)?,
                old_store_path_exists: old_store.is_some_and(|old_store| store::has_moved_to(old_store)),
                streams: forest.as_ref().map(|(_, streams)| streams),
            };
            let action = next_import_action(&inputs);
            match (action, &mut journal, &mut forest) {
                (StoreImportAction::Nothing, ..) => return Ok(None),
                (StoreImportAction::TakeSnapshots, journal, _) => *journal = Some(self.export_store().await?),
                (StoreImportAction::AlreadyDone, Some(journal), _) => {
                    self.delete_snapshots();
                    return Ok(Some(journal.clone()));
                }
                (StoreImportAction::RecordMoved, Some(journal), _) => {
                    print_diagnostic(&format!(
                        "moved the old store to {}; the node now joins the forest with an empty store",
                        journal.old_store_path.display()
                    ));
                    journal.stage = StoreImportStage::Restoring;
                    self.journal_file.write(journal)?;
                }
                (StoreImportAction::QueryStreams, Some(journal), forest) => {
                    *forest = Some(self.wait_for_forest(journal).await?);
                }
                (StoreImportAction::Restore(name), Some(journal), Some((nats, observed))) => {
                    observed.extend(self.restore(nats, journal, &name).await?);
                }
                (StoreImportAction::Replace(name), Some(journal), Some((nats, observed))) => {
                    self.recover_interrupted_restore(nats, journal, observed, &name).await?;
                }
                (StoreImportAction::RecordRestored(name), Some(journal), Some((nats, observed)))
                    if has_new_messages(journal, observed, &name) =>
                {
                    // Skip verifying the consumers, because clients that already write to the stream may have changed
                    // them.
                    self.complete_restore(nats, journal, &name).await?;
                }
                (StoreImportAction::RecordRestored(name), Some(journal), Some((_, observed)))
                    if unconfirmed.contains(&name) && has_no_consumers(observed, &name) =>
                {
                    unconfirmed.remove(&name);
                    self.record_progress(journal, &name, StreamRestoreStage::RollingBack)?;
                }
                (StoreImportAction::RecordRestored(name), Some(journal), Some((nats, _))) => {
                    self.verify_consumers(nats, journal, &name).await?;
                }
                (StoreImportAction::RollBack(name), Some(journal), forest) => {
                    if let Some((nats, _)) = forest.take() {
                        self.undo_restore(&nats, journal, &name).await?;
                    }
                }
                (StoreImportAction::Finish, Some(journal), _) => {
                    // Servers do not sync their files immediately.
                    self.sync_data_dir()?;
                    journal.finished_at = Some(Timestamp::now());
                    journal.stage = StoreImportStage::Done;
                    self.journal_file.write(journal)?;
                    // This only updates /health and resets `max_payload` sooner, so the import does not fail with it.
                    let _ = call_daemon(self.settings, ControlRequest::Reconcile).await;
                }
                (action, journal, _) => return Err(self.conflict_error(&action, journal.as_ref())),
            }
        }
    }

    /// Removes the excluded streams from a store import that is already restoring streams.
    fn drop_excluded_streams(
        &self,
        journal: Option<&mut StoreImportJournal>,
    ) -> Result<(), AgentCliCommandError> {
        let Some(journal) = journal.filter(|journal| journal.stage == StoreImportStage::Restoring) else {
            return Ok(());
        };
        let is_excluded = |stream: &StreamBeingImported| self.excluded.contains(&stream.name);
        let names: Vec<_> = journal
            .streams
            .iter()
            .filter(|stream| is_excluded(stream))
            .map(|stream| stream.name.clone())
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        journal.streams.retain(|stream| !names.contains(&stream.name));
        // Positions in an excluded stream do not apply to the forest's stream of that name.
        for stream in
            journal.streams.iter_mut().filter(|stream| stream.progress == StreamRestoreStage::Pending)
        {
            stream.adjustments.retain(|adjustment| {
                adjustment.origin().is_none_or(|origin| !self.excluded.contains(origin))
            });
        }
        journal.left_behind.extend(names);
        Ok(self.journal_file.write(journal)?)
    }

    /// Builds the error for a store import conflict that the operator must resolve.
    fn conflict_error(
        &self,
        action: &StoreImportAction,
        journal: Option<&StoreImportJournal>,
    ) -> AgentCliCommandError {
        let store = self.settings.engine.data_dir.join("jetstream");
        let store = store.display();
        let fault = match action {
            StoreImportAction::Conflict(streams) => {
                let text: Vec<_> = streams
                    .iter()
                    .map(|(name, last_seq)| format!("{name} (last sequence {last_seq})"))
                    .collect();
                let message = format!(
                    "the forest already has different streams with the same names: {}",
                    text.join(", ")
                );
                Fault::new(Reason::StoreImportConflict, message)
            }
            StoreImportAction::OriginConflict(streams) => {
                let message = format!(
                    "these streams read from a skipped stream, and would miss messages of the forest's different \
                     stream with that name: {}",
                    streams.join(", ")
                );
                let remedy = format!(
                    "skip them too with `forest-agent import-store --leave-behind {}`",
                    streams.join(" --leave-behind ")
                );
                Fault::new(Reason::StoreImportConflict, message).with_remedy(remedy)
            }
            StoreImportAction::UnexpectedStore => Fault::new(
                Reason::StoreImportFailed,
                format!("a standalone server created a new store at {store} during the import"),
            )
            .with_remedy(
                "stop that server, move its store aside, then run `forest-agent import-store` again",
            ),
            _ => {
                let message = format!("the store at {store} disappeared during the import");
                let remedy = format!(
                    "move the store back, or delete {} to abandon the import",
                    self.journal_file.path().display()
                );
                Fault::new(Reason::StoreImportFailed, message).with_remedy(remedy)
            }
        };
        let old_store =
            journal.map(|journal| &journal.old_store_path).filter(|old_store| store::has_moved_to(old_store));
        match old_store {
            Some(old_store) => {
                let message = format!("{}; the old store is kept at {}", fault.message, old_store.display());
                Fault { message, ..fault }.into()
            }
            None => fault.into(),
        }
    }

    fn sync_data_dir(&self) -> Result<(), AgentCliCommandError> {
        let dir = &self.settings.engine.data_dir;
        let result = EngineOwnedDir::open(dir).and_then(|dir| dir.sync_file_system());
        result.map_err(|err| {
            Fault::new(Reason::DataDir, format!("failed to sync the file system of {}: {err}", dir.display()))
                .into()
        })
    }

    /// Deletes the stream snapshots that were taken for the store import.
    fn delete_snapshots(&self) {
        let dir = &self.settings.engine.data_dir;
        if let Err(err) = if_exists(EngineOwnedDir::open(dir).and_then(|dir| dir.remove(SNAPSHOT_DIR_NAME))) {
            print_diagnostic(&format!("failed to delete the snapshots in {}: {err}", dir.display()));
        }
    }

    /// Waits until the node has joined its forest, then queries the state of the imported streams, and of their
    /// origins that were left behind.
    async fn wait_for_forest(
        &self,
        journal: &StoreImportJournal,
    ) -> Result<(NatsClient, BTreeMap<String, ObservedStream>), AgentCliCommandError> {
        let origins = journal.streams.iter().flat_map(|stream| origin_names(&stream.config));
        let skipped_origins =
            origins.map(str::to_owned).filter(|origin| journal.left_behind.contains(origin));
        let names = journal.streams.iter().map(|stream| stream.name.clone()).chain(skipped_origins).collect();
        let poller = Poller::new(JOIN_TIMEOUT, POLL_INTERVAL);
        let mut last_cause = String::new();
        loop {
            let cause = match self.query_streams(&names, JOIN_TIMEOUT.saturating_sub(poller.elapsed())).await
            {
                Ok(observed) => return Ok(observed),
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
                return Err(Fault::new(Reason::StoreImportFailed, message).into());
            }
        }
    }

    /// Hands over to the daemon, waits up to `timeout` for its engine to join the forest, and queries the streams.
    async fn query_streams(
        &self,
        names: &BTreeSet<String>,
        timeout: Duration,
    ) -> anyhow::Result<(NatsClient, BTreeMap<String, ObservedStream>)> {
        call_daemon(self.settings, ControlRequest::AwaitImportTarget { timeout }).await?;
        let nats = NatsClient::connect(self.settings.listen.client, REQUEST_TIMEOUT).await?;
        let server = nats.client().server_info().server_name;
        if server != self.settings.node.as_str() {
            bail!("a different server ({server}) is listening at {}", self.settings.listen.client);
        }
        let observed = snapshot::observe_streams(&nats, names).await?;
        Ok((nats, observed))
    }

    /// Restores and verifies one stream from its snapshot, and returns its resulting state.
    async fn restore(
        &self,
        nats: &NatsClient,
        journal: &mut StoreImportJournal,
        name: &str,
    ) -> Result<Option<(String, ObservedStream)>, AgentCliCommandError> {
        check_subjects_unused(nats, journal, name).await?;
        self.record_progress(journal, name, StreamRestoreStage::Started)?;
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(None) };
        print_diagnostic(&format!("restoring stream {name}: {} messages", stream.range.messages));
        let config = stream.request_config(self.settings.node.as_str());
        let restored = snapshot::restore_stream(nats, stream, &config, &self.open_snapshot_dir()?).await?;
        verify_restored_range(stream, &restored).map_err(AgentCliCommandError::from)?;
        self.verify_consumers(nats, journal, name).await?;
        Ok(Some((name.to_owned(), ObservedStream::Present { range: restored, consumers: BTreeSet::new() })))
    }

    /// Reinstates the settings that were lifted for the restore of a stream, and records that it is restored.
    async fn complete_restore(
        &self,
        nats: &NatsClient,
        journal: &mut StoreImportJournal,
        name: &str,
    ) -> Result<(), AgentCliCommandError> {
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
        let intended = stream.final_config();
        let requested = stream.request_config(self.settings.node.as_str());
        if intended != requested {
            // A resumed import gets here again, possibly after the user has changed the stream.
            let info = nats.jetstream_request(&format!("STREAM.INFO.{name}"), &Value::Null).await;
            let info = info.map_err(|err| request_error(&err))?;
            if let Some(config) = reinstate_lifted_settings(&info["config"], &requested, &intended) {
                let result = nats.jetstream_request(&format!("STREAM.UPDATE.{name}"), &config).await;
                result.map_err(|err| request_error(&err))?;
            }
        }
        self.record_progress(journal, name, StreamRestoreStage::Restored)
    }

    fn record_progress(
        &self,
        journal: &mut StoreImportJournal,
        name: &str,
        progress: StreamRestoreStage,
    ) -> Result<(), AgentCliCommandError> {
        for stream in journal.streams.iter_mut().filter(|stream| stream.name == name) {
            stream.progress = progress;
        }
        Ok(self.journal_file.write(journal)?)
    }

    /// Handles an interrupted stream restore. Waits for it to complete by itself, and otherwise deletes the stream so
    /// that it is restored again.
    async fn recover_interrupted_restore(
        &self,
        nats: &NatsClient,
        journal: &StoreImportJournal,
        observed: &mut BTreeMap<String, ObservedStream>,
        name: &str,
    ) -> Result<(), AgentCliCommandError> {
        print_diagnostic(&format!("the previous restore of stream {name} was interrupted"));
        let poller = Poller::new(RESTORE_SETTLE_TIMEOUT, POLL_INTERVAL);
        let names = BTreeSet::from([name.to_owned()]);
        while !poller.has_timed_out() {
            let current = snapshot::observe_streams(nats, &names).await.map_err(|err| request_error(&err))?;
            observed.remove(name);
            observed.extend(current);
            let store = store::classify(&self.settings.engine.data_dir)?;
            let inputs = StoreImportInputs {
                journal: Some(journal),
                store,
                old_store_path_exists: true,
                streams: Some(observed),
            };
            if next_import_action(&inputs) != StoreImportAction::Replace(name.to_owned()) {
                return Ok(());
            }
            poller.pause().await;
        }
        delete_stream(nats, name).await.map_err(|err| request_error(&err))?;
        observed.remove(name);
        Ok(())
    }
}

/// Fails if a stream that is not part of the import listens on a subject of the stream `name`.
async fn check_subjects_unused(
    nats: &NatsClient,
    journal: &StoreImportJournal,
    name: &str,
) -> Result<(), AgentCliCommandError> {
    let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
    let overlapping =
        snapshot::find_overlapping_streams(nats, stream).await.map_err(|err| request_error(&err))?;
    // If the forest has a stream whose restore was never requested, it only shares the name of an imported one.
    let is_foreign = |other: &String| {
        journal
            .streams
            .iter()
            .all(|imported| imported.name != *other || imported.progress == StreamRestoreStage::Pending)
    };
    let foreign: Vec<String> = overlapping.into_iter().filter(is_foreign).collect();
    if foreign.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the subjects of stream {name} overlap with those of the forest's streams {}; the old store is kept at {}",
        foreign.join(", "),
        journal.old_store_path.display()
    );
    let remedy = format!(
        "change the subjects of the forest's streams and run `forest-agent import-store` again, or run \
         `forest-agent import-store --leave-behind {name}`"
    );
    Err(Fault::new(Reason::StoreImportConflict, message).with_remedy(remedy).into())
}

fn request_error(err: &NatsServerRequestError) -> AgentCliCommandError {
    Fault::new(Reason::StoreImportFailed, format_chain(err)).into()
}

/// Returns whether the stream exists and has no durable consumers.
fn has_no_consumers(observed: &BTreeMap<String, ObservedStream>, name: &str) -> bool {
    matches!(observed.get(name), Some(ObservedStream::Present { consumers, .. }) if consumers.is_empty())
}

/// Returns whether messages were written to the stream after it was restored.
fn has_new_messages(
    journal: &StoreImportJournal,
    observed: &BTreeMap<String, ObservedStream>,
    name: &str,
) -> bool {
    let recorded = journal.streams.iter().find(|stream| stream.name == name);
    match (recorded, observed.get(name)) {
        (Some(recorded), Some(ObservedStream::Present { range, .. })) => {
            range.last_seq > recorded.range.last_seq
        }
        _ => false,
    }
}

/// Checks that the restored stream matches its entry in the import journal. Messages may have expired since the
/// snapshot, and sources, a mirror or schedules may already have added some.
fn verify_restored_range(stream: &StreamBeingImported, restored: &MessageRange) -> Result<(), Fault> {
    let recorded = &stream.range;
    let config = &stream.config;
    let has_schedules = config["allow_msg_schedules"] == true;
    let may_expire = config["max_age"].as_u64().is_some_and(|age| age > 0)
        || config["allow_msg_ttl"] == true
        || has_schedules;
    let may_grow = may_expire || origin_names(config).next().is_some();
    let is_count_expected =
        restored.messages == recorded.messages || (may_expire && restored.messages < recorded.messages);
    if (restored.last_seq == recorded.last_seq && is_count_expected)
        || (may_grow && restored.last_seq > recorded.last_seq)
    {
        return Ok(());
    }
    let message = format!(
        "restored stream {} has {} messages and last sequence {}, but the original had {} messages and last \
         sequence {}",
        stream.name, restored.messages, restored.last_seq, recorded.messages, recorded.last_seq
    );
    Err(Fault::new(Reason::StoreImportFailed, message))
}
