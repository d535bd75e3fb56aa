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
//! The loop is level-triggered: every pass checks every step again, regardless of earlier results. This module never
//! waits, reads a clock or does I/O. The time is passed in with each event, and effects are returned as actions.

use std::time::{Duration, Instant};

use crate::fault::Fault;
use crate::steps::{Look, StepName};

/// Maximum delay between retries of a failing step.
pub const SLOWEST_RETRY: Duration = Duration::from_secs(60);
/// Upper bound on the number of distinct stages that a step goes through before it is in sync.
const MOST_STAGES: usize = 24;

#[derive(Debug)]
pub enum Event {
    /// The poll timer fired, or a change calls for a pass.
    PassDue,
    /// A step's check has finished.
    Looked(StepName, Result<Look, Fault>),
    /// A step's apply has finished.
    Acted(StepName, Result<String, Fault>),
}

/// Work for the reconciler task to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Check the step: compare the observed state with the desired state.
    Look(StepName),
    /// Apply the step: bring about the desired state.
    Act(StepName),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// Not checked yet.
    Unknown,
    /// In sync. The string describes the state.
    Stands(String),
    /// Drifted, with an apply pending. The fault describes the difference.
    Due(Fault),
    /// Drifted and not fixable right now. The fault describes what failed.
    Differs(Fault),
    /// Not checked, because it depends on the named step, which is not in sync.
    Held(StepName),
}

#[derive(Debug, Clone)]
pub struct StepRecord {
    pub standing: Standing,
    /// Time at which the state was last determined.
    pub seen: Option<Instant>,
    pub acting: bool,
    /// Whether the current fault comes from a failed apply. Such a fault is more informative than a check's, so a check
    /// that finds drift does not replace it.
    act_failed: bool,
    failures: u32,
    /// Distinct drift messages and apply results since the step was last in sync.
    stages: Vec<String>,
    retry_at: Option<Instant>,
}

impl StepRecord {
    /// Records a stage. A new stage counts as progress and resets the backoff, so that only a step that repeats itself
    /// is delayed.
    fn comes_to(&mut self, stage: &str) {
        if self.stages.len() < MOST_STAGES && self.stages.iter().all(|known| known != stage) {
            self.stages.push(stage.to_owned());
            (self.failures, self.retry_at) = (0, None);
        }
    }
}

#[derive(Debug, Clone)]
pub struct Machine {
    records: Vec<(StepName, StepRecord)>,
    cursor: Option<usize>,
    again: bool,
    first_retry: Duration,
}

impl Machine {
    /// Creates a state machine for `steps`, which are checked in the given order. A failed apply is retried after
    /// `initial_retry_delay`, and the delay doubles up to [`SLOWEST_RETRY`].
    pub fn new(steps: &[StepName], first_retry: Duration) -> Self {
        let record = StepRecord {
            standing: Standing::Unknown,
            seen: None,
            acting: false,
            act_failed: false,
            failures: 0,
            stages: Vec::new(),
            retry_at: None,
        };
        let records = steps.iter().map(|step| (*step, record.clone())).collect();
        Self { records, cursor: None, again: false, first_retry }
    }

    /// Handles an event at `now` and returns the actions to perform. `jitter`, from 0 to 1, spreads out the retries of
    /// different nodes.
    pub fn step(&mut self, event: Event, now: Instant, jitter: f64) -> Vec<Action> {
        match event {
            Event::PassDue if self.cursor.is_some() => {
                self.again = true;
                Vec::new()
            }
            Event::PassDue => self.look_from(0, now),
            Event::Looked(step, result) => self.looked(step, result, now),
            Event::Acted(step, result) => self.acted(step, result, now, jitter),
        }
    }

    /// Returns whether a pass is in progress.
    pub fn in_pass(&self) -> bool {
        self.cursor.is_some()
    }

    /// Returns the record of `step`, or `None` if this state machine does not include the step.
    pub fn record(&self, step: StepName) -> Option<&StepRecord> {
        self.records.iter().find(|(name, _)| *name == step).map(|(_, record)| record)
    }

    /// Returns whether `step` is in sync. A step that is not included counts as in sync, so it blocks nothing.
    pub fn stands(&self, step: StepName) -> bool {
        self.record(step).is_none_or(|record| matches!(record.standing, Standing::Stands(_)))
    }

    /// Returns the first step that is not in sync, or `None` if the node is fully reconciled.
    pub fn current(&self) -> Option<StepName> {
        self.records
            .iter()
            .find(|(_, record)| !matches!(record.standing, Standing::Stands(_)))
            .map(|(step, _)| *step)
    }

    fn index(&self, step: StepName) -> Option<usize> {
        self.records.iter().position(|(name, _)| *name == step)
    }

