//! Rollouts of server options: reloads, restarts, rollbacks and interruptions.

use std::net::TcpListener;
use std::path::PathBuf;

use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
    publish_with_retry,
};
use forest_tests::command::RunningCommand;
use forest_tests::http;
use forest_tests::process::signal;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::json;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::server_options::{
    apply_command, apply_ok, assert_apply_fails, assert_message_passes_ingress, varz_values,
};
use crate::common::streams::{assert_none_lost, create_orders_stream, replicated_stream_config};

/// The profiling port in the options that keep a server from starting.
const PROFILING_PORT: u16 = 6543;

fn occupy_profiling_ports(cli: &LocalForestCliFixture) -> Vec<TcpListener> {
    cli.addresses("grove", PROFILING_PORT)
        .into_iter()
        .map(|address| TcpListener::bind(address).unwrap())
        .collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn reload_restart_and_rollback_lose_no_acknowledged_message() {
    let cli = LocalForestCliFixture::new();
    let reloadable = "nodes: 3\nusers: { shop: { publish: [echo] } }\nserver:\n  max_connections: 500\n";
    apply_ok(&cli, reloadable);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    create_orders_stream(&client);
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), "orders.new");
    let engines = cli.engine_pids();

    let reloadable = format!("{reloadable}  max_payload: 8MB\n  server_tags: [ssd]\n");
    assert_eq!(apply_ok(&cli, &reloadable), ["reload engines"]);
    assert_eq!(varz_values(&cli, "/max_payload"), [8 << 20; 3]);
    cli.assert_engines_not_restarted(&engines);
    assert_message_passes_ingress(&cli, 8 << 20);

    let restarting = format!("jetstream: {{ max_file_store: 1GiB }}\n{reloadable}  max_subs: 9000\n");
    assert_eq!(apply_ok(&cli, &restarting), ["restart engines", "restart external listeners"]);
    assert_eq!(varz_values(&cli, "/max_subscriptions"), [9000; 3]);
    assert_eq!(varz_values(&cli, "/max_connections"), [500; 3]);
    assert_eq!(varz_values(&cli, "/jetstream/config/max_storage"), [1 << 30; 3]);

    let engines = cli.engine_pids();
    let _listeners = occupy_profiling_ports(&cli);
    let failing = format!("{restarting}  prof_port: {PROFILING_PORT}\n");
    assert_apply_fails(&cli, &failing, "rolled back on all nodes");
    assert_eq!(cli.engine_pids().iter().filter(|pid| engines.contains(pid)).count(), 2);
    cli.wait_until_healthy("grove", 3);
    assert!(apply_ok(&cli, &restarting).is_empty());

    let count = publisher.acknowledged_count();
    wait_until("the publisher continues", || (publisher.acknowledged_count() > count).then_some(()));
    assert_none_lost(&client, &publisher.stop().acknowledged);
    stream_that_is_placed_by_a_server_tag_moves_with_its_nodes(&cli);
}

fn stream_that_is_placed_by_a_server_tag_moves_with_its_nodes(cli: &LocalForestCliFixture) {
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.request(
        "STREAM.CREATE.FAST",
        &json!({"name": "FAST", "num_replicas": 3, "placement": {"tags": ["ssd"]}}),
    );
    client.publish_numbered("FAST", 5);
    cli.run_ok(&["node", "replace", "grove", "grove-node-3"]);
    assert_eq!(client.request("STREAM.INFO.FAST", &json!({}))["state"]["messages"], 5);
}

