//! Kills every command after each of its effects, and does the same to the repair or the cancellation that follows.
//!
//! Every later command runs on a new device, so it has nothing but the forest to go by.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_basics::testing::{sample_path, sampling};
use forest_core::health::GateState;
use forest_core::signed_document::{ClosedPorts, ForestLifecycleStatus};

use super::simulation::{
    CommandRun, Device, HARMFUL_ENGINE, HARMFUL_FILE, HOSTNAME, SimulatedForest, binaries,
};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::members::PruneOptions;
use crate::plan::task::{BackupRestore, Task};
use crate::plan::tests::model::{Power, TargetEdit, apply, node, spec};
use crate::plan::{BinaryRoles, Target};
use crate::record::artifacts::NodeBinaries;
use crate::record::deployment;
use crate::record::launch_options::EngineEnvAndFiles;

/// The errors of a command that has rolled a harmful change back.
const ROLLBACK_REASONS: [Reason; 2] = [Reason::GateFailed, Reason::NimsforestRuntime];

/// While sampling is on, a command is killed at one in this many of its stages.
const SAMPLE_STRIDE: usize = 10;

/// Returns the stages to explore. They include the last one, where the command has ended, so every path has a result.
fn sample(mut stages: Vec<SimulatedForest>) -> Vec<SimulatedForest> {
    let last = stages.pop();
    sampling::one_in(SAMPLE_STRIDE, stages).chain(last).collect()
}

/// Follows all paths from the forests that a killed command can leave.
///
/// Most paths soon merge. A command is therefore killed once it reaches a forest that has already been explored.
#[derive(Default)]
struct Exploration {
    /// The fingerprints of the forests whose exploration has begun, and of those for which it has ended.
    visited: BTreeSet<String>,
    finished: Arc<BTreeSet<String>>,
    /// The forests that need no repair.
    results: Vec<SimulatedForest>,
}

impl Exploration {
    fn device(&self) -> Device {
        let mut device = Device::new();
        device.kill_points = Arc::clone(&self.finished);
        device
    }

    /// Repairs each of `stages`, the latest first, and kills that many successive repairs at each of their stages.
    fn repair_all(&mut self, stages: Vec<SimulatedForest>, kills: usize) {
        for forest in sample(stages).into_iter().rev() {
            let fingerprint = forest.fingerprint();
            if !self.visited.insert(fingerprint.clone()) {
                continue;
            }
            match self.repair(&forest) {
                Some(run) if kills > 0 => self.repair_all(run.stages, kills - 1),
                Some(run) => self.repair_all(vec![run.forest], 0),
                None => self.results.push(forest),
            }
            Arc::make_mut(&mut self.finished).insert(fingerprint);
        }
    }

    /// Runs the repair that `doctor` suggests, if it finds anything.
    fn repair(&self, forest: &SimulatedForest) -> Option<CommandRun> {
        let command = match forest.document().unfinished_operations().next() {
            Some(record) => record.resume_command("grove"),
            None if forest.nodes_with(Power::Stopped).is_empty() => return None,
            None => "morpheus node repair grove".to_owned(),
        };
        let run = self.device().repair(forest, command.strip_prefix("morpheus node repair grove").unwrap());
        let is_finished = run.forest.document().unfinished_operations().next().is_none();
        let is_expected = match run.result.as_ref().map_err(|error| error.reason) {
            Ok(()) => is_finished,
            Err(Reason::Interrupted) => true,
            // A repair reports a dead member after it has done its work.
            Err(Reason::NotHealthy) => is_finished && !run.forest.nodes_with(Power::Dead).is_empty(),
            Err(reason) => is_finished && ROLLBACK_REASONS.contains(&reason),
        };
        assert!(is_expected, "{:?} from {}", run.result, forest.fingerprint());
        Some(run)
    }

