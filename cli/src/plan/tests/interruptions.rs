//! Kills every command at every stage, and then kills its repair or its cancellation at every stage too.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use forest_core::backup::BackupId;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::signed_document::ClosedPorts;
use jiff::Timestamp;

use super::model::{
    HARMFUL_ENGINE, HARMFUL_FILE, ModelForest, Power, TargetEdit, apply, binaries, node, plan_edit, spec,
};
use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::task::{BackupRestore, Task};
use crate::plan::{BinaryRoles, Plan, Target};
use crate::record::launch_options::EngineEnvAndFiles;

const MAX_REPAIRS: usize = 3;

/// A command on a forest.
struct ModelCommand {
    name: String,
    before: ModelForest,
    plan: Plan,
    /// The names of the nodes afterwards, by their numbers.
    members: &'static [usize],
}

impl ModelCommand {
    fn new(
        name: &str,
        before: &ModelForest,
        members: &'static [usize],
        edit: impl Fn(&mut Target, &ObservedForest) -> Result<(), CliError>,
    ) -> Self {
        let plan = plan_edit(&before.observe(), &edit).unwrap();
        assert_ne!(plan.operations, [], "{name}");
        Self { name: name.to_owned(), before: before.clone(), plan, members }
    }

    fn accepts_data_loss(&self) -> bool {
        self.name.contains("--accept-data-loss")
    }

    /// Runs `check` with the forest that a kill leaves at each stage, and with the result of the whole command.
    fn at_each_stage(&self, check: impl Fn(&ModelForest, &ModelForest)) {
        let stages = self.before.stages(&self.plan, self.accepts_data_loss());
        let finished = self.follow_suggestions(stages.last().unwrap());
        assert!(finished.nodes.keys().cloned().eq(self.members.iter().copied().map(node)), "{}", self.name);
        for (number, killed) in stages.iter().enumerate() {
            let result = catch_unwind(AssertUnwindSafe(|| check(killed, &finished)));
            assert!(result.is_ok(), "`{}` was killed at stage {number}", self.name);
        }
    }

    /// Returns the stages of the repair that `doctor` suggests. There are none if it finds nothing.
    fn repair(&self, forest: &ModelForest) -> Vec<ModelForest> {
        let suggestion =
            forest.document.unfinished_operations().next().map(|record| record.resume_command("grove"));
        if suggestion.is_none() && forest.nodes_with(Power::Stopped).is_empty() {
            return Vec::new();
        }
        let has_flag = suggestion.is_some_and(|command| command.contains("--accept-data-loss"));
        assert!(!has_flag || self.accepts_data_loss());
        let resume = |target: &mut Target, observed: &ObservedForest| target.resume_all(observed).map(drop);
        forest.stages(&plan_edit(&forest.inspect(), &resume).unwrap(), has_flag)
    }

    fn follow_suggestions(&self, killed: &ModelForest) -> ModelForest {
        let mut forest = killed.clone();
        for _ in 0..=MAX_REPAIRS {
            let Some(repaired) = self.repair(&forest).pop() else {
                forest.assert_matches_document();
                return forest;
            };
            forest = repaired;
        }
        panic!("the repairs do not converge: {:#?}", forest.document.operations);
    }
}

fn upgrade(agent: &'static str, engine: &'static str) -> impl TargetEdit {
    move |target: &mut Target, _: &ObservedForest| {
        let roles = BinaryRoles { agent: agent != "old", engine: engine != "old" };
        target.set_binaries(&Some(binaries(agent, engine)), roles, None, false)
    }
}

fn deploy(script: &'static str) -> impl TargetEdit {
    move |target: &mut Target, _: &ObservedForest| {
        let files = serde_json::from_value(serde_json::json!({"forest.yaml": script, script: ""})).unwrap();
        target.set_engine_files(EngineEnvAndFiles { files, values: Vec::new() });
        Ok(())
    }
}

