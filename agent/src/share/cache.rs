//! Persists the verified registry, the verified cluster record and this node's removal across reboots. What the share
//! has lost is restored from them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::error::format_chain;
use forest_basics::id::{ForestId, NodeId};
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::registry::Registry;
use forest_host::atomic_file::{create_parent_dirs, write_atomic};
use forest_shared_file::SharedFile;
use parking_lot::Mutex;

use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::host::state_file::StateFileKind;
use crate::membership::removal_marker::RemovalMarker;

/// Name of the cached cluster record in `state_dir`.
const RECORD_CACHE_FILE: &str = StateFileKind::ClusterRecordCache.name();

/// Returns the cached cluster record as it was signed.
pub(crate) fn read_cached_record(state_dir: &Path) -> Option<ClusterRecordFile> {
    let cached = ClusterRecordFile::parse(&std::fs::read(state_dir.join(RECORD_CACHE_FILE)).ok()?).ok()?;
    cached.record().is_some().then_some(cached)
}

/// Caches the verified cluster record. Blocks.
pub(crate) fn cache_record(state_dir: &Path, record: &ClusterRecordFile) {
    if read_cached_record(state_dir).as_ref() != Some(record)
        && let Err(err) = write_atomic(&state_dir.join(RECORD_CACHE_FILE), record.render().as_bytes(), 0o600)
    {
        tracing::warn!(
            "failed to cache the cluster record, so the node cannot boot without the share: {}",
            format_chain(&err)
        );
    }
}

/// The local copy of the registry, and the marker file that says this node was removed. Both are in `state_dir`.
#[derive(Debug, Clone)]
pub struct RegistryCache {
    registry: PathBuf,
    /// The fixed path at which other programs read the registry of a built-in share.
    published_copy: Option<PathBuf>,
    marker: RemovalMarker,
    forest: ForestId,
    node: NodeId,
    state: Arc<Mutex<RegistryCacheState>>,
}

/// The last observed registry, and the last write error so that it is logged only once.
#[derive(Debug, Default)]
struct RegistryCacheState {
    registry: Option<Arc<Registry>>,
    last_write_error: Option<String>,
}

impl RegistryCache {
    pub fn new(settings: &AgentSettings) -> Self {
        let path = StateFileKind::RegistryCache.path(settings);
        let cached = std::fs::read(&path).ok().and_then(|bytes| Registry::parse(&bytes).ok());
        Self {
            registry: path,
            published_copy: if settings.has_built_in_share { Some(settings.registry.clone()) } else { None },
            marker: RemovalMarker::new(settings),
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            state: Arc::new(Mutex::new(RegistryCacheState {
                registry: cached.map(Arc::new),
                last_write_error: None,
            })),
        }
    }

    /// Returns the last observed registry, which may come from a previous agent run.
    pub fn registry(&self) -> Option<Arc<Registry>> {
        self.state.lock().registry.clone()
    }

    /// Returns the cached registry if it has an entry for this node. The shared registry must then be a later version
    /// of it.
    pub fn registry_with_own_entry(&self) -> Option<Arc<Registry>> {
        self.registry().filter(|registry| registry.entry(&self.forest, &self.node).is_some())
    }

    /// Returns when this node was removed from the forest, according to the local removal marker file or the cached
    /// registry.
    pub fn cached_removal_time(&self) -> Option<String> {
        let registry =
            self.registry().filter(|registry| registry.has_signed_tombstone(&self.forest, &self.node));
        self.marker.removed_at().or_else(|| registry?.tombstone(&self.forest, &self.node))
    }

    /// Returns when this node was removed from the forest, according to its registry `tombstone` or else the local
    /// marker file written for an earlier tombstone.
    pub(crate) async fn removal_time(&self, tombstone: Option<String>) -> Option<String> {
        let marker = self.marker.clone();
        match tombstone {
            None => run_blocking(move || Ok(marker.removed_at())).await.unwrap_or_default(),
            since => since,
        }
    }

    /// Updates the in-memory copy of the shared registry.
    pub(crate) fn update(&self, registry: Registry) {
        self.state.lock().registry = Some(Arc::new(registry));
    }

    /// Persists the registry's text and the time of this node's removal. Blocks.
    pub(crate) fn persist(&self, text: &[u8], removed_at: Option<&str>) {
        // Compare with the file itself, because it may have been changed or deleted.
        let has_changed = !std::fs::read(&self.registry).is_ok_and(|on_disk| on_disk == text);
        // A client of the share can pad the registry until the copy would be too large to read back.
        if has_changed && Registry::parse(text).is_ok() {
            let write_error = write_atomic(&self.registry, text, 0o600).err().map(|err| format_chain(&err));
            let mut state = self.state.lock();
            if state.last_write_error != write_error
                && let Some(write_error) = &write_error
            {
                tracing::warn!(
                    "failed to cache the registry, so the node cannot boot without the share: {write_error}"
                );
            }
            state.last_write_error = write_error;
        }

        if let Some(path) = &self.published_copy
            && !std::fs::read(path).is_ok_and(|on_disk| on_disk == text)
            && let Err(err) = create_parent_dirs(path).and_then(|()| write_atomic(path, text, 0o444))
        {
            tracing::warn!("failed to write the read-only copy of the registry: {}", format_chain(&err));
        }

        if let (Some(since), None) = (removed_at, self.marker.removed_at())
            && let Err(fault) = self.marker.record(since)
        {
            tracing::warn!(
                "failed to write the removal marker, so this removed node would start again after a \
                 reboot without the share: {fault}"
            );
        }
    }
}
