//! The queue's calls that read and change the ledger, and that follow its way into its stream.

use std::time::Duration;

use axum::http::StatusCode;
use jiff::Timestamp;
use tokio::time::timeout;

use super::{EventQueueHandle, QueueState};
use crate::node::nimsforest::event_life::EventLife;
use crate::node::nimsforest::ledger::{EventId, EventLedger};

/// Maximum wait for the ledger to be stored. Nothing may depend on its stream.
pub(super) const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

impl EventQueueHandle {
    /// Reads the ledger.
    pub fn read<T>(&self, read: impl FnOnce(&EventLedger) -> T) -> T {
        read(&self.0.borrow().ledger)
    }

    /// Changes the ledger. It is stored soon afterwards.
    pub fn update(&self, change: impl FnOnce(&mut EventLedger)) {
        self.0.send_modify(|state| {
            change(&mut state.ledger);
            state.ledger.revision += 1;
        });
    }

    /// Prunes the ledger. The next change stores the result.
    pub fn prune(&self, now: Timestamp, trees: &[String]) {
        self.0.send_modify(|state| state.ledger.prune(now, trees));
    }

    /// Records the `status` with which NimsForest has answered a request for `source`.
    pub fn record_response(&self, source: &str, status: StatusCode) {
        if status.is_client_error() {
            self.update(|ledger| ledger.record_refusal(source, status.as_u16()));
        } else if status.is_success() && self.read(|ledger| ledger.refusals.contains_key(source)) {
            self.update(|ledger| ledger.refusals.retain(|name, _| name != source));
        }
    }

    /// Returns the state of `event`.
    pub fn life(&self, event: EventId) -> EventLife {
        self.read(|ledger| ledger.life(event))
    }

    /// Takes over the `stored` ledger at the start of a run, unless this agent has a newer one.
    pub fn adopt(&self, stored: EventLedger) {
        self.0.send_modify(|state| {
            state.stored_revision = stored.revision;
            if stored.revision < state.ledger.revision {
                return;
            }

            let own_failure = std::mem::replace(&mut state.ledger, stored).last_failure;
            let failures = state.ledger.last_failure.take().into_iter().chain(own_failure);
            state.ledger.last_failure = failures.max_by_key(|failure| failure.time);
            state.suspect_abandoned_events();
            state.ledger.reset_results();
            state.ledger.revision += 1;
        });
    }

    /// Waits until the ledger has a change that is not stored, and returns it.
    pub async fn next_unstored(&self) -> EventLedger {
        let has_changed = |state: &QueueState| state.ledger.revision > state.stored_revision;
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(has_changed).await.map(drop);
        self.read(EventLedger::clone)
    }

    /// Records that the ledger's stream has this `revision`.
    pub fn record_stored(&self, revision: u64) {
        self.0.send_modify(|state| state.stored_revision = revision);
    }

    /// Waits until the changes so far are stored, but only for a second.
    pub async fn flush(&self) {
        let revision = self.read(|ledger| ledger.revision);
        let mut updates = self.0.subscribe();
        let is_stored = |state: &QueueState| state.stored_revision >= revision || state.fed_pid.is_none();
        let _ = timeout(LEDGER_TIMEOUT, async { drop(updates.wait_for(is_stored).await) }).await;
    }
}