    fn looked(&mut self, step: StepName, result: Result<Look, Fault>, now: Instant) -> Vec<Action> {
        let Some(index) = self.index(step) else {
            return Vec::new();
        };
        let record = &mut self.records[index].1;
        record.seen = Some(now);
        let mut actions = Vec::new();
        match result {
            Ok(Look::Stands(detail)) => {
                record.standing = Standing::Stands(detail);
                record.act_failed = false;
                record.failures = 0;
                record.stages.clear();
                record.retry_at = None;
            }
            Ok(Look::Differs(fault)) => {
                if !record.act_failed {
                    record.comes_to(&fault.message);
                    record.standing = Standing::Due(fault);
                }
                if record.retry_at.is_none_or(|at| now >= at) && !record.acting {
                    record.acting = true;
                    actions.push(Action::Act(step));
                }
            }
            Err(fault) => {
                record.standing = Standing::Differs(fault);
                record.act_failed = false;
            }
        }
        if self.cursor == Some(index) {
            actions.extend(self.look_from(index + 1, now));
        }
        actions
    }

    fn acted(
        &mut self,
        step: StepName,
        result: Result<String, Fault>,
        now: Instant,
        jitter: f64,
    ) -> Vec<Action> {
        let first_retry = self.first_retry;
        let Some(index) = self.index(step) else {
            return Vec::new();
        };
        let record = &mut self.records[index].1;
        record.acting = false;
        match result {
            Ok(deed) => {
                // Only a check can confirm that the step is in sync. Count this attempt, so that an apply that succeeds
                // without effect cannot loop without delay.
                record.act_failed = false;
                record.comes_to(&deed);
                record.failures = record.failures.saturating_add(1);
                record.retry_at = Some(now + if record.failures > 3 { first_retry } else { Duration::ZERO });
            }
            Err(fault) => {
                record.standing = Standing::Differs(fault);
                record.act_failed = true;
                record.seen = Some(now);
                record.failures = record.failures.saturating_add(1);
                record.retry_at = Some(now + retry_delay(first_retry, record.failures, jitter));
                return Vec::new();
            }
        }
        self.step(Event::PassDue, now, jitter)
    }

    /// Starts the check of the first unblocked step at or after `index`. The pass ends if there is none.
    fn look_from(&mut self, mut index: usize, now: Instant) -> Vec<Action> {
        while let Some((step, _)) = self.records.get(index) {
            let step = *step;
            let Some(holder) = step.needs().iter().copied().find(|needed| !self.stands(*needed)) else {
                self.cursor = Some(index);
                return vec![Action::Look(step)];
            };
            let record = &mut self.records[index].1;
            record.standing = Standing::Held(holder);
            // Reset the backoff, so that the step is tried as soon as it is unblocked.
            record.act_failed = false;
            record.failures = 0;
            record.retry_at = None;
            record.seen = Some(now);
            index += 1;
        }
        self.cursor = None;
        if std::mem::take(&mut self.again) { self.look_from(0, now) } else { Vec::new() }
    }
}

