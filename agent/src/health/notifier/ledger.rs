//! Decides when a problem has started or ended, and records which messages the webhook has accepted. It does no I/O.
//!
//! ```text
//!   seen in 6 rounds ──► pending ──accepted──► firing ──absent for 6 rounds in a row, and accepted──► resolved
//! ```
//!
//! An exit of NimsForest is over when it is seen. It is pending at once, and is forgotten instead of resolved. A lost write
//! is never resolved either, because no later one makes up for it.

use std::collections::BTreeMap;

use forest_basics::reason::Reason;
use forest_core::health::{ForestProblem, NotificationReport, NotificationStage, NotifiedProblem};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// Number of rounds that start or end a problem. They outlast an election or the restart of a server.
const CONFIRMATION_ROUNDS: u32 = 6;
/// Number of rounds that start a problem while a command changes the forest. They outlast a reboot.
const MAINTENANCE_ROUNDS: u32 = 60;
/// Time for which a resolved problem is remembered, so that a node that was down does not resolve it again.
const RESOLVED_TTL: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Time for which a notified exit is remembered. It outlasts the exit in the health reports.
const EXIT_TTL: SignedDuration = SignedDuration::from_mins(15);
/// Number of exits that wait for a webhook which is down. Later ones are not notified.
const MAX_PENDING_EXITS: usize = 16;

fn is_exit(record: &NotifiedProblem) -> bool {
    record.problem.reason.known() == Some(Reason::NimsforestExited)
}

fn is_never_resolved(record: &NotifiedProblem) -> bool {
    is_exit(record) || record.problem.reason.known() == Some(Reason::NimsforestWriteLost)
}

/// The problems that this node has seen recently.
#[derive(Default)]
pub(super) struct ProblemSightings {
    rounds: u32,
    by_id: BTreeMap<String, Sighting>,
}

struct Sighting {
    problem: ForestProblem,
    last_round: u32,
    /// The problem has lasted once this reaches [`MAINTENANCE_ROUNDS`].
    weight: u32,
}

impl ProblemSightings {
    /// Records one round. Short breaks do not reset the count, so a node that keeps crashing is one lasting problem.
    pub(super) fn record(&mut self, problems: BTreeMap<String, ForestProblem>, is_command_running: bool) {
        self.rounds += 1;
        for (id, problem) in problems {
            let is_about_events =
                |reason: Reason| reason.holds_events_back() || reason == Reason::NimsforestWriteLost;
            let may_be_maintenance =
                is_command_running && !problem.reason.known().is_some_and(is_about_events);
            let added = if may_be_maintenance { 1 } else { MAINTENANCE_ROUNDS / CONFIRMATION_ROUNDS };
            let weight = self.by_id.get(&id).map_or(0, |seen| seen.weight).saturating_add(added);
            self.by_id.insert(id, Sighting { problem, last_round: self.rounds, weight });
        }
        self.by_id.retain(|_, seen| self.rounds - seen.last_round < CONFIRMATION_ROUNDS);
    }

    /// Returns the problems of the last round that have lasted long enough to be reported.
    pub(super) fn lasting(&self) -> impl Iterator<Item = (&String, &ForestProblem)> {
        let lasting = self
            .by_id
            .iter()
            .filter(|(_, seen)| seen.last_round == self.rounds && seen.weight >= MAINTENANCE_ROUNDS);
        lasting.map(|(id, seen)| (id, &seen.problem))
    }

    pub(super) fn has_cleared(&self, id: &str) -> bool {
        self.rounds >= CONFIRMATION_ROUNDS && !self.by_id.contains_key(id)
    }
}

/// The problems for which a message was or is to be sent, by problem id.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct NotificationLedger {
    pub(super) problems: BTreeMap<String, NotifiedProblem>,
}

impl AgentStateFileContents for NotificationLedger {
    const KIND: StateFileKind = StateFileKind::Notifications;
}

impl NotificationLedger {
    /// Takes each problem's latest record from the other nodes.
    pub(super) fn merge<'a>(&mut self, reports: impl Iterator<Item = &'a NotificationReport>) {
        for (id, other) in reports.flat_map(|report| &report.problems) {
            if self.problems.get(id).is_none_or(|own| own.changed_at < other.changed_at) {
                self.problems.insert(id.clone(), other.clone());
            }
        }
        self.problems.retain(|_, record| {
            let age = Timestamp::now().duration_since(record.changed_at);
            match record.stage {
                NotificationStage::Resolved => age < RESOLVED_TTL,
                NotificationStage::Firing if is_never_resolved(record) => age < EXIT_TTL,
                _ => true,
            }
        });
    }

    /// Adds those of the `exits` that are new.
    pub(super) fn open_exits(&mut self, exits: &BTreeMap<String, ForestProblem>) {
        let is_pending =
            |record: &&NotifiedProblem| is_exit(record) && record.stage == NotificationStage::Pending;
        if self.problems.values().filter(is_pending).count() < MAX_PENDING_EXITS {
            self.open(exits.iter());
        }
    }

    /// Adds those of the `lasting` problems that are new. Each is reported even if it ends before the webhook is available.
    pub(super) fn open<'a>(&mut self, lasting: impl Iterator<Item = (&'a String, &'a ForestProblem)>) {
        for (id, problem) in lasting {
            if self.problems.get(id).is_none_or(|record| record.stage == NotificationStage::Resolved) {
                self.store(id.clone(), problem.clone(), NotificationStage::Pending);
            }
        }
    }

    /// Returns the problem whose message has waited longest, at the stage that it has once the message is accepted.
    pub(super) fn next_message(
        &self,
        has_ended: impl Fn(&str, &ForestProblem) -> bool,
    ) -> Option<(String, NotifiedProblem)> {
        let due = self.problems.iter().filter_map(|(id, record)| {
            let stage = match record.stage {
                NotificationStage::Pending => NotificationStage::Firing,
                NotificationStage::Firing if !is_never_resolved(record) && has_ended(id, &record.problem) => {
                    NotificationStage::Resolved
                }
                _ => return None,
            };
            Some((id.clone(), NotifiedProblem { stage, ..record.clone() }))
        });
        due.min_by_key(|(_, record)| record.changed_at)
    }

    pub(super) fn store(&mut self, id: String, problem: ForestProblem, stage: NotificationStage) {
        // The record must supersede the previous one even if that came from a node whose clock is ahead.
        let earliest = self
            .problems
            .get(&id)
            .and_then(|old| old.changed_at.checked_add(SignedDuration::from_millis(1)).ok());
        let changed_at = Timestamp::now().max(earliest.unwrap_or_default());
        self.problems.insert(id, NotifiedProblem { problem, stage, changed_at });
    }
}

