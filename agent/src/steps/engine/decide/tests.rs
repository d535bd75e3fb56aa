//! Model of one server that reads its configuration at start and on reload, and of an agent that loses its memory on
//! restart.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::engine::nats_config::RouteUrl;
use crate::engine::nats_server::NatsServerEngine;
use crate::engine::nimsforest::NimsforestEngine;

/// Upper limit on the consecutive reconcile checks that any change to the simulated engine needs to converge.
const MAX_CHECKS_TO_CONVERGE: usize = 6;

#[derive(Clone)]
struct SimulatedEngineProcess {
    pid: u32,
    loaded_config: RenderedNatsConfig,
    loaded_at: Timestamp,
    is_responding: bool,
}

struct EngineReconcileSimulation {
    now: Instant,
    time: Timestamp,
    spec: EngineOrWitnessLaunchSpec,
    file: Option<(RenderedNatsConfig, Timestamp)>,
    server: Option<SimulatedEngineProcess>,
    /// Whether the supervisor restarts the server automatically.
    auto_restart: bool,
    pending_routes: Option<(u32, String)>,
    state: EngineReconcileState,
    starts: u32,
    reloads: u32,
    all_routes_up: bool,
}

impl EngineReconcileSimulation {
    fn new() -> Self {
        let command = crate::supervisor::ChildCommand::new("/opt/nats-server");
        let spec = EngineOrWitnessLaunchSpec {
            command,
            config_path: "/run/nats.conf".into(),
            config: config(0, 1, "a"),
            extra_files: Vec::new(),
        };
        Self {
            now: Instant::now(),
            time: Timestamp::UNIX_EPOCH,
            spec,
            file: None,
            server: None,
            auto_restart: false,
            pending_routes: None,
            state: EngineReconcileState::default(),
            starts: 0,
            reloads: 0,
            all_routes_up: true,
        }
    }

    fn decide(&mut self) -> (ReconcileDecision<EngineProcessAction>, Vec<EngineFactToPersist>) {
        let server = self.server.as_ref();
        let responding = server.filter(|server| server.is_responding);
        let pid = server.map(|server| server.pid);
        let current = self.file.as_ref().filter(|(config, _)| *config == self.spec.config);
        let previous = self.state.requested_spec().map(|spec| spec.config);
        let previous = self.file.clone().filter(|(config, _)| Some(config) == previous.as_ref());
        let has_pending_routes =
            pid.is_some_and(|pid| self.pending_routes == Some((pid, self.spec.config.without_routes())));
        let inputs = EngineReconcileInputs {
            now: self.now,
            child: ObservedChildProcess { pid, active: pid.is_some(), ..RUNNING },
            server_pid: responding.map(|server| server.pid),
            version: None,
            config_loaded_at: responding.map(|server| server.loaded_at),
            all_routes_up: self.all_routes_up,
            unsolicited_targets: BTreeSet::new(),
            is_api_unreachable: false,
            actual: ObservedEngineState {
                config_written_at: current.map(|(_, at)| *at),
                previous_config: previous.filter(|(config, _)| *config != self.spec.config),
                has_pending_routes,
                launch_match: LaunchOptionsMatch::Matches(launch_digest()),
                ..ObservedEngineState::default()
            },
        };
        decide(&inputs, &desired_run(&self.spec), &mut self.state)
    }

