//! Decides when the engine must stop because the disk of its store is almost full. It also reserves the space that a
//! start on a full disk needs.
//!
//! ```text
//!   Watching ── Full ──► Stopped ── the operator's command ──► Overridden
//!      ▲                    │ after the backoff                    │
//!      └──── Sufficient ────┴──────────────────────────────────────┘
//! ```
//!
//! A stop compacts the Raft logs, which can free enough space for a start: 16 busy streams freed about 50 MiB. Repeated
//! stops therefore get the backoff of repeated crashes, and are still reported while the server runs between them.
//!
//! An override also ends once the disk has not been full for [`REARM_DELAY`]. That cannot make the server flap, because
//! only sufficient space or another command starts it again.
//!
//! After a failed write, nats-server can delete a stream's Raft log. That replica then votes for one that lacks
//! acknowledged messages. A server that is stopped before its disk is full keeps its log. A forest of one node has no
//! such election, so its server keeps running. So does a witness, which has no streams.
//!
//! The state is only in memory, because no file may be writable when it changes.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_host::engine_dir::EngineOwnedDir;
use forest_host::supervisor::SupervisorLimits;
use tokio::task::{JoinHandle, spawn_blocking};

use super::disk_space::DiskSpace;
use super::watchdog::FreeDiskSpaceLevel;

/// Space that is set aside for a start on a full disk. A server can neither vote nor purge a stream without writing, and
/// this is enough to rewrite one of its message blocks of 8 MB as well.
const RESERVE_BYTES: u64 = 16 << 20;
/// Time for which a disk must not be full before an override ends. The released reserve alone can lift it just above that
/// level, and the first writes of the starting server must not stop it again.
const REARM_DELAY: Duration = Duration::from_secs(30);
/// Time for which the engine must run before its earlier stops are forgotten. Raft logs can take minutes to grow again.
const STABLE_AFTER: Duration = Duration::from_secs(600);
/// Number of stops from which they are reported as repeated.
const REPEATED_STOPS_THRESHOLD: u32 = 2;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum DiskGuardState {
    #[default]
    Watching,
    Stopped,
    Overridden,
}

impl DiskGuardState {
    fn next(self, space: FreeDiskSpaceLevel, has_peers: bool) -> Self {
        if !has_peers {
            return Self::Watching;
        }
        match (self, space) {
            (_, FreeDiskSpaceLevel::Sufficient) => Self::Watching,
            (Self::Watching, FreeDiskSpaceLevel::Full) => Self::Stopped,
            _ => self,
        }
    }
}

/// The facts on which the [`FullDiskGuard`] decides.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskGuardInputs<'a> {
    pub(super) store_dir: &'a Path,
    /// The store's file system, if it could be measured.
    pub(super) disk: Option<DiskSpace>,
    pub(super) has_peers: bool,
    pub(super) is_engine_running: bool,
}

/// Keeps the engine off a full disk, and holds the space that it needs if the operator starts it anyway.
#[derive(Debug, Default)]
pub(super) struct FullDiskGuard {
    state: DiskGuardState,
    /// The last measurement of the store's file system.
    disk: Option<DiskSpace>,
    /// Number of stops since the engine last ran for [`STABLE_AFTER`].
    stops: u32,
    /// The last time at which the engine was kept stopped.
    last_stopped_at: Option<Instant>,
    /// The end of the backoff after the last stop.
    start_not_before: Option<Instant>,
    /// During an override, the time since which the disk has not been full.
    has_space_since: Option<Instant>,
    /// The job that allocates the reserve. Its result keeps the file open.
    reserve: Option<JoinHandle<Option<File>>>,
}

