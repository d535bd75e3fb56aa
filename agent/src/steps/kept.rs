//! The registry cache: persists the last good registry and this node's removal across reboots. Data that the shared
//! registry has lost is restored from it.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::{Document, Registry};
use tokio::task::spawn_blocking;

use crate::fault::chain;
use crate::files::put;
use crate::removal::RemovalMarker;
use crate::settings::Settings;

/// The cached registry and the removal marker, both in `state_dir`.
#[derive(Debug, Clone)]
pub struct Kept {
    registry: PathBuf,
    marker: RemovalMarker,
    forest: ForestId,
    node: NodeId,
    last: Arc<Mutex<Last>>,
}

/// The last observed registry, and the last write error so that it is logged only once.
#[derive(Debug, Default)]
struct Last {
    registry: Option<Arc<Registry>>,
    complaint: Option<String>,
}

impl Kept {
    pub fn new(settings: &Settings) -> Self {
        let path = settings.state_dir.join("registry.json");
        let kept = std::fs::read(&path).ok().and_then(|bytes| Registry::parse(&bytes).ok());
        Self {
            registry: path,
            marker: RemovalMarker::new(settings),
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            last: Arc::new(Mutex::new(Last { registry: kept.map(Arc::new), complaint: None })),
        }
    }

    fn last(&self) -> std::sync::MutexGuard<'_, Last> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last observed registry, which may come from a previous agent run.
    pub fn registry(&self) -> Option<Arc<Registry>> {
        self.last().registry.clone()
    }

    /// Returns the cached registry if it has an entry for this node. The shared registry must then be a later version
    /// of it.
    pub fn known(&self) -> Option<Arc<Registry>> {
        let has_me = |registry: &Arc<Registry>| {
            registry.entries(&self.forest).iter().any(|entry| entry.id == self.node.as_str())
        };
        self.registry().filter(has_me)
    }

    /// Returns when this node was removed, according to the removal marker or the cached registry.
    pub fn marked(&self) -> Option<String> {
        self.marker.since().or_else(|| self.registry()?.tombstone(&self.forest, &self.node))
    }

    /// Returns when this node was removed, according to `tombstone` or else the marker left by an earlier tombstone.
    pub(super) async fn removed(&self, tombstone: Option<String>) -> Option<String> {
        let marker = self.marker.clone();
        match tombstone {
            None => spawn_blocking(move || marker.since()).await.unwrap_or_default(),
            since => since,
        }
    }

    /// Updates the in-memory copy of the shared registry.
    pub(super) fn saw(&self, registry: Registry) {
        self.last().registry = Some(Arc::new(registry));
    }

    /// Persists the registry's text and the time of this node's removal. Blocks.
    pub(super) fn keep(&self, text: Option<&[u8]>, removed: Option<&str>) {
        // Compare with the file itself, because it may have been changed or deleted.
        let due = text.filter(|text| !std::fs::read(&self.registry).is_ok_and(|found| found == *text));
        if let Some(text) = due {
            let complaint = put(&self.registry, text, 0o600).err().map(|err| chain(&err));
            let mut last = self.last();
            if let Some(complaint) = complaint.as_ref().filter(|_| last.complaint != complaint) {
                tracing::warn!("failed to cache the registry, so the node cannot boot without the share: {complaint}");
            }
            last.complaint = complaint;
        }
        if let (Some(since), None) = (removed, self.marker.since())
            && let Err(fault) = self.marker.note(since)
        {
            tracing::warn!("failed to write the removal marker, so this removed node would start again after a \
                 reboot without the share: {fault}");
        }
    }
}
