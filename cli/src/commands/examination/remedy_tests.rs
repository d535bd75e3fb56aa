//! Checks the remedies against the command line and the planner, for generated states of a forest.

use clap::Parser as _;
use forest_basics::reason::HealthStatus;
use forest_basics::testing::sampling;
use forest_core::diagnosis::RemedyCommand;
use forest_core::health::HealthCheckName::{EngineProcess, NatsJetstream, RegistryEntry, ShareMounted};
use forest_core::health::JetStreamUsageReport;
use forest_core::signed_document::MemberState;
use proptest::prelude::*;
use proptest::sample::select;

use super::tests::{state, stream_health, stream_problem};
use super::*;
use crate::commands::Cli;
use crate::machines::NodeMachine;
use crate::plan::tests::model::{ModelForest, Power, node, plan_edit};
use crate::plan::tests::repairs::{interrupt, killed_rescue};
use crate::plan::{Plan, Target};
use crate::transport::probe::samples::{fail_engine, healthy_probe, kill_node, report_mut, set_check};

/// A forest as both the planner and the diagnosis see it.
struct Scene {
    observed: ObservedForest,
    probes: Vec<NodeProbeResult>,
    streams: StreamHealthReport,
}

impl Scene {
    fn of(forest: &ModelForest) -> Self {
        let mut observed = forest.inspect();
        let running = forest.nodes_with(Power::Running);
        let mut probes: Vec<_> =
            (1..).zip(&observed.nodes).map(|(number, _)| healthy_probe(number)).collect();
        let mut down = observed.document.membership.ids();
        down.retain(|id| !running.contains(id));
        for (index, _) in observed.nodes.keys().enumerate().filter(|(_, id)| down.contains(id)) {
            kill_node(&mut probes, index);
        }
        let leader = running.first().filter(|_| observed.has_quorum_without(&down)).map(ToString::to_string);
        for probe in probes.iter_mut().filter(|probe| probe.health.is_ok()) {
            let report = report_mut(probe);
            report.leader.clone_from(&leader);
            report.jetstream = Some(JetStreamUsageReport::default());
            observed.nodes.get_mut(&report.node_id).unwrap().report = Some(report.clone());
        }
        Self { observed, probes, streams: stream_health(down.len(), Vec::new()) }
    }

    fn state(&self) -> ForestState<'_> {
        let mut state = ForestState { streams: Some(&self.streams), ..state(&self.probes) };
        add_members(&mut state, &self.observed);
        state
    }

    fn actions(&self) -> Vec<RemedyAction> {
        diagnose(&self.state())
            .problems
            .iter()
            .filter_map(|problem| problem.remedy.action().cloned())
            .collect()
    }

    /// Plans `action` as its command does. Returns `None` if it changes no member.
    fn plan(&self, action: &RemedyAction) -> Option<Result<Plan, CliError>> {
        let id = |name: &String| name.parse::<NodeId>().unwrap();
        let uninspected = &ObservedForest { drift: None, ..self.observed.clone() };
        Some(match action {
            RemedyAction::Repair { .. } => {
                plan_edit(&self.observed, &|target: &mut Target, observed: &ObservedForest| {
                    target.resume_all(observed).map(drop)
                })
            }
            RemedyAction::Rescue(lost) => {
                plan_edit(&self.observed, &|target: &mut Target, observed: &ObservedForest| {
                    target.give_up(&lost.iter().map(id).collect::<Vec<_>>(), observed)?;
                    target.resume_all(observed).map(drop)
                })
            }
            RemedyAction::Replace { node, .. } => {
                plan_edit(uninspected, &|target: &mut Target, observed: &ObservedForest| {
                    target.replace_member(&id(node), observed)
                })
            }
            RemedyAction::Grow { nodes, .. } => {
                plan_edit(uninspected, &|target: &mut Target, _: &ObservedForest| target.add_members(*nodes))
            }
            RemedyAction::ForceRemoval { node, .. } => {
                plan_edit(uninspected, &|target: &mut Target, observed: &ObservedForest| {
                    target.remove_members_by_force(&[id(node)], observed)
                })
            }
            _ => return None,
        })
    }
}

