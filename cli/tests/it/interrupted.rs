//! Tests that kill morpheus in the middle of a command. Running it again must finish the work without duplicates or
//! leftovers.

use std::process::{Child, Command, Stdio};

use forest_basics::testing::sampling;

use crate::kit::{TempHome, kill_and_reap, wait_until};

/// Starts a command and discards its output.
fn spawn_silently(command: &mut Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("failed to run morpheus")
}

/// Returns conditions that mark the externally visible stages of planting or growing to three nodes. Each stays true
/// once reached, because the command may finish before the test polls.
fn stage_conditions(home: &TempHome) -> [Box<dyn Fn() -> bool + '_>; 6] {
    let node = |n: usize| home.state_dir().join(format!("forests/grove/grove-node-{n}"));
    [
        Box::new(|| true),
        Box::new(|| home.state_dir().exists()),
        Box::new(|| home.registry()["forests"]["grove"]["members"].to_string().contains("grove-node-3")),
        Box::new(move || node(2).join("agent.yaml").exists()),
        Box::new(|| home.agent_pids("grove").len() == 3),
        Box::new(|| home.registry()["nodes"]["grove"].to_string().contains("grove-node-3")),
    ]
}

fn assert_complete_forest(home: &TempHome) {
    home.run(&["status", "grove"]).assert_exit_code(0);
    assert_eq!(home.agent_pids("grove").len(), 3);
    let registry = home.registry();
    let record = &registry["forests"]["grove"];
    assert_eq!(
        (record["status"].as_str(), record["next_node"].to_string()),
        (Some("active"), "4".to_owned())
    );
    assert_eq!(registry["nodes"]["grove"].as_array().map(Vec::len), Some(3));
    let status = home.run(&["status", "grove", "--json"]).json();
    assert_eq!(status["orphans"], serde_json::json!([]));
}

fn tear_down_and_assert_removed(home: &TempHome) {
    home.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    home.assert_forest_removed("grove");
}

#[test]
fn killed_cluster_creation_is_completed_by_running_the_command_again() {
    for stage in sampling::one_in(4, 0..6) {
        let home = TempHome::new();
        let plant = spawn_silently(&mut home.plant_command(&["medium", "--name", "grove"]));
        wait_until("the command reaches the stage at which it is killed", || {
            stage_conditions(&home)[stage]()
        });
        kill_and_reap(plant);
        // If the kill came before the record was written, this plants a new forest. If it came after completion, the
        // name is taken.
        let rerun = home.run_plant(&["medium", "--name", "grove"]);
        assert!(rerun.code == Some(0) || rerun.stderr.contains("already exists"), "{rerun:?}");
        assert_complete_forest(&home);
        tear_down_and_assert_removed(&home);
    }
}

#[test]
fn cluster_whose_creation_command_was_killed_can_be_torn_down() {
    for stage in sampling::one_in(4, 2..6) {
        let home = TempHome::new();
        let plant = spawn_silently(&mut home.plant_command(&["medium", "--name", "grove"]));
        wait_until("the command reaches the stage at which it is killed", || {
            stage_conditions(&home)[stage]()
        });
        kill_and_reap(plant);
        tear_down_and_assert_removed(&home);
    }
}

#[test]
fn killed_grow_command_is_completed_by_a_rerun_without_duplicate_nodes() {
    for stage in sampling::one_in(4, 2..6) {
        let home = TempHome::new();
        home.run_plant(&["--name", "grove"]).assert_exit_code(0);
        let grow = spawn_silently(&mut home.command(&["grow", "grove", "--nodes", "2"]));
        wait_until("the command reaches the stage at which it is killed", || {
            stage_conditions(&home)[stage]()
        });
        kill_and_reap(grow);
        if home.registry()["forests"]["grove"]["pending"]
            .as_array()
            .is_some_and(|pending| !pending.is_empty())
        {
            home.run(&["grow", "grove", "--nodes", "2"]).assert_exit_code(0);
        }
        assert_complete_forest(&home);
        tear_down_and_assert_removed(&home);
    }
}

#[test]
fn killed_teardown_is_completed_by_running_it_again() {
    for stage in sampling::one_in(4, 0..4) {
        let home = TempHome::new();
        home.run_plant(&["medium", "--name", "grove"]).assert_exit_code(0);
        let teardown = spawn_silently(&mut home.command(&["teardown", "grove", "--yes"]));
        wait_until("the command reaches the stage at which it is killed", || match stage {
            0 => true,
            1 => {
                home.registry()["forests"]["grove"]["status"] == "removing"
                    || home.registry()["forests"].get("grove").is_none()
            }
            2 => home.agent_pids("grove").len() < 3,
            _ => !home.state_dir().join("forests/grove/grove-node-1").exists(),
        });
        kill_and_reap(teardown);
        let rerun = home.run(&["teardown", "grove", "--yes"]);
        assert!(matches!(rerun.code, Some(0 | 3)), "{rerun:?}");
        home.assert_forest_removed("grove");
    }
}

#[test]
fn second_command_on_the_same_cluster_is_refused_with_the_pid_of_the_running_one() {
    let home = TempHome::new();
    let mut first = home.plant_command(&["--name", "grove", "--timeout", "600"]);
    let first = spawn_silently(first.env("FAKE_WARN", "grove-node-1"));
    wait_until("the first plant command has started its agent", || !home.agent_pids("grove").is_empty());
    let second = home.run_plant(&["--name", "grove"]).assert_exit_code(1);
    assert!(second.stderr.contains(&format!("process {}", first.id())), "{second:?}");
    kill_and_reap(first);
    tear_down_and_assert_removed(&home);
}
