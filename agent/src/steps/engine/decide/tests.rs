//! Model of one server that reads its configuration at start and on reload, and of an agent that loses its memory on
//! restart.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::engine::nats_config::RouteUrl;

/// Upper limit on the consecutive reconcile checks that any change to the simulated engine needs to converge.
const MAX_CHECKS_TO_CONVERGE: usize = 6;

#[derive(Clone)]
struct ModelServer {
    pid: u32,
    loaded_config: RenderedConfig,
    loaded_at: Timestamp,
    is_responding: bool,
}

struct EngineModel {
    now: Instant,
    time: Timestamp,
    spec: LaunchSpec,
    file: Option<(RenderedConfig, Timestamp)>,
    server: Option<ModelServer>,
    /// Whether the supervisor restarts the server automatically.
    auto_restart: bool,
    pending_routes: Option<(u32, String)>,
    state: EngineStepState,
    starts: u32,
    reloads: u32,
    all_routes_up: bool,
}

impl EngineModel {
    fn new() -> Self {
        let command = crate::supervisor::ChildCommand::new("/opt/nats-server");
        let spec = LaunchSpec {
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
            state: EngineStepState::default(),
            starts: 0,
            reloads: 0,
            all_routes_up: true,
        }
    }

    fn decide(&mut self) -> (Decision<EngineAction>, Vec<EngineStateUpdate>) {
        let server = self.server.as_ref();
        let responding = server.filter(|server| server.is_responding);
        let pid = server.map(|server| server.pid);
        let current = self.file.as_ref().filter(|(config, _)| *config == self.spec.config);
        let previous = self.state.requested_spec().map(|spec| spec.config);
        let previous = self.file.clone().filter(|(config, _)| Some(config) == previous.as_ref());
        let has_pending_routes =
            pid.is_some_and(|pid| self.pending_routes == Some((pid, self.spec.config.without_routes())));
        let inputs = EngineInputs {
            now: self.now,
            child: ChildSummary { pid, active: pid.is_some(), stopped: false },
            server_pid: responding.map(|server| server.pid),
            version: None,
            config_loaded_at: responding.map(|server| server.loaded_at),
            all_routes_up: self.all_routes_up,
            is_api_unreachable: false,
            actual: ActualEngine {
                config_written_at: current.map(|(_, at)| *at),
                previous_config: previous.filter(|(config, _)| *config != self.spec.config),
                has_pending_routes,
                launch_match: LaunchOptionsMatch::Matches(launch_digest()),
                ..ActualEngine::default()
            },
        };
        decide(&inputs, &desired_run(&self.spec), &mut self.state)
    }

    /// Reconciles the simulated engine once: one check and, if needed, one apply. Returns `true` if it is in sync.
    fn reconcile(&mut self) -> bool {
        self.advance_time(1000);
        let (decision, updates) = self.decide();
        for update in updates {
            if let EngineStateUpdate::PendingRoutes(pid, config) = update {
                self.pending_routes = Some((pid, config.without_routes()));
            }
        }
        if !matches!(decision, Decision::Pending(..)) {
            return matches!(decision, Decision::InSync(_));
        }
        let Decision::Pending(_, action) = self.decide().0 else {
            panic!("apply must reach the same decision as the preceding check")
        };
        if self.file.as_ref().is_none_or(|(config, _)| *config != self.spec.config) {
            self.file = Some((self.spec.config.clone(), self.time));
        }
        self.advance_time(60);
        self.state.record_request(EngineRunRequest::Run(Box::new(self.spec.clone())));
        self.auto_restart = true;
        self.start();
        if let EngineAction::Reload(pid, config) = action {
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
            self.server = Some(ModelServer {
                pid: self.starts,
                loaded_config: config.clone(),
                loaded_at: self.time,
                is_responding: false,
            });
        }
    }

    fn apply_event(&mut self, event: &ModelEvent) {
        match event {
            ModelEvent::Reconcile => {
                self.reconcile();
            }
            ModelEvent::ConfigChanged(password, routes, rest) => {
                self.spec.config = config(*password, *routes, if *rest { "a" } else { "b" });
            }
            ModelEvent::ServerResponds => {
                self.server.iter_mut().for_each(|server| server.is_responding = true)
            }
            ModelEvent::RoutesUp(all_routes_up) => self.all_routes_up = *all_routes_up,
            ModelEvent::ServerCrashes => {
                self.server = None;
                self.start();
            }
            ModelEvent::AgentCrashes => (self.state, self.auto_restart) = (EngineStepState::default(), false),
        }
    }
}

#[derive(Debug, Clone)]
enum ModelEvent {
    Reconcile,
    /// A new desired configuration: the route password, the number of routes, and a variant of the other settings.
    ConfigChanged(u8, u8, bool),
    ServerResponds,
    RoutesUp(bool),
    ServerCrashes,
    AgentCrashes,
}

fn events() -> impl Strategy<Value = Vec<ModelEvent>> {
    let one = prop_oneof![
        4 => Just(ModelEvent::Reconcile),
        2 => (0..3u8, 1..4u8, any::<bool>()).prop_map(|(password, routes, rest)| ModelEvent::ConfigChanged(password, routes, rest)),
        2 => Just(ModelEvent::ServerResponds),
        1 => any::<bool>().prop_map(ModelEvent::RoutesUp),
        1 => Just(ModelEvent::ServerCrashes),
        1 => Just(ModelEvent::AgentCrashes),
    ];
    proptest::collection::vec(one, 0..40)
}

fn config(password: u8, routes: u8, rest: &str) -> RenderedConfig {
    let route = |to| RouteUrl { target: ([10, 0, 0, to], 6222).into(), url: format!("{password}@{to}") };
    let mut config = RenderedConfig::from(rest.to_owned());
    config.routes = (1..=routes).map(route).collect();
    config
}

