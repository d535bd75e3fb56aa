//! Model of one server that reads its configuration at start and on reload, and of an agent that loses its memory on
//! restart.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::engine::nats_config::Route;

/// Upper limit on the consecutive checks that any change needs to converge.
const LOOKS: usize = 6;

#[derive(Clone)]
struct Server {
    pid: u32,
    read: Config,
    read_at: Timestamp,
    answers: bool,
}

struct World {
    now: Instant,
    time: Timestamp,
    planned: Planned,
    file: Option<(Config, Timestamp)>,
    server: Option<Server>,
    /// Whether the supervisor restarts the server automatically.
    wanted: bool,
    behind: Option<(u32, String)>,
    memory: Memory,
    starts: u32,
    told: u32,
    all_stand: bool,
}

impl World {
    fn new() -> Self {
        let command = crate::child::Command::new("/opt/nats-server");
        let planned =
            Planned { command, file: "/run/nats.conf".into(), text: config(0, 1, "a"), beside: Vec::new() };
        Self {
            now: Instant::now(),
            time: Timestamp::UNIX_EPOCH,
            planned,
            file: None,
            server: None,
            wanted: false,
            behind: None,
            memory: Memory::default(),
            starts: 0,
            told: 0,
            all_stand: true,
        }
    }

    fn decide(&mut self) -> (Verdict<Next>, Vec<Note>) {
        let server = self.server.as_ref();
        let answering = server.filter(|server| server.answers);
        let pid = server.map(|server| server.pid);
        let written = self.file.as_ref().filter(|(config, _)| *config == self.planned.text);
        let before = self.memory.planned().map(|planned| planned.text);
        let before = self.file.clone().filter(|(config, _)| Some(config) == before.as_ref());
        let is_behind = pid.is_some_and(|pid| self.behind == Some((pid, self.planned.text.rest())));
        let inputs = Inputs {
            now: self.now,
            child: ChildView { pid, active: pid.is_some(), stopped: false },
            server: answering.map(|server| server.pid),
            version: None,
            loaded: answering.map(|server| server.read_at),
            all_stand: self.all_stand,
            is_deaf: false,
            run: Found {
                written: written.map(|(_, at)| *at),
                before: before.filter(|(config, _)| *config != self.planned.text),
                is_behind,
                origin: Origin::Fits(started()),
                ..Found::default()
            },
        };
        decide(&inputs, &wanted(&self.planned), &mut self.memory)
    }

    /// Runs one check and, if needed, one apply. Returns `true` if the step is in sync.
    fn look(&mut self) -> bool {
        self.pass(1000);
        let (verdict, notes) = self.decide();
        for note in notes {
            if let Note::Behind(pid, config) = note {
                self.behind = Some((pid, config.rest()));
            }
        }
        if !matches!(verdict, Verdict::Due(..)) {
            return matches!(verdict, Verdict::Stands(_));
        }
        let Verdict::Due(_, next) = self.decide().0 else {
            panic!("apply must reach the same decision as the preceding check")
        };
        if self.file.as_ref().is_none_or(|(config, _)| *config != self.planned.text) {
            self.file = Some((self.planned.text.clone(), self.time));
        }
        self.pass(60);
        self.memory.asks(Asked::Run(Box::new(self.planned.clone())));
        self.wanted = true;
        self.start();
        if let Next::Tell(pid, config) = next {
            let (all_stand, server) = (self.all_stand, self.server.as_mut().unwrap());
            assert!(server.pid == pid && server.answers, "the reload signal would kill a starting server");
            let stays =
                |route: &&Route| self.planned.text.routes.iter().any(|planned| planned.to == route.to);
            let closed = server.read.routes.iter().filter(stays).any(|route| !config.routes.contains(route));
            assert!(
                !(closed && all_stand && self.memory.loaded(pid).is_some()),
                "the reload closed a connected route"
            );
            server.read = config.clone();
            server.read_at = self.time;
            self.behind = None;
            self.memory.signals(self.now);
            if config != self.planned.text {
                // The planned configuration is written for the next start only.
                self.pass(1);
                self.file = Some((self.planned.text.clone(), self.time));
            }
            self.memory.has_read(pid, config);
            self.told += 1;
        }
        false
    }

    fn pass(&mut self, millis: i64) {
        self.now += Duration::from_millis(millis.unsigned_abs());
        self.time += SignedDuration::from_millis(millis);
    }

    fn start(&mut self) {
        if let (true, None, Some((config, _))) = (self.wanted, &self.server, &self.file) {
            self.starts += 1;
            self.server =
                Some(Server { pid: self.starts, read: config.clone(), read_at: self.time, answers: false });
        }
    }

    fn happens(&mut self, event: &Event) {
        match event {
            Event::Look => {
                self.look();
            }
            Event::Wanted(password, routes, rest) => {
                self.planned.text = config(*password, *routes, if *rest { "a" } else { "b" });
            }
            Event::Answers => self.server.iter_mut().for_each(|server| server.answers = true),
            Event::Routes(all_stand) => self.all_stand = *all_stand,
            Event::Dies => {
                self.server = None;
                self.start();
            }
            Event::AgentDies => (self.memory, self.wanted) = (Memory::default(), false),
        }
    }
}

#[derive(Debug, Clone)]
enum Event {
    Look,
    /// A new desired configuration: the route password, the number of routes, and a variant of the other settings.
    Wanted(u8, u8, bool),
    Answers,
    Routes(bool),
    Dies,
    AgentDies,
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let one = prop_oneof![
        4 => Just(Event::Look),
        2 => (0..3u8, 1..4u8, any::<bool>()).prop_map(|(word, routes, rest)| Event::Wanted(word, routes, rest)),
        2 => Just(Event::Answers),
        1 => any::<bool>().prop_map(Event::Routes),
        1 => Just(Event::Dies),
        1 => Just(Event::AgentDies),
    ];
    proptest::collection::vec(one, 0..40)
}