impl FullDiskGuard {
    /// Records the result of a disk check.
    pub(super) fn update(&mut self, inputs: DiskGuardInputs<'_>) {
        self.advance(inputs.disk, inputs.has_peers, Instant::now(), rand::random());
        if self.state != DiskGuardState::Watching {
            return;
        }

        if !inputs.has_peers || !inputs.is_engine_running {
            // The open file would keep the operator from unmounting a wrong or damaged volume.
            self.release_reserve();
        } else if self.space() == FreeDiskSpaceLevel::Sufficient && self.reserve.is_none() {
            let dir = inputs.store_dir.to_owned();
            self.reserve = Some(spawn_blocking(move || allocate_reserve(&dir)));
        }
    }

    fn space(&self) -> FreeDiskSpaceLevel {
        self.disk.map(DiskSpace::level_for_guard).unwrap_or_default()
    }

    fn advance(&mut self, disk: Option<DiskSpace>, has_peers: bool, now: Instant, jitter: f64) {
        self.disk = disk;
        let space = self.space();
        let was_stopped = self.state == DiskGuardState::Stopped;
        let is_backing_off = was_stopped && has_peers && self.start_not_before > Some(now);
        if !is_backing_off {
            self.state = self.state.next(space, has_peers);
        }

        if self.last_stopped_at.is_some_and(|at| now.saturating_duration_since(at) >= STABLE_AFTER) {
            self.stops = 0;
        }
        if self.state == DiskGuardState::Stopped {
            if !was_stopped {
                let backoff = SupervisorLimits::default().backoff_delay(self.stops, false, jitter);
                self.start_not_before = Some(now + backoff);
                self.stops = self.stops.saturating_add(1);
            }
            self.last_stopped_at = Some(now);
        }

        if self.state != DiskGuardState::Overridden || space == FreeDiskSpaceLevel::Full {
            self.has_space_since = None;
            return;
        }

        let since = *self.has_space_since.get_or_insert(now);
        if now.saturating_duration_since(since) >= REARM_DELAY {
            self.state = DiskGuardState::Watching;
        }
    }

    /// Lets the engine run whatever the free space, until the disk has had space again.
    pub(super) fn allow_start(&mut self) {
        self.has_space_since = None;
        self.state = DiskGuardState::Overridden;
        self.release_reserve();
    }

    /// Returns the reason why the engine must not run, or `None` if it may.
    pub(super) fn fault(&self) -> Option<Fault> {
        if self.state != DiskGuardState::Stopped {
            return None;
        }

        let start_threshold = format_bytes(self.disk.unwrap_or_default().start_threshold());
        let repetition = if self.stops >= REPEATED_STOPS_THRESHOLD {
            format!("; it was stopped {} times in a row, and restarts with backoff", self.stops)
        } else {
            String::new()
        };
        let message = format!(
            "the store's disk is almost full, so the server is stopped until {start_threshold} are free{repetition}; \
             this also stops core NATS on the node"
        );
        Some(Fault::new(Reason::DiskFull, message).mark_public())
    }

    /// Returns a warning for an engine that runs between repeated stops. It ends as soon as the disk has ample space.
    pub(super) fn warning(&self) -> Option<Fault> {
        let disk = self.disk.filter(|disk| disk.free_bytes < disk.ample_threshold())?;
        if self.stops < REPEATED_STOPS_THRESHOLD {
            return None;
        }

        let message = format!(
            "the server was stopped {} times in a row because the store's disk was almost full, and it needs {} free to \
             keep running",
            self.stops,
            format_bytes(disk.ample_threshold())
        );
        Some(Fault::new(Reason::DiskFullRepeatedly, message).mark_public())
    }

    fn release_reserve(&mut self) {
        if let Some(reserve) = self.reserve.take() {
            // Closing the file frees its blocks, which may wait for the disk.
            spawn_blocking(move || drop(reserve));
        }
    }
}

