//! The `jetstream` section: how the sync policy and the store limits reach the servers, and when they change.

use std::fs;

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::node::{Node, built_binary, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{command, http, nats};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

/// Appends `section` to the node's agent.yaml, reloads the agent, and waits until it asks for a restart.
fn change_jetstream_section(node: &Node, section: &str) -> Value {
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), format!("{config}jetstream: {section}\n")).unwrap();
    node.signal(Signal::HUP);
    node.wait_for_reason("engine:process", "engine_restart_needed")
}

/// Restarts the node's engine, and returns the configuration that its new server reports.
fn restart_engine(node: &Node) -> Value {
    let output = node.run(&["restart"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    node.wait_until_healthy();
    http::get((node.ip, 8222).into(), "/jsz").unwrap().json()["config"].clone()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn changed_jetstream_section_waits_for_a_restart_and_does_not_prevent_reloads() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 1);
    let first = &forest.nodes[0];
    let engine = first.engine_pid();
    let check = change_jetstream_section(first, "{ sync: 30s, max_file_store: 64MiB }");
    assert!(check["output"].as_str().unwrap().contains("jetstream.sync from always to 30s"), "{check}");

    // A new peer makes the first server reload its routes.
    let load_time = |node: &Node| {
        Some(http::get((node.ip, 8222).into(), "/varz").ok()?.json()["config_load_time"].clone())
    };
    let loaded_before = wait_until("the server responds", || load_time(first));
    forest.start_node().wait_until_healthy();
    let first = &forest.nodes[0];
    wait_until("the server has reloaded", || load_time(first).filter(|time| *time != loaded_before));
    first.wait_for_reason("engine:process", "engine_restart_needed");
    wait_until("/health shows the running policy", || {
        (first.health()["jetstream"]["sync"] == "always").then_some(())
    });
    assert_eq!(first.engine_pid(), engine);
    assert!(!fs::read_to_string(first.path("state/log/engine.log")).unwrap().contains("Failed to reload"));

    assert_eq!(restart_engine(first)["max_storage"], 64 << 20);
    wait_until("/health shows the new policy", || {
        (first.health()["jetstream"]["sync"] == "30s").then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn store_limits_are_not_lowered_below_what_streams_reserve() {
    let grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    BlockingJetStreamTestClient::connect(&[grove.client_address()]).run(async |jetstream| {
        for (name, storage) in [("FILE", stream::StorageType::File), ("MEMORY", stream::StorageType::Memory)]
        {
            let config = stream::Config { max_bytes: 48 << 20, storage, ..replicated_stream_config(name, 1) };
            create_stream_with_retry(&jetstream, config).await;
        }
    });
    wait_until("the memory reservation is recorded", || {
        grove.path("state/memory-streams.json").exists().then_some(())
    });

    change_jetstream_section(&grove, "{ max_file_store: 8MiB, max_memory_store: 8MiB }");
    let config = restart_engine(&grove);

    assert_eq!(json!([config["max_storage"], config["max_memory"]]), json!([48 << 20, 48 << 20]));
    wait_for_value("both streams are back", || grove.health(), |health| health["jetstream"]["streams"] == 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn new_nodes_get_the_jetstream_settings_that_the_forest_was_planted_with() {
    let cli = LocalForestCliFixture::new();
    let config = cli.config_path();
    fs::write(&config, "jetstream: { sync: 5s, max_file_store: 1GiB }\n").unwrap();
    cli.run_ok(&["plant", "local", "small", "--name", "grove", "--sync", "90s", "--config", &config]);
    // The file now holds the operator key too, which signs the new member.
    let text = fs::read_to_string(&config).unwrap();
    let changed = text.replace("sync: 5s, max_file_store: 1GiB", "sync: always");
    assert_ne!(changed, text);
    fs::write(&config, changed).unwrap();
    cli.run_ok(&["grow", "grove", "--nodes", "1", "--config", &config]);

    let has_settings = |node: &Value| {
        let usage = &node["health"]["jetstream"];
        usage["sync"] == "90s" && usage["storage_limit_bytes"] == 1 << 30
    };
    wait_for_value(
        "both nodes run with the planted settings",
        || cli.run(&["status", "grove"]).1,
        |status| has_settings(&status["nodes"][0]) && has_settings(&status["nodes"][1]),
    );
    wait_for_value(
        "status prints the sync policy",
        || {
            String::from_utf8(command::run_with_timeout(&mut cli.raw_command(&["status", "grove"])).stdout)
                .unwrap()
        },
        |text| text.contains("sync: 90s (a power failure can lose acknowledged messages)"),
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn plant_refuses_sync_always_for_nimsforest() {
    let cli = LocalForestCliFixture::new();
    let mut plant = cli.raw_command(&["plant", "local", "--sync", "always", "--dry-run", "--forest-binary"]);
    plant.arg(built_binary("fake-nimsforest")).arg("--standby-binary").arg(nats::oldest_supported());
    let output = command::run_with_timeout(&mut plant);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("jetstream.sync cannot be applied"), "{stderr}");
}
