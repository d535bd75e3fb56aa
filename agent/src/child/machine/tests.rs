//! Tests of the state machine against a model of one process and a clock.

use proptest::prelude::*;

use super::*;

/// An input that the model applies next.
#[derive(Debug, Clone, Copy)]
enum Happening {
    WantRun,
    WantStop,
    SpawnWorks,
    SpawnFails,
    Dies,
    /// The process exits and a different command runs next.
    MakesWay,
    Healthy,
    Unhealthy,
    Retry,
    Replace,
    Excused,
    Nothing,
}

/// The state machine together with the model of its process.
struct World {
    limits: Limits,
    state: State,
    at: Duration,
    asked: bool,
    alive: bool,
    termed: bool,
    killed: bool,
    wanted: bool,
    replaced: bool,
    excused: bool,
    /// Times of unplanned exits. This and the next two fields track crash loops independently of the state machine.
    exits: Vec<Duration>,
    healthy_since: Option<Duration>,
    looped: bool,
}

impl World {
    fn new() -> Self {
        Self {
            limits: Limits::default(),
            state: State::default(),
            at: Duration::ZERO,
            asked: false,
            alive: false,
            termed: false,
            killed: false,
            wanted: false,
            replaced: false,
            excused: false,
            exits: Vec::new(),
            healthy_since: None,
            looped: false,
        }
    }

    fn feed(&mut self, event: Event, jitter: f64) {
        let before = self.state.phase;
        let was_proven = self.state.is_proven(self.at, &self.limits);
        let state = std::mem::take(&mut self.state);
        let now = Now { at: self.at, jitter };
        let (state, actions) = step(state, event, now, &self.limits);
        self.state = state;
        for action in actions {
            self.act(action);
        }
        self.check_backoff(before, was_proven);
        assert_eq!(self.asked, self.state.phase == Phase::Starting);
        let lives = matches!(self.state.phase, Phase::Running { .. } | Phase::Stopping { .. });
        assert_eq!(self.alive, lives);
        assert_eq!(self.state.crash_loop, self.looped);
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Spawn => {
                assert!(!self.alive && !self.asked, "a second process was spawned");
                self.asked = true;
            }
            Action::Term => {
                assert!(self.alive && !self.termed);
                self.termed = true;
            }
            Action::Kill => {
                assert!(self.alive && self.termed && !self.killed);
                self.killed = true;
            }
        }
    }

    fn check_backoff(&self, before: Phase, was_proven: bool) {
        if let Phase::Backoff { until } = self.state.phase
            && before != self.state.phase
        {
            let wait = until - self.at;
            let least = if was_proven { self.limits.backoff_proven() } else { self.limits.backoff_first };
            assert!(wait >= least && wait <= self.limits.backoff_max);
            let slow = wait >= self.limits.backoff_max / 2;
            assert!(slow || !self.state.crash_loop, "backoff is too short for a crash loop");
        }
    }

    fn account(&mut self, event: &Event) {
        let running = matches!(self.state.phase, Phase::Running { .. }) || (self.replaced && self.wanted);
        let reset = self.limits.healthy_reset;
        if self.healthy_since.is_some_and(|since| self.at - since >= reset) {
            self.exits.clear();
            self.looped = false;
        }
        match event {
            Event::MadeWay { .. } if !matches!(self.state.phase, Phase::Running { .. }) => {
                self.healthy_since = None;
            }
            Event::Exited if self.excused && self.wanted => self.healthy_since = None,
            Event::Exited | Event::MadeWay { .. } if running => {
                self.exits.push(self.at);
                let recent = |exit: &&Duration| self.at - **exit <= self.limits.crash_window;
                self.looped |= self.exits.iter().filter(recent).count() >= self.limits.crash_exits;
                self.healthy_since = None;
            }
            Event::Healthy if running => drop(self.healthy_since.get_or_insert(self.at)),
            Event::Exited | Event::MadeWay { .. } | Event::Unhealthy => self.healthy_since = None,
            Event::Want(_) | Event::Spawned | Event::SpawnFailed | Event::Replace | Event::Excused => {}
            Event::Adopted | Event::Healthy | Event::Retry | Event::Tick => {}
        }
    }

    fn happen(&mut self, happening: Happening, jitter: f64) {
        let event = match happening {
            Happening::WantRun => {
                self.wanted = true;
                Event::Want(Goal::Run)
            }
            Happening::WantStop => {
                self.wanted = false;
                Event::Want(Goal::Stop("test".to_owned()))
            }
            Happening::SpawnWorks if self.asked => {
                (self.asked, self.alive) = (false, true);
                (self.termed, self.killed) = (false, false);
                (self.replaced, self.excused) = (false, false);
                Event::Spawned
            }
            Happening::SpawnFails if self.asked => {
                self.asked = false;
                Event::SpawnFailed
            }
            Happening::Dies if self.alive => {
                self.alive = false;
                Event::Exited
            }
            Happening::MakesWay if self.alive => {
                self.alive = false;
                Event::MadeWay { on_purpose: self.replaced }
            }
            Happening::Healthy => Event::Healthy,
            Happening::Unhealthy => Event::Unhealthy,
            Happening::Retry => Event::Retry,
            Happening::Replace => {
                self.replaced |= matches!(self.state.phase, Phase::Running { .. });
                Event::Replace
            }
            Happening::Excused => {
                self.excused |= matches!(self.state.phase, Phase::Running { .. });
                Event::Excused
            }
            _ => Event::Tick,
        };
        self.account(&event);
        self.feed(event, jitter);
    }

    /// Runs until no timer is pending, ticking at each deadline. The modelled process exits only on SIGKILL.
    fn run_to_rest(&mut self) {
        for _ in 0..8 {
            if self.asked {
                self.happen(Happening::SpawnWorks, 0.5);
            } else if self.killed && self.alive {
                self.happen(Happening::Dies, 0.5);
            } else if let Some(deadline) = self.state.deadline(&self.limits) {
                self.at = self.at.max(deadline);
                self.happen(Happening::Nothing, 0.5);
            } else {
                return;
            }
        }
        panic!("the state machine did not become idle: {:?}", self.state);
    }
}