#[test]
fn deployment_that_supersedes_an_interrupted_one_rolls_back_to_the_last_files_that_worked() {
    let good = ModelForest::of(3).after(&deploy("good.lua"));
    let plan = plan_edit(&good.observe(), &deploy("untested.lua")).unwrap();
    let mut stages = good.stages(&plan, false).into_iter();
    let killed = stages.find(|forest| forest.document.unfinished_operations().next().is_some()).unwrap();

    let rolled_back = killed.after(&deploy(HARMFUL_FILE));

    assert_eq!(rolled_back.document.engine_files, good.document.engine_files);
    assert_eq!(plan_edit(&rolled_back.observe(), &deploy("good.lua")).unwrap().operations, []);
}

/// Returns the commands of which a cancellation takes back everything.
fn reversible_commands() -> Vec<ModelCommand> {
    let three = &ModelForest::of(3);
    let one_dead = &three.clone().with_power(2, Power::Dead);
    let two_dead = &one_dead.clone().with_power(3, Power::Dead);
    let deployed = &ModelForest::of(3).after(&deploy("old.lua"));
    vec![
        ModelCommand::new("plant", &ModelForest::empty(), &[1, 2, 3], apply("nodes: 3")),
        ModelCommand::new("grow", three, &[1, 2, 3, 4, 5], |target, _| target.add_members(2)),
        ModelCommand::new("grow from one node", &ModelForest::of(1), &[1, 2, 3], |target, _| {
            target.add_members(2)
        }),
        ModelCommand::new("shrink", three, &[2, 3], |target, observed| {
            target.remove_members(&[node(1)], false, observed)
        }),
        ModelCommand::new("shrink --force --accept-data-loss", one_dead, &[1, 3], |target, observed| {
            target.remove_members(&[node(2)], true, observed)
        }),
        ModelCommand::new("restart", three, &[1, 2, 3], |target, observed| {
            target.restarted = observed.members();
            Ok(())
        }),
        ModelCommand::new("upgrade", three, &[1, 2, 3], upgrade("new", "new")),
        ModelCommand::new("upgrade of the agent", three, &[1, 2, 3], upgrade("new", "old")),
        ModelCommand::new("harmful upgrade", three, &[1, 2, 3], upgrade("new", HARMFUL_ENGINE)),
        ModelCommand::new("apply of files", deployed, &[1, 2, 3], deploy("new.lua")),
        ModelCommand::new("apply of harmful files", deployed, &[1, 2, 3], deploy(HARMFUL_FILE)),
        ModelCommand::new("apply of options", three, &[1, 2, 3], apply("server: { max_subs: 9000 }")),
        ModelCommand::new("apply of harmful options", three, &[1, 2, 3], apply("server: { prof_port: 1 }")),
        ModelCommand::new(
            "apply of harmful options and more nodes",
            three,
            &[1, 2, 3],
            apply("nodes: 4\nserver: { prof_port: 1 }"),
        ),
        ModelCommand::new(
            "apply of harmful options and fewer nodes",
            three,
            &[1, 2, 3],
            apply("nodes: 2\nserver: { prof_port: 1 }"),
        ),
        ModelCommand::new("repair --lost --accept-data-loss", two_dead, &[1], |target, observed| {
            target.give_up(&[node(2), node(3)], observed)
        }),
    ]
}

