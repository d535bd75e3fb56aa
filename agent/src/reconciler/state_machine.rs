//! The reconcile loop of a node, as a pure state machine.
//!
//! ```text
//!            PassRequested             Checked: in sync
//!    idle ───────────► checking a step ─────────────────► the next step … ► idle
//!                             │ Checked: drifted, and no retry delay is pending
//!                             ▼
//!                        Apply(step) in the background; the pass continues, and steps that
//!                        depend on this one wait. Applied ► another pass
//! ```
//!
//! `CheckRequested` checks one step out of turn, beside any pass. Two checks of the same step never overlap, so an older
//! result cannot replace a newer one.
//!
//! The loop is level-triggered: every pass checks every step again, regardless of earlier results. This module never
//! waits, reads a clock or does I/O. The time is passed in with each event, and effects are returned as actions.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::storage_box::login_retry_delay;
use forest_basics::time::doubling_delay;
use forest_core::health::ReconcileStepName;

use crate::reconciler::steps::{ReconcileStepSyncStatus, dependencies_of};

/// Maximum delay between retries of a failing reconcile step, unless the share refused the login.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Upper bound on the number of distinct stages (drift messages and apply results) that a reconcile step goes through
/// before it is in sync.
const MAX_STAGES: usize = 24;
/// Number of successful applies without progress that are repeated at once.
const MAX_UNDELAYED_ATTEMPTS: u32 = 3;

#[derive(Debug)]
pub enum ReconcileEvent {
    /// The poll timer fired, or a change calls for a reconcile pass.
    PassRequested,
    /// A step that has no dependencies must be checked without waiting for the steps before it.
    CheckRequested(ReconcileStepName),
    /// Nothing that the steps read has changed since the last pass, except for the steps from `check_from` on.
    InputsUnchanged { check_from: Option<ReconcileStepName> },
    /// A reconcile step's check has finished.
    Checked(ReconcileStepName, Result<ReconcileStepSyncStatus, Fault>),
    /// Applying a reconcile step has finished.
    Applied(ReconcileStepName, Result<String, Fault>),
}

/// Work for the reconciler task to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReconcileAction {
    /// Check the reconcile step: compare the observed state with the desired state.
    Check(ReconcileStepName),
    /// Apply the reconcile step: bring about the desired state.
    Apply(ReconcileStepName),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ReconcileStepState {
    /// The reconcile step has not been checked yet.
    #[default]
    Unknown,
    /// The reconcile step is in sync. The string describes the state.
    InSync(String),
    /// The reconcile step has drifted from its desired state and is about to be applied. The fault describes the
    /// difference.
    Pending(Fault),
    /// The check or the apply has failed, or the step waits for something that an apply cannot bring about.
    Stalled(Fault),
    /// The reconcile step was not checked, because it depends on the named step, which is not in sync.
    Blocked(ReconcileStepName),
}

#[derive(Debug, Clone, Default)]
pub struct TrackedReconcileStep {
    pub state: ReconcileStepState,
    /// Time at which the reconcile step's state was last determined.
    pub checked_at: Option<Instant>,
    pub is_applying: bool,
    /// Whether a check is running that is not part of a pass.
    is_checking_out_of_turn: bool,
    /// Whether a check has been requested and has not started yet.
    is_check_requested: bool,
    /// Whether the reconcile step's current fault comes from a failed apply. Such a fault is more informative than a
    /// check's, so a check that finds drift does not replace it.
    apply_failed: bool,
    /// The number of applies, successful or not, since the step last made progress.
    attempts: u32,
    /// Distinct drift messages and apply results since the reconcile step was last in sync.
    stages: Vec<String>,
    retry_at: Option<Instant>,
}

impl TrackedReconcileStep {
    /// Returns whether the step has drifted and its apply has neither failed nor been repeated.
    pub fn is_converging(&self) -> bool {
        matches!(self.state, ReconcileStepState::Pending(_)) && self.attempts <= 1
    }

    fn reset_backoff(&mut self) {
        self.attempts = 0;
        self.retry_at = None;
    }

    /// Records a stage (a drift message or apply result) of a reconcile step. A new stage counts as progress and resets
    /// the backoff, so that only a step that repeats itself is delayed. Stages are compared only with each other, so
    /// rewording one changes nothing.
    fn record_stage(&mut self, stage: &str) {
        if self.stages.len() < MAX_STAGES && self.stages.iter().all(|known| known != stage) {
            self.stages.push(stage.to_owned());
            self.reset_backoff();
        }
    }
}

