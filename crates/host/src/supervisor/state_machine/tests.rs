//! Tests of the state machine against a model of one process and a clock.

use forest_basics::testing::sampling;
use proptest::prelude::*;

use super::*;

/// An input that the supervisor's test model applies next.
#[derive(Debug, Clone, Copy)]
enum SupervisorModelTestInput {
    RequestRun,
    RequestStop,
    SpawnSucceeds,
    SpawnFails,
    Exits,
    /// The process exits and a different command runs next.
    ExitsForNewCommand,
    Healthy,
    Unhealthy,
    Retry,
    Replace,
    ExpectExit,
    Tick,
}

/// The supervisor's state machine together with a test model of its child process.
struct SupervisorTestModel {
    limits: SupervisorLimits,
    state: SupervisorState,
    now: Duration,
    spawn_requested: bool,
    alive: bool,
    sigterm_sent: bool,
    killed: bool,
    should_run: bool,
    replaced: bool,
    exit_expected: bool,
    /// Times of unplanned exits. The test model tracks crash loops independently of the state machine.
    exits: Vec<Duration>,
    healthy_since: Option<Duration>,
    crash_loop: bool,
}

impl SupervisorTestModel {
    fn new() -> Self {
        Self {
            limits: SupervisorLimits::default(),
            state: SupervisorState::default(),
            now: Duration::ZERO,
            spawn_requested: false,
            alive: false,
            sigterm_sent: false,
            killed: false,
            should_run: false,
            replaced: false,
            exit_expected: false,
            exits: Vec::new(),
            healthy_since: None,
            crash_loop: false,
        }
    }

    fn handle_event(&mut self, event: SupervisorEvent, jitter: f64) {
        let previous_phase = self.state.phase;
        let was_stable = self.state.is_stable(self.now, &self.limits);
        let now = SupervisorEventTimeAndJitter { at: self.now, jitter };
        let actions = step(&mut self.state, event, now, &self.limits);
        for action in actions {
            self.apply_action(action);
        }
        self.check_backoff(previous_phase, was_stable);
        assert_eq!(self.spawn_requested, self.state.phase == SupervisorPhase::Starting);
        let has_process =
            matches!(self.state.phase, SupervisorPhase::Running | SupervisorPhase::Stopping { .. });
        assert_eq!(self.alive, has_process);
        assert_eq!(self.state.crash_loop, self.crash_loop);
    }

    fn apply_action(&mut self, action: SupervisorAction) {
        match action {
            SupervisorAction::Spawn => {
                assert!(!self.alive && !self.spawn_requested, "a second process was spawned");
                self.spawn_requested = true;
            }
            SupervisorAction::Terminate => {
                assert!(self.alive && !self.sigterm_sent);
                self.sigterm_sent = true;
            }
            SupervisorAction::Kill => {
                assert!(self.alive && self.sigterm_sent && !self.killed);
                self.killed = true;
            }
        }
    }

    fn check_backoff(&self, previous_phase: SupervisorPhase, was_stable: bool) {
        if let SupervisorPhase::Backoff { until } = self.state.phase
            && previous_phase != self.state.phase
        {
            let wait = until - self.now;
            let min_wait =
                if was_stable { self.limits.backoff_after_stable_run() } else { self.limits.backoff_initial };
            assert!(wait >= min_wait && wait <= self.limits.backoff_max);
            let is_slow = wait >= self.limits.backoff_max / 2;
            assert!(is_slow || !self.state.crash_loop, "backoff is too short for a crash loop");
        }
    }

