//! Syncs NimsForest's store to disk, which its embedded server does only every two minutes.
//!
//! A replica must not forget a message that it has acknowledged, or a power failure of two nodes loses it. The store
//! therefore gets the file system's sync attribute. Only an active node whose streams have no other replica, or whose
//! operator has chosen an interval, is synced at an interval instead.
//!
//! For that, one `syncfs` covers the messages, the consumers and the Raft logs, including new and renamed files. It also writes the
//! data of other programs on that file system, so it is skipped while the store is unchanged. At most one call runs at a
//! time, and no other task waits for it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_host::engine_dir::{EngineOwnedDir, ListingBudget, if_exists};
use forest_host::own_thread::run_on_own_thread;
use tokio::sync::watch;

use crate::config::AgentSettings;
use crate::node::ObservedNodeState;
use crate::node::nimsforest::store_sync::StoreSyncMode;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::STORE_SUBDIR;

/// Limit for the names that one search for changes reads, in bytes. That is about 2,000 files. A larger store is synced
/// at every interval.
const MAX_FINGERPRINT_BYTES: usize = 64 << 10;
/// Delay before a failed sync is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the store's attribute current, and syncs the store at every interval and when NimsForest exits. The first sync is immediate, because
/// NimsForest may have exited while no agent was running. Returns at once on a node with another engine.
pub async fn run_store_sync(settings: Arc<AgentSettings>, observed: watch::Receiver<ObservedNodeState>) {
    if !EngineProperties::of(&settings).reads_generated_config {
        // The main thread of a saturated machine can be seconds late.
        run_on_own_thread("store-sync", || sync_periodically(Arc::clone(&settings), observed.clone())).await;
    }
}

/// What the store's attribute depends on. It is set again for each process, which may be the first to use the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DesiredSync {
    pid: Option<u32>,
    every_write: bool,
    has_chosen_interval: bool,
}

impl DesiredSync {
    fn of(settings: &AgentSettings, observed: &ObservedNodeState) -> Self {
        let has_chosen_interval = observed.jetstream_section(settings).sync.is_some();
        let is_replicated = observed.share.peer_ids().count() + 1 >= MIN_NODES_FOR_FAILOVER;
        let is_standby = observed.nimsforest.is_standby_node(settings, &observed.share);
        let every_write = is_standby || (is_replicated && !has_chosen_interval);
        Self { pid: observed.engine.pid(), every_write, has_chosen_interval }
    }

    /// Sets or clears the attribute of the store in `data_dir`. This call blocks.
    fn apply(self, data_dir: &Path) -> io::Result<StoreSyncMode> {
        let Some(dir) = if_exists(EngineOwnedDir::open(data_dir))? else {
            return Ok(StoreSyncMode::Interval);
        };
        match dir.set_sync_attribute(self.every_write) {
            Ok(()) if self.every_write => Ok(StoreSyncMode::EveryWrite),
            Ok(()) => Ok(StoreSyncMode::Interval),
            Err(err) if err.kind() == io::ErrorKind::Unsupported => {
                let is_missed = self.every_write && !self.has_chosen_interval && !dir.is_in_memory()?;
                Ok(if is_missed { StoreSyncMode::Unsupported } else { StoreSyncMode::Interval })
            }
            Err(err) => Err(err),
        }
    }
}

