//! Watches the running engine and witness for hangs and store errors. It feeds their status, their probes and the free
//! disk space to a [watchdog](super::watchdog) for each. A store error in a log reaches the watchdog only after a
//! [probe](super::store_probe) has confirmed it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use forest_core::health::LowDiskReport;
use forest_host::atomic_file::device_and_inode;
use jiff::Timestamp;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::AgentSettings;
use crate::node::{NodeHealthProbeResult, ObservedChildProcess};
use crate::reconciler::children::ChildStatusReceivers;
use crate::reconciler::disk_space::DiskSpace;
use crate::reconciler::log_errors::{StoreErrorHintTracker, StoreWriteErrorHint};
use crate::reconciler::store_probe::{is_disk_unwritable, server_reports_write_error};
use crate::reconciler::watchdog::{FreeDiskSpaceLevel, ServerHangWatchdog};
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::{Engine, store};

/// Percentage of its file system above which a store is reported as low on space. That stops no server.
const LOW_DISK_PERCENT: u128 = 90;
/// Free bytes that are enough on a file system of any size, such as that of a laptop.
const AMPLE_FREE_BYTES: u64 = 20_000_000_000;
/// Free bytes below which even an idle node checks its disks every second.
const AMPLE_SPACE_THRESHOLD: u64 = 2 << 30;
/// Minimum time between two measurements of the streams on a disk that is short of space. Each lists all of their blocks.
const STREAM_SIZE_INTERVAL: Duration = Duration::from_secs(30);
/// Number of the largest streams that are named.
const MAX_NAMED_STREAMS: usize = 3;

/// Owner of the hang watchdogs and of the disk check that they depend on.
pub(super) struct RunningServerMonitor {
    settings: Arc<AgentSettings>,
    engine: ServerHangWatchdog,
    witness: ServerHangWatchdog,
    engine_hints: StoreErrorHintTracker,
    witness_hints: StoreErrorHintTracker,
    /// The engine's client address, according to the last probe.
    client_address: Option<SocketAddr>,
    /// The disk check in progress. Only one runs at a time, because a disk may hang.
    disk_check: Option<JoinHandle<(DiskCheckResult, ConfirmedStoreErrors)>>,
    last_disk_check: DiskCheckResult,
}

#[derive(Debug, Clone, Default)]
struct DiskCheckResult {
    store_disk: Option<DiskSpace>,
    engine: FreeDiskSpaceLevel,
    witness: FreeDiskSpaceLevel,
    /// Whether the file systems of both the engine's log and its store are completely full. Failed writes are then not
    /// logged.
    log_and_store_full: bool,
    /// Whether both disks are unlikely to fill up between two checks of an idle node.
    has_ample_space: bool,
    low_disk: Option<LowDiskReport>,
    /// The largest streams and the time of their measurement, while the store's disk is short of space.
    largest_streams: Option<(Vec<String>, Instant)>,
    /// Device and inode of the store directory.
    store_inode: Option<(u64, u64)>,
}

/// The errors in the logs of the engine and the witness that a disk check has confirmed.
#[derive(Debug, Default)]
struct ConfirmedStoreErrors {
    engine: Option<StoreWriteErrorHint>,
    witness: Option<StoreWriteErrorHint>,
}

impl RunningServerMonitor {
    pub(super) fn new(settings: Arc<AgentSettings>) -> Self {
        Self {
            engine: ServerHangWatchdog::new(settings.hung_after),
            witness: ServerHangWatchdog::new(settings.hung_after),
            engine_hints: StoreErrorHintTracker::default(),
            witness_hints: StoreErrorHintTracker::default(),
            client_address: None,
            disk_check: None,
            last_disk_check: DiskCheckResult::default(),
            settings,
        }
    }

    /// Returns whether a disk is nearly full or a server has logged a failed write, which calls for frequent checks.
    pub(super) fn is_disk_at_risk(&self, now: Instant) -> bool {
        !self.last_disk_check.has_ample_space
            || self.engine_hints.has_recent_write_error(now)
            || self.witness_hints.has_recent_write_error(now)
    }

    /// Returns the last measurement of the file system of the engine's store.
    pub(super) fn store_disk(&self) -> Option<DiskSpace> {
        self.last_disk_check.store_disk
    }

    /// Returns the file system of the engine's store if it is low on space.
    pub(super) fn low_disk(&self) -> Option<LowDiskReport> {
        self.last_disk_check.low_disk
    }