    /// Runs `node repair --cancel`. Returns `None` if it is refused, or if nothing is unfinished.
    fn cancel(&self, forest: &SimulatedForest) -> Option<CommandRun> {
        forest.document().unfinished_operations().next()?;
        let run = self.device().repair(forest, "--cancel");
        let is_expected = match run.result.as_ref().map_err(|error| error.reason) {
            Ok(()) | Err(Reason::Interrupted) => return Some(run),
            // Only a teardown takes back a plant.
            Err(Reason::LeaveLastNode) => {
                forest.document().membership.status == ForestLifecycleStatus::Provisioning
            }
            // A dead node may have the new binaries, and cannot be given the previous ones.
            Err(Reason::AgentUnreachable) => !forest.nodes_with(Power::Dead).is_empty(),
            Err(reason) => reason == Reason::NotSupported,
        };
        assert!(is_expected && run.stages.is_empty(), "{:?} from {}", run.result, forest.fingerprint());
        None
    }
}

/// Returns all that must not depend on where a command was killed.
fn outcome(forest: &SimulatedForest) -> impl PartialEq + Debug {
    let SimulatedForest { nodes, created, completed_work, entrance, .. } = forest;
    (&forest.document().membership, &forest.document().spec, nodes, created, completed_work, entrance)
}

/// A command, with every forest that killing it can leave.
struct KilledCommand {
    before: SimulatedForest,
    stages: Vec<SimulatedForest>,
}

impl KilledCommand {
    fn new(
        before: &SimulatedForest,
        edit: impl Fn(&mut Target, &ObservedForest) -> Result<(), CliError> + Sync,
    ) -> Self {
        Self::of(before, Device::new().change(before, &edit))
    }

    fn of(before: &SimulatedForest, run: CommandRun) -> Self {
        assert!(
            run.result.as_ref().err().is_none_or(|error| ROLLBACK_REASONS.contains(&error.reason)),
            "{:?}",
            run.result
        );
        let mut stages: Vec<_> = run.stages.into_iter().filter(SimulatedForest::exists).collect();
        stages.dedup_by_key(|forest| forest.fingerprint());
        assert!(stages.len() > 1, "the command has no operation");
        Self { before: before.clone(), stages }
    }

    /// Asserts that repairs always end in the same forest, which has the nodes with the numbers `members`.
    fn assert_resumes_to(&self, members: &[usize]) -> &Self {
        let mut exploration = Exploration::default();
        exploration.repair_all(self.stages.clone(), 1);
        // A local forest stops together with morpheus when their machine loses power.
        for mut stopped in sample(self.stages.clone()) {
            for id in stopped.nodes_with(Power::Running) {
                stopped.node_mut(&id).power = Power::Stopped;
            }
            let started = exploration.repair(&stopped).unwrap().forest;
            exploration.repair_all(vec![started], 0);
        }
        let results = exploration.results;
        assert_eq!(
            Vec::from_iter(results[0].nodes.keys().cloned()),
            Vec::from_iter(members.iter().copied().map(node))
        );
        for forest in &results {
            forest.assert_matches_document();
            forest.assert_entrance_matches_document();
            assert_eq!(outcome(forest), outcome(&results[0]));
        }
        self
    }

    /// Calls `check` with each stage and the result of cancelling it, wherever that cancellation is killed.
    fn for_each_cancellation(&self, check: impl Fn(&SimulatedForest, &SimulatedForest)) {
        let mut exploration = Exploration::default();
        let mut last_cancellation = None;
        // Some commands can be cancelled only at their start, so every sample has the first stage.
        let (first, later) = self.stages.split_first().unwrap();
        for killed in std::iter::once(first).chain(sampling::one_in(SAMPLE_STRIDE, later)) {
            let Some(run) = exploration.cancel(killed) else { continue };
            last_cancellation = run.stages.first().cloned();
            exploration.repair_all(run.stages, 0);
            for mut result in exploration.results.drain(..) {
                // The agent itself checks the gate of a turn that was given up.
                for node in result.nodes.values_mut() {
                    node.gate.take_if(|gate| *gate == GateState::Open);
                }
                result.assert_matches_document();
                check(killed, &result);
            }
        }
        if let Some(cancelled_twice) = last_cancellation.and_then(|forest| exploration.cancel(&forest)) {
            exploration.repair_all(vec![cancelled_twice.forest], 0);
            exploration.results.iter().for_each(SimulatedForest::assert_matches_document);
        }
    }