async fn sync_periodically(settings: Arc<AgentSettings>, mut observed: watch::Receiver<ObservedNodeState>) {
    let status = observed.borrow().nimsforest.store_sync.clone();
    let mut synced = SyncedStore::default();
    let mut applied = None;
    loop {
        let desired = DesiredSync::of(&settings, &observed.borrow());
        let started_at = Instant::now();
        status.record_start(started_at);
        let data_dir = settings.engine.data_dir.clone();
        let job_status = status.clone();
        let job = tokio::task::spawn_blocking(move || {
            let mode = if applied == Some(desired) { None } else { Some(desired.apply(&data_dir)) };
            let synced = synced.sync_changes(&data_dir)?;
            if let Some(mode) = mode {
                job_status.record_mode(mode?);
            }
            Ok(synced)
        });
        let result = job.await.unwrap_or_else(|err| Err(err.into()));
        synced = result.as_ref().copied().unwrap_or_default();
        applied = if result.is_ok() { Some(desired) } else { None };
        let retry_delay = if result.is_err() { Some(RETRY_DELAY) } else { None };
        status.record_end(result.map(drop).map_err(|err| sync_fault(&settings, &err)), Instant::now());

        // Every update can bring another interval, role or process.
        while DesiredSync::of(&settings, &observed.borrow_and_update()) == desired {
            let delay = retry_delay.or(observed.borrow().store_sync_interval(&settings));
            let remaining = delay.map_or(Duration::MAX, |delay| delay.saturating_sub(started_at.elapsed()));
            match tokio::time::timeout(remaining, observed.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => break,
            }
        }
    }
}

/// Syncs what NimsForest has written while the agent stopped it. This call blocks, and only logs a failure.
pub fn sync_after_shutdown(settings: &AgentSettings) {
    if !EngineProperties::of(settings).reads_generated_config
        && let Err(err) = SyncedStore::default().sync_changes(&settings.engine.data_dir)
    {
        tracing::error!("{}", sync_fault(settings, &err).message);
    }
}

fn sync_fault(settings: &AgentSettings, err: &io::Error) -> Fault {
    let message = format!("failed to sync the store in {}: {err}", settings.engine.data_dir.display());
    Fault::new(Reason::StoreSyncFailed, message).with_public_message("failed to sync the store")
}

/// The fingerprints that the store had before its last two syncs, newest first.
///
/// One is not enough. File times advance only every few milliseconds and are set before the data is written, so a write
/// during a sync can leave the fingerprint as it was.
#[derive(Debug, Clone, Copy, Default)]
struct SyncedStore([Option<u64>; 2]);

impl SyncedStore {
    /// Syncs the store in `data_dir`, unless it is missing or unchanged. This call blocks.
    fn sync_changes(self, data_dir: &Path) -> io::Result<Self> {
        self.sync_changes_with(data_dir, EngineOwnedDir::sync_file_system)
    }

    fn sync_changes_with(
        self,
        data_dir: &Path,
        sync: impl FnOnce(&EngineOwnedDir) -> io::Result<()>,
    ) -> io::Result<Self> {
        let store = if_exists(EngineOwnedDir::open(data_dir).and_then(|dir| dir.subdir(STORE_SUBDIR)))?;
        let Some(store) = store else { return Ok(Self::default()) };
        let fingerprint = store.fingerprint(&mut ListingBudget(MAX_FINGERPRINT_BYTES)).ok();
        if fingerprint.is_none() || self.0 != [fingerprint; 2] {
            sync(&store)?;
        }
        Ok(Self([fingerprint, self.0[0]]))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn store_is_synced_twice_after_each_change_and_always_if_it_is_too_large_to_compare() {
        let dir = tempfile::tempdir().unwrap();
        let blocks = dir.path().join("jetstream/$G/streams/HUMUS/msgs");
        let mut synced = SyncedStore::default();
        let mut syncs_in_five_intervals = || {
            let mut count = 0;
            for _ in 0..5 {
                let count_sync = |_: &EngineOwnedDir| {
                    count += 1;
                    Ok(())
                };
                synced = synced.sync_changes_with(dir.path(), count_sync).unwrap();
            }
            count
        };
        assert_eq!(syncs_in_five_intervals(), 0, "there is no store yet");
        fs::create_dir_all(&blocks).unwrap();
        for contents in ["one", "one two"] {
            fs::write(blocks.join("1.blk"), contents).unwrap();
            assert_eq!(syncs_in_five_intervals(), 2);
        }
        for number in 0..MAX_FINGERPRINT_BYTES / 200 {
            fs::write(blocks.join(format!("{number:0200}")), "").unwrap();
        }
        assert_eq!(syncs_in_five_intervals(), 5);
    }
}
