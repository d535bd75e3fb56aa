//! The steps in which a forest loses most of its nodes permanently.

use forest_tests::application_probe::{REPLICATED_STREAM, SINGLE_STREAM};
use forest_tests::cloud::cli_host::wait_for_output;
use forest_tests::command::RunningCommand;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, process};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::agreement::{Journey, doctor_findings};
use super::commands::wait_for_replicated_mqtt_feeds;
use super::forest::{JourneyForest, JourneyNode};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::scale_up_streams;

pub(super) fn rescue_keeps_the_survivors_data(journey: &mut Journey) {
    let forest = &mut journey.forest;
    wait_for_replicated_mqtt_feeds(forest);
    let (survivor, lost) = choose_majority(forest);
    let rescue = rescue_command(&lost);
    assert_refused(forest, &rescue, "node_alive");
    let placement = json!({"tags": [format!("node:{}", lost[0].id)]});
    forest.connect().request("STREAM.CREATE.DOOMED", &json!({"name": "DOOMED", "placement": placement}));
    // With its placement, the stream would stay offline after the rescue.
    forest.connect().request("STREAM.UPDATE.DOOMED", &json!({"name": "DOOMED"}));
    lost.iter().for_each(|node| forest.destroy(node));

    let finding = assert_advice(forest, &format!("`morpheus {rescue}`"));
    assert!(finding["message"].as_str().unwrap().contains(&format!("do not restart {}", survivor.id)));
    assert_refused(forest, "node repair grove --accept-data-loss", "quorum_lost");
    assert_refused(
        forest,
        &format!("node restart grove {} --accept-data-loss --timeout 1s", survivor.id),
        "majority_unreachable",
    );
    assert_refused(forest, rescue.trim_end_matches("--accept-data-loss"), "data_at_risk");
    assert!(lost.iter().all(|node| !forest.state_dir(node).exists()));

    let rescued = forest.run_ok(&rescue);

    let emptied = rescued["emptied_streams"].as_array().unwrap();
    assert!(emptied.contains(&json!("DOOMED")), "{rescued:#}");
    assert!(!emptied.contains(&json!(SINGLE_STREAM)) && !emptied.contains(&json!(REPLICATED_STREAM)));
    assert_eq!(forest.nodes(), [survivor]);
    let doctor = forest.run("doctor grove").json();
    assert!(doctor["notes"].to_string().contains("quorum is lowered"), "{doctor:#}");
    journey.assert_agreement();

    journey.forest.run_ok("grow grove --nodes 2 --timeout 5m");
    let info = || journey.forest.stream_info(REPLICATED_STREAM);
    wait_for_value("the stream has three replicas again", info, |info| info["config"]["num_replicas"] == 3);
}

pub(super) fn rescue_moves_the_share(journey: &mut Journey) {
    let forest = &mut journey.forest;
    wait_for_replicated_mqtt_feeds(forest);
    let (survivor, lost) = choose_majority(forest);
    assert!(lost.contains(&forest.share_host().unwrap()));
    lost.iter().for_each(|node| forest.destroy(node));
    assert_advice(forest, &format!("`morpheus {}`", rescue_command(&lost)));
    let refused = forest.run("node repair grove --accept-data-loss").json();
    assert!(
        matches!(refused["error"]["reason"].as_str(), Some("share_moving" | "quorum_lost")),
        "{refused:#}"
    );
    assert_eq!(forest.share_host(), None, "a minority should not serve the share");

    forest.run_ok(&rescue_command(&lost));

    assert_eq!(forest.share_host(), Some(survivor));
    journey.assert_agreement();
    let machines = journey.forest.take_machine_flags(2);
    journey.forest.run_ok(&format!("grow grove --nodes 2 {machines} --timeout 5m"));
}