/// The state of a machine, which is `None` if it has been deleted with its store.
fn machine_state() -> impl Strategy<Value = Option<Power>> {
    select(vec![
        Some(Power::Running),
        Some(Power::Running),
        Some(Power::Running),
        Some(Power::Stopped),
        Some(Power::Dead),
        None,
    ])
}

fn interrupted_command(forest: ModelForest, command: &str) -> ModelForest {
    let last = node(forest.nodes.len());
    let plan =
        plan_edit(&forest.observe(), &|target: &mut Target, observed: &ObservedForest| match command {
            "grow" => target.add_members(1),
            "shrink" => target.remove_members(std::slice::from_ref(&last), observed),
            _ => target.replace_member(&last, observed),
        });
    plan.map_or(forest.clone(), |plan| interrupt(forest, plan, command, false))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(256)))]

    #[test]
    fn remedy_is_complete_is_accepted_by_the_planner_and_gives_up_data_only_as_a_last_resort(
        machines in prop::collection::vec(machine_state(), 1..=5),
        is_ssh: bool,
        interrupted in prop::option::of(select(vec!["grow", "shrink", "node replace"])),
        stream_reason in select(StreamHealthReport::REASONS.to_vec()),
        has_offline_stream: bool,
        warning in select(vec![(EngineProcess, Reason::EngineRestartNeeded), (NatsJetstream, Reason::GateFailed), (ShareMounted, Reason::ShareHostUnreachable)]),
    ) {
        let kind = if is_ssh { NodeMachine::Ssh } else { NodeMachine::cloud };
        let mut forest = ModelForest::on(kind, &["a", "b", "c", "d", "e"][..machines.len()]);
        if let Some(command) = interrupted {
            forest = interrupted_command(forest, command);
        }
        for (number, power) in (1..).zip(&machines) {
            match power {
                Some(power) => forest.node_mut(&node(number)).power = *power,
                None => _ = forest.nodes.remove(&node(number)),
            }
        }
        let mut scene = Scene::of(&forest);
        if let Some(probe) = scene.probes.iter_mut().find(|probe| probe.health.is_ok()) {
            set_check(probe, warning.0, HealthStatus::Warn, warning.1);
        }
        let reasons = [stream_reason.0].into_iter().chain(has_offline_stream.then_some(Reason::StreamOffline));
        scene.streams.problems = reasons.map(|reason| stream_problem(reason, "ORDERS", &[])).collect();
        let provider = Some(if is_ssh { MachineProviderKind::Ssh } else { MachineProviderKind::Hetzner });
        let has_leader = scene.observed.reports().any(reports_meta_leader);
        let can_start_node = machines.contains(&Some(Power::Stopped));

        let problems = diagnose(&ForestState { provider, ..scene.state() }).problems;

        prop_assert!(!problems.is_empty());
        for problem in &problems {
            let next = &problem.remedy.next;
            prop_assert!(!next.contains("FOREST") && !next.contains("NODE"), "{next}");
            prop_assert!(!next.contains("teardown") || !machines.contains(&Some(Power::Running)) && !can_start_node, "{next}");
            let Some(RemedyCommand { action, arguments, placeholder, precondition, destructive }) = &problem.remedy.command else {
                continue;
            };
            prop_assert!(Cli::try_parse_from([&["morpheus".to_owned()], &arguments[..]].concat()).is_ok(), "{next}");
            prop_assert!(placeholder.is_none_or(|name| next.contains(&format!("where {name} is"))), "{next}");
            prop_assert!(!destructive || precondition.is_some() && !can_start_node, "{next}");
            if matches!(action, RemedyAction::Replace { .. } | RemedyAction::Grow { .. }) {
                prop_assert_eq!(next.contains("--machine"), is_ssh, "{}", next);
                prop_assert!(has_leader && (next.contains("replace") || next.contains("--nodes")), "{next}");
            }
            let Some(plan) = scene.plan(action) else { continue };
            let plan = plan.map_err(|error| TestCaseError::fail(format!("{next}: {error}")))?;
            if matches!(action, RemedyAction::Repair { .. }) && !problem.nodes.is_empty() && problem.status == HealthStatus::Fail {
                prop_assert!(!plan.started_nodes().is_empty(), "{next} starts no node: {problem:?}");
            }
        }
    }
}

