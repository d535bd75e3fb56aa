//! The steps of the rows in which an operator changes a forest, and applications must keep working.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use forest_core::signed_document::OperatorKey;
use forest_tests::application_probe::{BUCKET_STREAM, REPLICATED_STREAM, RETAINED_STREAM, SINGLE_STREAM};
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::wait::wait_until;
use forest_tests::{executables, nats, nimsforest};
use serde_json::{Value, json};

use super::agreement::Scenario;
use super::faults::add_messages;
use super::forest::{ScenarioForest, ScenarioHosts, ScenarioNode};
use crate::common::backup::{add_large_messages, flip_bit};
use crate::common::schema::assert_matches_schema;

pub(super) fn apply_settings_and_another_node(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    let machines = forest.if_ssh("machines: [root@m1, root@m2, root@m3, root@m4]");
    // The server that NimsForest embeds takes no options.
    let options =
        if forest.runs_nimsforest { "" } else { "server: { max_payload: 2MB }\njetstream: { sync: 1s }" };
    forest.apply(&format!("nodes: 4\n{machines}\n{options}\nbackup: {{ every: 6h }}")).assert_exit_code(0);
    assert_eq!(forest.nodes().len(), 4);
}

pub(super) fn grow_then_repair_a_killed_node(scenario: &mut Scenario) {
    let machines = scenario.forest.if_ssh("--machine root@m2 --machine root@m3");
    scenario.forest.run_ok(&format!("grow grove --nodes 2 {machines} --timeout 5m"));
    let nodes = scenario.forest.nodes();
    assert_eq!(nodes.len(), 3);
    scenario.assert_agreement();

    scenario.forest.kill(&nodes[0]);
    scenario.forest.run("status grove").assert_exit_code(4);
    scenario.forest.repair(&nodes[..1]);
    assert_eq!(scenario.forest.nodes(), nodes);
}

pub(super) fn repair_a_grow_that_timed_out(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    // A joining node waits for the founder.
    let grown = forest.while_frozen(&forest.nodes()[0], || forest.run("grow grove --nodes 1 --timeout 1"));
    let grown = grown.assert_exit_code(4).json();
    assert_matches_schema("grow", &grown);
    assert_eq!(grown["error"]["reason"], "not_healthy", "{grown:#}");
    assert!(grown["error"]["message"].as_str().unwrap().contains("grove-node-2: "), "{grown:#}");

    assert_matches_schema("grow", &forest.run_ok("repair grove --timeout 5m"));
    assert_eq!(forest.nodes().len(), 2);
}

pub(super) fn repair_after_all_nodes_are_killed(scenario: &mut Scenario) {
    let forest = &mut scenario.forest;
    let nodes = forest.nodes();
    nodes.iter().for_each(|node| forest.kill(node));
    forest.run("status grove").assert_exit_code(4);
    forest.repair(&nodes);
    assert_eq!(forest.nodes(), nodes);
}

pub(super) fn shrink_to_one_node(scenario: &mut Scenario) {
    scenario.forest.run_ok(&format!("shrink grove {}", scenario.forest.leader_of(SINGLE_STREAM).id));
    scenario.assert_agreement();
    scenario.forest.run_ok(&format!("shrink grove {}", scenario.forest.leader_of(SINGLE_STREAM).id));
    assert_eq!(scenario.forest.nodes().len(), 1);
}

pub(super) fn replace_a_running_node(scenario: &mut Scenario) {
    replace(&scenario.forest, &scenario.forest.leader_of(SINGLE_STREAM));
}

pub(super) fn replace_a_dead_node(scenario: &mut Scenario) {
    let node = expendable_node(&scenario.forest);
    scenario.forest.kill(&node);
    replace(&scenario.forest, &node);
}

pub(super) fn revoke_a_node(scenario: &mut Scenario) {
    let forest = &mut scenario.forest;
    let node = expendable_node(forest);
    forest.kill(&node);
    forest.run_ok(&format!("revoke grove {} --share-access-ended --timeout 5m", node.id));
    assert!(!forest.nodes().contains(&node));
}

pub(super) fn set_a_variable_and_restart(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    run_command(forest.command("env grove REGION").env("REGION", "north")).assert_exit_code(0);
    wait_until("a node asks for a restart", || {
        forest.run("status grove").stdout.contains("engine_restart_needed").then_some(())
    });
    forest.run_ok("restart grove --timeout 5m");
}

pub(super) fn upgrade_the_agent_and_the_engine(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    let engine = if forest.runs_nimsforest { nimsforest::binary() } else { nats::server() };
    copy_with_another_digest(&engine, &forest.home().join("new-engine"));
    copy_with_another_digest(&stripped_agent_binary(), &forest.home().join("new-agent"));
    forest.run_ok("upgrade grove --agent-binary new-agent --timeout 5m");
    scenario.assert_agreement();
    scenario.forest.run_ok("upgrade grove --engine-binary new-engine --timeout 5m");
}

pub(super) fn stop_and_start(scenario: &mut Scenario) {
    scenario.forest.run_ok("stop grove");
    assert_eq!(scenario.forest.local().processes(), []);
    scenario.forest.run_ok("start grove --timeout 5m");
}