fn happening() -> impl Strategy<Value = Happening> {
    prop_oneof![
        2 => Just(Happening::WantRun),
        1 => Just(Happening::WantStop),
        5 => Just(Happening::SpawnWorks),
        1 => Just(Happening::SpawnFails),
        5 => Just(Happening::Dies),
        2 => Just(Happening::MakesWay),
        2 => Just(Happening::Healthy),
        1 => Just(Happening::Unhealthy),
        1 => Just(Happening::Retry),
        1 => Just(Happening::Replace),
        1 => Just(Happening::Excused),
        4 => Just(Happening::Nothing),
    ]
}

fn life() -> impl Strategy<Value = Vec<(Happening, u64, f64)>> {
    let pause = prop_oneof![0u64..2_000, 0u64..70_000];
    prop::collection::vec((happening(), pause, 0.0..=1.0), 1..120)
}

proptest! {
    #[test]
    fn random_events_keep_one_process_bounded_backoff_and_exact_crash_loop_flag(life in life()) {
        let mut world = World::new();
        for (happening, pause, jitter) in life {
            world.at += Duration::from_millis(pause);
            world.happen(happening, jitter);
        }
    }

    #[test]
    fn requested_stop_always_reaches_stopped(life in life()) {
        let mut world = World::new();
        for (happening, pause, jitter) in life {
            world.at += Duration::from_millis(pause);
            world.happen(happening, jitter);
        }
        world.happen(Happening::WantStop, 0.5);
        world.run_to_rest();
        prop_assert_eq!(world.state.phase, Phase::Stopped);
    }
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

#[test]
fn backoff_doubles_and_resets_after_a_long_healthy_run() {
    let mut world = World::new();
    world.happen(Happening::WantRun, 0.5);
    let mut waits = Vec::new();
    for _ in 0..8 {
        world.happen(Happening::SpawnFails, 0.5);
        let Phase::Backoff { until } = world.state.phase else { panic!("{:?}", world.state) };
        waits.push((until - world.at).as_secs());
        world.at = until;
        world.happen(Happening::Nothing, 0.5);
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60]);
    assert!(!world.state.crash_loop, "a failed spawn does not count as an exit");

    world.happen(Happening::SpawnWorks, 0.5);
    world.happen(Happening::Healthy, 0.5);
    assert_eq!(world.state.deadline(&world.limits), Some(world.at + secs(60)));
    world.at += secs(60);
    world.happen(Happening::Nothing, 0.5);
    assert_eq!(world.state.attempt, 0);

    // Only the first exit after a long healthy run gets the minimal backoff.
    for wait in [Duration::from_millis(50), secs(2)] {
        world.happen(Happening::Dies, 0.5);
        world.at += wait;
        assert_eq!(world.state.phase, Phase::Backoff { until: world.at });
        world.happen(Happening::Nothing, 0.5);
        world.happen(Happening::SpawnWorks, 0.5);
        world.happen(Happening::Healthy, 0.5);
    }
}