#[test]
fn interrupted_rescue_explains_the_lost_nodes_and_is_cancelled_after_a_recovery() {
    let mut forest = killed_rescue();
    assert_eq!(Scene::of(&forest).actions(), [RemedyAction::Repair { accept_data_loss: true }]);
    forest.document.instance = "recovered".to_owned();
    assert_eq!(Scene::of(&forest).actions(), [RemedyAction::Cancel, RemedyAction::Cancel]);
}

#[test]
fn member_that_has_left_or_is_leaving_without_a_record_needs_a_shrink() {
    let mut leaving = ModelForest::of(3);
    leaving.document.membership.set_state(&node(2), MemberState::Leaving);
    let mut departed = Scene::of(&ModelForest::of(3));
    let state = departed.observed.nodes.get_mut(&node(2)).unwrap();
    (state.is_departing, state.is_registered) = (true, false);
    for scene in [Scene::of(&leaving), departed] {
        assert_eq!(scene.actions(), [RemedyAction::Shrink(node(2).to_string())]);
    }
}

#[test]
fn running_command_accounts_only_for_the_node_that_it_restarts() {
    let count_problems = |restarted, reason| {
        let mut scene = Scene::of(&interrupted_command(ModelForest::of(3), "grow"));
        scene.observed.document.operations[0].rolling_nodes = vec![node(restarted)];
        fail_engine(&mut scene.probes, 1, reason);
        diagnose(&ForestState { is_command_running: true, ..scene.state() }).problems.len()
    };
    assert_eq!(count_problems(2, Reason::EngineStarting), 0);
    assert_eq!(count_problems(3, Reason::EngineStarting), 1);
    assert_eq!(count_problems(2, Reason::EngineCrashLoop), 1);
}

#[test]
fn advice_on_a_failed_gate_covers_a_single_replica() {
    let Remedy { next, command } =
        Remedy::for_reason("grove", Reason::GateFailed, Reason::GateFailed.remedy());
    assert!(next.contains("recreate a damaged consumer") && next.contains("backup list grove"), "{next}");
    assert_eq!(command, None, "no one command cures every kind of damage");
}

#[test]
fn waiting_is_advised_only_while_something_is_under_way() {
    let advice = |forest: &ModelForest, minutes| {
        let mut scene = Scene::of(forest);
        let since = scene.state().now - jiff::SignedDuration::from_mins(minutes);
        set_check(&mut scene.probes[0], NatsJetstream, HealthStatus::Warn, Reason::NotMember);
        report_mut(&mut scene.probes[0]).checks[NatsJetstream].since = Some(since);

        let problems = diagnose(&scene.state()).problems;
        problems.into_iter().find(|problem| problem.has_reason(Reason::NotMember)).unwrap().remedy.next
    };
    let healthy = ModelForest::of(3);
    let without_quorum = ModelForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead);

    assert_eq!(advice(&healthy, 4), Reason::NotMember.remedy());
    assert_eq!(advice(&healthy, 60), "look for the cause in `morpheus logs grove grove-node-1`");
    assert_eq!(advice(&without_quorum, 4), "restore the quorum first");
}

#[test]
fn fork_is_to_be_resolved_before_a_restart() {
    let mut scene = Scene::of(&ModelForest::of(3));
    set_check(&mut scene.probes[0], EngineProcess, HealthStatus::Warn, Reason::EngineRestartNeeded);
    set_check(&mut scene.probes[1], RegistryEntry, HealthStatus::Warn, Reason::DocumentForked);
    assert_eq!(scene.actions()[0], RemedyAction::Repair { accept_data_loss: false });
}

#[test]
fn last_survivor_is_not_to_be_restarted() {
    let mut scene = Scene::of(&ModelForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead));
    set_check(&mut scene.probes[0], EngineProcess, HealthStatus::Warn, Reason::EngineRestartNeeded);
    assert_eq!(scene.actions(), [RemedyAction::Rescue(vec![node(2).to_string(), node(3).to_string()])]);
}