pub(super) fn verify_and_repair_a_replica(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    // These messages fill the first block, which the server then neither writes again nor keeps in memory.
    add_large_messages(&forest.connect(), REPLICATED_STREAM, 3, 20);
    let leader = forest.leader_of(REPLICATED_STREAM);
    let follower = forest.nodes().into_iter().rfind(|node| *node != leader).unwrap();
    let blocks = forest.blocks_dir(&follower, REPLICATED_STREAM);
    wait_until("the follower has a second block", || blocks.join("2.blk").exists().then_some(()));
    flip_bit(&blocks.join("1.blk"));
    forest.run_ok(&format!("restart grove {} --timeout 5m", follower.id));

    let verify = format!("verify grove --stream {REPLICATED_STREAM}");
    assert_ne!(forest.run(&verify).code, Some(0), "the replica should be damaged");
    forest.run_ok(&format!("{verify} --repair"));
}

/// The restore takes the streams back behind the sequences that the nodes remember, which must raise no alarm.
pub(super) fn back_up_and_restore_streams(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    let streams = format!("--stream {REPLICATED_STREAM} --stream {SINGLE_STREAM} --stream {BUCKET_STREAM}");
    let created = forest.run_ok(&format!("backup create grove {streams}"));
    let id = created["backup"]["id"].as_str().unwrap();
    add_messages(forest, REPLICATED_STREAM, 100);
    add_messages(forest, SINGLE_STREAM, 100);
    forest.wait_until_sequence_is_recorded(SINGLE_STREAM);

    forest.run_ok(&format!("backup restore grove --from {id} --overwrite"));
    forest.run_ok(&format!("backup delete grove {id}"));
}

pub(super) fn tear_down_and_restore(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    forest.run_ok("backup create grove");
    forest.run_ok("teardown grove");
    let engine = nats::server();
    forest.run_ok(&format!(
        "backup restore grove --from latest --engine-binary {} --timeout 5m",
        engine.display()
    ));
    scenario.discard_login();
}

pub(super) fn tear_down_and_plant_again(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    forest.run_ok(&format!("teardown grove {}", forest.if_ssh("--data")));
    assert_eq!(forest.run_ok("list")["forests"], json!([]));
    if let ScenarioHosts::Local(cli) = &forest.hosts {
        assert_eq!(cli.processes(), []);
        assert!(!forest.home().join("morpheus/local/secrets").exists());
    }
    scenario.plant_again(1);
}

pub(super) fn change_the_operators(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    let key = OperatorKey::generate().unwrap().public_key().to_string();
    forest.run_ok(&format!("operator add grove {key}"));
    forest.run_ok(&format!("operator remove grove {key}"));
    forest.run_ok("operator sign grove");
    forest.run_ok("operator recover grove");
}

pub(super) fn add_and_remove_a_user(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    forest.run_ok("user add grove shop --publish orders.> --respond");
    let before = forest.run_ok("user show grove shop");
    assert_matches_schema("user-show", &before);

    // Without flags, an existing user keeps its key and its permissions.
    let permissions = json!({"unrestricted": false, "system": false, "publish": ["orders.>"], "subscribe": [], "respond": ["_INBOX"]});
    assert_eq!(forest.run_ok("user add grove shop")["permissions"], permissions);
    assert_eq!(forest.run_ok("user show grove shop"), before);
    let context = fs::read(forest.home().join("config/nats/context/grove.shop.json")).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&context).unwrap()["inbox_prefix"], "_INBOX_shop");

    forest.run_ok("user from grove 127.0.0.0/8");
    forest.run_ok("user remove grove shop");
}

pub(super) fn rotate_the_passwords_and_the_ca(scenario: &mut Scenario) {
    scenario.forest.run_ok("rotate-secrets grove --timeout 5m");
    scenario.assert_agreement();
    scenario.forest.run_ok("rotate-secrets grove --ca --timeout 5m");
    scenario.forest.run_ok("rotate-secrets grove --switch-ca --timeout 5m");
}

pub(super) fn promote_a_standby_node(scenario: &mut Scenario) {
    let forest = &scenario.forest;
    let standby = forest.nodes().into_iter().find(|node| forest.health(node)["role"] == "standby").unwrap();
    forest.run_ok(&format!("promote grove {} --timeout 5m", standby.id));
    assert_eq!(forest.health(&standby)["role"], "active");
}

#[track_caller]
fn replace(forest: &ScenarioForest, node: &ScenarioNode) {
    forest.run_ok(&format!("replace grove {} {} --timeout 5m", node.id, forest.if_ssh("--machine root@m4")));
    let nodes = forest.nodes();
    assert!(nodes.len() == 3 && !nodes.contains(node), "{nodes:?}");
}

/// Waits until there is a node whose loss costs no data, and returns it.
fn expendable_node(forest: &ScenarioForest) -> ScenarioNode {
    // The probe's watches have one replica until they expire, and MQTT's consumers until an agent replaces them.
    wait_until("the consumers of the bucket and of MQTT are replicated or gone", || {
        let inventory = forest.run("streams grove").json();
        let streams = inventory["streams"].as_array()?.iter();
        streams
            .filter(|stream| stream["name"] == BUCKET_STREAM || stream["name"] == RETAINED_STREAM)
            .flat_map(|stream| stream["consumers"].as_array().into_iter().flatten())
            .all(|consumer| consumer["replication"]["desired_replicas"] == 3)
            .then_some(())
    });
    let keeper = forest.leader_of(SINGLE_STREAM);
    forest.nodes().into_iter().find(|node| *node != keeper).unwrap()
}

/// Copies a binary and appends a byte, which the loader ignores.
fn copy_with_another_digest(from: &Path, to: &Path) {
    executables::copy_executable(from, to);
    fs::OpenOptions::new().append(true).open(to).unwrap().write_all(&[0]).unwrap();
}
