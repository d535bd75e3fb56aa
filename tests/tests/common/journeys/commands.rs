//! The steps in which an operator changes a forest, and applications must keep working.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_core::keys::OperatorKey;
use forest_tests::application_probe::{BUCKET_STREAM, REPLICATED_STREAM, RETAINED_STREAM, SINGLE_STREAM};
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{executables, nats, nimsforest};
use serde_json::{Value, json};

use super::agreement::{Expectation, Journey};
use super::deploy::engine_pids;
use super::faults::add_messages;
use super::forest::{JourneyForest, JourneyHosts, JourneyNode};
use super::unchanged::assert_no_change_requests;
use crate::common::backup::{add_large_messages, flip_bit};
use crate::common::cloud::assert_no_leftovers;
use crate::common::schema::assert_matches_schema;
use crate::common::ssh::dir_entry_names;

pub(super) fn apply_settings_and_another_node(journey: &mut Journey) {
    let forest = &journey.forest;
    let options = "server: { max_payload: 2MB }\njetstream: { sync: 1s }";
    forest.apply(&format!("{}\n{options}", forest.member_keys(1))).assert_exit_code(0);
    let nodes = forest.nodes();
    assert_eq!(nodes.len(), 4);
    for node in &nodes {
        assert_eq!(forest.connect_to(node).run(async |js| js.client().server_info().max_payload), 2 << 20);
    }
}

pub(super) fn grow_to_three_nodes(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok(&format!("grow grove --nodes 2 {} --timeout 5m", forest.take_machine_flags(2)));
    assert_eq!(forest.nodes().len(), 3);
    journey.replicate_probe();
}

pub(super) fn add_a_node(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok(&format!("grow grove --nodes 1 {} --timeout 5m", forest.take_machine_flags(1)));
}

pub(super) fn repair_a_killed_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    forest.kill(&nodes[0]);
    forest.run("status grove").assert_exit_code(4);
    forest.repair(&nodes[..1]);
    assert_eq!(forest.nodes(), nodes);
}

pub(super) fn repair_a_grow_that_timed_out(journey: &mut Journey) {
    let forest = &journey.forest;
    // A joining node waits for the founder.
    let grown = forest.while_frozen(&forest.nodes()[0], || forest.run("grow grove --nodes 1 --timeout 1"));
    let grown = grown.assert_exit_code(4).json();
    assert_matches_schema("change", &grown);
    assert_eq!(grown["error"]["reason"], "not_healthy", "{grown:#}");
    assert!(grown["error"]["message"].as_str().unwrap().contains("grove-node-2: "), "{grown:#}");

    assert_matches_schema("change", &forest.run_ok("node repair grove --timeout 5m"));
    assert_eq!(forest.nodes().len(), 2);
}

pub(super) fn repair_after_all_nodes_are_killed(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let nodes = forest.nodes();
    nodes.iter().for_each(|node| forest.kill(node));
    forest.run("status grove").assert_exit_code(4);
    forest.repair(&nodes);
    assert_eq!(forest.nodes(), nodes);
}

pub(super) fn shrink_by_the_busiest_node(journey: &mut Journey) {
    let node = busiest_node(&journey.forest);
    journey.with_single_interest_stream(&node, |forest| {
        let name = match forest.hosts {
            JourneyHosts::Ssh(_) => format!("m{}", forest.machine_of(&node)),
            _ => node.id.clone(),
        };
        forest.run_ok(&format!("shrink grove {name}"));
        assert!(!forest.nodes().contains(&node));
    });
}

pub(super) fn replace_a_running_node(journey: &mut Journey) {
    let node = busiest_node(&journey.forest);
    journey.with_single_interest_stream(&node, |forest| replace(forest, &node));
}

pub(super) fn replace_a_dead_node(journey: &mut Journey) {
    let node = expendable_node(&journey.forest);
    journey.forest.kill(&node);
    replace(&journey.forest, &node);
}