fn config(password: u8, routes: u8, rest: &str) -> Config {
    let route = |to| Route { to: ([10, 0, 0, to], 6222).into(), url: format!("{password}@{to}") };
    let mut config = Config::from(rest.to_owned());
    config.routes = (1..=routes).map(route).collect();
    config
}

fn started() -> Started {
    let settings = crate::state::tests::settings(std::path::Path::new("/nowhere"));
    Started::new(&settings, &crate::child::Command::new("/opt/nats-server"))
}

fn wanted(planned: &Planned) -> Wanted {
    Wanted::Run(Box::new(Run {
        planned: planned.clone(),
        application: None,
        limits: Limits { max_memory: 1, max_file: 1 },
        note: None,
        ends_turn: false,
        after: None,
    }))
}

proptest! {
    /// After any sequence of events, the server eventually has the desired configuration and the reloads stop.
    #[test]
    fn server_converges_to_the_desired_configuration(events in events()) {
        let mut world = World::new();
        events.iter().for_each(|event| world.happens(event));
        world.all_stand = true;
        world.look();
        world.happens(&Event::Answers);
        prop_assert!((0..LOOKS).any(|_| world.look()), "the step never gets in sync");
        let told = world.told;
        prop_assert!((0..LOOKS).all(|_| world.look()), "the step does not stay in sync");
        prop_assert_eq!(world.told, told);
        let server = world.server.as_ref().unwrap();
        let ends = |config: &Config| config.routes.iter().map(|route| route.to).collect::<BTreeSet<_>>();
        prop_assert!(server.read.rest() == world.planned.text.rest());
        // A newly started agent does not need to add peers to the configuration if their routes are already up.
        prop_assert!(world.behind.is_some() || ends(&server.read) == ends(&world.planned.text));
        // A missing route is dialled with the current desired configuration.
        world.all_stand = false;
        prop_assert!((0..LOOKS).any(|_| world.look()));
        prop_assert!(world.server.as_ref().unwrap().read == world.planned.text);
    }
}

fn verdict(wanted: &Wanted, child: ChildView, memory: &mut Memory, run: Found<'_>) -> Verdict<Next> {
    let inputs = Inputs {
        now: Instant::now(),
        child,
        server: None,
        version: None,
        loaded: None,
        all_stand: true,
        is_deaf: false,
        run,
    };
    decide(&inputs, wanted, memory).0
}

const LIVES: ChildView = ChildView { pid: Some(7), active: true, stopped: false };

#[test]
fn held_engine_keeps_running_but_engine_with_an_id_conflict_is_stopped() {
    let (fault, memory) = (Fault::new(Reason::NoWitness, "none"), &mut Memory::default());
    let [hold, displaced] = [Wanted::Hold(fault.clone()), Wanted::Displaced(fault)];
    memory.asks(Asked::Run(Box::new(World::new().planned)));
    assert!(matches!(verdict(&hold, LIVES, memory, Found::default()), Verdict::Waits(_)));
    assert!(matches!(verdict(&displaced, LIVES, memory, Found::default()), Verdict::Due(..)));
    let gone = ChildView { pid: None, ..LIVES };
    assert!(
        matches!(verdict(&hold, gone, memory, Found::default()), Verdict::Due(..)),
        "without a stop request the supervisor would restart the engine"
    );
    memory.asks(Asked::Stop);
    for wanted in [&hold, &displaced] {
        assert!(matches!(verdict(wanted, gone, memory, Found::default()), Verdict::Waits(_)));
    }
}

/// A launch digest recorded from the wrong launch spec would report a pending restart forever.
#[test]
fn nimsforest_without_a_launch_spec_is_not_reported_as_needing_a_restart() {
    let (planned, memory) = (World::new().planned, &mut Memory::default());
    memory.asks(Asked::Run(Box::new(planned.clone())));
    let Wanted::Run(mut run) = wanted(&planned) else { unreachable!() };
    assert!(run.by(Some(EngineKind::Nimsforest)).is_none() && run.by(None).is_none());
    assert!(run.by(Some(EngineKind::NatsServer)) == Some(&planned));
    run.application = Some(planned.clone());
    assert!(run.by(Some(EngineKind::Nimsforest)).is_some());
    let found = Found { written: Some(Timestamp::UNIX_EPOCH), origin: Origin::Unplanned, ..Found::default() };
    assert!(matches!(verdict(&wanted(&planned), LIVES, memory, found), Verdict::Stands(_)));
}

#[test]
fn engine_is_not_restarted_if_its_binary_could_not_start_again() {
    let (world, memory) = (World::new(), &mut Memory::default());
    memory.asks(Asked::Run(Box::new(world.planned.clone())));
    let found = |withheld: Option<Reason>| Found {
        written: Some(Timestamp::UNIX_EPOCH),
        origin: Origin::Fits(started()),
        withheld: withheld.map(|reason| Fault::new(reason, "too old")),
        renewal: Some(Renewal::asked(7)),
        ..Found::default()
    };
    let of = |found, memory: &mut Memory| verdict(&wanted(&world.planned), LIVES, memory, found);
    assert!(matches!(of(found(None), memory), Verdict::Due(_, Next::Renew(_))));
    let held = of(found(Some(Reason::EngineDowngrade)), memory);
    assert!(matches!(held, Verdict::Waits(fault) if fault.reason == Reason::EngineDowngrade));
}
