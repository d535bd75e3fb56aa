//! A member whose store is temporarily missing or permanently lost.

use std::fs;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::node::Node;
use forest_tests::process::signal;
use forest_tests::volume::SimulatedVolume;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::cluster::{TestForest, wait_for_zero_restarts};
use crate::common::streams::{create_orders_stream, create_stream_with_one_message, message_count};

#[test]
#[ignore = "slow: make test-slow"]
fn node_that_lost_its_jetstream_store_rejoins_only_after_the_operator_accepts_an_empty_one() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 3);
    // Every running node restores its identity files, whether it is the founder or joined later.
    let identity_files =
        |node: &Node| ["jetstream/forest-store.json", "state/store.json"].map(|name| node.path(name));
    forest.nodes.iter().flat_map(identity_files).for_each(|file| fs::remove_file(file).unwrap());
    wait_until("every node has rewritten its store identity files", || {
        forest.nodes.iter().flat_map(identity_files).all(|file| file.exists()).then_some(())
    });

    // The meta leader places the stream's only replica, so find the node that has it.
    let holder_index = |forest: &TestForest| {
        let has_stream = |node: &Node| node.path("jetstream/jetstream/default/streams/ORDERS").exists();
        forest.nodes.iter().position(has_stream).expect("one node should store the stream")
    };
    create_stream_with_one_message(&forest.nodes[0], "ORDERS");
    let holder_index = holder_index(&forest);
    let node = &mut forest.nodes[holder_index];
    assert_eq!(node.stop(), Some(0));
    let data = node.path("jetstream");
    let moved_store = node.path("moved-store");
    fs::rename(&data, &moved_store).unwrap();
    node.start();
    let check = node.wait_for_reason("engine:process", "store_missing");
    assert!(check["output"].as_str().unwrap().contains("--accept-empty-store"), "{check:#}");
    assert!(!data.exists(), "the agent should not create an empty store");

    empty_store_is_refused_without_a_quorum(&mut forest, holder_index);

    let node = &mut forest.nodes[holder_index];
    let output = node.run(&["restart", "--accept-empty-store", "--json"]);
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    crate::common::schema::assert_matches_schema("restart", &result);
    assert_eq!(result["lost"], json!(["ORDERS"]), "{}", String::from_utf8_lossy(&output.stderr));
    forest.wait_until_healthy();
    assert_eq!(message_count(&forest.nodes[holder_index], "ORDERS"), 0);
    // The other engines were not restarted.
    (0..3).filter(|n| *n != holder_index).for_each(|n| wait_for_zero_restarts(&forest.nodes[n]));

    // If the old disk comes back, it is no longer accepted as this node's store.
    let node = &mut forest.nodes[holder_index];
    assert_eq!(node.stop(), Some(0));
    let volume = SimulatedVolume::new(&data).unwrap();
    let copied = std::process::Command::new("cp").arg("-a").arg(moved_store.join(".")).arg(&data).status();
    assert!(copied.unwrap().success());
    node.start();
    node.wait_for_reason("engine:process", "store_mismatch");
    drop(volume);
    wait_for_value(
        "the node is healthy again on its current store",
        || node.health(),
        |health| health["status"] == "pass",
    );
    forest.wait_until_healthy();
}

#[test]
#[ignore = "slow: make test-slow"]
fn server_whose_store_has_vanished_stops_unless_the_quorum_needs_it() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    create_orders_stream(&client);
    client.publish_numbered("orders.new", 10);
    let store = |number| cli.share_dir().join(format!("forests/grove/grove-node-{number}/data/jetstream"));
    let hidden_store = store(2).with_extension("hidden");
    let engines = cli.engine_pids();

    // Neither server may stop, because only one would be left.
    fs::rename(store(2), &hidden_store).unwrap();
    fs::remove_dir_all(store(1)).unwrap();
    let advice = || cli.wait_for_finding("store_missing")["next"].as_str().unwrap().to_owned();
    wait_for_value("doctor says that the server must keep running", advice, |advice| {
        advice.starts_with("restart no server")
    });
    let accept = ["ssh", "grove", "grove-node-1", "--", "forest-agent", "restart", "--accept-empty-store"];
    let refusal = String::from_utf8(cli.raw_command(&accept).output().unwrap().stderr).unwrap();
    assert!(refusal.contains("server still runs"), "{refusal}");
    cli.assert_engines_not_restarted(&engines);

    // The running server writes the directories of a new consumer into its emptied store.
    fs::rename(&hidden_store, store(2)).unwrap();
    client.request(
        "CONSUMER.CREATE.orders.late",
        &json!({"stream_name": "orders", "config": {"durable_name": "late"}}),
    );
    wait_for_value("the first server has stopped", || cli.engine_pids(), |pids| pids[0].is_null());

    let command = format!("`morpheus {}`", accept.join(" "));
    wait_for_value("doctor advises an empty store", advice, |advice| advice.contains(&command));
    let output = cli.raw_command(&accept).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    cli.wait_until_doctor_is_clean();
    assert_eq!(cli.engine_pids()[1..], engines[1..]);
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[..1])
        .publish_numbered("orders.new", 10);
    cli.run_ok(&["stream", "verify", "grove"]);
}

/// Freezes the server of a second node, so that the third has no quorum.
fn empty_store_is_refused_without_a_quorum(forest: &mut TestForest, emptied_index: usize) {
    let [frozen, survivor] = [1, 2].map(|offset| &forest.nodes[(emptied_index + offset) % 3]);
    let engine = frozen.health()["engine"]["pid"].as_u64().unwrap().try_into().unwrap();
    signal(engine, Signal::STOP);
    for peer in [frozen, survivor] {
        wait_for_value("the peer reports no leader", || peer.health(), |health| health["leader"].is_null());
    }

    // Until its next probe, a running agent still knows of the leader that a peer has reported.
    let emptied = &mut forest.nodes[emptied_index];
    assert_eq!(emptied.stop(), Some(0));
    emptied.start();
    emptied.wait_for_reason("engine:process", "store_missing");

    let output = emptied.run(&["restart", "--accept-empty-store", "--json"]);
    signal(engine, Signal::CONT);

    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["error"]["reason"], "quorum_lost", "{result:#}");
}
