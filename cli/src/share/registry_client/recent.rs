//! Keeps the files that were read from a WebDAV server for a few seconds, because each request costs a round trip.
//!
//! The signed document is reused only while it equals this machine's verified copy, so nothing is ever reported about the
//! share from memory, except that it was in order. Code that sees a sign of a newer document calls
//! [`RecentReads::forget`]. The registry is reused only on request, and an update starts from neither.

use std::sync::Arc;
use std::time::Duration;

use forest_core::registry::Registry;
use forest_core::signed_document::SignedForestDocument;
use forest_shared_file::{Clock as _, SystemClock};
use parking_lot::{Mutex, MutexGuard};

/// Time for which a file is reused. An idle agent reads the share as often.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The files that a command has just read. The default keeps none.
#[derive(Clone, Default)]
pub(crate) struct RecentReads(Option<Arc<Mutex<RecentFiles>>>);

/// Each file is kept with the time since boot, which continues while a phone sleeps.
#[derive(Default)]
struct RecentFiles {
    document: Option<(Duration, SignedForestDocument)>,
    registry: Option<(Duration, Registry)>,
}

impl RecentReads {
    pub(super) fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    /// Makes the next read of each file ask the share.
    pub(crate) fn forget(&self) {
        self.remember_document(None);
        self.remember_registry(None);
    }

    /// Returns the unverified registry if it has just been read. A node may have changed it since.
    pub(crate) fn registry(&self) -> Option<Registry> {
        unexpired(self.files()?.registry.as_ref())
    }

    pub(super) fn document(&self) -> Option<SignedForestDocument> {
        unexpired(self.files()?.document.as_ref())
    }

    pub(super) fn remember_registry(&self, registry: Option<&Registry>) {
        if let Some(mut recent) = self.files() {
            recent.registry = registry.map(|registry| (SystemClock.boottime(), registry.clone()));
        }
    }

    pub(super) fn remember_document(&self, file: Option<&SignedForestDocument>) {
        if let Some(mut recent) = self.files() {
            recent.document = file.map(|file| (SystemClock.boottime(), file.clone()));
        }
    }

    fn files(&self) -> Option<MutexGuard<'_, RecentFiles>> {
        Some(self.0.as_ref()?.lock())
    }
}

fn unexpired<T: Clone>(read: Option<&(Duration, T)>) -> Option<T> {
    let (read_at, content) = read?;
    if SystemClock.boottime().saturating_sub(*read_at) >= MAX_AGE {
        return None;
    }
    Some(content.clone())
}
