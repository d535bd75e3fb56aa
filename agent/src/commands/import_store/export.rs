//! First phase of an import: takes snapshots of all streams, plans their restore, then moves the store aside. Nothing
//! is changed before the move, and an earlier failure leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use forest_core::health::HealthCheckName;
use forest_core::reason::Reason;
use forest_core::streams::{DataEffectKind, PlannedDataEffect, ServerOperation, format_count};
use forest_core::version::NatsVersion;

use super::survey::{LoadedStream, survey_streams};
use super::{ImportStoreCommand, REQUEST_TIMEOUT};
use crate::backup::data::restore::adjustments::{
    DEFAULT_MAX_PAYLOAD_BYTES, RestoreAdjustment, RestoreTarget, plan_restores,
};
use crate::backup::data::temp_server::TempNatsServer;
use crate::commands::data_guard::NodeDataGuard;
use crate::commands::output::print_diagnostic;
use crate::commands::{AgentCliCommandError, call_daemon};
use crate::config::AgentSettings;
use crate::control::ControlRequest;
use crate::engine::configured_engine;
use crate::engine::store::options::JetStreamStoreOptions;
use crate::engine::store::{JetStreamStoreContentKind, free_space};
use crate::engine::version::BinaryVersionCache;
use crate::engine::{store, store::format};
use crate::engine_dir::EngineOwnedDir;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::monitor::dial_address;
use crate::nats::quirks::restarts_sourcing_after_restore;
use crate::store_import::journal::{
    SNAPSHOT_DIR_NAME, StoreImportJournal, StoreImportStage, StreamBeingImported,
};
use crate::store_import::preflight::{
    IMPORTABLE_ACCOUNT, StoreImportBlocker, StoreImportPreflightFacts, select_streams,
};
use crate::store_import::snapshot;
use crate::store_import::store_copy::{IsolatedStream, isolate_streams};
use crate::store_import::temp_server::{self, COPY_DIR_NAME};