    /// Reconciles the simulated engine once: one check and, if needed, one apply. Returns `true` if it is in sync.
    fn reconcile(&mut self) -> bool {
        self.advance_time(1000);
        let (decision, updates) = self.decide();
        for update in updates {
            if let EngineFactToPersist::PendingRoutes(pid, config) = update {
                self.pending_routes = Some((pid, config.without_routes()));
            }
        }
        if !matches!(decision, ReconcileDecision::Pending(..)) {
            return matches!(decision, ReconcileDecision::InSync(_));
        }
        let ReconcileDecision::Pending(_, action) = self.decide().0 else {
            panic!("apply must reach the same decision as the preceding check")
        };
        if self.file.as_ref().is_none_or(|(config, _)| *config != self.spec.config) {
            self.file = Some((self.spec.config.clone(), self.time));
        }
        self.advance_time(60);
        self.state.record_request(EngineRunOrStopRequest::Run(Box::new(self.spec.clone())));
        self.auto_restart = true;
        self.start();
        if let EngineProcessAction::Reload(pid, config) = action {
            let all_routes_up = self.all_routes_up;
            let server = self.server.as_mut().unwrap();
            assert!(
                server.pid == pid && server.is_responding,
                "the reload signal would kill a starting server"
            );
            let is_retained = |route: &&RouteUrl| {
                self.spec.config.routes.iter().any(|desired| desired.target == route.target)
            };
            let closed = server
                .loaded_config
                .routes
                .iter()
                .filter(is_retained)
                .any(|route| !config.routes.contains(route));
            assert!(
                !(closed && all_routes_up && self.state.loaded_config(pid).is_some()),
                "the reload closed a connected route"
            );
            server.loaded_config = config.clone();
            server.loaded_at = self.time;
            self.pending_routes = None;
            self.state.record_reload_signal(self.now);
            if config != self.spec.config {
                // The desired configuration is written for the next start only.
                self.advance_time(1);
                self.file = Some((self.spec.config.clone(), self.time));
            }
            self.state.record_loaded_config(pid, config);
            self.reloads += 1;
        }
        false
    }

    fn advance_time(&mut self, millis: i64) {
        self.now += Duration::from_millis(millis.unsigned_abs());
        self.time += SignedDuration::from_millis(millis);
    }

    fn start(&mut self) {
        if let (true, None, Some((config, _))) = (self.auto_restart, &self.server, &self.file) {
            self.starts += 1;
            self.server = Some(SimulatedEngineProcess {
                pid: self.starts,
                loaded_config: config.clone(),
                loaded_at: self.time,
                is_responding: false,
            });
        }
    }

    fn apply_event(&mut self, event: &EngineSimulationEvent) {
        match event {
            EngineSimulationEvent::Reconcile => {
                self.reconcile();
            }
            EngineSimulationEvent::ConfigChanged(password, routes, rest) => {
                self.spec.config = config(*password, *routes, if *rest { "a" } else { "b" });
            }
            EngineSimulationEvent::ServerResponds => {
                self.server.iter_mut().for_each(|server| server.is_responding = true);
            }
            EngineSimulationEvent::RoutesUp(all_routes_up) => self.all_routes_up = *all_routes_up,
            EngineSimulationEvent::ServerCrashes => {
                self.server = None;
                self.start();
            }
            EngineSimulationEvent::AgentCrashes => {
                (self.state, self.auto_restart) = (EngineReconcileState::default(), false);
            }
        }
    }
}

#[derive(Debug, Clone)]
enum EngineSimulationEvent {
    Reconcile,
    /// A new desired configuration: the route password, the number of routes, and a variant of the other settings.
    ConfigChanged(u8, u8, bool),
    ServerResponds,
    RoutesUp(bool),
    ServerCrashes,
    AgentCrashes,
}

fn events() -> impl Strategy<Value = Vec<EngineSimulationEvent>> {
    let one = prop_oneof![
        4 => Just(EngineSimulationEvent::Reconcile),
        2 => (0..3u8, 1..4u8, any::<bool>()).prop_map(|(password, routes, rest)| EngineSimulationEvent::ConfigChanged(password, routes, rest)),
        2 => Just(EngineSimulationEvent::ServerResponds),
        1 => any::<bool>().prop_map(EngineSimulationEvent::RoutesUp),
        1 => Just(EngineSimulationEvent::ServerCrashes),
        1 => Just(EngineSimulationEvent::AgentCrashes),
    ];
    proptest::collection::vec(one, 0..40)
}