#[derive(Debug, Clone)]
pub struct ReconcileStateMachine {
    records: Vec<(ReconcileStepName, TrackedReconcileStep)>,
    cursor: Option<usize>,
    pass_requested: bool,
    initial_retry_delay: Duration,
}

impl ReconcileStateMachine {
    /// Creates a state machine for `steps`, which are checked in the given order. A failed apply is retried after
    /// `initial_retry_delay`, and the delay doubles up to [`MAX_RETRY_DELAY`].
    pub fn new(steps: &[ReconcileStepName], initial_retry_delay: Duration) -> Self {
        let records = steps.iter().map(|step| (*step, TrackedReconcileStep::default())).collect();
        Self { records, cursor: None, pass_requested: false, initial_retry_delay }
    }

    /// Handles an event at `now` and returns the actions to perform. `jitter`, from 0 to 1, spreads out the retries of
    /// different nodes.
    pub fn handle_event(&mut self, event: ReconcileEvent, now: Instant, jitter: f64) -> Vec<ReconcileAction> {
        let mut actions = match event {
            ReconcileEvent::CheckRequested(step) => {
                if let Some(index) = self.index(step) {
                    self.records[index].1.is_check_requested = true;
                }
                Vec::new()
            }
            ReconcileEvent::PassRequested if self.cursor.is_some() => {
                self.pass_requested = true;
                Vec::new()
            }
            ReconcileEvent::PassRequested => self.check_from(0, now),
            // A check that hangs or has failed must not be reported as confirmed.
            ReconcileEvent::InputsUnchanged { .. }
                if self.is_in_pass() || self.first_out_of_sync().is_some() =>
            {
                self.handle_event(ReconcileEvent::PassRequested, now, jitter)
            }
            ReconcileEvent::InputsUnchanged { check_from } => {
                let index = check_from.and_then(|step| self.index(step)).unwrap_or(self.records.len());
                for (_, record) in &mut self.records[..index] {
                    record.checked_at = Some(now);
                }
                self.check_from(index, now)
            }
            ReconcileEvent::Checked(step, result) => self.handle_checked(step, result, now),
            ReconcileEvent::Applied(step, result) => self.handle_applied(step, result, now, jitter),
        };

        for (index, (step, record)) in self.records.iter_mut().enumerate() {
            // A check or an apply that is running may have missed the change, so the request waits for its end.
            let is_busy = record.is_applying || record.is_checking_out_of_turn || self.cursor == Some(index);
            if !is_busy && record.is_check_requested {
                record.is_check_requested = false;
                record.is_checking_out_of_turn = true;
                actions.push(ReconcileAction::Check(*step));
            }
        }
        actions
    }

    /// Lets the next check that finds drift apply `step`, regardless of earlier failures.
    pub fn reset_backoff(&mut self, step: ReconcileStepName) {
        if let Some(index) = self.index(step) {
            self.records[index].1.reset_backoff();
        }
    }

    /// Returns whether a reconcile pass is in progress.
    pub fn is_in_pass(&self) -> bool {
        self.cursor.is_some()
    }

    /// Returns the state and retry history of `step`, or `None` if this state machine does not include the reconcile
    /// step.
    pub fn record(&self, step: ReconcileStepName) -> Option<&TrackedReconcileStep> {
        self.records.iter().find(|(name, _)| *name == step).map(|(_, record)| record)
    }

    /// Returns whether `step` is in sync. A reconcile step that is not included counts as in sync, so it blocks
    /// nothing.
    pub fn is_in_sync(&self, step: ReconcileStepName) -> bool {
        self.record(step).is_none_or(|record| matches!(record.state, ReconcileStepState::InSync(_)))
    }

    /// Returns the first reconcile step that is not in sync, or `None` if the node is fully reconciled.
    pub fn first_out_of_sync(&self) -> Option<ReconcileStepName> {
        self.records.iter().map(|(step, _)| *step).find(|step| !self.is_in_sync(*step))
    }

    fn index(&self, step: ReconcileStepName) -> Option<usize> {
        self.records.iter().position(|(name, _)| *name == step)
    }

