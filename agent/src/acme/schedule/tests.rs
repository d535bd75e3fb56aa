//! Runs the schedules of a whole forest against a model of Let's Encrypt, with a simulated clock.

use std::collections::BTreeMap;

use super::*;

const LIFETIME: SignedDuration = SignedDuration::from_hours(160);
const DAY: SignedDuration = SignedDuration::from_hours(24);
const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

/// The way in which an attempt ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    CaUnreachable,
    ValidationFails,
    CrashDuringValidation,
    CrashAfterIssuance,
}

/// A node, which restarts after every attempt and then has only its state file.
struct SimulatedNode {
    goal: AcmeGoal,
    state: AcmeState,
}

/// A forest, and the events that count towards the CA's limits.
struct SimulatedForest {
    nodes: Vec<SimulatedNode>,
    now: Timestamp,
    failed_validations: Vec<Timestamp>,
    certificates: BTreeMap<Vec<String>, Vec<Timestamp>>,
}

impl SimulatedForest {
    fn new(node_count: usize) -> Self {
        let node =
            |index| SimulatedNode { goal: AcmeGoal::example(index, node_count), state: AcmeState::default() };
        let nodes = (0..node_count).map(node).collect();
        Self { nodes, now: START, failed_validations: Vec::new(), certificates: BTreeMap::new() }
    }

    fn state(&self, index: usize) -> AcmeState {
        let node = &self.nodes[index];
        let mut state = node.state.clone();
        state.adopt(&node.goal, self.now);
        state
    }

    /// Lets `duration` pass, in which every attempt has `outcome`.
    fn run(&mut self, duration: SignedDuration, outcome: Outcome) {
        let end = self.now + duration;
        loop {
            let due_time =
                |index| (self.state(index).next_attempt_at(&self.nodes[index].goal, self.now), index);
            let (due_at, index) = (0..self.nodes.len()).map(due_time).min().unwrap();
            if due_at >= end {
                self.now = end;
                return;
            }

            self.now = self.now.max(due_at);
            let mut state = self.state(index);
            self.attempt(&mut state, &self.nodes[index].goal.clone(), outcome);
            self.nodes[index].state = serde_json::from_value(serde_json::json!(state)).unwrap();
        }
    }

    fn attempt(&mut self, state: &mut AcmeState, goal: &AcmeGoal, outcome: Outcome) {
        let now = self.now;
        state.begin_attempt(now);
        if outcome == Outcome::CaUnreachable {
            state.record_failure(&Fault::new(Reason::AcmeOrderFailed, "down"), now);
            return;
        }

        state.begin_validation(now);
        if matches!(outcome, Outcome::ValidationFails | Outcome::CrashDuringValidation) {
            self.failed_validations.push(now);
            if outcome == Outcome::ValidationFails {
                state.record_failure(&Fault::new(Reason::AcmeValidationFailed, "blocked"), now);
            }
            return;
        }
        state.confirm_validation();

        state.begin_issuance(goal, now);
        self.certificates.entry(goal.identifiers.clone()).or_default().push(now);
        if outcome == Outcome::Success {
            state.record_certificate(certificate(goal, now, LIFETIME));
        }
    }

    fn has_usable_certificates(&self) -> bool {
        let report = |index| self.state(index).report(&self.nodes[index].goal, self.now);
        (0..self.nodes.len()).all(|index| report(index).has_usable_certificate(self.now))
    }

    /// Asserts the limits with their published figures, not with the constants under test.
    #[track_caller]
    fn assert_within_limits(&self) {
        let node_count = self.nodes.len();
        assert!(peak(self.failed_validations.clone(), HOUR) <= 5, "{node_count} nodes fail too often");
        for times in self.certificates.values() {
            assert!(peak(times.clone(), WEEK) <= 5, "one of {node_count} nodes orders too often");
        }
        let all = self.certificates.values().flatten().copied().collect();
        assert!(peak(all, WEEK) <= 50, "{node_count} nodes order too often");
    }
}

