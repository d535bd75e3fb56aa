//! Finds what the backup commands need whether or not the forest still exists: its share, and local binaries.

use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::backup_location::BackupId;

use super::context::CliCommandContext;
use super::shares::open_local_provider;
use super::shares::share_of;
use crate::binaries::binary_search::candidate_paths;
use crate::binaries::cache::ArtifactCache;
use crate::binaries::server_download::NatsServerDownloader;
use crate::binaries::server_version::query_binary_version;
use crate::config::EngineBinarySelectionConfig;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;

/// Returns the share that has the backup `id` of `forest`, or else the share that has the forest. For a forest that no
/// longer exists, it is the configured share unless only the local one has backups.
///
/// # Errors
/// Returns a [`CliError`] if a share that must be consulted cannot be read, or if there is no share.
pub(crate) fn find_backup_share(
    forest: &ForestId,
    id: Option<&BackupId>,
    cx: &CliCommandContext<'_>,
) -> Result<RegistryClient, CliError> {
    cx.ui.set_forest(forest.as_str());

    let mut local_share = None;
    if let Some(local) = open_local_provider(cx.config_path, cx.env)? {
        let share = local.registry_client;
        let is_match = match id {
            Some(id) => share.storage.backups(forest).ids()?.contains(id),
            None => share.read_unverified().is_ok_and(|registry| registry.forest(forest).is_some()),
        };
        if is_match {
            return Ok(share);
        }
        local_share = Some(share);
    }

    let Some(client) = share_of(forest, cx)? else {
        return local_share.ok_or_else(|| {
            let message = "no share is configured";
            let next = "pass a directory or an s3:// URL with --from";
            CliError::new(Reason::BackupUnknown, message).with_next(next)
        });
    };

    if let Some(local) = local_share
        && !local.storage.backups(forest).ids()?.is_empty()
        && client.storage.backups(forest).ids()?.is_empty()
        && client.read_or_empty()?.forest(forest).is_none()
    {
        return Ok(local);
    }
    Ok(client)
}

/// Returns a nats-server on this machine that can restore snapshots of `version`: that of the local forest of this name,
/// the configured one, one in PATH, or else a download.
///
/// # Errors
/// Returns a [`CliError`] if there is none and the operator declines the download.
pub(crate) async fn find_server_for_snapshots(
    forest: &ForestId,
    version: NatsVersion,
    engine: EngineBinarySelectionConfig,
    cx: &CliCommandContext<'_>,
) -> Result<PathBuf, CliError> {
    let local = open_local_provider(cx.config_path, cx.env)?;
    let own = local.and_then(|local| {
        let record = ForestRecord::read_signed(&local.registry_client, forest).ok()??;
        let binaries = record.binaries.as_ref()?;
        let server = binaries.witness.as_ref().unwrap_or(&binaries.engine);
        Some(ArtifactCache::of(&record, cx.env).ok()?.path(server))
    });

    let configured = match engine.kind {
        Some(EngineKind::Nimsforest) => None,
        _ => engine.binary_path().map(PathBuf::from),
    };
    let installed = candidate_paths("nats-server", std::env::consts::ARCH, cx.env);

    for path in own.into_iter().chain(configured).chain(installed) {
        if query_binary_version(&path)
            .await
            .is_some_and(|found| found >= version || found.has_same_minor(version))
        {
            return Ok(path);
        }
    }

    let message = format!("the backup needs nats-server {} or newer", version.minor());
    let next = "put it in PATH, or pass --engine-binary";
    let not_found = CliError::new(Reason::BinaryMissing, message).with_next(next);
    let downloader = NatsServerDownloader { ui: cx.ui, env: cx.env, dry_run: false };
    downloader.obtain(version, std::env::consts::ARCH, not_found.clone()).await?.into_path().ok_or(not_found)
}