#[cfg(test)]
mod tests {
    use forest_core::health::NotificationStage::{Firing, Resolved};

    use super::*;

    #[derive(Default)]
    struct Sender {
        sightings: ProblemSightings,
        ledger: NotificationLedger,
        is_webhook_down: bool,
        is_command_running: bool,
        reason: Option<Reason>,
    }

    impl Sender {
        /// Runs a round for each character, of which `x` shows the problem. Returns the accepted messages.
        fn run(&mut self, rounds: &str) -> Vec<NotificationStage> {
            let mut sent = Vec::new();
            for round in rounds.chars() {
                let problem = ForestProblem {
                    reason: self.reason.unwrap_or(Reason::StoreFull).into(),
                    nodes: Vec::new(),
                    message: String::new(),
                    remedy: String::new(),
                };
                let seen = (round == 'x').then(|| ("store_full".to_owned(), problem));
                self.sightings.record(seen.into_iter().collect(), self.is_command_running);
                self.ledger.open(self.sightings.lasting());
                let message = self.ledger.next_message(|id, _| self.sightings.has_cleared(id));
                if let Some((id, next)) = message.filter(|_| !self.is_webhook_down) {
                    sent.push(next.stage);
                    self.ledger.store(id, next.problem, next.stage);
                }
            }
            sent
        }

        fn copy_from(&mut self, other: &Self) {
            let report = NotificationReport { problems: other.ledger.problems.clone(), ..Default::default() };
            self.ledger.merge([&report].into_iter());
        }
    }

    #[test]
    fn brief_problem_is_not_reported_and_a_flapping_one_only_once() {
        let mut sender = Sender::default();
        assert_eq!(sender.run("xxxxx......xxxxx......"), []);
        assert_eq!(sender.run(&"xx...".repeat(20)), [Firing]);
        assert_eq!(sender.run("......xxxxxx"), [Resolved, Firing]);
    }

    #[test]
    fn exit_is_notified_at_once_and_only_once_and_never_resolved() {
        let mut sender = Sender::default();
        let exit = ForestProblem {
            reason: Reason::NimsforestExited.into(),
            nodes: Vec::new(),
            message: String::new(),
            remedy: String::new(),
        };

        for expected in [&[Firing][..], &[]] {
            sender.ledger.open_exits(&[("exit".to_owned(), exit.clone())].into());
            assert_eq!(sender.run("........"), expected);
        }
    }

    #[test]
    fn problem_that_ends_while_the_webhook_is_down_is_still_reported() {
        let mut sender = Sender { is_webhook_down: true, ..Sender::default() };
        sender.run("xxxxxx........");
        sender.is_webhook_down = false;
        assert_eq!(sender.run("...."), [Firing, Resolved]);
    }

    #[test]
    fn running_command_delays_a_notification_by_at_most_five_minutes() {
        let mut sender = Sender { is_command_running: true, ..Sender::default() };
        assert_eq!(sender.run(&"x".repeat(59)), []);
        assert_eq!(sender.run("x"), [Firing]);
    }

    #[test]
    fn running_command_does_not_delay_the_notification_of_parked_events() {
        let reason = Some(Reason::NimsforestEventsParked);
        let mut sender = Sender { is_command_running: true, reason, ..Sender::default() };
        assert_eq!(sender.run("xxxxxx"), [Firing]);
    }

    #[test]
    fn lost_write_is_never_resolved() {
        let mut sender = Sender { reason: Some(Reason::NimsforestWriteLost), ..Sender::default() };
        assert_eq!(sender.run("xxxxxx............"), [Firing]);
    }

    #[test]
    fn change_of_sender_repeats_neither_message() {
        let mut first = Sender::default();
        let mut second = Sender::default();
        first.run("xxxxxx");
        second.copy_from(&first);
        assert_eq!(second.run("..xxxxxxxx......"), [Resolved]);
        first.copy_from(&second);
        assert_eq!(first.run("........"), []);
    }
}