    fn track_crash_loop(&mut self, event: &SupervisorEvent) {
        let running =
            matches!(self.state.phase, SupervisorPhase::Running) || (self.replaced && self.should_run);
        let reset = self.limits.stable_after;
        if self.healthy_since.is_some_and(|since| self.now - since >= reset) {
            self.exits.clear();
            self.crash_loop = false;
        }
        match event {
            SupervisorEvent::ExitedForNewCommand if !matches!(self.state.phase, SupervisorPhase::Running) => {
                self.healthy_since = None;
            }
            SupervisorEvent::Exited if self.exit_expected && self.should_run => self.healthy_since = None,
            SupervisorEvent::Exited | SupervisorEvent::ExitedForNewCommand if running => {
                self.exits.push(self.now);
                let recent = |exit: &&Duration| self.now - **exit <= self.limits.crash_loop_window;
                self.crash_loop |=
                    self.exits.iter().filter(recent).count() >= self.limits.crash_loop_threshold;
                self.healthy_since = None;
            }
            SupervisorEvent::Healthy if running => drop(self.healthy_since.get_or_insert(self.now)),
            SupervisorEvent::Exited | SupervisorEvent::ExitedForNewCommand | SupervisorEvent::Unhealthy => {
                self.healthy_since = None;
            }
            SupervisorEvent::SetDesired(_)
            | SupervisorEvent::Spawned
            | SupervisorEvent::SpawnFailed
            | SupervisorEvent::NoCommand
            | SupervisorEvent::Replace
            | SupervisorEvent::ExpectExit => {}
            SupervisorEvent::Adopted
            | SupervisorEvent::Healthy
            | SupervisorEvent::Retry
            | SupervisorEvent::Tick => {}
        }
    }

    fn apply_input(&mut self, input: SupervisorModelTestInput, jitter: f64) {
        let event = match input {
            SupervisorModelTestInput::RequestRun => {
                self.should_run = true;
                SupervisorEvent::SetDesired(DesiredChildState::Run)
            }
            SupervisorModelTestInput::RequestStop => {
                self.should_run = false;
                SupervisorEvent::SetDesired(DesiredChildState::Stop("test".to_owned()))
            }
            SupervisorModelTestInput::SpawnSucceeds if self.spawn_requested => {
                self.spawn_requested = false;
                self.alive = true;
                self.sigterm_sent = false;
                self.killed = false;
                self.replaced = false;
                self.exit_expected = false;
                SupervisorEvent::Spawned
            }
            SupervisorModelTestInput::SpawnFails if self.spawn_requested => {
                self.spawn_requested = false;
                SupervisorEvent::SpawnFailed
            }
            SupervisorModelTestInput::Exits if self.alive => {
                self.alive = false;
                SupervisorEvent::Exited
            }
            SupervisorModelTestInput::ExitsForNewCommand if self.alive => {
                self.alive = false;
                SupervisorEvent::ExitedForNewCommand
            }
            SupervisorModelTestInput::Healthy => SupervisorEvent::Healthy,
            SupervisorModelTestInput::Unhealthy => SupervisorEvent::Unhealthy,
            SupervisorModelTestInput::Retry => SupervisorEvent::Retry,
            SupervisorModelTestInput::Replace => {
                self.replaced |= matches!(self.state.phase, SupervisorPhase::Running);
                SupervisorEvent::Replace
            }
            SupervisorModelTestInput::ExpectExit => {
                self.exit_expected |= matches!(self.state.phase, SupervisorPhase::Running);
                SupervisorEvent::ExpectExit
            }
            _ => SupervisorEvent::Tick,
        };
        self.track_crash_loop(&event);
        self.handle_event(event, jitter);
    }

    /// Runs until no timer is pending, ticking at each deadline. The modelled process exits only on SIGKILL.
    fn run_until_idle(&mut self) {
        for _ in 0..8 {
            if self.spawn_requested {
                self.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
            } else if self.killed && self.alive {
                self.apply_input(SupervisorModelTestInput::Exits, 0.5);
            } else if let Some(deadline) = self.state.deadline(&self.limits) {
                self.now = self.now.max(deadline);
                self.apply_input(SupervisorModelTestInput::Tick, 0.5);
            } else {
                return;
            }
        }
        panic!("the state machine did not become idle: {:?}", self.state);
    }
}

fn any_input() -> impl Strategy<Value = SupervisorModelTestInput> {
    prop_oneof![
        2 => Just(SupervisorModelTestInput::RequestRun),
        1 => Just(SupervisorModelTestInput::RequestStop),
        5 => Just(SupervisorModelTestInput::SpawnSucceeds),
        1 => Just(SupervisorModelTestInput::SpawnFails),
        5 => Just(SupervisorModelTestInput::Exits),
        2 => Just(SupervisorModelTestInput::ExitsForNewCommand),
        2 => Just(SupervisorModelTestInput::Healthy),
        1 => Just(SupervisorModelTestInput::Unhealthy),
        1 => Just(SupervisorModelTestInput::Retry),
        1 => Just(SupervisorModelTestInput::Replace),
        1 => Just(SupervisorModelTestInput::ExpectExit),
        4 => Just(SupervisorModelTestInput::Tick),
    ]
}