impl ImportStoreCommand<'_> {
    pub(super) async fn export_store(&self) -> Result<StoreImportJournal, AgentCliCommandError> {
        let node_names = self.check_preconditions().await?;
        let mut journal = self.journal_file.new_journal(self.excluded.iter().cloned().collect());
        self.journal_file.write(&journal)?;
        let approved_streams = async {
            let streams = self.snapshot_streams(node_names).await?;
            self.plan_import(&streams).await.approve(self.safety).map(|()| streams)
        };
        match approved_streams.await {
            Ok(streams) => journal.streams = streams,
            Err(failure) => {
                self.delete_snapshots();
                let _ = self.journal_file.remove();
                return Err(failure);
            }
        }
        let dir = &self.settings.engine.data_dir;
        journal.old_store_path = store::unused_path(dir, "standalone");
        journal.stage = StoreImportStage::Moving;
        self.journal_file.write(&journal)?;
        store::move_to(dir, &journal.old_store_path)?;
        Ok(journal)
    }

    /// Returns the plan of a dry run. It takes the snapshots like an import, because that runs every check, and then
    /// deletes them.
    pub(super) async fn plan_dry_run(&self) -> Result<NodeDataGuard, AgentCliCommandError> {
        let is_standalone =
            store::classify(&self.settings.engine.data_dir)? == JetStreamStoreContentKind::Standalone;
        let streams = match self.journal_file.read()? {
            // An interrupted import still needs its snapshots.
            Some(journal)
                if matches!(journal.stage, StoreImportStage::Moving | StoreImportStage::Restoring) =>
            {
                journal.streams
            }
            _ if is_standalone => {
                let streams = self.snapshot_streams(self.check_preconditions().await?).await;
                self.delete_snapshots();
                streams?
            }
            _ => Vec::new(),
        };
        Ok(self.plan_import(&streams).await)
    }

    /// Plans the import of `streams`.
    async fn plan_import(&self, streams: &[StreamBeingImported]) -> NodeDataGuard {
        let effect = |kind, stream: &String, detail| PlannedDataEffect {
            kind,
            stream: stream.clone(),
            consumer: None,
            detail,
        };
        let mut effects = Vec::new();
        for stream in streams {
            let messages = format_count(stream.range.messages, "message");
            effects.push(effect(DataEffectKind::Moved, &stream.name, format!("is imported with {messages}")));
            for adjustment in &stream.adjustments {
                let change = adjustment.describe_config_change();
                effects
                    .extend(change.map(|change| effect(DataEffectKind::Reconfigured, &stream.name, change)));
                let may_repeat = matches!(adjustment, RestoreAdjustment::SourceMayRepeat { .. });
                let repetition = adjustment.describe_warning().filter(|_| may_repeat);
                effects.extend(
                    repetition.map(|warning| effect(DataEffectKind::Refilled, &stream.name, warning)),
                );
            }
        }
        let left_behind =
            |name| effect(DataEffectKind::Unavailable, name, "it stays only in the old store".to_owned());
        effects.extend(self.excluded.iter().map(left_behind));
        NodeDataGuard::check(self.settings, &ServerOperation::Import { effects }).await
    }

    /// Checks that the store can be exported now, and returns the names of the forest's nodes.
    async fn check_preconditions(&self) -> Result<Vec<String>, AgentCliCommandError> {
        // The daemon must be running, because it starts the engine afterwards.
        let report = call_daemon(self.settings, ControlRequest::REPORT).await?.into_report()?;
        self.check_store_unused().await?;
        let peers = report.checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        Ok(peers.map(|peer| peer.node_id.clone()).chain([self.settings.node.to_string()]).collect())
    }

    /// Fails if a server is still running on the JetStream store to be imported, because it would keep writing to it.
    async fn check_store_unused(&self) -> Result<(), AgentCliCommandError> {
        let running_servers = temp_server::stop_leftovers_and_list_processes(self.settings).await?;
        let address = self.settings.listen.client;
        let nats = NatsClient::connect(address, REQUEST_TIMEOUT).await.ok();
        let conflict = match (running_servers.first(), &nats) {
            (Some(server), _) => format!("process {} ({}) is using the store", server.pid, server.command),
            (None, Some(_)) => format!("a NATS server is running at {}", dial_address(address)),
            (None, None) => return Ok(()),
        };
        let mut message =
            format!("cannot import the store: {conflict}, and its further writes would be lost");
        let listing = match &nats {
            Some(nats) => snapshot::list_streams(nats).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let in_memory = listing.iter().map(snapshot::reported_stream).filter(|info| info.in_memory);
        let in_memory: Vec<String> = in_memory.map(|info| info.name).collect();
        if !in_memory.is_empty() {
            message.push_str(&format!(
                "; stopping that server discards these memory streams: {}",
                in_memory.join(", ")
            ));
        }
        let remedy = "stop and disable that server (for example `sudo systemctl disable --now nats-server`), \
             then run `forest-agent import-store` again";
        Err(Fault::new(Reason::StoreImportRefused, message).with_remedy(remedy).into())
    }

    /// Takes the snapshots, and returns the streams in the order in which to restore them onto the nodes `node_names`.
    async fn snapshot_streams(
        &self,
        node_names: Vec<String>,
    ) -> Result<Vec<StreamBeingImported>, AgentCliCommandError> {
        let data_dir = &self.settings.engine.data_dir;
        let version = check_engine_can_read_store(self.settings)?;
        // Remove any snapshots left by a killed run.
        self.delete_snapshots();
        // The free space must hold the copy and the snapshots, and later the snapshots and the restored streams.
        let free_bytes = free_space(data_dir)?;
        // Work on a copy, so that the old store stays unchanged and readable by the old server.
        print_diagnostic(&format!("starting a temporary server on a copy of {}", data_dir.display()));
        let source = data_dir.clone();
        let (dir, copy) = tokio::task::spawn_blocking(move || copy_store(&source))
            .await
            .map_err(|err| Fault::new(Reason::DataDir, err.to_string()))??;
        let on_disk = store::streams_by_account(data_dir)?;
        let isolated = isolate_streams(&copy, on_disk.get(IMPORTABLE_ACCOUNT).into_iter().flatten())?;
        let accounts: Vec<&str> = isolated.values().map(|stream| stream.account.as_str()).collect();
        let server = temp_server::start(self.settings, copy, &accounts).await?;
        let mut streams = list_loaded_streams(&server, isolated).await?;
        let survey = StoreImportPreflightFacts {
            on_disk,
            reported: streams.values().map(|stream| snapshot::reported_stream(&stream.info)).collect(),
            dropped_messages: count_dropped_messages(&server, &streams),
            free_bytes,
            limit_bytes: JetStreamStoreOptions::configured(self.settings)?.max_file,
        };
        let names = self.select_streams(&survey)?;
        streams.retain(|name, _| names.contains(name));
        let mut snapshots = BTreeMap::new();
        for (index, (name, stream)) in streams.iter().enumerate() {
            let mebibytes = snapshot::reported_stream(&stream.info).bytes.div_ceil(1 << 20);
            print_diagnostic(&format!("taking a snapshot of stream {name}: {mebibytes} MiB"));
            let nats = server.connect(&stream.location.account).await?;
            let file = format!("{index}.snapshot");
            snapshots.insert(name, snapshot::snapshot_stream(&nats, &stream.info, &dir, &file).await?);
        }
        dir.sync().map_err(|err| {
            Fault::new(Reason::DataDir, format!("failed to sync {}: {err}", dir.untrusted_path().display()))
        })?;
        let facts = survey_streams(server, &streams).await?;
        // Free the space for the restored streams. Anything left is deleted with the snapshots.
        let _ = dir.remove(COPY_DIR_NAME);
        let target = RestoreTarget {
            cluster_name: self.settings.forest.to_string(),
            node_names,
            restarts_sourcing: version.is_none_or(restarts_sourcing_after_restore),
            max_payload_bytes: DEFAULT_MAX_PAYLOAD_BYTES,
            common_tags: Vec::new(),
        };
        let planned = plan_restores(&facts, &target).into_iter().filter_map(|plan| {
            let stream = snapshots.remove(&plan.name)?;
            Some(StreamBeingImported { adjustments: plan.adjustments, ..stream })
        });
        Ok(planned.collect())
    }

    /// Returns the names of the streams to import.
    fn select_streams(
        &self,
        survey: &StoreImportPreflightFacts,
    ) -> Result<BTreeSet<String>, AgentCliCommandError> {
        let on_disk = survey.on_disk.values().flatten();
        let qualified_names = survey
            .on_disk
            .iter()
            .flat_map(|(account, streams)| streams.iter().map(move |stream| format!("{account}/{stream}")));
        let known_names: BTreeSet<String> = survey
            .reported
            .iter()
            .map(|info| info.name.clone())
            .chain(on_disk.cloned())
            .chain(qualified_names)
            .collect();
        if let Some(unknown) = self.excluded.iter().find(|name| !known_names.contains(*name)) {
            let names: Vec<_> = survey.reported.iter().map(|info| info.name.as_str()).collect();
            let message = format!("the store has no stream {unknown} (found: {})", names.join(", "));
            return Err(Fault::new(Reason::StoreImportRefused, message)
                .with_remedy("pass one of these streams to --leave-behind")
                .into());
        }
        select_streams(survey, &self.excluded).map(|names| names.into_iter().collect()).map_err(|blockers| {
            let texts: Vec<_> = blockers.iter().map(StoreImportBlocker::message).collect();
            let message = format!("cannot import the whole store: {}", texts.join("; "));
            let flags = blockers
                .iter()
                .filter_map(|blocker| Some(format!("--leave-behind {}", blocker.stream_name()?)));
            let flags: Vec<_> = flags.collect();
            let fault = Fault::new(Reason::StoreImportRefused, message);
            let remedy = match &flags[..] {
                [] => "free up disk space, or skip streams with --leave-behind STREAM; nothing was changed"
                    .to_owned(),
                flags => format!(
                    "to skip these streams, run `forest-agent import-store {flags}`; nothing was changed",
                    flags = flags.join(" ")
                ),
            };
            fault.with_remedy(remedy).into()
        })
    }
}