    fn handle_checked(
        &mut self,
        step: ReconcileStepName,
        result: Result<ReconcileStepSyncStatus, Fault>,
        now: Instant,
    ) -> Vec<ReconcileAction> {
        let Some(index) = self.index(step) else {
            return Vec::new();
        };
        let record = &mut self.records[index].1;
        record.checked_at = Some(now);

        let mut actions = Vec::new();
        match result {
            Ok(ReconcileStepSyncStatus::InSync(detail)) => {
                record.state = ReconcileStepState::InSync(detail);
                record.apply_failed = false;
                record.stages.clear();
                record.reset_backoff();
            }
            Ok(ReconcileStepSyncStatus::Drifted(fault)) => {
                if !record.apply_failed {
                    record.record_stage(&fault.message);
                    record.state = ReconcileStepState::Pending(fault);
                }
                if record.retry_at.is_none_or(|at| now >= at) && !record.is_applying {
                    record.is_applying = true;
                    actions.push(ReconcileAction::Apply(step));
                }
            }
            Err(fault) => {
                record.state = ReconcileStepState::Stalled(fault);
                record.apply_failed = false;
            }
        }

        // A pass that has waited for a check out of turn repeats it, because the earlier steps may have changed its inputs.
        let next = if std::mem::take(&mut record.is_checking_out_of_turn) { index } else { index + 1 };
        if self.cursor == Some(index) {
            actions.extend(self.check_from(next, now));
        }
        actions
    }

    fn handle_applied(
        &mut self,
        step: ReconcileStepName,
        result: Result<String, Fault>,
        now: Instant,
        jitter: f64,
    ) -> Vec<ReconcileAction> {
        let initial_retry_delay = self.initial_retry_delay;
        let Some(index) = self.index(step) else {
            return Vec::new();
        };
        let record = &mut self.records[index].1;
        record.is_applying = false;

        match result {
            Ok(outcome) => {
                // Only a check can confirm that the step is in sync. Count this attempt, so that an apply that succeeds
                // without effect cannot loop without delay.
                record.apply_failed = false;
                record.record_stage(&outcome);
                record.attempts = record.attempts.saturating_add(1);
                let delay = if record.attempts > MAX_UNDELAYED_ATTEMPTS {
                    initial_retry_delay
                } else {
                    Duration::ZERO
                };
                record.retry_at = Some(now + delay);
            }
            Err(fault) => {
                let reason = fault.reason;
                record.state = ReconcileStepState::Stalled(fault);
                record.apply_failed = true;
                record.checked_at = Some(now);
                record.attempts = record.attempts.saturating_add(1);
                let delay = match reason {
                    // A Storage Box bans an address after repeated failed logins.
                    Reason::ShareWrongPassword => login_retry_delay(record.attempts),
                    _ => retry_delay(initial_retry_delay, record.attempts, jitter),
                };
                record.retry_at = Some(now + delay);
                return Vec::new();
            }
        }

        self.handle_event(ReconcileEvent::PassRequested, now, jitter)
    }

    /// Starts the check of the first unblocked step at or after `index`. The reconcile pass ends if there is none.
    fn check_from(&mut self, mut index: usize, now: Instant) -> Vec<ReconcileAction> {
        while let Some((step, _)) = self.records.get(index) {
            let step = *step;
            let Some(blocker) =
                dependencies_of(step).iter().copied().find(|dependency| !self.is_in_sync(*dependency))
            else {
                self.cursor = Some(index);
                let must_wait = self.records[index].1.is_checking_out_of_turn;
                return if must_wait { Vec::new() } else { vec![ReconcileAction::Check(step)] };
            };

            let record = &mut self.records[index].1;
            record.state = ReconcileStepState::Blocked(blocker);
            // Reset the backoff, so that the step is tried as soon as it is unblocked.
            record.apply_failed = false;
            record.reset_backoff();
            record.checked_at = Some(now);
            index += 1;
        }

        self.cursor = None;
        if std::mem::take(&mut self.pass_requested) { self.check_from(0, now) } else { Vec::new() }
    }
}