/// Returns the commands whose finished operations stay after a cancellation.
fn other_commands() -> Vec<ModelCommand> {
    let three = &ModelForest::of(3).after(&apply("users: { shop: {} }"));
    let one_dead = &three.clone().with_power(2, Power::Dead);
    let replace = |number| {
        move |target: &mut Target, observed: &ObservedForest| target.replace_member(&node(number), observed)
    };
    let mut commands = vec![
        ModelCommand::new(
            "apply of a new forest",
            &ModelForest::empty(),
            &[1, 2],
            apply("nodes: 2\nusers: { shop: {} }"),
        ),
        ModelCommand::new("user remove", three, &[1, 2, 3], |target, observed| {
            target.set_settings(spec(""), None, observed)
        }),
        ModelCommand::new("shrink to one node", three, &[3], |target, observed| {
            target.remove_members(&[node(1), node(2)], false, observed)
        }),
        ModelCommand::new("replace", three, &[2, 3, 4], replace(1)),
        ModelCommand::new("replace of the only node", &ModelForest::of(1), &[2], replace(1)),
        ModelCommand::new("replace of a dead node", one_dead, &[1, 3, 4], replace(2)),
        ModelCommand::new("apply of everything", &ModelForest::of(2), &[3, 4], |target, observed| {
            apply("hetzner: { server_type: new }\nserver: { max_subs: 9000 }\nusers: { app: {} }")(
                target, observed,
            )?;
            upgrade("old", "new")(target, observed)
        }),
        ModelCommand::new(
            "apply that prunes a dead node and upgrades",
            &ModelForest::of(4).with_power(2, Power::Dead),
            &[1, 3],
            |target, observed| {
                target.match_members(&spec("nodes: 2"), true, true, observed)?;
                upgrade("old", "new")(target, observed)
            },
        ),
    ];
    let restore = BackupRestore {
        backup: BackupId::at(Timestamp::UNIX_EPOCH),
        reference: String::new(),
        streams: Vec::new(),
        identity: None,
        signer: None,
        accept_revoked: false,
        overwrite: true,
        takes_safety_backup: true,
        closed_ports: ClosedPorts::None,
        is_resumed: false,
    };
    let tasks = [
        Task::Promote(node(2)),
        Task::Rebalance,
        Task::AdvanceStream(<_>::default()),
        Task::RepairReplicas(vec!["orders".to_owned()]),
        Task::PassVariables(vec!["KEY".to_owned()]),
        Task::PinOperators,
        Task::SwitchRoot,
        Task::RotateShareAccounts,
        Task::Restore(restore),
        Task::LockOut(node(9)),
        Task::Stop(three.observe().members()),
    ];
    commands.extend(tasks.map(|task| {
        let mut forest = three.clone();
        forest.document.spec.engine.kind = matches!(task, Task::Promote(_)).then_some(EngineKind::Nimsforest);
        ModelCommand::new(&task.stage(), &forest, &[1, 2, 3], |target, _| {
            target.tasks.push(task.clone());
            Ok(())
        })
    }));
    commands
}

fn all_commands() -> impl Iterator<Item = ModelCommand> {
    reversible_commands().into_iter().chain(other_commands())
}

/// Returns all that must not depend on where a command was killed.
fn outcome(forest: &ModelForest) -> impl PartialEq + Debug {
    let ModelForest { document, nodes, created, completed_work, .. } = forest;
    (document.membership.without_keys(), &document.spec, nodes, created, completed_work)
}

/// Returns the stages of `node repair --cancel`. There are none if it is refused, or if nothing is unfinished.
fn cancel(forest: &ModelForest) -> Vec<ModelForest> {
    match plan_edit(&forest.observe(), &Target::cancel_all) {
        Ok(plan) if plan.summary.changes.is_empty() => Vec::new(),
        Ok(plan) => forest.stages(&plan, false),
        // A dead node may have the new binaries, and cannot be given the previous ones.
        Err(error)
            if error.reason == Reason::AgentUnreachable && !forest.nodes_with(Power::Dead).is_empty() =>
        {
            Vec::new()
        }
        Err(error) => {
            // Only a teardown takes back a plant.
            let is_plant = Target::new(&forest.observe()).is_planting();
            assert_eq!(
                error.reason,
                if is_plant { Reason::LeaveLastNode } else { Reason::NotSupported },
                "{error}"
            );
            Vec::new()
        }
    }
}

