//! The state of NimsForest's events beyond their messages. The active node keeps it in a stream, so it
//! survives a restart of the agent and a switchover. This module does no I/O.

use std::collections::BTreeMap;

use forest_basics::time::round_to_seconds;
use forest_core::health::{ComponentResults, FinishedEvents, NimsforestFailure, SourceRefusals};
use forest_core::nats::subjects::subject_covers;
use forest_core::streams::format_count;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::event_life::{Ending, EventLife, EventObservation};
use super::outage::Outage;

/// Time after which an entry that has not changed is dropped. Its event may have been deleted, or its source removed.
const ENTRY_TTL: SignedDuration = SignedDuration::from_hours(24);

/// Identifies a stored event, also across a restore of its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventId {
    pub seq: u64,
    pub stored_at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TrackedEvent {
    id: EventId,
    life: EventLife,
    changed_at: Timestamp,
}

/// The reason why a tree gets no further event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreePause {
    pub outage: Outage,
    /// Number of attempts in a row that an outage has ended.
    pub attempts: u32,
}

/// The stored state of NimsForest's events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLedger {
    /// Grows with every change, so that the newer of two ledgers is known without a clock.
    pub revision: u64,
    pub totals: FinishedEvents,
    /// The events that have been handed to NimsForest, and have not left the queue.
    events: Vec<TrackedEvent>,
    /// The paused trees, by their subject filter.
    pub pauses: BTreeMap<String, TreePause>,
    pub components: BTreeMap<String, ComponentResults>,
    pub refusals: BTreeMap<String, SourceRefusals>,
    pub dropped_webhooks: u64,
    pub last_failure: Option<NimsforestFailure>,
}

impl Default for EventLedger {
    fn default() -> Self {
        Self {
            revision: 0,
            totals: FinishedEvents { since: round_to_seconds(Timestamp::now()), ..FinishedEvents::default() },
            events: Vec::new(),
            pauses: BTreeMap::new(),
            components: BTreeMap::new(),
            refusals: BTreeMap::new(),
            dropped_webhooks: 0,
            last_failure: None,
        }
    }
}

impl EventLedger {
    pub fn life(&self, id: EventId) -> EventLife {
        self.events.iter().find(|event| event.id == id).map(|event| event.life.clone()).unwrap_or_default()
    }

    /// Advances the life of the event `id`.
    pub fn observe(&mut self, id: EventId, observation: EventObservation) {
        if matches!(observation, EventObservation::Suspected(_) | EventObservation::Failed(_)) {
            self.totals.failures += 1;
        }
        let life = self.life(id).next(observation);
        self.forget(id);
        if life != EventLife::default() {
            self.events.push(TrackedEvent { id, life, changed_at: Timestamp::now() });
        }
    }

    /// Returns the events that NimsForest had when the ledger last changed.
    pub fn working_events(&self) -> Vec<EventId> {
        let working = self.events.iter().filter(|event| matches!(event.life, EventLife::Working(_)));
        working.map(|event| event.id).collect()
    }

    /// Counts an event that has left the queue.
    pub fn settle(&mut self, id: EventId) {
        match self.life(id) {
            EventLife::Ended(Ending::Finished) => self.totals.count += 1,
            EventLife::Ended(Ending::Ignored) => self.totals.ignored += 1,
            EventLife::Ended(Ending::Parked(failure)) => {
                self.record_failure(format!("parked an event: {}", failure.describe()));
            }
            EventLife::Waiting(_) | EventLife::Working(_) => {}
        }
        self.forget(id);
    }

    fn forget(&mut self, id: EventId) {
        self.events.retain(|event| event.id != id);
    }

    pub fn record_failure(&mut self, message: String) {
        self.last_failure = Some(NimsforestFailure { time: round_to_seconds(Timestamp::now()), message });
    }

    /// Pauses the tree with the subject filter `tree`, or prolongs its pause.
    pub fn record_outage(&mut self, tree: &str, outage: Outage) {
        let attempts = self.pauses.get(tree).map_or(0, |pause| pause.attempts).saturating_add(1);
        self.totals.failures += 1;
        self.record_failure(format!(
            "{} failed: {}",
            format_count(attempts.into(), "attempt"),
            outage.describe()
        ));
        self.pauses.insert(tree.to_owned(), TreePause { outage, attempts });
    }

    /// Returns the outage because of which an event on `subject` waits.
    pub fn outage_for(&self, subject: &str) -> Option<&Outage> {
        self.pauses.iter().find(|(tree, _)| subject_covers(tree, subject)).map(|(_, pause)| &pause.outage)
    }

    /// Adds the `results` of one attempt to those of the current run.
    pub fn add_results(&mut self, results: BTreeMap<String, ComponentResults>) {
        for (name, added) in results {
            let results = self.components.entry(name).or_default();
            results.add(added);
            results.last_input_at = Some(round_to_seconds(Timestamp::now()));
        }
    }

    /// Starts the counts of a new run of NimsForest, which may have other scripts.
    pub fn reset_results(&mut self) {
        self.components.retain(|_, results| results.has_worked_before || results.succeeded > 0);
        for results in self.components.values_mut() {
            let last_input_at = results.last_input_at;
            *results =
                ComponentResults { has_worked_before: true, last_input_at, ..ComponentResults::default() };
        }
    }

    /// Counts a request for `source` that NimsForest has refused.
    pub fn record_refusal(&mut self, source: &str, status: u16) {
        let count = self.refusals.get(source).map_or(0, |refusals| refusals.count) + 1;
        let time = round_to_seconds(Timestamp::now());
        self.refusals.insert(source.to_owned(), SourceRefusals { count, status, time });
    }

    /// Drops the entries that are outdated at `now`, and the pauses of other trees than those with the filters `trees`.
    pub fn prune(&mut self, now: Timestamp, trees: &[String]) {
        self.pauses.retain(|tree, _| trees.contains(tree));
        self.events.retain(|event| now.duration_since(event.changed_at) < ENTRY_TTL);
        self.refusals.retain(|_, refusals| now.duration_since(refusals.time) < ENTRY_TTL);
    }
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;

    #[test]
    fn sample_ledger_keeps_its_attempts_and_pauses() {
        let ledger: EventLedger = parse_losslessly(&read_sample("0.3/node/event-ledger.json"));

        assert_eq!(ledger.life(ledger.working_events()[0]).suspicions().count, 1);
        assert!(ledger.outage_for("river.telegram").is_some() && ledger.outage_for("river.shop").is_none());
    }
}