/// Returns those of the streams `isolated` that the temporary server could load.
async fn list_loaded_streams(
    server: &TempNatsServer,
    isolated: BTreeMap<String, IsolatedStream>,
) -> Result<BTreeMap<String, LoadedStream>, Fault> {
    let mut loaded = BTreeMap::new();
    for (name, location) in isolated {
        let nats = server.connect(&location.account).await?;
        let listing = snapshot::list_streams(&nats).await;
        if let Some(info) = listing.map_err(|err| Fault::new(Reason::EngineStore, err.to_string()))?.pop() {
            loaded.insert(name, LoadedStream { location, info });
        }
    }
    Ok(loaded)
}

/// Returns how many messages each interest stream lost while it was loaded, because only other streams still needed
/// them.
fn count_dropped_messages(
    server: &TempNatsServer,
    streams: &BTreeMap<String, LoadedStream>,
) -> BTreeMap<String, u64> {
    let at_risk = streams.iter().filter(|(_, stream)| stream.location.is_sourced_interest_stream);
    let dropped = at_risk.filter_map(|(name, stream)| {
        let stored = server.stored_message_count(&stream.location.account)?;
        let count = stored.saturating_sub(stream.info["state"]["messages"].as_u64()?);
        (count > 0).then(|| (name.clone(), count))
    });
    dropped.collect()
}

