//! First phase of an import: takes snapshots of all streams, plans their restore, then moves the store aside. Nothing
//! is changed before the move, and an earlier failure leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use forest_core::health::HealthCheckName;
use forest_core::nats_monitor::StreamInfo;
use forest_core::reason::Reason;
use forest_core::streams::{DataEffectKind, PlannedDataEffect, ServerOperation, format_count};
use forest_core::version::NatsVersion;
use forest_jetstream::client::NatsClient;
use forest_jetstream::monitor::dial_address;
use forest_jetstream::quirks::restarts_sourcing_after_restore;
use forest_jetstream::snapshot::StreamBackupRecord;
use forest_jetstream::snapshot::restore::{RestoreAdjustment, RestoreTarget, plan_restores};

use super::survey::{LoadedStream, capture_streams};
use super::{ImportStoreCommand, REQUEST_TIMEOUT};
use crate::commands::data_guard::NodeDataGuard;
use crate::commands::output::print_diagnostic;
use crate::commands::{AgentCliCommandError, daemon_report};
use crate::config::AgentSettings;
use crate::data::backup::temp_server::TempNatsServer;
use crate::data::store_import::manifest::{SNAPSHOT_DIR_NAME, StoreImportManifest};
use crate::data::store_import::preflight::{
    IMPORTABLE_ACCOUNT, StoreImportBlocker, StoreImportPreflightFacts, select_streams,
};
use crate::data::store_import::store_copy::{IsolatedStream, isolate_streams};
use crate::data::store_import::temp_server::{self, COPY_DIR_NAME};
use crate::fault::Fault;
use crate::host::engine_dir::EngineOwnedDir;
use crate::servers::engine::configured_engine;
use crate::servers::engine::store::free_space;
use crate::servers::engine::store::options::JetStreamStoreOptions;
use crate::servers::engine::store::{self, format};
use crate::servers::engine::version::BinaryVersionCache;

impl ImportStoreCommand<'_> {
    pub(super) async fn export_store(&self) -> Result<StoreImportManifest, AgentCliCommandError> {
        let mut manifest = self.manifest_file.new_manifest(self.excluded.clone());
        let target = self.describe_target().await?;
        let approved_snapshots = async {
            let snapshots = self.snapshot_streams().await?;
            self.plan_import(&snapshots, &target)
                .await
                .approve(self.safety.accept_data_loss)
                .map(|()| snapshots)
        };
        manifest.snapshots = approved_snapshots.await.inspect_err(|_| self.delete_snapshots())?;
        self.sync_data_dir()?;
        self.manifest_file.write(&manifest)?;
        store::move_to(&self.settings.engine.data_dir, &manifest.old_store_path)?;
        print_diagnostic(&format!(
            "moved the old store to {}; the node now joins the forest with an empty store",
            manifest.old_store_path.display()
        ));
        Ok(manifest)
    }

    /// Returns the plan of a dry run. It takes the snapshots like an import, because that runs every check, and then
    /// deletes them.
    pub(super) async fn plan_dry_run(&self) -> Result<NodeDataGuard, AgentCliCommandError> {
        let manifest = self.manifest_file.read()?;
        let target = self.describe_target().await?;
        let snapshots = if self.needs_export(manifest.as_ref())? {
            let snapshots = self.snapshot_streams().await;
            self.delete_snapshots();
            snapshots?
        } else {
            manifest.map(|manifest| manifest.selected_snapshots()).unwrap_or_default()
        };
        Ok(self.plan_import(&snapshots, &target).await)
    }

    /// Plans the import of `snapshots`, as far as that is possible before the node has joined its forest.
    async fn plan_import(&self, snapshots: &[StreamBackupRecord], target: &RestoreTarget) -> NodeDataGuard {
        let effect = |kind, stream: &String, detail| PlannedDataEffect {
            kind,
            stream: stream.clone(),
            consumer: None,
            detail,
        };
        let mut effects = Vec::new();
        let records = snapshots.iter().map(|record| (record.name.clone(), record.clone())).collect();
        for stream in plan_restores(&records, target) {
            let messages = format_count(records[&stream.name].contents.messages, "message");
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

    /// Describes the forest as this node knows it without a running engine.
    async fn describe_target(&self) -> Result<RestoreTarget, AgentCliCommandError> {
        // The daemon must be running, because it starts the engine afterwards.
        let report = daemon_report(self.settings).await?;
        let peers = report.checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        let version = check_engine_can_read_store(self.settings)?;
        Ok(RestoreTarget {
            cluster_name: self.settings.forest.to_string(),
            node_names: peers
                .map(|peer| peer.node_id.clone())
                .chain([self.settings.node.to_string()])
                .collect(),
            restarts_sourcing: version.is_none_or(restarts_sourcing_after_restore),
            // The restore warns about large messages once it knows the limit.
            max_payload_bytes: u64::MAX,
            common_tags: Vec::new(),
        })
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
        let listing: Vec<StreamInfo> = match &nats {
            Some(nats) => nats.fetch_all_pages("STREAM.LIST").await.unwrap_or_default(),
            None => Vec::new(),
        };
        let in_memory = listing.into_iter().filter(|info| info.config.storage == "memory");
        let in_memory: Vec<String> = in_memory.map(|info| info.config.name).collect();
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

    /// Takes the snapshots, and returns their descriptions.
    async fn snapshot_streams(&self) -> Result<Vec<StreamBackupRecord>, AgentCliCommandError> {
        self.check_store_unused().await?;
        let data_dir = &self.settings.engine.data_dir;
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
            reported: streams.values().map(|stream| (&stream.info).into()).collect(),
            dropped_messages: count_dropped_messages(&server, &streams),
            free_bytes,
            limit_bytes: JetStreamStoreOptions::configured(self.settings)?.max_file,
        };
        let names = self.select_streams(&survey)?;
        streams.retain(|name, _| names.contains(name));
        let records = capture_streams(server, &streams, &dir).await?;
        // Free the space for the restored streams. Anything left is deleted with the snapshots.
        let _ = dir.remove(COPY_DIR_NAME);
        Ok(records)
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
        let listing = nats.fetch_all_pages("STREAM.LIST").await;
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
        let count = stored.saturating_sub(stream.info.state.messages);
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