pub(super) fn killed_rescue_is_resumed(journey: &mut Journey) {
    let forest = &mut journey.forest;
    wait_for_replicated_mqtt_feeds(forest);
    let (survivor, lost) = choose_majority(forest);
    lost.iter().for_each(|node| forest.destroy(node));
    let rescue = RunningCommand::new(&mut forest.command(&rescue_command(&lost)));
    let status = || forest.run("status grove").json();
    wait_for_value("the rescue is running", status, |status| status["operations"][0]["running"] == true);
    wait_until("the quorum is lowered", || {
        (forest.health(&survivor)["jetstream"]["quorum_lowered"] == true).then_some(())
    });

    drop(rescue);

    assert_eq!(forest.run("status grove").assert_exit_code(4).json()["operations"][0]["running"], false);
    assert_advice(forest, "run `morpheus node repair grove --accept-data-loss`");
    assert_refused(forest, "node repair grove --cancel", "not_supported");
    let wait_for_metric = |value: u8| {
        let sample = format!("\nforest_agent_operation_interrupted {value}");
        wait_until(sample.trim(), || forest.get(&survivor, "/metrics").contains(&sample).then_some(()));
    };
    wait_for_metric(1);
    let doctor = forest.run("doctor grove").json();
    assert_matches_schema("doctor", &doctor);

    forest.run_ok("node repair grove --accept-data-loss");

    wait_for_metric(0);
    assert!(forest.run_ok("events grove").to_string().contains("finished: change quorum"));
}

pub(super) fn restarted_survivor_needs_a_restore(journey: &mut Journey) {
    let forest = &mut journey.forest;
    forest.run_ok("backup create grove");
    // The route to an ingress server would let the survivor hold an election.
    forest.local().apply_expecting("applied", "name: grove", &["--prune"]);
    let (survivor, lost) = choose_majority(forest);
    lost.iter().for_each(|node| forest.destroy(node));
    forest.kill(&survivor);

    forest.run("node repair grove --accept-data-loss --timeout 5s").assert_exit_code(4);

    assert!(lost.iter().all(|node| !forest.state_dir(node).exists()));
    let finding = assert_advice(forest, "has restarted");
    assert_refused(forest, &rescue_command(&lost), "quorum_lost");
    for command in
        finding["next"].as_str().unwrap().split('`').filter_map(|part| part.strip_prefix("morpheus "))
    {
        let engine = format!("--engine-binary {}", nats::server().display());
        forest.run_ok(&format!("{command} {}", if command.contains("restore") { &engine } else { "" }));
    }
    // The user was removed after the backup, so it does not come back.
    assert_eq!(forest.run("user show grove probe").json()["error"]["reason"], "user_unknown");
    forest.apply("").assert_exit_code(0);
}

/// This fails with `leave_streams` if the second node dies while a stream grows from one replica, before the survivor has its
/// consumer. The stream then keeps changing its replicas after the rescue, which docs/reference/limits.md lists as a problem.
pub(super) fn rescue_finishes_a_revocation(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    let (revoke, record) =
        start_departure(forest, "auth revoke grove grove-node-3", |record| record["witness"].is_object());
    let (lost, survivors) = destroy_witness_host(forest, &nodes[..2], &record);
    let revoked = wait_for_output(revoke);
    assert_ne!(revoked.code, Some(0), "{revoked:?}");
    assert_advice(forest, &format!("`morpheus {}`", rescue_command(&lost)));

    forest.run_ok(&rescue_command(&lost));

    assert_eq!(forest.nodes(), survivors);
}

pub(super) fn rescue_removes_a_node_that_has_stopped_to_leave(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    let (shrink, record) =
        start_departure(forest, "shrink grove grove-node-3", |record| record["leaving"]["stage"] != "moving");
    let (lost, survivors) = destroy_witness_host(forest, &nodes[..2], &record);
    drop(shrink);
    assert_advice(forest, &format!("`morpheus {}`", rescue_command(&lost)));

    // The machine of the node that has left is deleted by a plan of its own.
    forest.run(&rescue_command(&lost)).assert_exit_code(4);
    forest.run_ok("node repair grove");

    assert_eq!(forest.nodes(), survivors);
}