    /// Returns the streams that take the most space, if the store's disk is short of it.
    pub(super) fn largest_streams(&self) -> &[String] {
        self.last_disk_check.largest_streams.as_ref().map_or(&[], |(names, _)| names)
    }

    /// Appends those streams to the message of `fault`. Its public message stays as it is.
    pub(super) fn name_largest_streams(&self, mut fault: Fault) -> Fault {
        if !self.largest_streams().is_empty() {
            fault.message =
                format!("{}; largest streams: {}", fault.message, self.largest_streams().join(", "));
        }
        fault
    }

    /// Starts a disk check in the background. Returns `false` if the previous one is still running.
    pub(super) fn start_disk_check(&mut self) -> bool {
        if self.disk_check.is_some() {
            return false;
        }

        let settings = Arc::clone(&self.settings);
        let now = Instant::now();
        let engine_hint = self.engine_hints.next_hint(now);
        let witness_hint = self.witness_hints.next_hint(now);
        let previous = self.last_disk_check.clone();
        let client_address = self.client_address;

        self.disk_check = Some(tokio::spawn(async move {
            let check_settings = Arc::clone(&settings);
            let last_check = previous.clone();
            let current = spawn_blocking(move || check_disks(&check_settings, last_check))
                .await
                .unwrap_or_else(|_| previous.clone());

            let mut confirmed = ConfirmedStoreErrors::default();
            // A line is read a moment after it was written, so the previous check counts too.
            if let Some(hint) = engine_hint
                && ([previous.engine, current.engine].contains(&FreeDiskSpaceLevel::Full)
                    || (hint.is_probe_due
                        && (is_disk_unwritable(settings.engine.data_dir.clone()).await
                            || server_reports_write_error(&settings, client_address, &hint.line).await)))
            {
                confirmed.engine = Some(hint);
            }
            if let Some(hint) = witness_hint
                && ([previous.witness, current.witness].contains(&FreeDiskSpaceLevel::Full)
                    || (hint.is_probe_due && is_disk_unwritable(settings.state_dir.clone()).await))
            {
                confirmed.witness = Some(hint);
            }
            (current, confirmed)
        }));
        true
    }

    /// Waits for the disk check and records its result. Returns `None` if no check is running. Cancel safe.
    pub(super) async fn finish_disk_check(&mut self) -> Option<StoreDirectory> {
        let store_inode = self.last_disk_check.store_inode;
        let finished = self.disk_check.as_mut()?.await;
        let (result, confirmed) =
            finished.unwrap_or_else(|_| (self.last_disk_check.clone(), ConfirmedStoreErrors::default()));
        self.disk_check = None;
        self.last_disk_check = result.clone();

        let now = Instant::now();
        if result.log_and_store_full
            && let Some(pid) = self.engine.pid()
        {
            self.engine.record_write_failure(pid, now);
        }
        if let Some(hint) = confirmed.engine {
            self.engine.record_write_failure(hint.pid, now);
            self.engine_hints.confirm(hint);
        }
        if let Some(hint) = confirmed.witness {
            self.witness.record_write_failure(hint.pid, now);
            self.witness_hints.confirm(hint);
        }

        self.engine.record_disk_space(result.engine, now);
        self.witness.record_disk_space(result.witness, now);
        if result.store_inode == store_inode {
            Some(StoreDirectory::Unchanged)
        } else {
            Some(StoreDirectory::Changed)
        }
    }

    /// Records the current pids and log tails of the engine, which runs `program`, and of the witness.
    pub(super) fn record_status(&mut self, program: &dyn Engine, status: &ChildStatusReceivers) {
        let engine = status.engine.borrow().clone();
        let witness = status.witness.borrow().clone();
        let now = Instant::now();
        self.engine.set_process(engine.pid(), engine.adopted);
        self.engine_hints.update(engine.pid(), program, &engine.log_tail, now);
        self.witness.set_process(witness.pid(), witness.adopted);
        self.witness_hints.update(witness.pid(), &NatsServerEngine, &witness.log_tail, now);
    }

