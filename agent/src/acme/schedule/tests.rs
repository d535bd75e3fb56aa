//! Runs the schedules of a whole forest against a model of Let's Encrypt, with a simulated clock.

use std::collections::BTreeMap;

use super::*;

const LIFETIME: SignedDuration = SignedDuration::from_hours(160);
const DAY: SignedDuration = SignedDuration::from_hours(24);
const WEEK: SignedDuration = SignedDuration::from_hours(7 * 24);
const REQUESTED_PAUSE: SignedDuration = SignedDuration::from_hours(2);
const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

/// The way in which an attempt ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    CaUnreachable,
    ValidationFails,
    CrashDuringValidation,
    CrashAfterIssuance,
    /// The CA responds to the finalization with a server error, and issues nothing.
    FinalizationFails,
    /// The validation succeeds, but the CA does not show that in time.
    PollingFails,
    /// The CA responds with a `Retry-After` of [`REQUESTED_PAUSE`].
    Overloaded,
}

/// A node, which restarts after every attempt and then has only its state file.
struct SimulatedNode {
    goal: AcmeGoal,
    state: AcmeState,
    /// The time before which the CA has asked for no request.
    paused_until: Timestamp,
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
        let node = |index| SimulatedNode {
            goal: AcmeGoal::example(index, node_count),
            state: AcmeState::default(),
            paused_until: START,
        };
        let nodes = (0..node_count).map(node).collect();
        Self { nodes, now: START, failed_validations: Vec::new(), certificates: BTreeMap::new() }
    }

    fn state(&self, index: usize) -> AcmeState {
        let node = &self.nodes[index];
        let mut state = node.state.clone();
        state.adopt(&node.goal, self.now);
        state
    }

    fn due_time(&self, index: usize) -> Timestamp {
        self.state(index).next_attempt_at(&self.nodes[index].goal, self.now)
    }

    /// Lets `duration` pass, in which every attempt has `outcome`.
    fn run(&mut self, duration: SignedDuration, outcome: Outcome) {
        let end = self.now + duration;
        let mut due_times: Vec<_> = (0..self.nodes.len()).map(|index| self.due_time(index)).collect();
        loop {
            let (due_at, index) = due_times.iter().copied().zip(0..).min().unwrap();
            if due_at >= end {
                self.now = end;
                return;
            }

            self.now = self.now.max(due_at);
            assert!(self.now >= self.nodes[index].paused_until, "a node has ignored Retry-After");
            if outcome == Outcome::Overloaded {
                self.nodes[index].paused_until = self.now + REQUESTED_PAUSE;
            }

            let mut state = self.state(index);
            self.attempt(&mut state, &self.nodes[index].goal.clone(), outcome);
            self.nodes[index].state = serde_json::from_value(serde_json::json!(state)).unwrap();
            due_times[index] = self.due_time(index);
        }
    }

    fn attempt(&mut self, state: &mut AcmeState, goal: &AcmeGoal, outcome: Outcome) {
        let now = self.now;
        state.begin_attempt(now);
        let ca_error = OrderFailure::from(Fault::new(Reason::AcmeOrderFailed, "down"));
        if matches!(outcome, Outcome::CaUnreachable | Outcome::Overloaded) {
            let retry_after = (outcome == Outcome::Overloaded).then_some(REQUESTED_PAUSE);
            state.record_failure(&OrderFailure { retry_after, ..ca_error }, now);
            return;
        }

        state.begin_validation(now);
        if outcome == Outcome::PollingFails {
            state.end_validation(Some(&ca_error));
            state.record_failure(&ca_error, now);
            return;
        }
        if matches!(outcome, Outcome::ValidationFails | Outcome::CrashDuringValidation) {
            self.failed_validations.push(now);
            if outcome == Outcome::ValidationFails {
                let fault = Fault::new(Reason::AcmeValidationFailed, "blocked");
                let failure = OrderFailure { is_counted: true, ..fault.into() };
                state.end_validation(Some(&failure));
                state.record_failure(&failure, now);
            }
            return;
        }
        state.end_validation(None);

        state.begin_issuance(goal, now);
        if outcome == Outcome::FinalizationFails {
            state.fail_issuance(&ca_error);
            state.record_failure(&ca_error, now);
            return;
        }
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
            assert!(fits_weekly_limit(times.clone(), 5), "one of {node_count} nodes orders too often");
        }
        let new_sets = self.certificates.values().map(|times| times[0]).collect();
        assert!(fits_weekly_limit(new_sets, 50), "{node_count} nodes order too often");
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