pub(super) fn shrink_names_the_frozen_node_that_blocks_it(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let reports: Vec<_> = nodes.iter().map(|node| forest.health(node)).collect();
    let (shrink, record) =
        start_departure(forest, "shrink grove grove-node-3", |record| record["leaving"]["stage"] != "moving");
    // This node has two of the four votes.
    let index = nodes.iter().position(|node| record["witness"]["node"] == node.id).unwrap();
    let witness_host = &nodes[index];

    // The leave ends within about a second, and a busy machine takes longer to find all processes of a node.
    process::signal(serde_json::from_value(reports[index]["engine"]["pid"].clone()).unwrap(), Signal::STOP);
    let blocked = forest.while_frozen(witness_host, || wait_for_output(shrink));

    let error = &blocked.json()["error"];
    assert_eq!(error["reason"], "leaving", "{blocked:?}");
    assert!(error["message"].as_str().unwrap().contains(&witness_host.id), "{error}");
    let has_left = |record: &Value| record.is_object() && record["leaving"].is_null();
    wait_for_value("the node has left by itself", || read_cluster_record(forest), has_left);
    forest.run_ok("node repair grove");
    assert_eq!(forest.nodes(), nodes[..2]);
}

pub(super) fn rescue_keeps_a_leaving_node_that_alone_survives(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let mut lost = forest.nodes();
    let survivor = lost.pop().unwrap();
    let (shrink, _) = start_departure(forest, "shrink grove grove-node-3", |_| true);
    lost.iter().for_each(|node| forest.destroy(node));
    drop(shrink);
    assert_advice(forest, &format!("`morpheus {}`", rescue_command(&lost)));

    forest.run_ok(&rescue_command(&lost));

    assert_eq!(forest.nodes(), [survivor]);
}

/// Gives every node all of the probe's data, and starts `morpheus LINE`. Returns the command and the cluster record once a
/// node is leaving and the record `is_awaited`.
fn start_departure(
    forest: &JourneyForest,
    line: &str,
    is_awaited: fn(&Value) -> bool,
) -> (RunningCommand, Value) {
    scale_up_streams(&forest.connect(), &[SINGLE_STREAM], 3);
    wait_for_replicated_mqtt_feeds(forest);
    let command = RunningCommand::new(&mut forest.command(line));
    let read = || read_cluster_record(forest);
    let record = wait_for_value("the node is leaving", read, |record| {
        record["leaving"].is_object() && is_awaited(record)
    });
    (command, record)
}

/// Returns null while the file is unreadable.
fn read_cluster_record(forest: &JourneyForest) -> Value {
    let bytes = std::fs::read(forest.share_dir().join("secrets/grove.json")).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Destroys the one of `nodes` to which `record` assigns the witness. Returns it, and the others.
fn destroy_witness_host(
    forest: &mut JourneyForest,
    nodes: &[JourneyNode],
    record: &Value,
) -> (Vec<JourneyNode>, Vec<JourneyNode>) {
    let (lost, survivors): (Vec<_>, Vec<_>) =
        nodes.iter().cloned().partition(|node| record["witness"]["node"] == node.id);
    forest.destroy(&lost[0]);
    (lost, survivors)
}

/// Returns the node with the probe's single replica, and a majority of the nodes that does not include it.
fn choose_majority(forest: &JourneyForest) -> (JourneyNode, Vec<JourneyNode>) {
    let survivor = forest.leader_of(SINGLE_STREAM);
    let nodes = forest.nodes();
    let lost = nodes.iter().filter(|node| **node != survivor).take(nodes.len() / 2 + 1).cloned().collect();
    (survivor, lost)
}

fn rescue_command(lost: &[JourneyNode]) -> String {
    let names: Vec<&str> = lost.iter().map(|node| node.id.as_str()).collect();
    format!("node repair grove --lost {} --accept-data-loss", names.join(" --lost "))
}

/// Asserts that the first suggestion of one run of `doctor` contains `text`, and returns that finding.
#[track_caller]
fn assert_advice(forest: &JourneyForest, text: &str) -> Value {
    let mut findings = json!(doctor_findings(forest));
    assert!(findings[0]["next"].to_string().contains(text), "doctor should say {text}: {findings:#}");
    findings[0].take()
}

#[track_caller]
fn assert_refused(forest: &JourneyForest, line: &str, reason: &str) {
    let output = forest.run(line).json();
    assert_eq!(output["error"]["reason"], reason, "{line}: {output:#}");
}