    /// Records a probe, and the address at which the engine's server accepts clients.
    pub(super) fn record_probe(&mut self, probe: &NodeHealthProbeResult, client_address: Option<SocketAddr>) {
        self.client_address = client_address;
        if let Some((pid, engine)) = probe.pid.zip(probe.engine.as_ref()) {
            self.engine.record_probe(pid, engine.liveness(), probe.finished_at);
            self.engine.record_api_reachable(pid, !probe.is_api_unreachable(), probe.finished_at);
        }
        if let Some((pid, liveness)) = probe.witness {
            self.witness.record_probe(pid, liveness, probe.finished_at);
        }
    }

    /// Evaluates the watchdogs and stores the hangs that they detect. Returns whether either has changed.
    pub(super) fn update_hangs(
        &mut self,
        engine: &mut ObservedChildProcess,
        witness: &mut ObservedChildProcess,
    ) -> bool {
        let now = Instant::now();
        let hangs = (self.engine.detect_hang(now), self.witness.detect_hang(now));
        if hangs == (engine.hang, witness.hang) {
            return false;
        }
        (engine.hang, witness.hang) = hangs;
        // Only the witness is logged here, because a health check reports a hung engine.
        if let Some(hang) = witness.hang {
            let fault = hang.fault(self.settings.hung_after);
            tracing::warn!(reason = fault.reason.code(), pid = hang.pid, "witness needs a restart: {fault}");
        }
        true
    }

    /// Returns the running engine's current error. It also reports a full disk that may have kept the engine from
    /// logging.
    pub(super) fn engine_error(&self) -> Option<Fault> {
        if let Some(fault) = self.engine_hints.confirmed_fault() {
            return Some(fault.clone());
        }
        if self.last_disk_check.log_and_store_full || self.engine.is_stuck_on_full_disk() {
            let message =
                "the disk is full, so JetStream cannot write to its store; it recovers once space is freed";
            return Some(Fault::new(Reason::EngineStore, message).mark_public());
        }
        self.engine_hints.warning(Instant::now())
    }
}

/// Measures the disks of the engine's store and of the state directory, which holds the logs and the witness's store.
fn check_disks(settings: &AgentSettings, previous: DiskCheckResult) -> DiskCheckResult {
    let store = &settings.engine.data_dir;
    let state = &settings.state_dir;
    let disks = [DiskSpace::measure(store), DiskSpace::measure(state)];
    let [engine, witness] = disks.map(|disk| disk.map(DiskSpace::level_for_writes).unwrap_or_default());

    let low_disk = low_disk(store, previous.low_disk);
    let is_short =
        low_disk.is_some() || disks[0].is_some_and(|disk| disk.free_bytes < disk.ample_threshold());
    let largest_streams = match previous.largest_streams {
        _ if !is_short => None,
        Some((names, measured_at)) if measured_at.elapsed() < STREAM_SIZE_INTERVAL => {
            Some((names, measured_at))
        }
        _ => Some((store::largest_streams(store, MAX_NAMED_STREAMS).unwrap_or_default(), Instant::now())),
    };

    DiskCheckResult {
        store_disk: disks[0],
        engine,
        witness,
        has_ample_space: disks
            .iter()
            .all(|disk| disk.is_some_and(|disk| disk.free_bytes >= AMPLE_SPACE_THRESHOLD)),
        log_and_store_full: has_no_free_blocks(store) && has_no_free_blocks(state),
        low_disk,
        largest_streams,
        store_inode: device_and_inode(store),
    }
}

/// Measures the usage like `df`, which leaves out the blocks that are reserved for root.
fn low_disk(dir: &Path, previous: Option<LowDiskReport>) -> Option<LowDiskReport> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    if stat.f_bavail.saturating_mul(stat.f_frsize) >= AMPLE_FREE_BYTES {
        return None;
    }

    let used = stat.f_blocks.saturating_sub(stat.f_bfree);
    let usable = used.saturating_add(stat.f_bavail);
    if u128::from(used) * 100 <= u128::from(usable) * LOW_DISK_PERCENT {
        return None;
    }

    Some(LowDiskReport {
        used_bytes: used.saturating_mul(stat.f_frsize),
        since: previous.map_or_else(|| round_to_seconds(Timestamp::now()), |previous| previous.since),
    })
}

/// Returns whether the file system of `dir` has no free blocks. A file system that does not report its size returns 0
/// for every count and is not considered full.
fn has_no_free_blocks(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_blocks > 0 && stat.f_bavail == 0)
}

/// The store's directory, compared with the one that the previous disk check found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreDirectory {
    Unchanged,
    /// It has appeared, disappeared or been replaced.
    Changed,
}
