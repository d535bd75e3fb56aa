//! The steps of a forest with many streams, consumers, accounts and users.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::streams::StreamInventory;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use super::accounts::connect_as;
use super::agreement::Journey;
use super::forest::JourneyForest;
use super::unchanged::assert_no_change_requests;

/// The streams with one replica, which are spread over the accounts. Each has two consumers.
const SINGLE_STREAMS: usize = 1000;
/// The streams with three replicas, which are in the default account. Each has one consumer.
const REPLICATED_STREAMS: usize = 100;
const ACCOUNTS: usize = 20;
const USERS: usize = 200;
const STREAM_PREFIX: &str = "MANY_";

pub(super) fn declare_everything(journey: &mut Journey) {
    let forest = &journey.forest;
    assert_eq!(apply_spec(forest)["result"], "applied");
    assert_eq!(apply_spec(forest)["result"], "unchanged");
}

pub(super) fn restart_changes_nothing(journey: &mut Journey) {
    let forest = &journey.forest;
    // The step may run alone.
    apply_spec(forest);
    let before = read_placements(forest);
    let clients = (0..ACCOUNTS).map(|number| connect_as(forest, &format!("user{number}"))).collect();

    assert_no_change_requests(
        forest,
        clients,
        |stream| stream.starts_with(STREAM_PREFIX),
        || {
            forest.run_ok("node restart grove --timeout 5m");
        },
    );

    assert_eq!(read_placements(forest), before);
}

pub(super) fn name_and_repair_the_streams_of_a_killed_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    // The step may run alone.
    apply_spec(forest);
    let before = read_placements(forest);
    let streams_only_on = |node: &String| {
        let hosted = before.iter().filter(|(name, nodes)| !name.contains(" > ") && nodes.iter().eq([node]));
        Vec::from_iter(hosted.map(|(name, _)| name))
    };
    let node = forest.nodes().into_iter().max_by_key(|node| streams_only_on(&node.id).len()).unwrap();

    forest.kill(&node);

    for command in ["status grove", "doctor grove"] {
        let unnamed = || {
            let output = forest.run(command).stdout;
            Vec::from_iter(streams_only_on(&node.id).into_iter().filter(|name| !output.contains(*name)))
        };
        wait_for_value(&format!("{command} names every offline stream"), unnamed, Vec::is_empty);
    }
    forest.repair(&[node]);
    assert_eq!(read_placements(forest), before);
}

fn apply_spec(forest: &JourneyForest) -> Value {
    let name = |number: usize| format!("{STREAM_PREFIX}{number:04}");
    let account = |number: usize| format!("team{}", number % ACCOUNTS);
    let mut accounts = json!({});
    for number in 0..SINGLE_STREAMS {
        accounts[account(number)]["streams"][name(number)] = json!({
            "subjects": [format!("single.{number}.>")], "num_replicas": 1, "consumers": {"audit": {}, "worker": {}},
        });
    }
    for number in 0..USERS {
        accounts[account(number)]["users"][format!("user{number}")] = json!({"unrestricted": true});
    }
    let mut streams = json!({});
    for number in 0..REPLICATED_STREAMS {
        streams[name(number)] = json!({
            "subjects": [format!("replicated.{number}.>")], "num_replicas": 3, "consumers": {"worker": {}},
        });
    }
    forest.apply(&format!("accounts: {accounts}\nstreams: {streams}")).assert_exit_code(0).json()
}

/// Waits until all declared streams and consumers have a leader, and returns the nodes of each.
fn read_placements(forest: &JourneyForest) -> BTreeMap<String, BTreeSet<String>> {
    let read = || {
        let inventory: StreamInventory =
            serde_json::from_value(forest.run("stream list grove").json()).unwrap_or_default();
        let mut groups = Vec::new();
        for stream in inventory.streams.into_iter().filter(|stream| stream.name.contains(STREAM_PREFIX)) {
            for consumer in stream.consumers {
                groups.push((format!("{} > {}", stream.name, consumer.name), consumer.replication));
            }
            groups.push((stream.name, stream.replication));
        }
        let led = groups.into_iter().filter(|(_, group)| group.leader.is_some());
        led.map(|(name, group)| (name, group.replicas.into_iter().map(|replica| replica.node_id).collect()))
            .collect()
    };
    wait_for_value("all declared objects have a leader", read, |placements: &BTreeMap<_, _>| {
        placements.len() == 3 * SINGLE_STREAMS + 2 * REPLICATED_STREAMS
    })
}