fn input_sequence() -> impl Strategy<Value = Vec<(SupervisorModelTestInput, u64, f64)>> {
    let delay_ms = prop_oneof![0u64..2_000, 0u64..70_000];
    prop::collection::vec((any_input(), delay_ms, 0.0..=1.0), 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(256)))]

    #[test]
    fn supervisor_keeps_one_child_bounded_backoff_and_correct_crash_loop_flag_on_random_events(inputs in input_sequence()) {
        let mut model = SupervisorTestModel::new();
        for (input, delay_ms, jitter) in inputs {
            model.now += Duration::from_millis(delay_ms);
            model.apply_input(input, jitter);
        }
    }

    #[test]
    fn process_supervisor_always_reaches_stopped_after_a_stop_request(inputs in input_sequence()) {
        let mut model = SupervisorTestModel::new();
        for (input, delay_ms, jitter) in inputs {
            model.now += Duration::from_millis(delay_ms);
            model.apply_input(input, jitter);
        }
        model.apply_input(SupervisorModelTestInput::RequestStop, 0.5);
        model.run_until_idle();
        prop_assert_eq!(model.state.phase, SupervisorPhase::Stopped);
    }
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

#[test]
fn process_restart_backoff_doubles_and_resets_after_a_long_healthy_run() {
    let mut model = SupervisorTestModel::new();
    model.apply_input(SupervisorModelTestInput::RequestRun, 0.5);
    let mut waits = Vec::new();
    for _ in 0..8 {
        model.apply_input(SupervisorModelTestInput::SpawnFails, 0.5);
        let SupervisorPhase::Backoff { until } = model.state.phase else { panic!("{:?}", model.state) };
        waits.push((until - model.now).as_secs());
        model.now = until;
        model.apply_input(SupervisorModelTestInput::Tick, 0.5);
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60]);
    assert!(!model.state.crash_loop, "a failed spawn does not count as an exit");

    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    model.apply_input(SupervisorModelTestInput::Healthy, 0.5);
    assert_eq!(model.state.deadline(&model.limits), Some(model.now + secs(60)));
    model.now += secs(60);
    model.apply_input(SupervisorModelTestInput::Tick, 0.5);
    assert_eq!(model.state.attempt, 0);

    // Only the first exit after a long healthy run gets the minimal backoff.
    for wait in [Duration::from_millis(50), secs(2)] {
        model.apply_input(SupervisorModelTestInput::Exits, 0.5);
        model.now += wait;
        assert_eq!(model.state.phase, SupervisorPhase::Backoff { until: model.now });
        model.apply_input(SupervisorModelTestInput::Tick, 0.5);
        model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
        model.apply_input(SupervisorModelTestInput::Healthy, 0.5);
    }
}

#[test]
fn child_that_ignores_sigterm_is_flagged_from_before_sigkill_until_its_next_start() {
    let mut model = SupervisorTestModel::new();
    model.apply_input(SupervisorModelTestInput::RequestRun, 0.5);
    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    model.apply_input(SupervisorModelTestInput::RequestStop, 0.5);
    model.now += model.limits.sigterm_warn_after;
    model.apply_input(SupervisorModelTestInput::Tick, 0.5);
    assert!(model.state.ignores_sigterm && !model.killed);
    model.now += model.limits.stop_grace_period;
    model.apply_input(SupervisorModelTestInput::Tick, 0.5);
    assert!(model.killed);
    model.apply_input(SupervisorModelTestInput::Exits, 0.5);
    assert_eq!(model.state.phase, SupervisorPhase::Stopped);
    assert!(model.state.ignores_sigterm);
    model.apply_input(SupervisorModelTestInput::RequestRun, 0.5);
    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    assert!(!model.state.ignores_sigterm);
}

