use super::*;

fn launch_spec() -> ServerLaunchSpec {
    ServerLaunchSpec {
        command: forest_host::supervisor::ChildCommand::new("/opt/nats-server"),
        config_path: "/run/nats.conf".into(),
        config: String::new().into(),
        extra_files: Vec::new(),
    }
}

fn launch_digest() -> EngineLaunchConfigHash {
    let settings = crate::host::state_file::tests::settings(std::path::Path::new("/nowhere"));
    EngineLaunchConfigHash::new(&settings, &forest_host::supervisor::ChildCommand::new("/opt/nats-server"))
}

fn desired_run(spec: &ServerLaunchSpec) -> DesiredEngine {
    DesiredEngine::Run(Box::new(EngineRunSpec {
        spec: spec.clone(),
        join_marker: None,
        releases_join_slot: false,
        expired_grants: Vec::new(),
        start_after: None,
    }))
}

fn decide_with(
    desired: &DesiredEngine,
    child: ObservedChildProcess,
    state: &EngineReconcileState,
    actual: ObservedEngineState<'_>,
) -> ReconcileDecision<EngineProcessAction> {
    let inputs = EngineReconcileInputs {
        now: Instant::now(),
        child,
        server_pid: None,
        version: None,
        is_api_unreachable: false,
        actual,
    };
    decide(&inputs, desired, state).0
}

const RUNNING: ObservedChildProcess = ObservedChildProcess::RUNNING;

#[test]
fn running_server_is_stopped_by_a_duplicate_node_id_but_not_by_an_unmet_start_condition() {
    let fault = Fault::new(Reason::NoWitness, "none");
    let state = &mut EngineReconcileState::default();
    let [do_not_start, id_conflict] =
        [DesiredEngine::DoNotStart(fault.clone()), DesiredEngine::StopWithFault(fault)];
    state.last_request = Some(EngineRunOrStopRequest::Run(Box::new(launch_spec())));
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
    state.last_request = Some(EngineRunOrStopRequest::Stop);
    for desired in [&do_not_start, &id_conflict] {
        assert!(matches!(
            decide_with(desired, exited, state, ObservedEngineState::default()),
            ReconcileDecision::Waiting(_)
        ));
    }
}

#[test]
fn server_is_not_restarted_if_its_binary_could_not_start_again() {
    let state = &mut EngineReconcileState::default();
    state.last_request = Some(EngineRunOrStopRequest::Run(Box::new(launch_spec())));
    let actual = |blocker: Option<Reason>| ObservedEngineState {
        is_config_written: true,
        launch_match: LaunchOptionsMatch::Matches(launch_digest()),
        start_blocker: blocker.map(|reason| Fault::new(reason, "too old")),
        restart: Some(PendingEngineRestart::requested(7)),
        ..ObservedEngineState::default()
    };
    let decide_for = |actual, state: &EngineReconcileState| {
        decide_with(&desired_run(&launch_spec()), RUNNING, state, actual)
    };
    assert!(matches!(
        decide_for(actual(None), state),
        ReconcileDecision::Pending(_, EngineProcessAction::Restart(_))
    ));
    let blocked = decide_for(actual(Some(Reason::EngineDowngrade)), state);
    assert!(matches!(blocked, ReconcileDecision::Waiting(fault) if fault.reason == Reason::EngineDowngrade));
}

#[test]
fn server_is_reloaded_only_once_it_responds_and_only_with_a_config_that_is_new_and_reloadable() {
    let reloads = |server_pid, is_config_loaded, unreloadable_change| {
        let actual = ObservedEngineState {
            is_config_loaded,
            unreloadable_change,
            launch_match: LaunchOptionsMatch::Matches(launch_digest()),
            ..ObservedEngineState::default()
        };
        let inputs = EngineReconcileInputs {
            now: Instant::now(),
            child: RUNNING,
            server_pid,
            version: None,
            is_api_unreachable: false,
            actual,
        };
        let (decision, _) = decide(&inputs, &desired_run(&launch_spec()), &EngineReconcileState::default());
        matches!(decision, ReconcileDecision::Pending(_, EngineProcessAction::Reload(_)))
    };
    assert!(reloads(RUNNING.pid, false, None));
    assert!(!reloads(None, false, None), "the signal would kill a starting server");
    assert!(!reloads(RUNNING.pid, true, None));
    assert!(!reloads(RUNNING.pid, false, Some(restart_needed_fault(7))));
}
