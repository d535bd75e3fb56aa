//! Turns the state of the queue into its part of the health report, and into warnings.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{NimsforestEventsReport, NimsforestExitReport};
use forest_core::nats::subjects::subject_covers;
use forest_core::streams::{format_count, format_name_list};
use jiff::{SignedDuration, Timestamp};

use super::{EventQueueHandle, QueueContents};
use crate::node::nimsforest::ledger::EventLedger;

/// Time for which an exit is reported. It outlasts the five minutes for which notifications are held back during a change.
const EXIT_TTL: SignedDuration = SignedDuration::from_mins(10);
const BUSY_NIM_TTL: Duration = Duration::from_mins(1);
/// Number of failed attempts at which an outage is reported. The first is repeated within seconds.
const OUTAGE_THRESHOLD: u32 = 2;

impl EventQueueHandle {
    /// Returns whether `RIVER` has responded since the agent started.
    pub fn has_seen_stream(&self) -> bool {
        self.0.borrow().has_seen_stream
    }

    /// Returns the number of events that NimsForest has and has not finished.
    pub fn open_count(&self) -> u64 {
        self.0.borrow().open_events().count() as u64
    }

    /// Returns the time at which the oldest of those was stored. Each tree gets its oldest events first.
    pub fn oldest_open_event(&self) -> Option<Timestamp> {
        self.0.borrow().open_events().map(|event| event.stored_at).min()
    }

    /// Describes the batch that has made no progress for two minutes or more, and returns that time.
    pub fn longest_stall(&self) -> Option<(String, Duration)> {
        let state = self.0.borrow();
        let (_, batch) = state.longest_stalled()?;
        let events = match batch.events[..] {
            [event] => format!("event {}", event.seq),
            ref events => format!("a batch of {} events", events.len()),
        };
        Some((format!("{events} on {}", batch.tree), batch.advanced_at.elapsed()))
    }

    /// Returns the part of the health report. Only the `is_active` node knows the stream's contents.
    pub fn report(&self, is_active: bool) -> NimsforestEventsReport {
        let state = self.0.borrow();
        let is_recent = |exit: &&NimsforestExitReport| Timestamp::now().duration_since(exit.time) < EXIT_TTL;
        let report = NimsforestEventsReport {
            last_failure: state.ledger.last_failure.clone(),
            unfinished: state.open_events().count() as u64,
            exits: state.exits.iter().filter(is_recent).cloned().collect(),
            ..NimsforestEventsReport::default()
        };

        let Some((contents, totals)) = state.contents.as_ref().filter(|_| is_active) else { return report };
        let waiting = contents.count_waiting(|_| true);
        let is_serving = waiting > 0 && state.ledger.pauses.is_empty();
        let busy_nims =
            state.busy_nims.iter().filter(|(_, time)| is_serving && time.elapsed() < BUSY_NIM_TTL);
        NimsforestEventsReport {
            waiting: Some(waiting),
            parked: Some(contents.parked),
            finished: Some(*totals),
            components: state.ledger.components.clone(),
            refusing_sources: state.ledger.refusals.clone(),
            busy_nims: busy_nims.map(|(name, _)| name.clone()).collect(),
            dropped_webhooks: state.ledger.dropped_webhooks,
            ..report
        }
    }

    /// Returns the warnings of the active node, the most urgent first.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Some((event, time)) = self.longest_stall() {
            let minutes = format_count(time.as_secs() / 60, "minute");
            let message = format!("NimsForest has made no progress with {event} for {minutes}");
            faults.push(Fault::new(Reason::NimsforestStalled, message));
        }

        let state = self.0.borrow();
        if let Some(risk) = &state.risk {
            let message = format!("a stop or a crash of NimsForest can lose events, because {risk}");
            faults.push(Fault::new(Reason::NimsforestMayLoseEvents, message));
        }
        let Some((contents, _)) = &state.contents else { return faults };
        if contents.is_full {
            let count = contents.count_waiting(|_| true) + contents.parked;
            let message = format!("NimsForest's queue is full with {count} events");
            faults.push(Fault::new(Reason::NimsforestQueueFull, message).mark_public());
        }
        faults.extend(outage_faults(&state.ledger, contents));
        if contents.parked > 0 {
            let events = format_count(contents.parked, "parked event");
            let message = format!("NimsForest has {events} that it could not finish");
            faults.push(Fault::new(Reason::NimsforestEventsParked, message).mark_public());
        }
        if !contents.unwatched.is_empty() {
            let count = contents.unwatched.iter().filter_map(|subject| contents.waiting.get(subject)).sum();
            let summary =
                format!("NimsForest has {} that no tree watches", format_count(count, "waiting event"));
            let message =
                format!("{summary}, on {}", format_name_list(&contents.unwatched).replace('`', "'"));
            faults.push(Fault::new(Reason::NimsforestEventsUnwatched, message).with_public_message(summary));
        }
        faults
    }
}

/// Returns one warning for each service that pauses trees.
fn outage_faults(ledger: &EventLedger, contents: &QueueContents) -> Vec<Fault> {
    let mut by_service = BTreeMap::new();
    for (tree, pause) in ledger.pauses.iter().filter(|(_, pause)| pause.attempts >= OUTAGE_THRESHOLD) {
        let (_, count) = by_service.entry(pause.outage.service).or_insert((&pause.outage, 0));
        // The event at which the tree waits may be newer than the contents.
        *count += contents.count_waiting(|subject| subject_covers(tree, subject)).max(1);
    }
    by_service.into_values().map(|(outage, count)| outage.to_fault(count)).collect()
}
