//! Distinguishes a server that is loading a large store from one whose start is stuck.
//!
//! A server opens its client port only after it has loaded all streams, and reports no progress until then. It reads the
//! messages within each stream's duplicate window, and all of a stream whose index is missing or outdated. That took three
//! to five seconds per GB with 2.12.8 and 2.15.1. The kernel's count of the bytes that it has read shows that it is at work.

use std::time::{Duration, Instant};

/// A server is loading its store while it reads this much in each [`READ_PERIOD`]. Probes send it far less.
const MIN_READ_BYTES: u64 = 4 << 20;
const READ_PERIOD: Duration = Duration::from_secs(15);

/// Follows the reads of one process that does not listen for clients yet.
#[derive(Debug, Default)]
pub(super) struct StoreLoadMonitor {
    /// The start of the current period, and the bytes that had been read by then.
    period_start: Option<(Instant, u64)>,
    is_loading: bool,
}

impl StoreLoadMonitor {
    /// Records that the process has read `bytes` in all, and returns whether it is loading its store.
    pub(super) fn record(&mut self, bytes: u64, now: Instant) -> bool {
        let (since, earlier_bytes) = *self.period_start.get_or_insert((now, bytes));
        let has_read_enough = bytes.saturating_sub(earlier_bytes) >= MIN_READ_BYTES;

        if has_read_enough || now.saturating_duration_since(since) >= READ_PERIOD {
            self.is_loading = has_read_enough;
            self.period_start = Some((now, bytes));
        }
        self.is_loading
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starting_server_is_loading_its_store_only_while_it_reads_more_than_a_trickle() {
        let start = Instant::now();
        let mut monitor = StoreLoadMonitor::default();

        let readings = [(0, 0), (1, 100), (10, 100), (20, 102), (40, 104), (60, 106), (61, 200)];
        let results =
            readings.map(|(second, mib)| monitor.record(mib << 20, start + Duration::from_secs(second)));

        assert_eq!(results, [false, true, true, false, false, false, true]);
    }
}