#[test]
#[ignore = "slow: make test-slow"]
fn stream_takes_over_a_thousand_consumers_unless_the_operator_limits_them() {
    let cli = LocalForestCliFixture::new();
    let with_limit =
        |limit| format!("jetstream: {{ sync: 2m }}\nserver: {{ jetstream: {{ limits: {{ {limit} }} }} }}");
    apply_ok(&cli, &with_limit("default_max_consumers: 7"));
    assert_eq!(varz_values(&cli, "/jetstream/limits/default_max_consumers"), [7]);
    apply_ok(&cli, &with_limit("max_ha_assets: 50"));
    assert_eq!(varz_values(&cli, "/jetstream/limits/max_ha_assets"), [50]);

    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.request("STREAM.CREATE.WIDE", &json!({"name": "WIDE"}));
    for number in 0..=1000 {
        let request = json!({"stream_name": "WIDE", "config": {"durable_name": format!("c{number}")}});
        client.request(&format!("CONSUMER.CREATE.WIDE.c{number}"), &request);
    }
    cli.run_ok(&["backup", "create", "grove"]);
    cli.run_ok(&["backup", "verify", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn failed_and_interrupted_rollouts_are_undone() {
    let cli = LocalForestCliFixture::new();
    apply_ok(&cli, "nodes: 3");
    cli.wait_for_members("grove");
    engine_that_runs_but_is_unusable_and_ingress_server_that_does_not_start_are_rolled_back(&cli);
    cli.apply_expecting("applied", "name: grove", &["--prune"]);
    interrupted_rollout_keeps_bad_options_from_a_crashing_node_and_can_be_undone_or_finished(&cli);
}

fn engine_that_runs_but_is_unusable_and_ingress_server_that_does_not_start_are_rolled_back(
    cli: &LocalForestCliFixture,
) {
    let base = "name: grove\nusers: { shop: {} }\nclients: { websocket: true }\n";
    cli.apply_expecting("applied", base, &[]);
    let file = cli.state.path().join("failing.yaml");
    // The agent needs more subscriptions, and a JWT cookie needs operator mode. The trial before the rollout leaves
    // out a value that looks like a path, so only the timeout detects either.
    for options in ["max_subscriptions: 1", "websocket: { jwt_cookie: /token }"] {
        std::fs::write(&file, format!("{base}server: {{ {options} }}\n")).unwrap();
        let (_, result) = cli.run(&["apply", "-f", file.to_str().unwrap(), "--timeout", "30s"]);
        let message = result["error"]["message"].as_str().unwrap_or_default();
        assert!(message.contains("rolled back on all nodes"), "{result:#}");
        cli.wait_until_healthy("grove", 3);
    }
}

fn interrupted_rollout_keeps_bad_options_from_a_crashing_node_and_can_be_undone_or_finished(
    cli: &LocalForestCliFixture,
) {
    let monitors = cli.addresses("grove", 8222);
    let keys = format!("server: {{ prof_port: {PROFILING_PORT}, max_subs: 9000 }}");
    let interrupt_at_first_restart = || {
        let before = cli.engine_pids();
        let mut apply = RunningCommand::new(&mut apply_command(cli, &keys));
        let first = wait_until("an engine has stopped", || {
            before.iter().position(|pid| !PathBuf::from(format!("/proc/{pid}")).exists())
        });
        assert!(!apply.kill().success());
        first
    };

    let listeners = occupy_profiling_ports(cli);
    let other = (interrupt_at_first_restart() + 1) % 3;
    let varz = || http::get(monitors[other], "/varz").ok().map(|response| response.json());
    let crashed = wait_until("the other engine responds", varz);
    signal(u32::try_from(cli.engine_pids()[other].as_u64().unwrap()).unwrap(), Signal::KILL);
    let restarted =
        wait_until("it has restarted", || varz().filter(|varz| varz["server_id"] != crashed["server_id"]));
    assert!(restarted["max_subscriptions"].is_null(), "{restarted:#}");
    apply_ok(cli, "");
    cli.wait_until_healthy("grove", 3);

    drop(listeners);
    interrupt_at_first_restart();
    wait_until("all nodes are healthy, although the rollout is unfinished", || {
        let (code, status) = cli.run(&["status", "grove"]);
        assert_eq!(code, Some(4), "{status:#}");
        status["nodes"].as_array()?.iter().all(|node| node["health"]["status"] == "pass").then_some(())
    });
    let engines = cli.engine_pids();
    apply_ok(cli, &keys);
    assert_eq!(varz_values(cli, "/max_subscriptions"), [9000; 3]);
    assert_eq!(cli.engine_pids().iter().filter(|pid| engines.contains(pid)).count(), 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn store_key_is_added_only_without_streams_and_is_kept_through_a_rollback_and_a_grow() {
    let cli = LocalForestCliFixture::new();
    apply_ok(&cli, "");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let store_order = || {
        client.run(async |jetstream| {
            create_stream_with_retry(&jetstream, replicated_stream_config("orders", 1)).await;
            publish_with_retry(&jetstream, "orders.new", "confidential-order").await;
        });
    };
    store_order();
    let plain_files = || files_containing(cli.state.path(), &["confidential-order"]);
    assert!(!plain_files().is_empty());

    let encrypted = "server:\n  jetstream: { key: '${STORE_KEY}', cipher: aes }\n";
    let engines = cli.engine_pids();
    assert_apply_fails(&cli, encrypted, "backup restore NEW --from grove/latest");
    cli.assert_engines_not_restarted(&engines);
    assert!(apply_ok(&cli, "").is_empty());

    client.request("STREAM.DELETE.orders", &serde_json::Value::Null);
    let _listeners = occupy_profiling_ports(&cli);
    assert_apply_fails(&cli, &format!("{encrypted}  prof_port: {PROFILING_PORT}"), "server.jetstream.key");
    assert_eq!(cli.apply_error("name: grove", &[])["reason"], "store_encryption");

    // The node has the key now, so a new stream must not keep the rollout from being finished.
    store_order();
    apply_ok(&cli, &format!("nodes: 2\n{encrypted}"));

    assert_eq!(plain_files(), [""; 0]);
    let logs = files_containing(cli.state.path(), &["Encryption:"]);
    assert_eq!(logs.iter().filter(|path| path.contains("engine.log")).count(), 2, "{logs:?}");
    assert!(logs.iter().any(|path| path.contains("witness.log")), "{logs:?}");
    let message = client
        .run(async |jetstream| get_stream_with_retry(&jetstream, "orders").await.get_raw_message(1).await);
    assert_eq!(message.unwrap().payload, "confidential-order");
    let with_key = files_containing(cli.state.path(), &["canary-key"]);
    assert!(with_key.iter().all(|path| !path.contains(".log")), "{with_key:?}");
}