/// Returns the retry delay: `initial`, doubled for each further failure and capped at [`MAX_RETRY_DELAY`]. Jitter
/// shortens it by up to a quarter.
fn retry_delay(initial: Duration, failures: u32, jitter: f64) -> Duration {
    let doubled = doubling_delay(initial, failures.saturating_sub(1), MAX_RETRY_DELAY);
    doubled.mul_f64(1.0 - 0.25 * jitter.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;
    use proptest::prelude::*;

    use super::*;

    fn in_sync() -> ReconcileStepSyncStatus {
        ReconcileStepSyncStatus::InSync(String::new())
    }

    fn drifted() -> ReconcileStepSyncStatus {
        ReconcileStepSyncStatus::Drifted(Fault::new(Reason::EntryMissing, "entry is missing"))
    }

    fn fault() -> Fault {
        Fault::new(Reason::ShareUnreachable, "no response")
    }

    fn machine() -> ReconcileStateMachine {
        ReconcileStateMachine::new(ReconcileStepName::ALL, Duration::from_secs(5))
    }

    /// Runs a pass in which `check` supplies the check results. Returns the reconcile steps to apply.
    fn run_pass(
        machine: &mut ReconcileStateMachine,
        now: Instant,
        mut check: impl FnMut(ReconcileStepName) -> Result<ReconcileStepSyncStatus, Fault>,
    ) -> Vec<ReconcileStepName> {
        let mut actions = machine.handle_event(ReconcileEvent::PassRequested, now, 0.0);
        let mut applies = Vec::new();
        while let Some(action) = actions.pop() {
            match action {
                ReconcileAction::Check(step) => {
                    let result = check(step);
                    actions.extend(machine.handle_event(ReconcileEvent::Checked(step, result), now, 0.0));
                }
                ReconcileAction::Apply(step) => applies.push(step),
            }
        }
        assert!(machine.cursor.is_none(), "every pass ends");
        applies
    }

    #[test]
    fn unchanged_inputs_renew_results_without_checks_only_if_all_steps_are_in_sync() {
        let unchanged = |check_from| ReconcileEvent::InputsUnchanged { check_from };
        let start = Instant::now();
        let later = start + Duration::from_secs(5);
        assert_eq!(
            machine().handle_event(unchanged(None), start, 0.0),
            [ReconcileAction::Check(ReconcileStepName::Address)]
        );

        let mut machine = machine();
        run_pass(&mut machine, start, |_| Ok(ReconcileStepSyncStatus::InSync(String::new())));
        assert_eq!(machine.handle_event(unchanged(None), later, 0.0), []);
        let ingress = ReconcileStepName::Ingress;
        assert_eq!(
            machine.handle_event(unchanged(Some(ingress)), later, 0.0),
            [ReconcileAction::Check(ingress)]
        );

        machine.handle_event(unchanged(None), later + Duration::from_secs(5), 0.0);
        assert_eq!(machine.record(ingress).unwrap().checked_at, Some(later), "its check has not finished");
    }

    #[test]
    fn requested_check_overtakes_a_hung_pass_and_is_repeated_for_changes_that_it_may_have_missed() {
        use ReconcileAction::{Apply, Check};
        use ReconcileEvent::{Applied, CheckRequested, Checked, PassRequested};
        use ReconcileStepName::{Firewall, Share};
        let mut machine = ReconcileStateMachine::new(&[Share, Firewall], Duration::from_secs(5));
        let mut handle = |event| machine.handle_event(event, Instant::now(), 0.0);
        assert_eq!(handle(PassRequested), [Check(Share)]);

        assert_eq!(handle(CheckRequested(Firewall)), [Check(Firewall)]);
        assert_eq!(handle(CheckRequested(Firewall)), []);
        assert_eq!(handle(Checked(Firewall, Ok(in_sync()))), [Check(Firewall)]);
        assert_eq!(handle(Checked(Firewall, Ok(drifted()))), [Apply(Firewall)]);

        // The apply causes a notification of its own, which leads to one check and no more.
        assert_eq!(handle(CheckRequested(Firewall)), []);
        assert_eq!(handle(Applied(Firewall, Ok(String::new()))), [Check(Firewall)]);
        assert_eq!(handle(Checked(Firewall, Ok(in_sync()))), []);
    }

    #[test]
    fn pass_runs_its_own_check_after_a_requested_one_and_is_not_held_up_by_further_requests() {
        use ReconcileAction::Check;
        use ReconcileEvent::{CheckRequested, Checked, PassRequested};
        use ReconcileStepName::{Engine, Firewall};
        let mut machine = ReconcileStateMachine::new(&[Firewall, Engine], Duration::from_secs(5));
        let mut handle = |event| machine.handle_event(event, Instant::now(), 0.0);
        assert_eq!(handle(CheckRequested(Firewall)), [Check(Firewall)]);

        assert_eq!(handle(PassRequested), []);
        assert_eq!(handle(Checked(Firewall, Ok(in_sync()))), [Check(Firewall)]);
        assert_eq!(handle(CheckRequested(Firewall)), []);
        assert_eq!(handle(Checked(Firewall, Ok(in_sync()))), [Check(Engine), Check(Firewall)]);
    }

    #[test]
    fn failing_network_share_blocks_node_registration_but_not_running_the_nats_server() {
        let mut machine = machine();
        let now = Instant::now();
        let applies = run_pass(&mut machine, now, |step| {
            if step == ReconcileStepName::Share {
                Err(fault())
            } else {
                Ok(ReconcileStepSyncStatus::InSync(String::new()))
            }
        });
        assert_eq!(applies, []);
        assert_eq!(
            machine.record(ReconcileStepName::Registry).unwrap().state,
            ReconcileStepState::Blocked(ReconcileStepName::Share)
        );
        assert!(machine.is_in_sync(ReconcileStepName::Engine));
        assert_eq!(machine.first_out_of_sync(), Some(ReconcileStepName::Share));
    }

    #[test]
    fn reconciler_retries_a_failed_action_after_a_delay_and_reports_its_error_until_then() {
        let mut machine = machine();
        let start = Instant::now();
        let check = |step| {
            if step == ReconcileStepName::Share {
                Ok(drifted())
            } else {
                Ok(ReconcileStepSyncStatus::InSync(String::new()))
            }
        };
        assert_eq!(run_pass(&mut machine, start, check), [ReconcileStepName::Share]);
        machine.handle_event(ReconcileEvent::Applied(ReconcileStepName::Share, Err(fault())), start, 0.0);
        assert_eq!(run_pass(&mut machine, start + Duration::from_secs(4), check), []);
        assert_eq!(
            machine.record(ReconcileStepName::Share).unwrap().state,
            ReconcileStepState::Stalled(fault())
        );
        // The fault stays while the retry runs, and is cleared only when it finishes.
        assert_eq!(run_pass(&mut machine, start + Duration::from_secs(5), check), [ReconcileStepName::Share]);
        let step_state =
            |machine: &ReconcileStateMachine| machine.record(ReconcileStepName::Share).unwrap().state.clone();
        assert_eq!(step_state(&machine), ReconcileStepState::Stalled(fault()));
        assert_eq!(run_pass(&mut machine, start + Duration::from_secs(6), check), []);
        assert_eq!(step_state(&machine), ReconcileStepState::Stalled(fault()));
        machine.handle_event(
            ReconcileEvent::Applied(ReconcileStepName::Share, Ok(String::new())),
            start + Duration::from_secs(7),
            0.0,
        );
        assert!(machine.cursor.is_some());
        machine.handle_event(ReconcileEvent::Checked(ReconcileStepName::Address, Err(fault())), start, 0.0);
        machine.handle_event(ReconcileEvent::Checked(ReconcileStepName::Share, Ok(drifted())), start, 0.0);
        assert!(matches!(step_state(&machine), ReconcileStepState::Pending(_)), "{:?}", step_state(&machine));
    }

    #[test]
    fn reconciler_does_not_start_an_action_again_while_it_is_still_running() {
        let mut machine = machine();
        let now = Instant::now();
        let check = |step| {
            if step == ReconcileStepName::Registry {
                Ok(drifted())
            } else {
                Ok(ReconcileStepSyncStatus::InSync(String::new()))
            }
        };
        assert_eq!(run_pass(&mut machine, now, check), [ReconcileStepName::Registry]);
        assert_eq!(run_pass(&mut machine, now, check), []);
    }

    #[test]
    fn reconciler_repeats_an_action_without_delay_only_while_it_makes_progress() {
        let undelayed_applies = |outcome: fn(usize) -> usize| {
            let step = ReconcileStepName::Leave;
            let now = Instant::now();
            let mut machine = ReconcileStateMachine::new(&[step], Duration::from_secs(5));
            machine.handle_event(ReconcileEvent::PassRequested, now, 0.0);
            let applies = |number: &usize| {
                let actions = machine.handle_event(ReconcileEvent::Checked(step, Ok(drifted())), now, 0.0);
                machine.handle_event(
                    ReconcileEvent::Applied(step, Ok(outcome(*number).to_string())),
                    now,
                    0.0,
                );
                actions.contains(&ReconcileAction::Apply(step))
            };
            (0..100).take_while(applies).count()
        };
        assert_eq!(undelayed_applies(|_| 0), 4);
        assert_eq!(undelayed_applies(|number| number % 2), 5);
        assert_eq!(undelayed_applies(|number| number), MAX_STAGES + 2);
    }

    #[test]
    fn refused_share_login_is_retried_more_slowly_than_other_mount_failures() {
        let delay_after = |reason, failures| {
            let step = ReconcileStepName::Share;
            let mut machine = ReconcileStateMachine::new(&[step], Duration::from_secs(5));
            let now = Instant::now();
            for _ in 0..failures {
                machine.handle_applied(step, Err(Fault::new(reason, "failed to mount")), now, 0.0);
            }
            (machine.records[0].1.retry_at.unwrap() - now).as_secs()
        };
        assert_eq!([1, 20].map(|failures| delay_after(Reason::ShareUnreachable, failures)), [5, 60]);
        assert_eq!([1, 20].map(|failures| delay_after(Reason::ShareWrongPassword, failures)), [30, 300]);
    }

    #[test]
    fn reconciler_retry_delay_doubles_up_to_the_maximum() {
        let initial = Duration::from_secs(5);
        let delays = [0, 1, 2, 3, 4, 5, 500].map(|failures| retry_delay(initial, failures, 0.0).as_secs());
        assert_eq!(delays, [5, 5, 10, 20, 40, 60, 60]);
        assert_eq!(retry_delay(initial, 500, 1.0), MAX_RETRY_DELAY.mul_f64(0.75));
    }

    #[derive(Debug, Clone)]
    enum FakeReconcileCheckResult {
        InSync,
        Drifted,
        Fails,
    }

    fn fake_checks() -> impl Strategy<Value = Vec<FakeReconcileCheckResult>> {
        let one = prop_oneof![
            Just(FakeReconcileCheckResult::InSync),
            Just(FakeReconcileCheckResult::Drifted),
            Just(FakeReconcileCheckResult::Fails)
        ];
        proptest::collection::vec(one, ReconcileStepName::ALL.len())
    }

    proptest! {
        /// For any check results, and whether applies succeed, fail or finish late: every pass ends, no reconcile step
        /// is checked before its dependencies are in sync, and no apply runs twice concurrently.
        #[test]
        fn reconciler_respects_step_dependencies_and_never_runs_the_same_action_concurrently(
            rounds in proptest::collection::vec((fake_checks(), any::<u8>(), 0u64..90), 1..30)
        ) {
            let mut machine = machine();
            let mut now = Instant::now();
            let mut running: Vec<ReconcileStepName> = Vec::new();
            for (checks, apply_mode, wait) in rounds {
                now += Duration::from_secs(wait);
                let mut in_sync: Vec<ReconcileStepName> = Vec::new();
                let applies = run_pass(&mut machine, now, |step| {
                    for dependency in dependencies_of(step) {
                        assert!(in_sync.contains(dependency), "{step:?} was checked before {dependency:?} was in sync");
                    }
                    match checks[ReconcileStepName::ALL.iter().position(|s| *s == step).unwrap()] {
                        FakeReconcileCheckResult::InSync => { in_sync.push(step); Ok(ReconcileStepSyncStatus::InSync(String::new())) }
                        FakeReconcileCheckResult::Drifted => Ok(drifted()),
                        FakeReconcileCheckResult::Fails => Err(fault()),
                    }
                });
                for applied_step in applies {
                    prop_assert!(!running.contains(&applied_step));
                    running.push(applied_step);
                }
                if apply_mode % 3 != 0 {
                    for step in running.drain(..) {
                        let result = if apply_mode % 3 == 1 { Ok(String::new()) } else { Err(fault()) };
                        let mut actions = machine.handle_event(ReconcileEvent::Applied(step, result), now, 0.5);
                        while let Some(action) = actions.pop() {
                            if let ReconcileAction::Check(step) = action {
                                actions.extend(machine.handle_event(ReconcileEvent::Checked(step, Err(fault())), now, 0.5));
                            }
                        }
                    }
                }
            }
        }
    }
}
