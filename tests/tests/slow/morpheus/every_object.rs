//! Every kind of JetStream object keeps its configuration, contents and positions through every operation on a forest.

use std::path::Path;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::jetstream_fixture::{JetStreamSnapshot, create_every_kind_of_object};
use forest_tests::nats;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

#[test]
#[ignore = "slow: make test-slow"]
fn every_kind_of_object_survives_all_operations_on_the_newest_server() {
    run_all_operations(&LocalForestCliFixture::new(), None);
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_kind_of_object_survives_all_operations_on_the_oldest_supported_server() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = nats::oldest_supported();
    run_all_operations(&cli, Some(&nats::previous()));
}

/// No command gets `--accept-data-loss`, so the scale-down is the only difference that may be announced.
fn run_all_operations(cli: &LocalForestCliFixture, newer_engine: Option<&Path>) {
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let original = create_every_kind_of_object(&connect());
    let run_and_compare = |args: &[&str]| {
        cli.run_ok(args);
        original.wait_until_matched(&connect(), &format!("after {args:?}"), |_| false);
        cli.wait_for_members("grove");
    };

    run_and_compare(&["grow", "grove", "--nodes", "1"]);

    // The node that remains is the one that has had no replica so far.
    let shrink = ["shrink", "grove", "grove-node-1", "grove-node-2", "grove-node-3"];
    let plan = cli.run_ok(&[&shrink[..], &["--dry-run"]].concat()).to_string();
    assert!(plan.contains("ORDERS") && plan.contains("KV_sessions"), "{plan}");
    cli.run_ok(&shrink);
    original.wait_until_matched(&connect(), "on one node", JetStreamSnapshot::is_about_replica_count);

    run_and_compare(&["grow", "grove", "--nodes", "2"]);

    // Everything with one replica is on node 4. A consumer with two replicas would have no quorum without its other node.
    let streams = cli.run_ok(&["stream", "list", "grove"]);
    let orders =
        streams["streams"].as_array().unwrap().iter().find(|stream| stream["name"] == "ORDERS").unwrap();
    let two =
        orders["consumers"].as_array().unwrap().iter().find(|consumer| consumer["name"] == "two").unwrap();
    let dead =
        if two["replication"].to_string().contains("grove-node-5") { "grove-node-6" } else { "grove-node-5" };
    kill_matching(cli, dead);
    run_and_compare(&["node", "replace", "grove", dead]);

    if let Some(engine) = newer_engine {
        run_and_compare(&["upgrade", "grove", "--engine-binary", engine.to_str().unwrap()]);
    }
    run_and_compare(&["node", "restart", "grove"]);
}