fn certificate(goal: &AcmeGoal, not_before: Timestamp, lifetime: SignedDuration) -> IssuedCertificate {
    IssuedCertificate {
        directory: goal.ca.directory_url().to_owned(),
        identifiers: goal.identifiers.clone(),
        chain_and_key: "chain and key".into(),
        not_before,
        not_after: not_before + lifetime,
    }
}

/// Returns the highest number of `times` within any `period`.
fn peak(mut times: Vec<Timestamp>, period: SignedDuration) -> usize {
    times.sort();
    let count_from = |start: usize| times[start..].partition_point(|time| *time <= times[start] + period);
    (0..times.len()).map(count_from).max().unwrap_or_default()
}

#[test]
fn year_of_renewals_restarts_and_failures_stays_within_the_limits() {
    use Outcome::{CaUnreachable, CrashAfterIssuance, CrashDuringValidation, Success, ValidationFails};
    for node_count in [1, 2, 3, 5, 6, forest_core::spec::MAX_ACME_NODES] {
        let mut forest = SimulatedForest::new(node_count);
        for failure in [ValidationFails, CrashDuringValidation, CrashAfterIssuance, CaUnreachable] {
            for _ in 0..76 {
                forest.run(DAY, Success);
                assert!(forest.has_usable_certificates(), "{node_count} nodes before {failure:?}");
            }

            forest.run(WEEK, failure);
            forest.run(WEEK + DAY, Success);
        }

        forest.assert_within_limits();
        assert!(forest.has_usable_certificates());
    }
}

#[test]
fn first_orders_that_keep_failing_stay_within_the_limits_and_then_succeed_within_two_hours() {
    for node_count in 1..=5 {
        let mut forest = SimulatedForest::new(node_count);

        forest.run(WEEK, Outcome::ValidationFails);
        forest.run(HOUR * 2, Outcome::Success);

        forest.assert_within_limits();
        assert!(forest.has_usable_certificates());
    }
}

#[test]
fn certificate_is_renewed_at_half_of_its_lifetime_and_not_for_a_restart() {
    let mut forest = SimulatedForest::new(1);

    forest.run(LIFETIME + HOUR, Outcome::Success);

    let times = forest.certificates.into_values().next().unwrap();
    assert_eq!(times, [START, START + LIFETIME / 2, START + LIFETIME]);
}

#[test]
fn new_host_name_is_ordered_at_once_and_the_old_certificate_is_served_until_then() {
    let mut forest = SimulatedForest::new(1);
    forest.run(HOUR, Outcome::Success);
    forest.nodes[0].goal.identifiers.push("other.example.org".to_owned());

    let state = forest.state(0);

    assert!(state.next_attempt_at(&forest.nodes[0].goal, forest.now) <= forest.now);
    assert!(state.chain_and_key().is_some() && !forest.has_usable_certificates());
}

#[test]
fn report_explains_a_wait_that_outlasts_a_change_of_the_settings() {
    let mut forest = SimulatedForest::new(3);
    forest.run(HOUR / 2, Outcome::ValidationFails);
    forest.nodes[0].goal.settings_digest = "other".to_owned();

    let report = forest.state(0).report(&forest.nodes[0].goal, forest.now);

    assert_eq!(report.failure.unwrap().reason.known(), Some(Reason::AcmeOrderPostponed));
    assert!(report.next_attempt_at > START + HOUR);
}

#[test]
fn wrong_clock_causes_neither_a_burst_of_orders_nor_a_long_pause() {
    let goal = AcmeGoal::example(0, 1);
    let wrong_time = START + DAY * 365;
    let mut state = AcmeState::default();
    state.adopt(&goal, wrong_time);
    state.begin_issuance(&goal, wrong_time);
    state.record_certificate(certificate(&goal, START, LIFETIME));
    assert!(state.next_attempt_at(&goal, wrong_time) > wrong_time + DAY);

    state.adopt(&goal, START);

    assert_eq!(state.next_attempt_at(&goal, START), START + LIFETIME / 2);
}