pub(super) fn shrink_by_a_dead_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = expendable_node(forest);
    forest.kill(&node);
    forest.run_ok(&format!("shrink grove {} --force", node.id));
    assert!(!forest.nodes().contains(&node));
}

pub(super) fn tell_leftover_consumers_from_data(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = expendable_node(forest);
    // A server that stops moves its meta log into a snapshot, so that both places are searched.
    for other in forest.nodes().iter().filter(|other| **other != node) {
        forest.run_ok(&format!("node restart grove {} --timeout 5m", other.id));
    }
    create_consumer_on(
        forest,
        &node,
        json!({"name": "new_watch", "ack_policy": "none", "mem_storage": true}),
    );
    create_consumer_on(
        forest,
        &node,
        json!({"name": "durable", "durable_name": "durable", "ack_policy": "none"}),
    );
    create_consumer_on(forest, &node, json!({"name": "named", "ack_policy": "explicit"}));
    forest.kill(&node);

    let dry_run = format!("node replace grove {} {} --dry-run", node.id, forest.take_machine_flags(1));
    let lost_consumers = || {
        let plan = forest.run(&dry_run).json();
        let losses = plan["streams"]["effects"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|effect| effect["kind"] == "lost");
        losses.map(|effect| effect["consumer"].clone()).collect::<Vec<_>>()
    };
    wait_for_value("only the lasting consumers count as lost", lost_consumers, |lost| {
        *lost == ["durable", "named"]
    });
    forest.repair(&[node]);
}

/// Creates a consumer of the replicated stream that outlasts the test, and whose only replica is on `node`.
fn create_consumer_on(forest: &JourneyForest, node: &JourneyNode, mut config: Value) {
    config["num_replicas"] = 1.into();
    config["inactive_threshold"] = json!(Duration::from_hours(1).as_nanos());
    let name = config["name"].as_str().unwrap();
    let request = json!({"stream_name": REPLICATED_STREAM, "config": config});
    let client = forest.connect();
    wait_until("the meta leader happens to choose the node", || {
        client.run(async |js| {
            let _ = js.delete_consumer_from_stream(name, REPLICATED_STREAM).await;
            let info: Value =
                js.request(format!("CONSUMER.CREATE.{REPLICATED_STREAM}.{name}"), &request).await.ok()?;
            (info["cluster"]["leader"] == node.id).then_some(())
        })
    });
}

pub(super) fn revoke_a_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    let node = expendable_node(forest);
    let engine_pids = |forest: &JourneyForest| -> Vec<_> {
        forest.nodes().iter().map(|node| forest.health(node)["engine"]["pid"].take()).collect()
    };
    let before = engine_pids(forest);
    let share_before = forest.share_dir();
    forest.kill(&node);
    forest.run_ok(&format!("auth revoke grove {} --timeout 5m", node.id));
    assert_eq!(forest.share_dir() != share_before, forest.has_built_in_share());
    // NimsForest restarts whenever it has to drop replicas.
    assert!(forest.runs_nimsforest || engine_pids(forest).iter().all(|pid| before.contains(pid)));
    assert!(!forest.nodes().contains(&node));
}

pub(super) fn set_a_variable_and_restart(journey: &mut Journey) {
    let forest = &journey.forest;
    // Remote nodes pass on only the variables that they were planted with.
    run_command(forest.command("env grove ANTHROPIC_API_KEY").env("ANTHROPIC_API_KEY", "changed"))
        .assert_exit_code(0);
    wait_until("a node asks for a restart", || {
        forest.run("status grove").stdout.contains("engine_restart_needed").then_some(())
    });
    let restart = || _ = forest.run_ok("node restart grove --timeout 5m");
    if forest.runs_nimsforest {
        return restart();
    }
    let is_watched = |stream: &str| [REPLICATED_STREAM, SINGLE_STREAM].contains(&stream);
    assert_no_change_requests(forest, Vec::new(), is_watched, restart);
}