#[test]
fn ignored_sigterm_is_flagged_from_before_the_kill_until_the_next_start() {
    let mut world = World::new();
    world.happen(Happening::WantRun, 0.5);
    world.happen(Happening::SpawnWorks, 0.5);
    world.happen(Happening::WantStop, 0.5);
    world.at += world.limits.term_patience;
    world.happen(Happening::Nothing, 0.5);
    assert!(world.state.ignores_term && !world.killed);
    world.at += world.limits.grace;
    world.happen(Happening::Nothing, 0.5);
    assert!(world.killed);
    world.happen(Happening::Dies, 0.5);
    assert_eq!(world.state.phase, Phase::Stopped);
    assert!(world.state.ignores_term);
    world.happen(Happening::WantRun, 0.5);
    world.happen(Happening::SpawnWorks, 0.5);
    assert!(!world.state.ignores_term);
}

#[test]
fn run_request_while_stopping_starts_the_child_after_it_exits() {
    let mut world = World::new();
    for happening in [Happening::WantRun, Happening::SpawnWorks, Happening::WantStop] {
        world.happen(happening, 0.5);
    }
    world.happen(Happening::WantRun, 0.5);
    assert!(matches!(world.state.phase, Phase::Stopping { .. }));
    world.happen(Happening::Dies, 0.5);
    assert_eq!(world.state.phase, Phase::Starting);
}

#[test]
fn replaced_child_is_killed_after_the_grace_period_and_restarted_with_backoff() {
    let mut world = World::new();
    for happening in [Happening::WantRun, Happening::SpawnWorks, Happening::Replace] {
        world.happen(happening, 0.5);
    }
    assert!(world.termed && !world.killed);
    // A repeated request does not send a second SIGTERM.
    world.happen(Happening::Replace, 0.5);
    world.at += world.limits.grace;
    world.happen(Happening::Nothing, 0.5);
    assert!(world.killed);
    world.happen(Happening::Dies, 0.5);
    assert!(matches!(world.state.phase, Phase::Backoff { .. }), "{:?}", world.state);
    world.run_to_rest();
    assert!(matches!(world.state.phase, Phase::Running { .. }), "{:?}", world.state);
    assert_eq!(world.state.restarts, 1);
}

#[test]
fn planned_exit_restarts_immediately_and_unplanned_exit_backs_off() {
    let mut world = World::new();
    for happening in [Happening::WantRun, Happening::SpawnWorks, Happening::Excused, Happening::Dies] {
        world.happen(happening, 0.5);
    }
    assert_eq!(world.state.phase, Phase::Starting);
    world.happen(Happening::SpawnWorks, 0.5);
    assert_eq!((world.state.restarts, world.state.attempt), (1, 0));
    world.happen(Happening::Dies, 0.5);
    assert!(matches!(world.state.phase, Phase::Backoff { .. }), "{:?}", world.state);
}

#[test]
fn new_command_starts_at_once_and_counts_as_restart_only_after_unplanned_exit() {
    let mut world = World::new();
    for happening in [Happening::WantRun, Happening::SpawnWorks, Happening::Replace, Happening::MakesWay] {
        world.happen(happening, 0.5);
    }
    assert_eq!(world.state.phase, Phase::Starting);
    world.happen(Happening::SpawnWorks, 0.5);
    assert_eq!(world.state.restarts, 0);
    world.happen(Happening::MakesWay, 0.5);
    assert_eq!(world.state.phase, Phase::Starting);
    world.happen(Happening::SpawnWorks, 0.5);
    assert_eq!(world.state.restarts, 1);
    world.happen(Happening::WantStop, 0.5);
    world.happen(Happening::MakesWay, 0.5);
    assert_eq!(world.state.phase, Phase::Stopped);
}

#[test]
fn adopted_child_keeps_running_until_a_stop_is_requested() {
    let mut world = World::new();
    world.alive = true;
    world.feed(Event::Adopted, 0.5);
    assert!(matches!(world.state.phase, Phase::Running { .. }));
    world.happen(Happening::WantRun, 0.5);
    assert_eq!(world.state.restarts, 0);
    world.happen(Happening::WantStop, 0.5);
    assert!(world.termed);
}
