//! Decides when the engine must stop because the disk of its store is almost full. It also reserves the space that a
//! start on a full disk needs.
//!
//! ```text
//!   Watching ── Full ──► Stopped ── the operator's command ──► Overridden
//!      ▲                    │                                      │
//!      └──── Sufficient ────┴──────────────────────────────────────┘
//! ```
//!
//! An override also ends once the disk has not been full for [`REARM_DELAY`]. That cannot make the server flap, because
//! only sufficient space or another command starts it again.
//!
//! After a failed write, nats-server can delete a stream's Raft log. That replica then votes for one that lacks
//! acknowledged messages. Three disks that filled in turn lost messages in 3 of 7 runs, and in none of 3 when each server
//! was stopped first. A forest of one node has no such election, so its server keeps running. So does a witness, which
//! has no streams.
//!
//! The state is only in memory, because no file may be writable when it changes.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_host::engine_dir::EngineOwnedDir;
use tokio::task::{JoinHandle, spawn_blocking};

use super::server_monitor::SUFFICIENT_SPACE_THRESHOLD;
use super::watchdog::FreeDiskSpaceLevel;

/// Space that is set aside for a start on a full disk. A server can neither vote nor purge a stream without writing, and
/// this is enough to rewrite one of its message blocks of 8 MB as well.
const RESERVE_BYTES: u64 = 16 << 20;
/// Time for which a disk must not be full before an override ends. The released reserve alone can lift it just above that
/// level, and the first writes of the starting server must not stop it again.
const REARM_DELAY: Duration = Duration::from_secs(30);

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
    pub(super) space: FreeDiskSpaceLevel,
    pub(super) has_peers: bool,
    pub(super) is_engine_running: bool,
}

/// Keeps the engine off a full disk, and holds the space that it needs if the operator starts it anyway.
#[derive(Debug, Default)]
pub(super) struct FullDiskGuard {
    state: DiskGuardState,
    /// During an override, the time since which the disk has not been full.
    has_space_since: Option<Instant>,
    /// The job that allocates the reserve. Its result keeps the file open.
    reserve: Option<JoinHandle<Option<File>>>,
}

impl FullDiskGuard {
    /// Records the result of a disk check.
    pub(super) fn update(&mut self, inputs: DiskGuardInputs<'_>) {
        self.advance(inputs.space, inputs.has_peers, Instant::now());
        if self.state != DiskGuardState::Watching {
            return;
        }

        if !inputs.has_peers || !inputs.is_engine_running {
            // The open file would keep the operator from unmounting a wrong or damaged volume.
            self.release_reserve();
        } else if inputs.space == FreeDiskSpaceLevel::Sufficient && self.reserve.is_none() {
            let dir = inputs.store_dir.to_owned();
            self.reserve = Some(spawn_blocking(move || allocate_reserve(&dir)));
        }
    }

    fn advance(&mut self, space: FreeDiskSpaceLevel, has_peers: bool, now: Instant) {
        self.state = self.state.next(space, has_peers);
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
        let message = format!(
            "the store's disk is almost full, so the server is stopped until {} are free; this also stops core NATS on \
             the node",
            format_bytes(SUFFICIENT_SPACE_THRESHOLD)
        );
        Some(Fault::new(Reason::DiskFull, message).mark_public())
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
    use super::{FullDiskGuard, Instant, REARM_DELAY};

    #[test]
    fn override_ends_once_the_disk_has_not_been_full_for_a_while() {
        let mut guard = FullDiskGuard::default();
        guard.allow_start();

        let mut now = Instant::now();
        let states = [Low, Full, Full, Low, Low, Full, Low, Low].map(|space| {
            now += REARM_DELAY;
            guard.advance(space, true, now);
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
