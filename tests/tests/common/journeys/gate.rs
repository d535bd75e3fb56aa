//! The steps in which a change would damage data, so that the plan or a node's gate must stop it.

use async_nats::jetstream::stream::{Config, Placement};
use forest_tests::application_probe::REPLICATED_STREAM;
use forest_tests::client::retry;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::agreement::Journey;
use super::faults::add_messages;
use super::forest::{JourneyForest, JourneyNode};
use crate::common::backup::add_large_messages;
use crate::common::cli_host::kill_matching;

const STREAM: &str = "LEDGER";
const RESTART: &str = "node restart grove --timeout 2m";

pub(super) fn limits_below_what_exists_are_refused(journey: &mut Journey) {
    let forest = &journey.forest;
    add_large_messages(&forest.connect(), REPLICATED_STREAM, 3, 8);
    let pids = engine_pids(forest);
    for (keys, object) in [
        ("jetstream: { max_file_store: 1MiB }".to_owned(), REPLICATED_STREAM.to_owned()),
        (server_limit("duplicate_window: 30s"), format!("{REPLICATED_STREAM} (2m)")),
        (server_limit("max_ack_pending: 10"), format!("{REPLICATED_STREAM} > ")),
    ] {
        assert_fails_with(&forest.apply(&keys), &["limit_too_low", &object]);
    }
    assert_eq!(engine_pids(forest), pids);
}

pub(super) fn emptied_replica_stops_a_restart(journey: &mut Journey) {
    let damaged = empty_one_replica(&journey.forest);
    let pids = engine_pids(&journey.forest);

    // The failure outlasts the agents, and protects the other nodes from any further restart.
    kill_matching(journey.forest.local(), "agent.yaml");
    journey.forest.run("node start grove --timeout 2m");
    let forest = &journey.forest;
    wait_for_value(
        "the failure is reported again",
        || forest.health(&damaged),
        |health| health["checks"]["nats:jetstream"][0]["reason"] == "gate_failed",
    );
    let plan = forest.run(&format!("{RESTART} --dry-run")).json().to_string();
    assert!(plan.contains(&format!("{} has damaged replicas", damaged.id)), "{plan}");
    assert_fails_with(&forest.run(RESTART), &["gate_failed", STREAM]);
    for (node, pid) in forest.nodes().iter().zip(pids).filter(|(node, _)| **node != damaged) {
        assert_fails_with(&forest.run(&format!("{RESTART} {}", node.id)), &["gate_failed", &damaged.id]);
        assert_eq!(forest.health(node)["engine"]["pid"], pid);
    }
    assert_eq!(message_counts(forest), [0, 10, 10]);
    assert_leadership_is_given_up(forest, &damaged);

    set_first_sequence(forest, 0);
    forest.run_ok("stream verify grove --repair");
    forest.run_ok(RESTART);
    assert_eq!(message_counts(forest), [10, 10, 10]);
    forest.delete_streams(&[STREAM]);
}

pub(super) fn acknowledging_clears_a_failed_gate(journey: &mut Journey) {
    let forest = &journey.forest;
    let damaged = empty_one_replica(forest);

    // The command may still fail, because the replicas differ.
    forest.run("doctor grove --acknowledge");
    assert_eq!(forest.health(&damaged).get("gate"), Some(&Value::Null));

    forest.delete_streams(&[STREAM]);
    forest.run_ok(RESTART);
}