#[test]
fn start_request_while_the_child_process_is_stopping_restarts_it_after_it_exits() {
    let mut model = SupervisorTestModel::new();
    for input in [
        SupervisorModelTestInput::RequestRun,
        SupervisorModelTestInput::SpawnSucceeds,
        SupervisorModelTestInput::RequestStop,
    ] {
        model.apply_input(input, 0.5);
    }
    model.apply_input(SupervisorModelTestInput::RequestRun, 0.5);
    assert!(matches!(model.state.phase, SupervisorPhase::Stopping { .. }));
    model.apply_input(SupervisorModelTestInput::Exits, 0.5);
    assert_eq!(model.state.phase, SupervisorPhase::Starting);
}

#[test]
fn child_process_being_replaced_is_killed_after_the_grace_period_and_restarted_with_backoff() {
    let mut model = SupervisorTestModel::new();
    for input in [
        SupervisorModelTestInput::RequestRun,
        SupervisorModelTestInput::SpawnSucceeds,
        SupervisorModelTestInput::Replace,
    ] {
        model.apply_input(input, 0.5);
    }
    assert!(model.sigterm_sent && !model.killed);
    // A repeated request does not send a second SIGTERM.
    model.apply_input(SupervisorModelTestInput::Replace, 0.5);
    model.now += model.limits.stop_grace_period;
    model.apply_input(SupervisorModelTestInput::Tick, 0.5);
    assert!(model.killed);
    model.apply_input(SupervisorModelTestInput::Exits, 0.5);
    assert!(matches!(model.state.phase, SupervisorPhase::Backoff { .. }), "{:?}", model.state);
    model.run_until_idle();
    assert!(matches!(model.state.phase, SupervisorPhase::Running), "{:?}", model.state);
    assert_eq!(model.state.restarts, 1);
}

#[test]
fn child_process_restarts_immediately_after_a_planned_exit_and_with_backoff_otherwise() {
    let mut model = SupervisorTestModel::new();
    for input in [
        SupervisorModelTestInput::RequestRun,
        SupervisorModelTestInput::SpawnSucceeds,
        SupervisorModelTestInput::ExpectExit,
        SupervisorModelTestInput::Exits,
    ] {
        model.apply_input(input, 0.5);
    }
    assert_eq!(model.state.phase, SupervisorPhase::Starting);
    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    assert_eq!((model.state.restarts, model.state.attempt), (1, 0));
    model.apply_input(SupervisorModelTestInput::Exits, 0.5);
    assert!(matches!(model.state.phase, SupervisorPhase::Backoff { .. }), "{:?}", model.state);
}

#[test]
fn changed_child_command_starts_at_once() {
    let mut model = SupervisorTestModel::new();
    for input in [
        SupervisorModelTestInput::RequestRun,
        SupervisorModelTestInput::SpawnSucceeds,
        SupervisorModelTestInput::Replace,
        SupervisorModelTestInput::ExitsForNewCommand,
    ] {
        model.apply_input(input, 0.5);
    }
    assert_eq!(model.state.phase, SupervisorPhase::Starting);
    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    model.apply_input(SupervisorModelTestInput::ExitsForNewCommand, 0.5);
    assert_eq!(model.state.phase, SupervisorPhase::Starting);
    model.apply_input(SupervisorModelTestInput::SpawnSucceeds, 0.5);
    assert_eq!(model.state.restarts, 2);
    model.apply_input(SupervisorModelTestInput::RequestStop, 0.5);
    model.apply_input(SupervisorModelTestInput::ExitsForNewCommand, 0.5);
    assert_eq!(model.state.phase, SupervisorPhase::Stopped);
}

#[test]
fn child_process_adopted_from_a_previous_agent_keeps_running_until_a_stop_is_requested() {
    let mut model = SupervisorTestModel::new();
    model.alive = true;
    model.handle_event(SupervisorEvent::Adopted, 0.5);
    assert!(matches!(model.state.phase, SupervisorPhase::Running));
    model.apply_input(SupervisorModelTestInput::RequestRun, 0.5);
    assert_eq!(model.state.restarts, 0);
    model.apply_input(SupervisorModelTestInput::RequestStop, 0.5);
    assert!(model.sigterm_sent);
}