    /// Asserts that a cancellation works at first, and that it is later refused or takes everything back.
    fn assert_is_reversible(&self) {
        assert!(Exploration::default().cancel(&self.stages[0]).is_some());
        self.for_each_cancellation(|_, result| assert_eq!(result.nodes, self.before.nodes));
    }

    /// Asserts that a cancellation leaves nothing half done, creates no machine, and removes no earlier member.
    fn assert_cancels_cleanly(&self) {
        self.for_each_cancellation(|killed, result| {
            assert_eq!(result.created, killed.created);
            for id in self.before.nodes.keys() {
                assert_eq!(result.nodes.contains_key(id), killed.nodes.contains_key(id), "{id}");
            }
        });
    }
}

fn upgrade(agent: &'static str, engine: &'static str) -> impl TargetEdit {
    move |target: &mut Target, _: &ObservedForest| {
        let roles = BinaryRoles { agent: agent != "old", engine: engine != "old", standby: false };
        target.set_binaries(&Some(binaries(agent, engine)), roles, None, false)
    }
}

fn deploy(script: &'static str) -> impl TargetEdit {
    move |target: &mut Target, _: &ObservedForest| {
        let files = serde_json::from_value(serde_json::json!({"forest.yaml": script, script: ""})).unwrap();
        target.set_engine_files(EngineEnvAndFiles { files, ..EngineEnvAndFiles::default() });
        Ok(())
    }
}

fn run_task(task: Task) -> impl TargetEdit {
    move |target: &mut Target, _: &ObservedForest| {
        target.tasks.push(task.clone());
        Ok(())
    }
}

fn restore(streams: &[&str]) -> Task {
    let backup = "20270101-055744-768";
    Task::Restore(BackupRestore {
        backup: backup.parse().unwrap(),
        reference: sample_path(&format!("0.1/share/backups/grove/{backup}.json")).display().to_string(),
        streams: streams.iter().map(ToString::to_string).collect(),
        identity: None,
        signer: None,
        accept_revoked: false,
        overwrite: true,
        takes_safety_backup: true,
        closed_ports: ClosedPorts::None,
        is_resumed: false,
    })
}

/// Returns a forest of three nodes in which NimsForest runs `good.lua`.
fn nimsforest() -> SimulatedForest {
    let plant = |target: &mut Target, _: &ObservedForest| {
        let engine_kind = EngineKind::Nimsforest;
        target.document.spec.engine.kind = Some(engine_kind);
        deployment::set(&mut target.document, &Some(NodeBinaries { engine_kind, ..binaries("old", "old") }));
        target.add_members(3)
    };
    SimulatedForest::default().after(&plant).after(&deploy("good.lua"))
}

#[test]
fn update_of_the_ssh_keys() {
    let before = Device::new().apply_ssh_keys(&SimulatedForest::of(3), &["laptop", "old"]).unwrap();
    let mut run = Device::new().apply_ssh_keys(&before, &["laptop", "new"]);
    // The upload precedes the signature, and leaves nothing to resume.
    run.stages.retain(|stage| stage.document().spec != before.document().spec);

    KilledCommand::of(&before, run).assert_resumes_to(&[1, 2, 3]).assert_cancels_cleanly();
}

#[test]
fn plant() {
    KilledCommand::new(&SimulatedForest::default(), apply("nodes: 3\nusers: { shop: {} }"))
        .assert_resumes_to(&[1, 2, 3])
        .assert_cancels_cleanly();
}