fn launch_digest() -> LaunchDigest {
    let settings = crate::state_file::tests::settings(std::path::Path::new("/nowhere"));
    LaunchDigest::new(&settings, &crate::supervisor::ChildCommand::new("/opt/nats-server"))
}

fn desired_run(spec: &LaunchSpec) -> DesiredEngine {
    DesiredEngine::Run(Box::new(EngineRunSpec {
        server_spec: spec.clone(),
        nimsforest_spec: None,
        limits: JetStreamLimits { max_memory: 1, max_file: 1 },
        join_marker: None,
        releases_join_slot: false,
        start_after: None,
    }))
}

proptest! {
    /// After any sequence of events, the server eventually has the desired configuration and the reloads stop.
    #[test]
    fn server_converges_to_the_desired_configuration(events in events()) {
        let mut model = EngineModel::new();
        events.iter().for_each(|event| model.apply_event(event));
        model.all_routes_up = true;
        model.reconcile();
        model.apply_event(&ModelEvent::ServerResponds);
        prop_assert!((0..MAX_CHECKS_TO_CONVERGE).any(|_| model.reconcile()), "the step never gets in sync");
        let reloads = model.reloads;
        prop_assert!((0..MAX_CHECKS_TO_CONVERGE).all(|_| model.reconcile()), "the step does not stay in sync");
        prop_assert_eq!(model.reloads, reloads);
        let server = model.server.as_ref().unwrap();
        let targets = |config: &RenderedConfig| config.routes.iter().map(|route| route.target).collect::<BTreeSet<_>>();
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
    child: ChildSummary,
    state: &mut EngineStepState,
    actual: ActualEngine<'_>,
) -> Decision<EngineAction> {
    let inputs = EngineInputs {
        now: Instant::now(),
        child,
        server_pid: None,
        version: None,
        config_loaded_at: None,
        all_routes_up: true,
        is_api_unreachable: false,
        actual,
    };
    decide(&inputs, desired, state).0
}

const RUNNING: ChildSummary = ChildSummary { pid: Some(7), active: true, stopped: false };

#[test]
fn running_engine_is_stopped_by_an_id_conflict_but_not_by_do_not_start() {
    let fault = Fault::new(Reason::NoWitness, "none");
    let state = &mut EngineStepState::default();
    let [do_not_start, id_conflict] =
        [DesiredEngine::DoNotStart(fault.clone()), DesiredEngine::IdConflict(fault)];
    state.record_request(EngineRunRequest::Run(Box::new(EngineModel::new().spec)));
    assert!(matches!(
        decide_with(&do_not_start, RUNNING, state, ActualEngine::default()),
        Decision::Waiting(_)
    ));
    assert!(matches!(
        decide_with(&id_conflict, RUNNING, state, ActualEngine::default()),
        Decision::Pending(..)
    ));
    let exited = ChildSummary { pid: None, ..RUNNING };
    assert!(
        matches!(decide_with(&do_not_start, exited, state, ActualEngine::default()), Decision::Pending(..)),
        "without a stop request the supervisor would restart the engine"
    );
    state.record_request(EngineRunRequest::Stop);
    for desired in [&do_not_start, &id_conflict] {
        assert!(matches!(decide_with(desired, exited, state, ActualEngine::default()), Decision::Waiting(_)));
    }
}

/// A launch options hash recorded from the wrong server's command would report a pending restart forever.
#[test]
fn nimsforest_without_a_launch_spec_is_not_reported_as_needing_a_restart() {
    let spec = EngineModel::new().spec;
    let state = &mut EngineStepState::default();
    state.record_request(EngineRunRequest::Run(Box::new(spec.clone())));
    let DesiredEngine::Run(mut run) = desired_run(&spec) else { unreachable!() };
    assert!(run.spec_for(Some(EngineKind::Nimsforest)).is_none() && run.spec_for(None).is_none());
    assert!(run.spec_for(Some(EngineKind::NatsServer)) == Some(&spec));
    run.nimsforest_spec = Some(spec.clone());
    assert!(run.spec_for(Some(EngineKind::Nimsforest)).is_some());
    let actual = ActualEngine {
        config_written_at: Some(Timestamp::UNIX_EPOCH),
        launch_match: LaunchOptionsMatch::NoLaunchSpec,
        ..ActualEngine::default()
    };
    assert!(matches!(decide_with(&desired_run(&spec), RUNNING, state, actual), Decision::InSync(_)));
}

#[test]
fn engine_is_not_restarted_if_its_binary_could_not_start_again() {
    let model = EngineModel::new();
    let state = &mut EngineStepState::default();
    state.record_request(EngineRunRequest::Run(Box::new(model.spec.clone())));
    let actual = |blocker: Option<Reason>| ActualEngine {
        config_written_at: Some(Timestamp::UNIX_EPOCH),
        launch_match: LaunchOptionsMatch::Matches(launch_digest()),
        start_blocker: blocker.map(|reason| Fault::new(reason, "too old")),
        restart: Some(RestartReason::requested(7)),
        ..ActualEngine::default()
    };
    let decide_for =
        |actual, state: &mut EngineStepState| decide_with(&desired_run(&model.spec), RUNNING, state, actual);
    assert!(matches!(decide_for(actual(None), state), Decision::Pending(_, EngineAction::Restart(_))));
    let blocked = decide_for(actual(Some(Reason::EngineDowngrade)), state);
    assert!(matches!(blocked, Decision::Waiting(fault) if fault.reason == Reason::EngineDowngrade));
}