/// Checks that the engine is new enough for the old store, and returns its version if that is known. An engine that is
/// too old would silently lose messages.
fn check_engine_can_read_store(settings: &AgentSettings) -> Result<Option<NatsVersion>, Fault> {
    let binary = &settings.engine.binary;
    let dir = &settings.engine.data_dir;
    let Some(engine) =
        BinaryVersionCache::default().require_supported(binary, configured_engine(settings))?
    else {
        return Ok(None);
    };
    let binary_path = binary.display();
    let store = dir.display();
    let message = match format::min_writer_version(dir)? {
        Some(writer_version) if engine < writer_version => format!(
            "{binary_path} is version {engine}, but version {writer_version} or newer wrote the store in {store}"
        ),
        _ => match format::streams_above_level(dir, engine.api_level())? {
            streams if streams.is_empty() => return Ok(Some(engine)),
            streams => format!(
                "{binary_path} is version {engine}, which cannot read streams {} of the store in {store}",
                streams.join(", ")
            ),
        },
    };
    let remedy = "install an engine that is at least as new as the standalone server; nothing was changed";
    Err(Fault::new(Reason::EngineDowngrade, message).with_remedy(remedy))
}

/// Creates the directory of the snapshots in `data_dir`, and a copy of the store inside it. Returns both.
fn copy_store(data_dir: &Path) -> Result<(EngineOwnedDir, Arc<EngineOwnedDir>), Fault> {
    let result = EngineOwnedDir::open(data_dir).and_then(|top_dir| {
        let snapshots = top_dir.create_subdir(SNAPSHOT_DIR_NAME)?;
        // The temporary server may run as another user.
        snapshots.allow_traversal()?;
        let copy = snapshots.create_subdir(COPY_DIR_NAME)?;
        top_dir.subdir(store::STORE_SUBDIR)?.copy_into(&copy.create_subdir(store::STORE_SUBDIR)?)?;
        Ok((snapshots, Arc::new(copy)))
    });
    result.map_err(|err| {
        let remedy = match err.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "free up disk space for a copy of the store; nothing was changed"
            }
            _ => "make sure that the store holds only readable directories and regular files; nothing was changed",
        };
        Fault::new(Reason::DataDir, format!("failed to copy the store in {}: {err}", data_dir.display()))
            .with_remedy(remedy)
    })
}
