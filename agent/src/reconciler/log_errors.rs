//! Tracks store errors in a running server's log and expires them. They are hints: this module says when to probe the
//! store, and what to report until a probe has confirmed the error. It does no I/O.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::servers::engine::Engine;
use crate::servers::engine::diagnose::find_store_errors;
use crate::servers::log_line::has_message;

/// Time for which an error line in a server's log stays relevant after it was first seen. The line's own timestamp is
/// not used, because it has no time zone.
const LOG_ERROR_TTL: Duration = Duration::from_secs(300);
/// Minimum interval between probes of a store, so that a stream of log lines cannot keep the disk busy.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Beginnings of the messages in which a nats-server reports on its own store. Other lines may quote a client.
const STORE_MESSAGES: [&str; 7] = [
    "[ERR] Filestore [",
    "[WRN] Filestore [",
    "[ERR] RAFT [",
    "[ERR] JetStream failed to store",
    "[ERR] JetStream stream '",
    "[ERR] JetStream out of",
    "[WRN] Detected orphaned stream",
];

/// The most recent store errors in the log of one server process. Each kind is tracked separately, so that neither a
/// line that quotes a client nor a read error can displace a write error.
#[derive(Debug, Default)]
pub(super) struct StoreErrorHintTracker {
    pid: Option<u32>,
    /// The error of any kind in one of the [`STORE_MESSAGES`].
    own_error: LatestStoreError,
    /// The write error in one of the [`STORE_MESSAGES`].
    own_write_error: LatestStoreError,
    /// The write error in any line. It is probed too, because a server has more messages than those that are listed.
    any_write_error: LatestStoreError,
    /// The error that a probe has confirmed. It lasts until the process is replaced.
    confirmed: Option<Fault>,
    last_probe: Option<Instant>,
}

/// The most recent store error of one kind.
#[derive(Debug, Default)]
struct LatestStoreError {
    error: Option<LoggedStoreError>,
    /// The last error line of any process. The tail still shows it until the next process has logged its start.
    last_line: Option<String>,
}

#[derive(Debug)]
struct LoggedStoreError {
    line: String,
    first_seen: Instant,
    fault: Fault,
}

/// A log line that suggests that the process `pid` failed to write to its store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoreWriteErrorHint {
    pub(super) pid: u32,
    pub(super) line: String,
    pub(super) fault: Fault,
    /// Whether the store may be probed now. The free space may always be consulted.
    pub(super) is_probe_due: bool,
}

impl StoreErrorHintTracker {
    /// Updates the latest errors from the log tail of the process `pid`. A line that was already seen keeps its original
    /// time, and a line that has left the tail is remembered.
    pub(super) fn update(&mut self, pid: Option<u32>, program: &dyn Engine, tail: &[String], now: Instant) {
        if self.pid != pid {
            self.pid = pid;
            self.confirmed = None;
            self.last_probe = None;
            for latest in [&mut self.own_error, &mut self.own_write_error, &mut self.any_write_error] {
                latest.error = None;
            }
        }

        let mut errors = find_store_errors(program, tail);
        self.own_error.record(errors.iter().rfind(|(_, line)| is_store_message(line)), now);

        // A restart does not fix an unreadable block.
        errors.retain(|(fault, line)| {
            fault.reason == Reason::EngineStore
                && !line.contains("Error reading")
                && !line.contains(": read ")
        });
        self.own_write_error.record(errors.iter().rfind(|(_, line)| is_store_message(line)), now);
        self.any_write_error.record(errors.last(), now);
    }

    /// Returns the write error that still needs confirmation at `now`, and notes the probe if one is due.
    pub(super) fn next_hint(&mut self, now: Instant) -> Option<StoreWriteErrorHint> {
        if self.confirmed.is_some() {
            return None;
        }

        let error = self.own_write_error.recent(now).or(self.any_write_error.recent(now));
        let LoggedStoreError { line, fault, .. } = error?;
        let is_probe_due =
            self.last_probe.is_none_or(|last| now.saturating_duration_since(last) >= MIN_PROBE_INTERVAL);
        let hint =
            StoreWriteErrorHint { pid: self.pid?, line: line.clone(), fault: fault.clone(), is_probe_due };
        if is_probe_due {
            self.last_probe = Some(now);
        }
        Some(hint)
    }

    /// Returns whether the log has recently suggested a failed write.
    pub(super) fn has_recent_write_error(&self, now: Instant) -> bool {
        self.own_write_error.recent(now).or(self.any_write_error.recent(now)).is_some()
    }

    /// Records that a probe has confirmed `hint`.
    pub(super) fn confirm(&mut self, hint: StoreWriteErrorHint) {
        if self.pid == Some(hint.pid) {
            self.confirmed = Some(hint.fault);
        }
    }

    /// Returns the error that a probe has confirmed for the running process.
    pub(super) fn confirmed_fault(&self) -> Option<&Fault> {
        self.confirmed.as_ref()
    }

