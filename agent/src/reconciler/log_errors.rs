//! Tracks store errors in the running engine's log and expires them. A store that was briefly full works again, but the
//! error stays in the log tail. This module does no I/O.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use crate::engine::Engine;
use crate::engine::diagnose::find_store_error;
use crate::fault::Fault;

/// Time for which an error line in the engine's log stays relevant after it was first seen. The line's own timestamp is
/// not used, because it has no time zone.
const LOG_ERROR_TTL: Duration = Duration::from_secs(300);

/// The most recent error in the engine's log, and whether the store's file system is full.
#[derive(Debug, Default)]
pub(super) struct EngineLogErrorTracker {
    latest: Option<LoggedEngineStoreError>,
    is_store_full: bool,
}

#[derive(Debug)]
struct LoggedEngineStoreError {
    line: String,
    first_seen: Instant,
    fault: Fault,
}

impl EngineLogErrorTracker {
    /// Updates the latest error from the engine's log tail. A line that was already seen keeps its original time.
    pub(super) fn update(&mut self, program: &dyn Engine, tail: &[String], now: Instant) {
        self.latest = find_store_error(program, tail).map(|(fault, line)| match self.latest.take() {
            Some(previous) if previous.line == line => previous,
            _ => LoggedEngineStoreError { line: line.to_owned(), first_seen: now, fault },
        });
    }

    /// Records whether the store's file system is nearly full.
    pub(super) fn set_store_full(&mut self, full: bool) {
        self.is_store_full = full;
    }

    /// Returns the error to report at `now`. A store error does not expire while the file system is full.
    pub(super) fn fault(&self, now: Instant) -> Option<&Fault> {
        let LoggedEngineStoreError { first_seen, fault, .. } = self.latest.as_ref()?;
        let persists = self.is_store_full && fault.reason == Reason::EngineStore;
        (persists || now.saturating_duration_since(*first_seen) < LOG_ERROR_TTL).then_some(fault)
    }
}

/// Returns the line in `tail` that reports a store failure, unless that line is about a read error.
pub(super) fn store_write_error_line<'a>(program: &dyn Engine, tail: &'a [String]) -> Option<&'a str> {
    let is_write_error = |fault: &Fault, line: &str| {
        // A restart does not fix an unreadable block.
        fault.reason == Reason::EngineStore && !line.contains("Error reading") && !line.contains(": read ")
    };
    find_store_error(program, tail).filter(|(fault, line)| is_write_error(fault, line)).map(|(_, line)| line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::nats_server::NatsServerEngine;

    #[test]
    fn disk_write_error_in_the_server_log_stops_being_reported_unless_the_store_is_still_full() {
        let start = Instant::now();
        let tail = vec!["[7] 2026/11/22 20:00:00.000000 [ERR] write: no space left on device".to_owned()];
        let mut errors = EngineLogErrorTracker::default();
        errors.update(&NatsServerEngine, &tail, start);
        assert_eq!(store_write_error_line(&NatsServerEngine, &tail), Some(tail[0].as_str()));
        assert_eq!(errors.fault(start).unwrap().reason, Reason::EngineStore);
        // Seeing the same line again does not renew the error, but a full store keeps it active.
        errors.update(&NatsServerEngine, &tail, start + LOG_ERROR_TTL);
        assert_eq!(errors.fault(start + LOG_ERROR_TTL), None);
        errors.set_store_full(true);
        assert!(errors.fault(start + LOG_ERROR_TTL).is_some());
        errors.set_store_full(false);
        // A different line is a new error.
        let new_tail = vec![tail[0].replace("20:00", "20:30")];
        errors.update(&NatsServerEngine, &new_tail, start + LOG_ERROR_TTL);
        assert!(errors.fault(start + LOG_ERROR_TTL).is_some());
        errors.update(&NatsServerEngine, &[], start + LOG_ERROR_TTL);
        assert_eq!(errors.fault(start + LOG_ERROR_TTL), None);
    }
}