#[test]
fn survivor_whose_agent_has_just_reloaded_is_not_given_up() {
    let forest = ModelForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead);
    let rescue = RemedyAction::Rescue(vec![node(2).to_string(), node(3).to_string()]);
    let without_probe = |reason| {
        let mut scene = Scene::of(&forest);
        set_check(&mut scene.probes[0], EngineProcess, HealthStatus::Fail, reason);
        let report = report_mut(&mut scene.probes[0]);
        report.jetstream = None;
        scene.observed.nodes.get_mut(&node(1)).unwrap().report = Some(report.clone());
        scene
    };
    let advice = |scene: &Scene| diagnose(&scene.state()).problems.remove(0).remedy.next;

    let reloaded = without_probe(Reason::Starting);
    let refusal = reloaded.plan(&rescue).unwrap().unwrap_err();
    for text in [advice(&reloaded), refusal.to_string()] {
        assert!(text.contains("not known yet"), "{text}");
        assert!(!text.contains("teardown") && !text.contains("--lost"), "{text}");
    }

    // The next report decides.
    Scene::of(&forest).plan(&rescue).unwrap().unwrap();
    assert!(advice(&without_probe(Reason::EngineCrashLoop)).contains("no surviving server is running"));
}

#[test]
fn forest_of_dead_machines_leads_to_the_runbook_and_not_to_a_repair() {
    let scene = Scene::of(&ModelForest::of(2).with_power(1, Power::Dead).with_power(2, Power::Dead));
    let problems = diagnose(&scene.state()).problems;
    assert!(problems[0].remedy.next.contains("everything-is-lost"), "{problems:?}");
    assert!(scene.actions().is_empty(), "{problems:?}");
}

#[test]
fn replacement_is_named_without_an_inspection_of_the_machine() {
    let scene = Scene::of(&ModelForest::of(3).with_power(3, Power::Dead));
    let mut state = scene.state();
    state.provider = Some(MachineProviderKind::Hetzner);
    state.nodes[2].machine = MachineState::Uninspected;
    let next = diagnose(&state).problems.remove(0).remedy.next;
    assert!(next.contains("node repair") && next.contains("node replace"), "{next}");
}

#[test]
fn interrupted_shrink_of_a_dead_machine_is_to_be_forced() {
    let forest = interrupted_command(ModelForest::of(4), "shrink").with_power(4, Power::Dead);
    let forced = RemedyAction::ForceRemoval { node: node(4).to_string(), accept_data_loss: false };
    assert_eq!(Scene::of(&forest).actions(), [forced]);
}

#[test]
fn dead_node_is_not_to_be_replaced_while_the_quorum_needs_a_stopped_node_that_is_leaving() {
    let forest = interrupted_command(ModelForest::of(4), "shrink").with_power(1, Power::Dead);
    let actions = Scene::of(&forest.with_power(4, Power::Stopped)).actions();
    assert!(!actions.iter().any(|action| matches!(action, RemedyAction::Replace { .. })), "{actions:?}");
}

#[test]
fn deleted_machine_of_a_leaving_node_does_not_make_a_repair_the_cure_for_a_lost_quorum() {
    let mut forest = interrupted_command(ModelForest::of(2), "shrink").with_power(1, Power::Dead);
    forest.nodes.remove(&node(2));
    let scene = Scene::of(&forest);
    let problems = diagnose(&scene.state()).problems;
    assert!(problems[0].has_reason(Reason::QuorumLost), "{problems:?}");
    assert_eq!(problems[0].remedy.action(), None, "{problems:?}");
}

#[test]
fn unreadable_share_comes_before_the_repair_that_needs_it() {
    let scene = Scene::of(&interrupted_command(ModelForest::of(3), "grow"));
    let outage =
        Problem::new(ProblemSubject::Share, Reason::RegistryUnreadable, "", "", Remedy::manual("grove", ""));
    let problems = diagnose(&ForestState { other_problems: vec![outage.clone()], ..scene.state() }).problems;
    assert_eq!((&problems[0], problems[1].remedy.action()), (&outage, None));
}