fn allocate_reserve(dir: &Path) -> Option<File> {
    match EngineOwnedDir::reserve_space(dir, RESERVE_BYTES) {
        Ok(file) => Some(file),
        Err(err) => {
            // Not every file system supports it, and the engine is stopped in time without it.
            tracing::info!(dir = %dir.display(), %err, "failed to reserve space for a start on a full disk");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskGuardState::{Overridden, Stopped, Watching};
    use super::FreeDiskSpaceLevel::{Full, Low, Sufficient};
    use super::{DiskSpace, Duration, FullDiskGuard, Instant, REARM_DELAY, Reason, STABLE_AFTER};

    fn small_disk(free_mib: u64) -> Option<DiskSpace> {
        Some(DiskSpace { free_bytes: free_mib << 20, total_bytes: 1 << 30 })
    }

    /// Fills the disk, frees it at once, and returns the number of seconds for which the engine stays stopped.
    fn stop_and_compact(guard: &mut FullDiskGuard, now: &mut Instant) -> u64 {
        let stopped_at = *now;
        guard.advance(small_disk(30), true, *now, 0.5);
        while guard.fault().is_some() {
            *now += Duration::from_secs(1);
            guard.advance(small_disk(80), true, *now, 0.5);
        }
        (*now - stopped_at).as_secs()
    }

    #[test]
    fn repeated_stops_back_off_until_the_engine_has_run_for_a_while() {
        let mut guard = FullDiskGuard::default();
        let mut now = Instant::now();

        let delays = [(); 8].map(|()| stop_and_compact(&mut guard, &mut now));
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60]);

        now += STABLE_AFTER;
        assert_eq!(stop_and_compact(&mut guard, &mut now), 1);
    }

    #[test]
    fn repeated_stops_are_reported_while_the_engine_runs_with_little_space() {
        let mut guard = FullDiskGuard::default();
        let mut now = Instant::now();
        let warning_with = |guard: &mut FullDiskGuard, free_mib, now| {
            guard.advance(small_disk(free_mib), true, now, 0.5);
            guard.warning().map(|fault| fault.reason)
        };

        stop_and_compact(&mut guard, &mut now);
        assert_eq!(warning_with(&mut guard, 80, now), None);

        stop_and_compact(&mut guard, &mut now);
        assert_eq!(warning_with(&mut guard, 256, now), None);
        assert_eq!(warning_with(&mut guard, 80, now), Some(Reason::DiskFullRepeatedly));
        assert_eq!(warning_with(&mut guard, 80, now + STABLE_AFTER), None);
    }

    #[test]
    fn override_does_not_wait_for_the_backoff() {
        let mut guard = FullDiskGuard::default();
        let now = Instant::now();
        guard.advance(small_disk(30), true, now, 0.5);

        guard.allow_start();
        guard.advance(small_disk(30), true, now, 0.5);

        assert_eq!(guard.fault(), None);
    }

    #[test]
    fn override_ends_once_the_disk_has_not_been_full_for_a_while() {
        let mut guard = FullDiskGuard::default();
        guard.allow_start();

        let mut now = Instant::now();
        let states = [40, 20, 20, 40, 40, 20, 40, 40].map(|free_mib| {
            now += REARM_DELAY;
            guard.advance(small_disk(free_mib), true, now, 0.5);
            guard.state
        });

        assert_eq!(
            states,
            [Overridden, Overridden, Overridden, Overridden, Watching, Stopped, Stopped, Stopped]
        );
    }

    #[test]
    fn engine_stops_on_a_full_disk_and_starts_only_with_sufficient_space() {
        assert_eq!(Watching.next(Low, true), Watching);
        assert_eq!(Watching.next(Full, true), Stopped);
        assert_eq!(Stopped.next(Low, true), Stopped);
        assert_eq!(Stopped.next(Sufficient, true), Watching);
    }

    #[test]
    fn override_ends_once_the_disk_has_had_sufficient_space() {
        assert_eq!(Overridden.next(Low, true).next(Full, true), Overridden);
        assert_eq!(Overridden.next(Sufficient, true).next(Full, true), Stopped);
    }

    #[test]
    fn only_node_of_a_forest_keeps_running() {
        assert_eq!(Watching.next(Full, false), Watching);
        assert_eq!(Stopped.next(Full, false), Watching);
    }
}
