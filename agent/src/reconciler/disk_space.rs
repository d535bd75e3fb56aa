//! Measures a file system, and says how much of it a server needs.

use std::path::Path;

use super::watchdog::FreeDiskSpaceLevel;

/// Free bytes below which JetStream's next writes are likely to fail.
const WRITE_FAILURE_THRESHOLD: u64 = 32 << 20;
/// Upper bound of [`DiskSpace::stop_threshold`], in bytes.
const MAX_STOP_THRESHOLD: u64 = 256 << 20;

/// The size of a file system, and the space that an unprivileged user has left on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    pub(super) free_bytes: u64,
    pub(super) total_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system of `dir`, or returns `None` if that fails. It blocks if the disk hangs.
    pub(crate) fn measure(dir: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        Some(Self {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    /// Returns the free bytes below which a server is stopped: 1 % of the file system, and from 32 to 256 MiB. A larger
    /// disk tends to have more streams and faster writers.
    pub(crate) fn stop_threshold(self) -> u64 {
        (self.total_bytes / 100).clamp(WRITE_FAILURE_THRESHOLD, MAX_STOP_THRESHOLD)
    }

    /// Returns the free bytes from which a stopped server is started again.
    pub(crate) fn start_threshold(self) -> u64 {
        2 * self.stop_threshold()
    }

    /// Returns the free bytes with which growing Raft logs are unlikely to cause another stop.
    pub(super) fn ample_threshold(self) -> u64 {
        8 * self.stop_threshold()
    }

    /// Classifies the free space by whether a server that has peers may use the disk.
    pub(super) fn level_for_guard(self) -> FreeDiskSpaceLevel {
        self.level(self.stop_threshold())
    }

    /// Classifies the free space by whether a write is likely to fail.
    pub(super) fn level_for_writes(self) -> FreeDiskSpaceLevel {
        self.level(WRITE_FAILURE_THRESHOLD)
    }

    fn level(self, full_below: u64) -> FreeDiskSpaceLevel {
        if self.free_bytes < full_below {
            FreeDiskSpaceLevel::Full
        } else if self.free_bytes < 2 * full_below {
            FreeDiskSpaceLevel::Low
        } else {
            FreeDiskSpaceLevel::Sufficient
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskSpace;
    use super::FreeDiskSpaceLevel::{Full, Low, Sufficient};

    #[test]
    fn server_stops_at_one_percent_of_its_disk_within_bounds_and_starts_at_twice_that() {
        for (total_mib, stop_mib) in [(500, 32), (10_000, 100), (1_000_000, 256)] {
            let level = |free_mib: u64| {
                DiskSpace { free_bytes: free_mib << 20, total_bytes: total_mib << 20 }.level_for_guard()
            };
            let levels = [stop_mib - 1, stop_mib, 2 * stop_mib - 1, 2 * stop_mib].map(level);
            assert_eq!(levels, [Full, Low, Low, Sufficient], "{total_mib} MiB");
        }
    }
}