pub(super) fn upgrade_the_agent(journey: &mut Journey) {
    let forest = &journey.forest;
    copy_with_another_digest(&stripped_agent_binary(), &forest.home().join("new-agent"));
    let pids = engine_pids(forest);
    assert_eq!(forest.run_ok("upgrade grove --agent-binary new-agent --timeout 5m")["result"], "applied");
    assert_eq!(engine_pids(forest), pids, "no engine should restart");
}

pub(super) fn upgrade_the_engine(journey: &mut Journey) {
    let forest = &journey.forest;
    let engine = if forest.runs_nimsforest { nimsforest::binary() } else { nats::server() };
    copy_with_another_digest(&engine, &forest.home().join("new-engine"));
    assert_eq!(forest.run_ok("upgrade grove --engine-binary new-engine --timeout 5m")["result"], "applied");
}

pub(super) fn stop_and_start(journey: &mut Journey) {
    journey.forest.run_ok("node stop grove");
    assert_eq!(journey.forest.local().processes(), []);
    journey.forest.run_ok("node start grove --timeout 5m");
}

pub(super) fn verify_and_repair_a_replica(journey: &mut Journey) {
    damage_a_replica(&journey.forest);
    journey.forest.run_ok(&format!("stream verify grove --stream {REPLICATED_STREAM} --repair"));
}

/// Flips a bit in a follower's copy of the replicated stream.
pub(super) fn damage_a_replica(forest: &JourneyForest) {
    // These messages fill a block, which the server then neither writes again nor keeps in memory.
    add_large_messages(&forest.connect(), REPLICATED_STREAM, 3, 20);
    let leader = forest.leader_of(REPLICATED_STREAM);
    let follower = forest.nodes().into_iter().rfind(|node| *node != leader).unwrap();
    let blocks = forest.blocks_dir(&follower, REPLICATED_STREAM);
    flip_bit(&wait_until("the follower has a full block", || find_full_block(&blocks)));
    forest.run_ok(&format!("node restart grove {} --timeout 5m", follower.id));

    let verify = format!("stream verify grove --stream {REPLICATED_STREAM}");
    assert_ne!(forest.run(&verify).code, Some(0), "the replica should be damaged");
}