#[test]
fn growth() {
    for (size, members) in [(1, &[1, 2, 3][..]), (3, &[1, 2, 3, 4, 5])] {
        KilledCommand::new(&SimulatedForest::of(size), |target, _| target.add_members(2))
            .assert_resumes_to(members)
            .assert_is_reversible();
    }
}

#[test]
fn shrink() {
    let forest = SimulatedForest::of(3);
    KilledCommand::new(&forest, |target, observed| target.remove_members(&[node(1)], observed))
        .assert_resumes_to(&[2, 3])
        .assert_is_reversible();
    KilledCommand::new(&forest, apply("nodes: 1")).assert_resumes_to(&[1]).assert_cancels_cleanly();
    let one_dead = forest.with_power(2, Power::Dead);
    KilledCommand::new(&one_dead, |target, observed| target.remove_members_by_force(&[node(2)], observed))
        .assert_resumes_to(&[1, 3])
        .assert_is_reversible();
}

#[test]
fn replacement() {
    for (forest, members) in [
        (SimulatedForest::of(1), &[2][..]),
        (SimulatedForest::of(3), &[2, 3, 4]),
        (SimulatedForest::of(3).with_power(1, Power::Dead), &[2, 3, 4]),
    ] {
        KilledCommand::new(&forest, |target, observed| target.replace_member(&node(1), observed))
            .assert_resumes_to(members)
            .assert_cancels_cleanly();
    }
}

#[test]
fn rescue() {
    let forest = SimulatedForest::of(3).with_power(2, Power::Dead).with_power(3, Power::Dead);
    let run = Device::new().repair(&forest, "--lost grove-node-2 --lost grove-node-3 --accept-data-loss");
    KilledCommand::of(&forest, run).assert_resumes_to(&[1]).assert_is_reversible();
}

#[test]
fn restart() {
    let command = KilledCommand::new(&SimulatedForest::of(3), |target, observed| {
        target.restarted = observed.members();
        Ok(())
    });
    let leaders_turn = command.stages.iter().find(|forest| forest.nodes[&node(1)].gate.is_some());
    assert_eq!(leaders_turn.unwrap().completed_work.len(), 2, "the leader restarts last");
    command.assert_resumes_to(&[1, 2, 3]).assert_is_reversible();
}

#[test]
fn failed_gate_refuses_the_plan_of_a_restart_unless_its_node_has_a_turn() {
    let mut forest = SimulatedForest::of(3);
    forest.node_mut(&node(2)).gate = Some(GateState::Failed);
    let [other, own] = [3, 2].map(|number| {
        Device::new().change(&forest, &|target: &mut Target, _: &ObservedForest| {
            target.restarted = vec![node(number)];
            Ok(())
        })
    });

    assert!(other.stages.is_empty());
    assert_eq!(other.result.unwrap_err().reason, Reason::GateFailed);
    own.result.unwrap();
}

#[test]
fn upgrade_and_its_rollback() {
    let forest = SimulatedForest::of(3);
    for engine in ["new", "old", HARMFUL_ENGINE] {
        KilledCommand::new(&forest, upgrade("new", engine))
            .assert_resumes_to(&[1, 2, 3])
            .assert_is_reversible();
    }
}

#[test]
fn deployment_and_its_rollback() {
    let forest = nimsforest();
    for script in ["new.lua", HARMFUL_FILE] {
        KilledCommand::new(&forest, deploy(script)).assert_resumes_to(&[1, 2, 3]).assert_is_reversible();
    }
}

#[test]
fn change_of_server_options_and_its_rollback() {
    let forest = SimulatedForest::of(3);
    for keys in [
        "server: { max_subs: 9000 }",
        "nodes: 4\nserver: { prof_port: 1 }",
        "nodes: 2\nserver: { prof_port: 1 }",
    ] {
        KilledCommand::new(&forest, apply(keys)).assert_resumes_to(&[1, 2, 3]).assert_is_reversible();
    }
}

