//! The recent state changes that `/events` serves, each with its time and reason.

use std::collections::VecDeque;
use std::sync::Arc;

use forest_basics::reason::Reason;
use forest_core::output::{AgentEventLogEntry, AgentEventsResponse, EventStatus, EventSubject};
use jiff::Timestamp;

const MAX_EVENTS: usize = AgentEventsResponse::MAX_EVENTS;
/// Length at which a message is cut off, so that a full log stays within the 1 MiB that peers read of `/events`.
const MAX_MESSAGE_CHARS: usize = 1500;

/// Ring buffer of recent events, oldest first. Clones share it until one is modified.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentEventLog {
    ring: Arc<VecDeque<AgentEventLogEntry>>,
    /// Total number of events, including evicted ones.
    count: usize,
}

impl AgentEventLog {
    /// Appends an event with the current time, evicting the oldest if the buffer is full.
    pub fn push(&mut self, step: EventSubject, status: EventStatus, reason: Option<Reason>, message: &str) {
        self.count += 1;
        let ring = Arc::make_mut(&mut self.ring);
        while ring.len() >= MAX_EVENTS {
            ring.pop_front();
        }
        ring.push_back(AgentEventLogEntry {
            time: forest_basics::time::round_to_seconds(Timestamp::now()),
            step,
            status,
            reason: reason.map(Into::into),
            message: format!("{message:.MAX_MESSAGE_CHARS$}"),
        });
    }

    /// Returns all retained events, oldest first.
    pub fn all(&self) -> Vec<AgentEventLogEntry> {
        self.ring.iter().cloned().collect()
    }

    /// Returns the total number of events, including evicted ones.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the retained events that came after the first `count`.
    pub fn after(&self, count: usize) -> Vec<AgentEventLogEntry> {
        let skip_count = self.ring.len().saturating_sub(self.count.saturating_sub(count));
        self.ring.iter().skip(skip_count).cloned().collect()
    }
}

impl From<Vec<AgentEventLogEntry>> for AgentEventLog {
    fn from(records: Vec<AgentEventLogEntry>) -> Self {
        Self { count: records.len(), ring: Arc::new(records.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_of_long_messages_fits_in_the_response_that_peers_accept() {
        let mut events = AgentEventLog::default();
        for _ in 0..MAX_EVENTS {
            events.push(
                EventSubject::Ready,
                EventStatus::Pass,
                Some(Reason::StreamOnWitness),
                &"ORDERS, ".repeat(300),
            );
        }
        let response = serde_json::to_vec(&AgentEventsResponse { events: events.all() }).unwrap();
        assert!(response.len() <= crate::agent_client::MAX_RESPONSE_BYTES, "{} bytes", response.len());
    }

    #[test]
    fn oldest_event_is_evicted_when_the_buffer_is_full() {
        let mut events = AgentEventLog::default();
        for n in 0..=MAX_EVENTS {
            events.push(EventSubject::Ready, EventStatus::Pass, None, &n.to_string());
        }
        let records = events.all();
        assert_eq!(records.len(), MAX_EVENTS);
        assert_eq!(records[0].message, "1");
        assert_eq!(records[MAX_EVENTS - 1].message, MAX_EVENTS.to_string());
        assert_eq!(events.after(events.count()), []);
        assert_eq!(events.after(MAX_EVENTS)[0].message, MAX_EVENTS.to_string());
        assert_eq!(events.after(0).len(), MAX_EVENTS, "the oldest event was evicted");
    }
}