/// Returns `initial`, doubled for each further failure and capped at [`SLOWEST_RETRY`]. Jitter shortens it by up to a
/// quarter.
fn retry_delay(first: Duration, failures: u32, jitter: f64) -> Duration {
    let doubled = first.saturating_mul(1u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX));
    doubled.min(SLOWEST_RETRY).mul_f64(1.0 - 0.25 * jitter.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use forest_core::reason::Reason;
    use proptest::prelude::*;

    use super::*;

    fn differs() -> Look {
        Look::Differs(Fault::new(Reason::EntryMissing, "entry is missing"))
    }

    fn fault() -> Fault {
        Fault::new(Reason::ShareUnreachable, "no response")
    }

    fn machine() -> Machine {
        Machine::new(&StepName::ALL, Duration::from_secs(5))
    }

    /// Runs a pass in which `check` supplies the check results. Returns the steps to apply.
    fn pass(
        machine: &mut Machine,
        now: Instant,
        mut world: impl FnMut(StepName) -> Result<Look, Fault>,
    ) -> Vec<StepName> {
        let mut actions = machine.step(Event::PassDue, now, 0.0);
        let mut acts = Vec::new();
        while let Some(action) = actions.pop() {
            match action {
                Action::Look(step) => {
                    let result = world(step);
                    actions.extend(machine.step(Event::Looked(step, result), now, 0.0));
                }
                Action::Act(step) => acts.push(step),
            }
        }
        assert!(machine.cursor.is_none(), "every pass ends");
        acts
    }

    #[test]
    fn failing_share_blocks_the_registry_step_but_not_the_engine() {
        let mut machine = machine();
        let now = Instant::now();
        let acts = pass(&mut machine, now, |step| {
            if step == StepName::Share { Err(fault()) } else { Ok(Look::Stands(String::new())) }
        });
        assert_eq!(acts, []);
        assert_eq!(machine.record(StepName::Registry).unwrap().standing, Standing::Held(StepName::Share));
        assert!(machine.stands(StepName::Engine));
        assert_eq!(machine.current(), Some(StepName::Share));
    }

    #[test]
    fn failed_apply_is_retried_after_a_delay_and_keeps_its_fault_until_then() {
        let mut machine = machine();
        let start = Instant::now();
        let world = |step| {
            if step == StepName::Share { Ok(differs()) } else { Ok(Look::Stands(String::new())) }
        };
        assert_eq!(pass(&mut machine, start, world), [StepName::Share]);
        machine.step(Event::Acted(StepName::Share, Err(fault())), start, 0.0);
        assert_eq!(pass(&mut machine, start + Duration::from_secs(4), world), []);
        assert_eq!(machine.record(StepName::Share).unwrap().standing, Standing::Differs(fault()));
        // The fault stays while the retry runs, and is cleared only when it finishes.
        assert_eq!(pass(&mut machine, start + Duration::from_secs(5), world), [StepName::Share]);
        let standing = |machine: &Machine| machine.record(StepName::Share).unwrap().standing.clone();
        assert_eq!(standing(&machine), Standing::Differs(fault()));
        assert_eq!(pass(&mut machine, start + Duration::from_secs(6), world), []);
        assert_eq!(standing(&machine), Standing::Differs(fault()));
        machine.step(Event::Acted(StepName::Share, Ok(String::new())), start + Duration::from_secs(7), 0.0);
        assert!(machine.cursor.is_some());
        machine.step(Event::Looked(StepName::Address, Err(fault())), start, 0.0);
        machine.step(Event::Looked(StepName::Share, Ok(differs())), start, 0.0);
        assert!(matches!(standing(&machine), Standing::Due(_)), "{:?}", standing(&machine));
    }

    #[test]
    fn running_apply_is_not_started_twice() {
        let mut machine = machine();
        let now = Instant::now();
        let world = |step| {
            if step == StepName::Registry { Ok(differs()) } else { Ok(Look::Stands(String::new())) }
        };
        assert_eq!(pass(&mut machine, now, world), [StepName::Registry]);
        assert_eq!(pass(&mut machine, now, world), []);
    }

    #[test]
    fn applies_run_without_delay_only_while_they_make_progress() {
        let at_once = |deed: fn(usize) -> usize| {
            let (step, now) = (StepName::Leave, Instant::now());
            let mut machine = Machine::new(&[step], Duration::from_secs(5));
            machine.step(Event::PassDue, now, 0.0);
            let acts = |number: &usize| {
                let actions = machine.step(Event::Looked(step, Ok(differs())), now, 0.0);
                machine.step(Event::Acted(step, Ok(deed(*number).to_string())), now, 0.0);
                actions.contains(&Action::Act(step))
            };
            (0..100).take_while(acts).count()
        };
        assert_eq!(at_once(|_| 0), 4);
        assert_eq!(at_once(|number| number % 2), 5);
        assert_eq!(at_once(|number| number), MOST_STAGES + 2);
    }

    #[test]
    fn retry_delay_doubles_up_to_the_maximum() {
        let first = Duration::from_secs(5);
        assert_eq!(retry_delay(first, 1, 0.0), Duration::from_secs(5));
        assert_eq!(retry_delay(first, 3, 0.0), Duration::from_secs(20));
        assert_eq!(retry_delay(first, 500, 0.0), SLOWEST_RETRY);
        assert_eq!(retry_delay(first, 500, 1.0), SLOWEST_RETRY.mul_f64(0.75));
    }

    #[derive(Debug, Clone)]
    enum Answer {
        Stands,
        Differs,
        Fails,
    }

    fn answers() -> impl Strategy<Value = Vec<Answer>> {
        let one = prop_oneof![Just(Answer::Stands), Just(Answer::Differs), Just(Answer::Fails)];
        proptest::collection::vec(one, StepName::ALL.len())
    }

    proptest! {
        /// For any check results, and whether applies succeed, fail or finish late: every pass ends, no step is checked
        /// before its dependencies are in sync, and no apply runs twice concurrently.
        #[test]
        fn passes_respect_dependencies_and_never_run_an_apply_twice_at_once(
            rounds in proptest::collection::vec((answers(), any::<u8>(), 0u64..90), 1..30)
        ) {
            let mut machine = machine();
            let mut now = Instant::now();
            let mut running: Vec<StepName> = Vec::new();
            for (answers, how, wait) in rounds {
                now += Duration::from_secs(wait);
                let mut stood: Vec<StepName> = Vec::new();
                let acts = pass(&mut machine, now, |step| {
                    for needed in step.needs() {
                        assert!(stood.contains(needed), "{step:?} was checked before {needed:?} was in sync");
                    }
                    match answers[StepName::ALL.iter().position(|s| *s == step).unwrap()] {
                        Answer::Stands => { stood.push(step); Ok(Look::Stands(String::new())) }
                        Answer::Differs => Ok(differs()),
                        Answer::Fails => Err(fault()),
                    }
                });
                for act in acts {
                    prop_assert!(!running.contains(&act));
                    running.push(act);
                }
                if how % 3 != 0 {
                    for step in running.drain(..) {
                        let result = if how % 3 == 1 { Ok(String::new()) } else { Err(fault()) };
                        let mut actions = machine.step(Event::Acted(step, result), now, 0.5);
                        while let Some(action) = actions.pop() {
                            if let Action::Look(step) = action {
                                actions.extend(machine.step(Event::Looked(step, Err(fault())), now, 0.5));
                            }
                        }
                    }
                }
            }
        }
    }
}