#[test]
fn apply_of_everything() {
    let command = KilledCommand::new(&SimulatedForest::of(2), |target, observed| {
        apply("hetzner: { server_type: new }\nserver: { max_subs: 9000 }\nusers: { app: {} }")(
            target, observed,
        )?;
        upgrade("old", "new")(target, observed)
    });
    let first_removal = command.stages.iter().find(|forest| !forest.nodes.contains_key(&node(1))).unwrap();
    assert!(first_removal.document().server_rollout.is_finished(), "what cannot be undone comes last");
    command.assert_resumes_to(&[3, 4]).assert_cancels_cleanly();
}

#[test]
fn apply_that_prunes_a_dead_node_and_upgrades() {
    let command =
        KilledCommand::new(&SimulatedForest::of(4).with_power(2, Power::Dead), |target, observed| {
            target.match_members(&spec("nodes: 2"), PruneOptions { prune: true, force: true }, observed)?;
            upgrade("old", "new")(target, observed)
        });
    command.assert_resumes_to(&[1, 3]).assert_cancels_cleanly();
}

/// Applies a spec with a public port, and with or without a load balancer in front of it.
fn apply_public_port(nodes: usize, has_load_balancer: bool) -> impl TargetEdit {
    apply(&format!(
        "nodes: {nodes}\nhetzner: {{ ipv4: true, load_balancer: {has_load_balancer} }}\n\
         clients: {{ hostnames: [{HOSTNAME}] }}\nports: {{ hooks: {{ port: 8081, tls_port: 443, from: [any] }} }}"
    ))
}

#[test]
fn plant_behind_a_load_balancer() {
    KilledCommand::new(&SimulatedForest::default(), apply_public_port(2, true))
        .assert_resumes_to(&[1, 2])
        .assert_cancels_cleanly();
}

#[test]
fn load_balancer_that_is_turned_on_or_off() {
    for is_on in [true, false] {
        let before = SimulatedForest::default().after(&apply_public_port(2, !is_on));
        let command = KilledCommand::new(&before, apply_public_port(2, is_on));

        // A cancellation keeps the signed setting, and `doctor` then advises a repair.
        command.assert_resumes_to(&[1, 2]).for_each_cancellation(|_, cancelled| {
            Device::new().repair(cancelled, "").unwrap().assert_entrance_matches_document();
        });
    }
}

#[test]
fn replacement_behind_a_load_balancer() {
    let before = SimulatedForest::default().after(&apply_public_port(2, true));
    KilledCommand::new(&before, |target, observed| target.replace_member(&node(1), observed))
        .assert_resumes_to(&[2, 3])
        .assert_cancels_cleanly();
}

#[test]
fn removal_of_a_user() {
    let forest = SimulatedForest::of(3).after(&apply("users: { shop: {} }"));
    KilledCommand::new(&forest, apply("")).assert_resumes_to(&[1, 2, 3]).assert_cancels_cleanly();
}

#[test]
fn tasks() {
    KilledCommand::new(&nimsforest(), run_task(Task::Promote(node(2))))
        .assert_resumes_to(&[1, 2, 3])
        .assert_cancels_cleanly();
    let forest = SimulatedForest::of(2);
    for task in [
        Task::Rebalance,
        Task::AdvanceStream(<_>::default()),
        Task::RepairReplicas(vec!["orders".to_owned()]),
        Task::PassVariables(vec!["KEY".to_owned()]),
        Task::PinOperators,
        Task::SwitchRoot,
        Task::RotateShareAccounts,
        restore(&[]),
        Task::LockOut(node(9)),
        Task::Stop(vec![node(1), node(2)]),
    ] {
        KilledCommand::new(&forest, run_task(task)).assert_resumes_to(&[1, 2]).assert_cancels_cleanly();
    }
}

