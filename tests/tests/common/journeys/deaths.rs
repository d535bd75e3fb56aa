//! The steps in which a node dies while a command runs. The command must name that node.

use std::fs;

use forest_tests::application_probe::REPLICATED_STREAM;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::wait_for_output;
use forest_tests::command::RunningCommand;
use forest_tests::error::advised_commands;
use forest_tests::wait::wait_until;
use futures::StreamExt as _;
use serde_json::json;

use super::agreement::Journey;
use super::forest::{JourneyForest, JourneyNode};
use super::interrupted::{KillStage, watch_for};

pub(super) fn restart_names_the_dead_peer(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    let has_stopped = watch_for(forest, KillStage::EngineStopped);
    let restart = RunningCommand::new(&mut forest.command(&format!("node restart grove {}", nodes[0].id)));
    wait_until("the server has stopped", move || has_stopped().then_some(()));

    let output = kill_during(forest, &nodes[2], restart);

    assert_blames(&output, &nodes[2], "agent_unreachable");
    forest.repair(&nodes[2..]);
}

pub(super) fn restore_names_the_dead_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = forest.nodes().pop().unwrap();
    forest.run_ok(&format!("backup create grove --stream {REPLICATED_STREAM}"));
    let mut command = forest.command("backup restore grove --from latest --overwrite");
    let restore = forest.connect().run(async |js| {
        let subject = format!("$JS.API.STREAM.RESTORE.{REPLICATED_STREAM}");
        let mut requests = js.client().subscribe(subject).await.unwrap();
        let restore = RunningCommand::new(&mut command);
        requests.next().await.unwrap();
        restore
    });

    let output = kill_during(forest, &node, restore);

    assert_blames(&output, &node, "restore_failed");
    let error = output.json()["error"].take();
    assert_eq!(advised_commands(&error), ["node repair grove"], "{error:#}");
    assert!(!error.to_string().contains("repeat the restore"), "{error:#}");
    forest.repair(&[node]);
}

pub(super) fn rebalance_names_the_dead_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    // The move of a stream's only replica cannot finish without its destination.
    let streams: Vec<_> = (0..24).map(|number| format!("LONE_{number}")).collect();
    let client = forest.connect();
    for name in &streams {
        client.request(&format!("STREAM.CREATE.{name}"), &json!({"name": name}));
    }
    forest.run_ok("grow grove --nodes 1 --timeout 5m");
    let node = forest.nodes().pop().unwrap();
    let rebalance = RunningCommand::new(&mut forest.command("stream rebalance grove"));
    wait_until("the new node gets its first replica", || {
        let mut accounts = fs::read_dir(forest.data_dir(&node).join("jetstream")).ok()?.flatten();
        accounts.find(|account| streams.iter().any(|name| account.path().join("streams").join(name).exists()))
    });

    let output = kill_during(forest, &node, rebalance);

    assert_blames(&output, &node, "rebalance_incomplete");
    forest.repair(&[node]);
    forest.run_ok("stream rebalance grove");
    forest.delete_streams(&streams);
}

pub(super) fn grow_names_the_dead_member(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = forest.nodes().remove(1);
    let has_registered = watch_for(forest, KillStage::NodeRegistered);
    // The other members have a quorum, so the growth succeeds. Its progress is not shown with `--json`.
    let grow =
        RunningCommand::new(&mut forest.local().raw_command(&["grow", "grove", "--nodes", "1", "--yes"]));
    wait_until("the new node has registered", move || has_registered().then_some(()));

    let output = kill_during(forest, &node, grow).assert_exit_code(0);

    assert!(output.stderr.contains(&format!("{}  has stopped responding", node.id)), "{output:?}");
    forest.repair(&[node]);
}

/// Kills `node`, and returns the output of the running `command`.
#[track_caller]
fn kill_during(
    forest: &mut JourneyForest,
    node: &JourneyNode,
    command: RunningCommand,
) -> CapturedCommandOutput {
    forest.kill(node);
    wait_for_output(command)
}

#[track_caller]
fn assert_blames(output: &CapturedCommandOutput, node: &JourneyNode, reason: &str) {
    let error = output.json()["error"].take();
    assert_eq!(error["reason"], reason, "{error:#}");
    assert!(error["message"].as_str().unwrap().contains(&node.id), "{error:#}");
}
