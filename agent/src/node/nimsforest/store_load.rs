//! Notices a store that NimsForest cannot load in the ten seconds that it allows its server. This module does no I/O.
//!
//! After a kill, a server reads every message again. A nats-server has no time limit for that, and its stop leaves an index
//! from which the store loads at once. The engine step therefore runs one in NimsForest's place until it responds.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::servers::engine::nimsforest::log_patterns::{SLOW_LOAD_PATTERN, SLOW_LOAD_SUMMARY};

/// Number of timeouts that calls for the repair. The second attempt is faster, because the first has filled the page cache.
const REPAIR_THRESHOLD: u32 = 2;
/// Number of lines at the end of a log that can hold NimsForest's last message. Its server logs at the same time.
const LAST_LINES: usize = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreLoad {
    /// Number of processes that have timed out since a server last responded.
    timeouts: u32,
    /// The nats-server that has loaded the store, and must now stop.
    pub repaired_by: Option<u32>,
}

impl StoreLoad {
    /// Records the exit of a held NimsForest, whose log ends with `log_tail`.
    pub fn record_exit(&mut self, log_tail: &[String]) {
        if log_tail.iter().rev().take(LAST_LINES).any(|line| line.contains(SLOW_LOAD_PATTERN)) {
            self.timeouts += 1;
        }
    }

    /// Records that the engine responds. `server_pid` is its pid if it is a nats-server.
    pub fn record_response(&mut self, server_pid: Option<u32>) {
        if self.needs_repair() {
            self.repaired_by = server_pid;
        }
        self.timeouts = 0;
    }

    pub fn needs_repair(&self) -> bool {
        self.timeouts >= REPAIR_THRESHOLD
    }

    pub fn fault(&self) -> Option<Fault> {
        if !self.needs_repair() {
            return None;
        }
        Some(Fault::new(Reason::NimsforestSlowLoad, SLOW_LOAD_SUMMARY).mark_public())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_timeout_calls_for_a_repair_that_ends_when_a_server_responds() {
        let timeout = [format!("❌ NATS server {SLOW_LOAD_PATTERN}")];
        let mut load = StoreLoad::default();

        load.record_exit(&timeout);
        load.record_exit(&["another error".to_owned()]);
        assert!(!load.needs_repair());

        load.record_exit(&timeout);
        assert!(load.needs_repair());

        load.record_response(Some(7));
        load.record_response(Some(7));
        assert_eq!((load.needs_repair(), load.repaired_by), (false, Some(7)));
    }
}