/// Returns the last message block in `dir` but one. A replica that has been moved has no block with the number 1.
fn find_full_block(dir: &Path) -> Option<PathBuf> {
    let names = dir_entry_names(dir);
    let mut numbers: Vec<u32> =
        names.iter().filter_map(|name| name.strip_suffix(".blk")?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers.iter().nth_back(1).map(|number| dir.join(format!("{number}.blk")))
}

/// The restore takes the streams back behind the sequences that the nodes remember, which must raise no alarm.
pub(super) fn back_up_and_restore_streams(journey: &mut Journey) {
    let forest = &journey.forest;
    let streams = format!("--stream {REPLICATED_STREAM} --stream {SINGLE_STREAM} --stream {BUCKET_STREAM}");
    let created = forest.run_ok(&format!("backup create grove {streams}"));
    let id = created["backup"]["id"].as_str().unwrap();
    add_messages(forest, REPLICATED_STREAM, 100);
    add_messages(forest, SINGLE_STREAM, 100);
    forest.wait_until_sequence_is_recorded(SINGLE_STREAM);

    forest.run_ok(&format!("backup restore grove --from {id} --overwrite"));
    forest.run_ok(&format!("backup delete grove {id}"));
}

/// The built-in share holds no backups.
pub(super) fn back_up_only_outside_the_forest(journey: &mut Journey) {
    let forest = &journey.forest;
    for refused in [forest.apply("backup: { every: 6h }"), forest.run("backup create grove")] {
        assert_eq!(refused.json()["error"]["reason"], "backup_target_missing", "{refused:?}");
    }
    let messages = || forest.stream_info(REPLICATED_STREAM)["state"]["messages"].as_u64().unwrap();
    let backed_up = messages();
    forest.run_ok("backup create grove --to ./backups");
    add_messages(forest, REPLICATED_STREAM, 100);

    let restore = "backup restore grove --from ./backups --overwrite --timeout 5m";
    let refused = forest.run(restore).json();
    assert!(refused["error"].to_string().contains("--no-safety-backup"), "{refused:#}");
    assert_eq!(messages(), backed_up + 100);
    forest.run_ok(&format!("{restore} --no-safety-backup"));
    assert_eq!(messages(), backed_up);
    assert!(!forest.share_dir().join("backups").exists());
}

pub(super) fn recreate_from_a_directory(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok("backup create grove --to ./backups");
    forest.run_ok("teardown grove --data");
    forest.run_ok(&format!(
        "backup restore grove --from ./backups --agent-binary {} --engine-binary {} --timeout 5m",
        stripped_agent_binary().display(),
        nats::server().display()
    ));
}

/// The check that follows publishes a new retained message, and reads it and the restored ones at every node.
pub(super) fn restore_over_the_mqtt_streams(journey: &mut Journey) {
    journey.forest.run_ok("backup create grove");
    journey.forest.run_ok("backup restore grove --from latest --overwrite");
}

/// The probe keeps its login, because the forest keeps its identity.
pub(super) fn tear_down_and_restore(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok("backup create grove");
    forest.run_ok("teardown grove");
    let engine = nats::server();
    forest.run_ok(&format!(
        "backup restore grove --from latest --engine-binary {} --timeout 5m",
        engine.display()
    ));
}

pub(super) fn tear_down(journey: &mut Journey) {
    let forest = &journey.forest;
    forest.run_ok(&format!("teardown grove {}", forest.if_ssh("--data")));
    assert_eq!(forest.run_ok("list")["forests"], json!([]));
    if let JourneyHosts::Local(cli) = &forest.hosts {
        assert_eq!(cli.processes(), []);
        assert!(!forest.home().join("morpheus/local/secrets").exists());
    }
    if let JourneyHosts::Cloud { cloud, .. } = &forest.hosts {
        assert_no_leftovers(cloud);
    }
    journey.expect(Expectation::TornDown);
}

pub(super) fn tear_down_and_plant_again(journey: &mut Journey) {
    tear_down(journey);
    journey.forest.plant(1);
    journey.install_new_probe(1);
    journey.expect(Expectation::Healthy);
}

pub(super) fn change_the_operators(journey: &mut Journey) {
    let forest = &journey.forest;
    let key = OperatorKey::generate().unwrap().public_key().to_string();
    forest.run_ok(&format!("auth operator add grove {key}"));
    forest.run_ok(&format!("auth operator remove grove {key}"));
    forest.run_ok("auth operator sign grove");
    forest.run_ok("auth operator recover grove");
}

pub(super) fn add_and_remove_a_user(journey: &mut Journey) {
    let _connected_client = super::accounts::connect_as(&journey.forest, "probe");
    let forest = &journey.forest;
    forest.run_ok("user add grove shop --publish orders.> --respond");
    let before = forest.run_ok("user show grove shop");
    assert_matches_schema("user-show", &before);

    // Without flags, an existing user keeps its key and its permissions.
    let permissions = json!({"publish": ["orders.>"], "respond": ["_INBOX"]});
    assert_eq!(forest.run_ok("user add grove shop")["details"]["permissions"], permissions);
    assert_eq!(forest.run_ok("user show grove shop"), before);
    let context = fs::read(forest.config_dir().join("nats/context/grove.shop.json")).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&context).unwrap()["inbox_prefix"], "_INBOX_shop");

    let warnings = |line: &str| forest.run_ok(&format!("{line} --dry-run"))["warnings"].to_string();
    assert_eq!(warnings("user remove grove shop"), "[]");
    let removal = warnings("user remove grove probe");
    assert!(removal.contains("is removed: probe at "), "{removal}");
    let typo = warnings("user from grove 192.0.2.0/24");
    assert_eq!(typo.contains("lacks their address: probe at "), forest.is_remote(), "{typo}");

    forest.run_ok(&format!("user from grove 127.0.0.0/8 {}", forest.if_ssh("fd00::/8")));
    forest.run_ok("user remove grove shop");
}