#[test]
fn repeated_apply_converges_without_needless_servers() {
    for (types, count) in [(&["old", "old"][..], 2), (&["old", "new", "old"], 2), (&["new", "old"], 3)] {
        let mut forest = SimulatedForest::of(types.len());
        for (node, name) in forest.nodes.values_mut().zip(types) {
            (*name).clone_into(&mut node.server_type);
        }
        let edit = apply(&format!("nodes: {count}\nhetzner: {{ server_type: new }}"));
        let resume = |target: &mut Target, observed: &ObservedForest| {
            edit(target, observed)?;
            let summary = crate::plan::plan(target, observed)?.summary;
            assert!(
                summary.pruned_subjects().is_empty() || count < types.len(),
                "resuming must not need --prune"
            );
            Ok(())
        };
        let needed = count - types.iter().filter(|name| **name == "new").count();
        let sizes = count.min(types.len())..=count.max(types.len()) + 1;
        for killed in sample(KilledCommand::new(&forest, &edit).stages) {
            let run = Device::new().change(&killed, &resume);
            assert!(run.stages.iter().all(|stage| sizes.contains(&stage.nodes.len())));
            let result = run.unwrap();
            let server_types: Vec<_> = result.nodes.values().map(|node| node.server_type.as_str()).collect();
            assert_eq!(server_types, vec!["new"; count]);
            assert_eq!(result.created.len(), types.len() + needed);
            assert_eq!(result.document().unfinished_operations().count(), 0);
        }
    }
}

#[test]
fn deployment_that_supersedes_an_interrupted_one_rolls_back_to_the_last_files_that_worked() {
    let good = nimsforest();
    let killed = &KilledCommand::new(&good, deploy("untested.lua")).stages[0];

    let rolled_back = Device::new().change(killed, &deploy(HARMFUL_FILE)).forest;

    assert_eq!(rolled_back.document().engine_files, good.document().engine_files);
    assert!(Device::new().change(&rolled_back, &deploy("good.lua")).stages.is_empty());
}

#[test]
fn restore_is_refused_unless_it_takes_over_all_of_an_interrupted_one() {
    let killed = &KilledCommand::new(&SimulatedForest::of(1), run_task(restore(&[]))).stages[0];
    let partial = Device::new().change(killed, &run_task(restore(&["ORDERS"])));
    assert_eq!(partial.result.unwrap_err().reason, Reason::RestoreRefused);
    assert_eq!(killed.after(&run_task(restore(&[]))).document().unfinished_operations().count(), 0);
}

#[test]
fn restore_that_a_node_refuses_stays_unfinished_only_if_it_has_taken_over_another() {
    let intact = SimulatedForest::of(1);
    let killed = KilledCommand::new(&intact, run_task(restore(&[]))).stages[0].clone();
    let Task::Restore(mut other) = restore(&[]) else { unreachable!() };
    other.backup = "20261227-060000-123".parse().unwrap();

    let unfinished = [intact, killed].map(|mut forest| {
        forest.refuses_restores = true;
        let run = Device::new().change(&forest, &run_task(Task::Restore(other.clone())));
        assert_eq!(run.result.unwrap_err().reason, Reason::RestoreRefused);
        run.forest.document().unfinished_operations().count()
    });

    assert_eq!(unfinished, [0, 1]);
}

#[test]
fn refused_restore_does_not_advise_resuming_another_command() {
    let mut restart = KilledCommand::new(&SimulatedForest::of(1), |target, observed| {
        target.restarted = observed.members();
        Ok(())
    });
    let mut forest = restart.stages.remove(0);
    forest.refuses_restores = true;

    let run = Device::new().change(&forest, &run_task(restore(&[])));

    assert_eq!(run.forest.document().unfinished_operations().count(), 1);
    let error = run.result.unwrap_err();
    assert_eq!(error.reason, Reason::RestoreRefused);
    assert!(!error.to_string().contains("node repair"), "{error}");
}