fn config(password: u8, routes: u8, rest: &str) -> RenderedNatsConfig {
    let route = |to| RouteUrl { target: ([10, 0, 0, to], 6222).into(), url: format!("{password}@{to}") };
    let mut config = RenderedNatsConfig::from(rest.to_owned());
    config.routes = (1..=routes).map(route).collect();
    config
}

fn launch_digest() -> EngineLaunchConfigHash {
    let settings = crate::state_file::tests::settings(std::path::Path::new("/nowhere"));
    EngineLaunchConfigHash::new(&settings, &crate::supervisor::ChildCommand::new("/opt/nats-server"))
}

fn desired_run(spec: &EngineOrWitnessLaunchSpec) -> DesiredEngine {
    DesiredEngine::Run(Box::new(EngineRunSpec {
        server_spec: spec.clone(),
        nimsforest_spec: None,
        join_marker: None,
        releases_join_slot: false,
        expired_grants: Vec::new(),
        start_after: None,
    }))
}

proptest! {
    /// After any sequence of events, the server eventually has the desired configuration and the reloads stop.
    #[test]
    fn simulated_server_converges_to_the_desired_config_after_any_sequence_of_events(events in events()) {
        let mut model = EngineReconcileSimulation::new();
        events.iter().for_each(|event| model.apply_event(event));
        model.all_routes_up = true;
        model.reconcile();
        model.apply_event(&EngineSimulationEvent::ServerResponds);
        prop_assert!((0..MAX_CHECKS_TO_CONVERGE).any(|_| model.reconcile()), "the step never gets in sync");
        let reloads = model.reloads;
        prop_assert!((0..MAX_CHECKS_TO_CONVERGE).all(|_| model.reconcile()), "the step does not stay in sync");
        prop_assert_eq!(model.reloads, reloads);
        let server = model.server.as_ref().unwrap();
        let targets = |config: &RenderedNatsConfig| config.routes.iter().map(|route| route.target).collect::<BTreeSet<_>>();
        prop_assert!(server.loaded_config.without_routes() == model.spec.config.without_routes());
        // A newly started agent does not need to add peers to the configuration if their routes are already up.
        prop_assert!(model.pending_routes.is_some() || targets(&server.loaded_config) == targets(&model.spec.config));
        // A missing route is dialled with the current desired configuration.
        model.all_routes_up = false;
        prop_assert!((0..MAX_CHECKS_TO_CONVERGE).any(|_| model.reconcile()));
        prop_assert!(model.server.as_ref().unwrap().loaded_config == model.spec.config);
    }
}

fn decide_with(
    desired: &DesiredEngine,
    child: ObservedChildProcess,
    state: &mut EngineReconcileState,
    actual: ObservedEngineState<'_>,
) -> ReconcileDecision<EngineProcessAction> {
    let inputs = EngineReconcileInputs {
        now: Instant::now(),
        child,
        server_pid: None,
        version: None,
        config_loaded_at: None,
        all_routes_up: true,
        unsolicited_targets: BTreeSet::new(),
        is_api_unreachable: false,
        actual,
    };
    decide(&inputs, desired, state).0
}

const RUNNING: ObservedChildProcess = ObservedChildProcess::RUNNING;

#[test]
fn reported_version_is_persisted_as_the_embedded_version_only_if_no_nats_server_reported_it() {
    let persists_embedded_version = |server_pid| {
        let inputs = EngineReconcileInputs {
            now: Instant::now(),
            child: RUNNING,
            server_pid,
            version: Some(NatsVersion::new(2, 12, 3)),
            config_loaded_at: None,
            all_routes_up: true,
            unsolicited_targets: BTreeSet::new(),
            is_api_unreachable: false,
            actual: ObservedEngineState::default(),
        };
        let (_, facts) =
            decide(&inputs, &DesiredEngine::BecomeBootstrapPeer, &mut EngineReconcileState::default());
        assert!(facts.iter().any(|fact| matches!(fact, EngineFactToPersist::Version(_))));
        facts.iter().any(|fact| matches!(fact, EngineFactToPersist::EmbeddedVersion(_)))
    };
    assert!(persists_embedded_version(None));
    assert!(!persists_embedded_version(RUNNING.pid));
}