/// The plan cannot know of a stream that a client creates during the rollout.
pub(super) fn option_that_stops_a_stream_is_undone(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let client =
        forest.connect_to(nodes.iter().find(|node| forest.health(node)["leader"] == node.id).unwrap());
    let last_node = forest.health(&nodes[0])["leader"].as_str().unwrap().to_owned();
    let apply = RunningCommand::new(&mut forest.apply_command(&server_limit("duplicate_window: 5m")));
    wait_until("the rollout has begun", || nodes.iter().find(|node| forest.health(node)["gate"] == "open"));
    signal(apply.id(), Signal::STOP);
    let config = Config {
        num_replicas: 1,
        duplicate_window: std::time::Duration::from_mins(10),
        placement: Some(Placement { cluster: None, tags: vec![format!("node:{last_node}")] }),
        ..stream_config()
    };
    client.run(async |js| retry("create the stream", || js.create_stream(config.clone())).await);
    add_messages(forest, STREAM, 10);
    signal(apply.id(), Signal::CONT);

    let output = apply.wait_with_output();
    let error = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && error.contains("LEDGER is no longer running"), "{output:?}");
    assert_eq!(message_counts(forest), [10]);
    for node in &nodes {
        assert_eq!(forest.health(node).get("gate"), Some(&Value::Null));
    }
}

/// A server empties a stream at its start if `first_seq` is above the first message. Returns the node that did so.
fn empty_one_replica(forest: &JourneyForest) -> JourneyNode {
    forest.connect().run(async |js| retry("create the stream", || js.create_stream(stream_config())).await);
    add_messages(forest, STREAM, 10);
    set_first_sequence(forest, 5);

    assert_fails_with(
        &forest.run(RESTART),
        &["gate_failed", STREAM, "first_seq", "morpheus stream verify grove --repair"],
    );
    assert_eq!(message_counts(forest), [0, 10, 10]);
    forest.nodes().into_iter().find(|node| forest.health(node)["gate"] == "failed").unwrap()
}

/// Makes `node` the leader of an intact stream, and waits until it has handed that over.
fn assert_leadership_is_given_up(forest: &JourneyForest, node: &JourneyNode) {
    let client = forest.connect();
    let subject = format!("STREAM.LEADER.STEPDOWN.{REPLICATED_STREAM}");
    let request = serde_json::json!({"placement": {"preferred": node.id}});
    wait_until("the node leads", || {
        let _: Option<Value> = client.run(async |js| js.request(subject.clone(), &request).await.ok());
        (forest.leader_of(REPLICATED_STREAM) == *node).then_some(())
    });
    wait_for_value("another node leads", || forest.leader_of(REPLICATED_STREAM), |leader| leader != node);
}

fn stream_config() -> Config {
    Config {
        name: STREAM.to_owned(),
        subjects: vec![format!("{STREAM}.>")],
        num_replicas: 3,
        ..Config::default()
    }
}

fn set_first_sequence(forest: &JourneyForest, sequence: u64) {
    let config = Config { first_sequence: Some(sequence), ..stream_config() };
    forest.connect().run(async |js| retry("update the stream", || js.update_stream(config.clone())).await);
}

/// Returns the number of messages in each replica of the stream, in ascending order.
fn message_counts(forest: &JourneyForest) -> Vec<u64> {
    let inventory: Value = serde_json::from_str(&forest.get(&forest.nodes()[0], "/streams")).unwrap();
    let stream =
        inventory["streams"].as_array().unwrap().iter().find(|stream| stream["name"] == STREAM).unwrap();
    let replicas = stream["replication"]["replicas"].as_array().unwrap().iter();
    let mut counts: Vec<_> =
        replicas.filter_map(|replica| replica["contents"]["messages"].as_u64()).collect();
    counts.sort_unstable();
    counts
}

fn engine_pids(forest: &JourneyForest) -> Vec<Value> {
    forest.nodes().iter().map(|node| forest.health(node)["engine"]["pid"].take()).collect()
}

pub(super) fn server_limit(limit: &str) -> String {
    format!("server: {{ jetstream: {{ limits: {{ {limit} }} }} }}")
}

#[track_caller]
fn assert_fails_with(output: &CapturedCommandOutput, texts: &[&str]) {
    let error = output.json().to_string();
    println!("{} {error}", jiff::Timestamp::now());
    assert!(output.code != Some(0) && texts.iter().all(|text| error.contains(text)), "{error}");
}