    /// Returns a warning if the server itself has recently reported a store error, whether or not it is confirmed.
    pub(super) fn warning(&self, now: Instant) -> Option<Fault> {
        let message = format!("a log line suggests that {}", self.own_error.recent(now)?.fault.message);
        Some(Fault::new(Reason::StoreErrorLogged, message))
    }
}

impl LatestStoreError {
    fn record(&mut self, newest: Option<&(Fault, &str)>, now: Instant) {
        if let Some(&(ref fault, line)) = newest
            && self.last_line.as_deref() != Some(line)
        {
            self.last_line = Some(line.to_owned());
            self.error =
                Some(LoggedStoreError { line: line.to_owned(), first_seen: now, fault: fault.clone() });
        }
    }

    fn recent(&self, now: Instant) -> Option<&LoggedStoreError> {
        self.error.as_ref().filter(|error| now.saturating_duration_since(error.first_seen) < LOG_ERROR_TTL)
    }
}

fn is_store_message(line: &str) -> bool {
    STORE_MESSAGES.iter().any(|message| has_message(line, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::engine::nats_server::NatsServerEngine;

    const PID: Option<u32> = Some(7);
    const WRITE_ERROR: &str =
        "[7] 2026/11/22 20:00:00.000000 [ERR] Filestore [S] Critical write error: no space left on device";

    fn tracker_after(line: &str, now: Instant) -> StoreErrorHintTracker {
        let mut tracker = StoreErrorHintTracker::default();
        tracker.update(PID, &NatsServerEngine, &[line.to_owned()], now);
        tracker
    }

    #[test]
    fn unconfirmed_store_error_is_a_warning_that_expires_unless_a_new_line_renews_it() {
        let start = Instant::now();
        let expiry = start + LOG_ERROR_TTL;
        let mut tracker = tracker_after(WRITE_ERROR, start);
        assert_eq!(tracker.warning(start).unwrap().reason, Reason::StoreErrorLogged);
        assert_eq!(tracker.confirmed_fault(), None);
        tracker.update(PID, &NatsServerEngine, &[WRITE_ERROR.to_owned()], expiry);
        assert_eq!((tracker.warning(expiry), tracker.next_hint(expiry)), (None, None));
        tracker.update(PID, &NatsServerEngine, &[WRITE_ERROR.replace("20:00", "20:30")], expiry);
        assert!(tracker.warning(expiry).is_some());
    }

    #[test]
    fn store_error_phrase_in_quoted_client_text_is_not_reported() {
        let now = Instant::now();
        let tracker =
            tracker_after("[7] [WRN] 127.0.0.1:5 - cid:9 - \"canary: no space left on device\"", now);
        assert_eq!((tracker.warning(now), tracker.confirmed_fault()), (None, None));
    }

    #[test]
    fn write_error_is_probed_at_intervals_until_it_is_confirmed_for_the_life_of_the_process() {
        let start = Instant::now();
        let mut tracker = tracker_after(WRITE_ERROR, start);
        // Other output pushes the line out of the tail.
        tracker.update(PID, &NatsServerEngine, &[], start);
        assert!(tracker.next_hint(start).unwrap().is_probe_due);
        assert!(!tracker.next_hint(start).unwrap().is_probe_due);
        let hint = tracker.next_hint(start + MIN_PROBE_INTERVAL).unwrap();
        assert!(hint.is_probe_due);
        tracker.confirm(hint.clone());
        assert_eq!(tracker.confirmed_fault().unwrap().reason, Reason::EngineStore);
        assert_eq!(tracker.next_hint(start + MIN_PROBE_INTERVAL), None);

        tracker.update(Some(8), &NatsServerEngine, &[WRITE_ERROR.to_owned()], start);
        tracker.confirm(hint);
        assert_eq!((tracker.confirmed_fault(), tracker.warning(start)), (None, None));
    }

    #[test]
    fn read_error_is_reported_but_never_leads_to_a_restart() {
        let now = Instant::now();
        let mut tracker =
            tracker_after("[7] [WRN] Filestore [S] loadBlock error: read 1.blk: input/output error", now);
        assert!(tracker.warning(now).is_some());
        assert_eq!(tracker.next_hint(now), None);
    }

    #[test]
    fn write_error_is_not_displaced_by_client_text_or_a_read_error() {
        let now = Instant::now();
        let write_error = "[7] [ERR] Filestore [S] Critical write error: file too large";
        for other in [
            "[7] [ERR] 127.0.0.1:5 - cid:9 - canary: no space left on device",
            "[7] [ERR] 127.0.0.1:5 - cid:9 - canary: read 1: no space left on device",
            "[7] [ERR] 127.0.0.1:5 - cid:9 - canary: Detected orphaned stream",
            "[7] [WRN] Filestore [S] loadBlock error: read 1.blk: input/output error",
        ] {
            let mut tracker = StoreErrorHintTracker::default();
            tracker.update(PID, &NatsServerEngine, &[other, write_error, other].map(str::to_owned), now);
            tracker.update(PID, &NatsServerEngine, &[other.to_owned()], now);
            assert_eq!(tracker.next_hint(now).unwrap().line, write_error, "{other}");
            assert!(tracker.warning(now).is_some(), "{other}");
        }
    }
}
