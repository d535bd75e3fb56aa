//! Tracks store errors in the running engine's log and expires them. A store that was briefly full works again, but the
//! error stays in the log tail. This module does no I/O.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use crate::engine::diagnose::trouble;
use crate::fault::Fault;
use crate::settings::EngineKind;

/// Time for which an error line stays relevant after it was first seen. The line's own timestamp is not used, because
/// it has no time zone.
const NEWS: Duration = Duration::from_secs(300);

/// The most recent error in the engine's log, and whether the store's file system is full.
#[derive(Debug, Default)]
pub(super) struct Complaints {
    latest: Option<Complaint>,
    full: bool,
}

#[derive(Debug)]
struct Complaint {
    line: String,
    seen: Instant,
    fault: Fault,
}

impl Complaints {
    /// Updates the latest error from the engine's log tail. A line that was already seen keeps its original time.
    pub(super) fn heed(&mut self, kind: EngineKind, tail: &[String], now: Instant) {
        self.latest = trouble(kind, tail).map(|(fault, line)| match self.latest.take() {
            Some(known) if known.line == line => known,
            _ => Complaint { line: line.to_owned(), seen: now, fault },
        });
    }

    /// Records whether the store's file system is nearly full.
    pub(super) fn store_is_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Returns the error to report at `now`. A store error does not expire while the file system is full.
    pub(super) fn fault(&self, now: Instant) -> Option<&Fault> {
        let Complaint { seen, fault, .. } = self.latest.as_ref()?;
        let lasts = self.full && fault.reason == Reason::EngineStore;
        (lasts || now.saturating_duration_since(*seen) < NEWS).then_some(fault)
    }
}

/// Returns the line in `tail` that reports a store failure, unless that line is about a read error.
pub(super) fn store_line(kind: EngineKind, tail: &[String]) -> Option<&str> {
    let of_a_write = |fault: &Fault, line: &str| {
        // A restart does not fix an unreadable block.
        fault.reason == Reason::EngineStore && !line.contains("Error reading") && !line.contains(": read ")
    };
    trouble(kind, tail).filter(|(fault, line)| of_a_write(fault, line)).map(|(_, line)| line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_error_expires_unless_the_store_is_still_full() {
        let start = Instant::now();
        let tail = vec!["[7] 2026/11/22 20:00:00.000000 [ERR] write: no space left on device".to_owned()];
        let mut complaints = Complaints::default();
        complaints.heed(EngineKind::NatsServer, &tail, start);
        assert_eq!(store_line(EngineKind::NatsServer, &tail), Some(tail[0].as_str()));
        assert_eq!(complaints.fault(start).unwrap().reason, Reason::EngineStore);
        // Seeing the same line again does not renew the error, but a full store keeps it active.
        complaints.heed(EngineKind::NatsServer, &tail, start + NEWS);
        assert_eq!(complaints.fault(start + NEWS), None);
        complaints.store_is_full(true);
        assert!(complaints.fault(start + NEWS).is_some());
        complaints.store_is_full(false);
        // A different line is a new error.
        let again = vec![tail[0].replace("20:00", "20:30")];
        complaints.heed(EngineKind::NatsServer, &again, start + NEWS);
        assert!(complaints.fault(start + NEWS).is_some());
        complaints.heed(EngineKind::NatsServer, &[], start + NEWS);
        assert_eq!(complaints.fault(start + NEWS), None);
    }
}