/// Returns whether no run of `times` needs more than `limit` and what is refilled meanwhile, at `limit` a week.
fn fits_weekly_limit(mut times: Vec<Timestamp>, limit: i32) -> bool {
    times.sort();
    (0..times.len()).all(|start| {
        let mut run = times[start..].iter().zip(1..);
        run.all(|(time, count)| time.duration_since(times[start]) >= WEEK / limit * (count - limit))
    })
}

/// Returns the highest number of `times` within any `period`.
fn peak(mut times: Vec<Timestamp>, period: SignedDuration) -> usize {
    times.sort();
    let count_from = |start: usize| times[start..].partition_point(|time| *time <= times[start] + period);
    (0..times.len()).map(count_from).max().unwrap_or_default()
}

#[test]
fn year_of_renewals_restarts_and_failures_stays_within_the_limits() {
    use Outcome::Success;
    let failures = [
        Outcome::ValidationFails,
        Outcome::CrashDuringValidation,
        Outcome::CrashAfterIssuance,
        Outcome::CaUnreachable,
        Outcome::FinalizationFails,
        Outcome::PollingFails,
        Outcome::Overloaded,
    ];
    for node_count in [1, 2, 3, 5, 6, forest_core::spec::MAX_ACME_NODES] {
        let mut forest = SimulatedForest::new(node_count);
        for failure in failures {
            for _ in 0..42 {
                forest.run(DAY, Success);
                assert!(forest.has_usable_certificates(), "{node_count} nodes before {failure:?}");
            }

            forest.run(WEEK, failure);
            forest.run(DAY * 3, Success);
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
fn short_fault_of_the_ca_delays_the_first_certificates_by_minutes() {
    for fault in [Outcome::CaUnreachable, Outcome::FinalizationFails, Outcome::PollingFails] {
        let mut forest = SimulatedForest::new(3);

        forest.run(SignedDuration::from_mins(5), fault);
        forest.run(SignedDuration::from_mins(5), Outcome::Success);

        assert!(forest.has_usable_certificates(), "{fault:?}");
    }
}

#[test]
fn name_that_has_long_been_missing_is_looked_up_several_times_a_minute() {
    let goal = AcmeGoal::example(0, 3);
    let mut state = AcmeState::default();
    for _ in 0..100 {
        state.begin_attempt(START);
        state.record_failure(&Fault::new(Reason::AcmeNameUnresolved, "missing").into(), START);
    }

    assert!(state.next_attempt_at(&goal, START) < START + SignedDuration::from_secs(20));
}

#[test]
fn names_that_change_every_hour_stay_within_the_limit_of_the_domain() {
    let mut forest = SimulatedForest::new(10);

    for hour in 0..400 {
        for node in &mut forest.nodes {
            node.goal.identifiers[1] = format!("name-{hour}.example.org");
        }
        forest.run(HOUR, Outcome::Success);
    }

    forest.assert_within_limits();
    assert!(forest.certificates.len() > 100);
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

#[test]
fn retry_delay_doubles_up_to_a_limit_that_is_lower_for_a_local_failure() {
    for (reason, expected) in [
        (Reason::AcmeNameUnresolved, [5, 10, 15, 15, 15, 15]),
        (Reason::LocalState, [5, 10, 20, 640, 900, 900]),
    ] {
        let mut state = AcmeState::default();
        state.record_failure(&Fault::new(reason, "failed").into(), START);

        let delays = [1, 2, 3, 8, 9, u32::MAX].map(|count| {
            state.attempts = Some((count, START));
            state.retry_time().unwrap().duration_since(START).as_secs()
        });

        assert_eq!(delays, expected, "{reason:?}");
    }
}