#[test]
fn repair_reaches_the_target_wherever_the_command_and_the_first_repair_are_killed() {
    for command in all_commands() {
        command.at_each_stage(|killed, finished| {
            for forest in [killed].into_iter().chain(&command.repair(killed)) {
                assert_eq!(outcome(&command.follow_suggestions(forest)), outcome(finished));
            }
        });
    }
}

/// A local forest stops together with morpheus when their machine loses power.
#[test]
fn repair_reaches_the_target_if_all_nodes_stop_when_the_command_is_killed() {
    for command in all_commands() {
        command.at_each_stage(|killed, finished| {
            let mut stopped = killed.clone();
            for id in killed.nodes_with(Power::Running) {
                stopped.node_mut(&id).power = Power::Stopped;
            }
            assert_eq!(outcome(&command.follow_suggestions(&stopped)), outcome(finished));
        });
    }
}

#[test]
fn cancellation_is_refused_or_restores_the_nodes_wherever_it_and_the_command_are_killed() {
    for command in reversible_commands() {
        let signed = &command.before.stages(&command.plan, false)[0];
        assert_eq!(cancel(signed).is_empty(), command.name == "plant", "{}", command.name);
        command.at_each_stage(|killed, _| {
            for mut forest in cancel(killed) {
                // The agent itself checks the gate of a restart that was given up.
                for node in forest.nodes.values_mut().filter(|_| command.name == "restart") {
                    node.gate = None;
                }
                assert_eq!(command.follow_suggestions(&forest).nodes, command.before.nodes);
                if let Some(cancelled_twice) = cancel(&forest).last() {
                    command.follow_suggestions(cancelled_twice);
                }
            }
        });
    }
}

#[test]
fn cancellation_leaves_nothing_half_done_and_removes_no_earlier_member() {
    for command in other_commands() {
        command.at_each_stage(|killed, _| {
            for forest in cancel(killed) {
                let result = command.follow_suggestions(&forest);
                assert_eq!(result.created, killed.created);
                assert!(
                    command
                        .before
                        .nodes
                        .keys()
                        .all(|id| result.nodes.contains_key(id) == killed.nodes.contains_key(id))
                );
            }
        });
    }
}

#[test]
fn record_from_before_a_recovery_is_not_resumed() {
    let forest = ModelForest::of(3);
    let mut killed =
        forest.stages(&plan_edit(&forest.observe(), &upgrade("new", "new")).unwrap(), false).remove(0);
    killed.document.instance = "recovered".to_owned();
    let observed = killed.inspect();
    assert_eq!(Target::new(&observed).resume_all(&observed).unwrap_err().reason, Reason::DocumentForeign);
    assert_eq!(cancel(&killed).pop().unwrap().document.unfinished_operations().count(), 0);
}

#[test]
fn restore_is_refused_unless_it_takes_over_all_of_an_interrupted_one() {
    let plan_restore = |forest: &ModelForest, streams: &[&str]| {
        let task = Task::Restore(BackupRestore {
            backup: BackupId::at(Timestamp::UNIX_EPOCH),
            reference: String::new(),
            streams: streams.iter().map(ToString::to_string).collect(),
            identity: None,
            signer: None,
            accept_revoked: false,
            overwrite: true,
            takes_safety_backup: true,
            closed_ports: ClosedPorts::None,
            is_resumed: false,
        });
        let observed = forest.observe();
        crate::plan::plan(&Target { tasks: vec![task], ..Target::new(&observed) }, &observed)
    };
    let forest = ModelForest::of(3);
    let killed = forest.stages(&plan_restore(&forest, &["A", "B"]).unwrap(), false).remove(0);
    assert_eq!(plan_restore(&killed, &["A"]).unwrap_err().reason, Reason::RestoreRefused);
    assert_eq!(plan_restore(&killed, &["A", "B"]).unwrap().document.unfinished_operations().count(), 0);
}