pub(super) fn rotate_the_root_ca(journey: &mut Journey) {
    journey.forest.run_ok("auth rotate grove --ca --timeout 5m");
    journey.forest.run_ok("auth rotate grove --switch-ca --timeout 5m");
}

pub(super) fn change_the_sync_interval(journey: &mut Journey) {
    let forest = &journey.forest;
    let reports = || forest.nodes().into_iter().map(|node| forest.health(&node));
    let engine_pids = || -> Vec<_> {
        reports()
            .map(|health| health["checks"]["engine:process"][0]["observedValue"].as_u64().unwrap())
            .collect()
    };
    let pids_before = engine_pids();

    forest.apply(&format!("{}\njetstream: {{ sync: 250ms }}", forest.member_keys(0))).assert_exit_code(0);

    assert_eq!(engine_pids(), pids_before, "no server should restart");
    for health in reports() {
        let expected = if health["role"] == "active" { "250ms" } else { "always" };
        assert_eq!(health["jetstream"]["sync"], expected);
    }
}

pub(super) fn promote_a_standby_node(journey: &mut Journey) {
    let forest = &journey.forest;
    let standby = forest.nodes().into_iter().find(|node| forest.health(node)["role"] == "standby").unwrap();
    let promote = format!("node promote grove {} --timeout 5m", standby.id);

    let result = forest.run_ok(&promote);

    assert_matches_schema("change", &result);
    assert!(result["details"]["seconds"].is_number(), "{result}");
    assert_eq!(forest.health(&standby)["role"], "active");
    assert_eq!(forest.run_ok(&promote)["result"], "unchanged");
    let refused = forest.run("node promote grove grove-node-99").assert_exit_code(3).json();
    assert_eq!(refused["error"]["reason"], "node_unknown", "{refused}");
}

#[track_caller]
pub(super) fn replace(forest: &JourneyForest, node: &JourneyNode) {
    forest.run_ok(&format!("node replace grove {} {} --timeout 5m", node.id, forest.take_machine_flags(1)));
    let nodes = forest.nodes();
    assert!(nodes.len() == 3 && !nodes.contains(node), "{nodes:?}");
}

/// Returns the node that has the most to hand over: the built-in share, or else the probe's single replica.
fn busiest_node(forest: &JourneyForest) -> JourneyNode {
    forest.share_host().unwrap_or_else(|| forest.leader_of(SINGLE_STREAM))
}

/// Returns a node whose loss costs no data, although it has the only replica of a client's leftover consumer.
pub(super) fn expendable_node(forest: &JourneyForest) -> JourneyNode {
    wait_for_replicated_mqtt_feeds(forest);
    let keeper = forest.leader_of(SINGLE_STREAM);
    // A consumer can be placed only on a node that has a replica of its stream.
    let peers = forest.stream_info(REPLICATED_STREAM)["cluster"].to_string();
    let node = forest.nodes().into_iter().find(|node| *node != keeper && peers.contains(&node.id)).unwrap();
    create_consumer_on(forest, &node, json!({"name": "watch", "ack_policy": "none", "mem_storage": true}));
    node
}

/// Copies a binary and appends a byte, which the loader ignores.
pub(super) fn copy_with_another_digest(from: &Path, to: &Path) {
    executables::copy_executable(from, to);
    fs::OpenOptions::new().append(true).open(to).unwrap().write_all(&[0]).unwrap();
}

/// MQTT's feeds are not data, but a server that loses its feed stops serving new retained messages.
pub(super) fn wait_for_replicated_mqtt_feeds(forest: &JourneyForest) {
    wait_until("an agent has replicated the feeds of MQTT", || {
        let inventory = forest.run("stream list grove").json();
        let streams = inventory["streams"].as_array()?.iter();
        streams
            .filter(|stream| stream["name"] == RETAINED_STREAM)
            .flat_map(|stream| stream["consumers"].as_array().into_iter().flatten())
            .all(|consumer| consumer["replication"]["desired_replicas"] == 3)
            .then_some(())
    });
}