#[test]
fn running_server_is_stopped_by_a_duplicate_node_id_but_not_by_an_unmet_start_condition() {
    let fault = Fault::new(Reason::NoWitness, "none");
    let state = &mut EngineReconcileState::default();
    let [do_not_start, id_conflict] =
        [DesiredEngine::DoNotStart(fault.clone()), DesiredEngine::IdConflict(fault)];
    state.record_request(EngineRunOrStopRequest::Run(Box::new(EngineReconcileSimulation::new().spec)));
    assert!(matches!(
        decide_with(&do_not_start, RUNNING, state, ObservedEngineState::default()),
        ReconcileDecision::Waiting(_)
    ));
    assert!(matches!(
        decide_with(&id_conflict, RUNNING, state, ObservedEngineState::default()),
        ReconcileDecision::Pending(..)
    ));
    let exited = ObservedChildProcess { pid: None, ..RUNNING };
    assert!(
        matches!(
            decide_with(&do_not_start, exited, state, ObservedEngineState::default()),
            ReconcileDecision::Pending(..)
        ),
        "without a stop request the supervisor would restart the engine"
    );
    state.record_request(EngineRunOrStopRequest::Stop);
    for desired in [&do_not_start, &id_conflict] {
        assert!(matches!(
            decide_with(desired, exited, state, ObservedEngineState::default()),
            ReconcileDecision::Waiting(_)
        ));
    }
}

/// A launch options hash recorded from the wrong server's command would report a pending restart forever.
#[test]
fn running_nimsforest_is_not_flagged_for_restart_while_its_desired_command_is_unknown() {
    let spec = EngineReconcileSimulation::new().spec;
    let state = &mut EngineReconcileState::default();
    state.record_request(EngineRunOrStopRequest::Run(Box::new(spec.clone())));
    let DesiredEngine::Run(mut run) = desired_run(&spec) else { unreachable!() };
    assert!(run.spec_for(Some(&NimsforestEngine)).is_none() && run.spec_for(None).is_none());
    assert!(run.spec_for(Some(&NatsServerEngine)) == Some(&spec));
    run.nimsforest_spec = Some(spec.clone());
    assert!(run.spec_for(Some(&NimsforestEngine)).is_some());
    let actual = ObservedEngineState {
        config_written_at: Some(Timestamp::UNIX_EPOCH),
        launch_match: LaunchOptionsMatch::NoLaunchSpec,
        ..ObservedEngineState::default()
    };
    assert!(matches!(decide_with(&desired_run(&spec), RUNNING, state, actual), ReconcileDecision::InSync(_)));
}

#[test]
fn server_is_not_restarted_if_its_binary_could_not_start_again() {
    let model = EngineReconcileSimulation::new();
    let state = &mut EngineReconcileState::default();
    state.record_request(EngineRunOrStopRequest::Run(Box::new(model.spec.clone())));
    let actual = |blocker: Option<Reason>| ObservedEngineState {
        config_written_at: Some(Timestamp::UNIX_EPOCH),
        launch_match: LaunchOptionsMatch::Matches(launch_digest()),
        start_blocker: blocker.map(|reason| Fault::new(reason, "too old")),
        restart: Some(PendingEngineRestart::requested(7)),
        ..ObservedEngineState::default()
    };
    let decide_for = |actual, state: &mut EngineReconcileState| {
        decide_with(&desired_run(&model.spec), RUNNING, state, actual)
    };
    assert!(matches!(
        decide_for(actual(None), state),
        ReconcileDecision::Pending(_, EngineProcessAction::Restart(_))
    ));
    let blocked = decide_for(actual(Some(Reason::EngineDowngrade)), state);
    assert!(matches!(blocked, ReconcileDecision::Waiting(fault) if fault.reason == Reason::EngineDowngrade));
}
