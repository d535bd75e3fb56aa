//! Stores, accounts, buckets and servers that reach a limit. Each case follows only the advice that `doctor` prints.

use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::streams::{LARGE_MESSAGE_BYTES, publish_until_refused};

/// Returns a spec with four nodes, so that each stream lacks a replica on one of them.
fn spec(store_limit: &str, order_limits: &str) -> String {
    format!(
        "name: grove\nnodes: 4\njetstream: {{ max_file_store: {store_limit} }}\nstreams:\n  \
         ORDERS: {{ subjects: ['orders.>'], {order_limits} discard: new, consumers: {{ billing: {{}} }} }}\n  \
         OTHER: {{ subjects: ['other.>'] }}\n"
    )
}

fn connect(cli: &LocalForestCliFixture) -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
}

fn advice_for(cli: &LocalForestCliFixture, reason: &str) -> String {
    cli.wait_for_finding(reason)["next"].as_str().unwrap().to_owned()
}

fn assert_work_flows(cli: &LocalForestCliFixture) {
    cli.wait_until_doctor_is_clean();
    let client = connect(cli);
    client.publish_numbered("other.new", 3);
    client.publish_numbered("orders.new", 3);
    assert!(client.fetch_one("ORDERS", "billing").subject.starts_with("orders."));
}

#[test]
#[ignore = "slow: make test-slow"]
fn full_store_is_freed_by_a_higher_limit_or_by_a_lower_max_bytes() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", &spec("16MiB", ""), &[]);
    let engines = cli.engine_pids();

    connect(&cli).run(async |js| {
        for _ in 0..(15 << 20) / LARGE_MESSAGE_BYTES {
            publish_with_retry(&js, "orders.new", &"x".repeat(LARGE_MESSAGE_BYTES)).await;
        }
    });
    assert!(cli.wait_for_finding("store_nearly_full")["message"].as_str().unwrap().contains("ORDERS"));

    publish_until_refused(&connect(&cli), "orders.new");
    let advice = advice_for(&cli, "store_full");
    assert!(advice.starts_with("if the machines have room, raise jetstream.max_file_store"), "{advice}");
    cli.apply_expecting("applied", &spec("32MiB", ""), &[]);
    assert_work_flows(&cli);

    publish_until_refused(&connect(&cli), "orders.new");
    let advice = advice_for(&cli, "store_full");
    assert!(
        advice.contains("a lower max_bytes under streams.ORDERS, and add --accept-data-loss"),
        "{advice}"
    );
    let trimmed = spec("32MiB", "max_bytes: 8MiB,");
    // A replica that had not stored the last message yet can be elected once more, and steps down at the next.
    let plan_without_leader = || {
        publish_until_refused(&connect(&cli), "orders.new");
        let refusal = cli.apply_error(&trimmed, &[]);
        assert_eq!(refusal["reason"], "data_at_risk", "{refusal:#}");
        refusal["message"].as_str().unwrap().to_owned()
    };
    wait_for_value("the plan cannot count the messages", plan_without_leader, |plan| {
        plan.contains("an unknown number")
    });
    cli.apply_expecting("applied", &trimmed, &["--accept-data-loss"]);

    // The stream is at its own limit now, which affects no other.
    connect(&cli).publish_numbered("other.new", 3);
    cli.apply_expecting("applied", &spec("32MiB", "max_bytes: 16MiB,"), &[]);
    assert_work_flows(&cli);
    cli.assert_engines_not_restarted(&engines);

    // A stream that has a leader is trimmed as its plan says too, although it has `discard: new`.
    cli.apply_expecting("applied", &spec("32MiB", "max_bytes: 1MiB,"), &["--accept-data-loss"]);
    let state = connect(&cli).request("STREAM.INFO.ORDERS", &Value::Null)["state"].take();
    assert!(state["bytes"].as_u64().unwrap() <= 1 << 20, "{state:#}");
    cli.run_ok(&["stream", "verify", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn full_stores_take_a_higher_limit_while_a_node_is_down_which_takes_it_on_its_return() {
    let cli = LocalForestCliFixture::new();
    let spec = |store_limit: &str| spec(store_limit, "").replace("nodes: 4", "nodes: 3");
    cli.apply_expecting("applied", &spec("16MiB"), &[]);
    let running = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[..2]);
    publish_until_refused(&running, "orders.new");
    kill_matching(&cli, "grove-node-3");
    cli.wait_for_finding("agent_unreachable");

    let advice = advice_for(&cli, "store_full");
    assert!(advice.starts_with("if the machines have room, raise jetstream.max_file_store"), "{advice}");
    cli.apply_expecting("applied", &spec("32MiB"), &[]);
    running.publish_numbered("orders.new", 3);
    assert_eq!(running.fetch_one("ORDERS", "billing").subject.as_str(), "orders.new");

    cli.run_ok(&["node", "repair", "grove"]);
    assert_work_flows(&cli);
    let returned = &cli.run_ok(&["status", "grove"])["nodes"][2]["health"];
    assert_eq!(returned["jetstream"]["storage_limit_bytes"], 32 << 20);
}

#[test]
#[ignore = "slow: make test-slow"]
fn full_account_bucket_and_server_accept_work_again_after_the_advised_change() {
    let cli = LocalForestCliFixture::new();
    let spec = |account: &str, bucket: &str, connections: usize| {
        format!(
            "name: grove\nnodes: 3\nserver: {{ max_connections: {connections} }}\nlimits: {{ max_file: {account} }}\n\
             streams: {{ ORDERS: {{ subjects: ['orders.>'], consumers: {{ billing: {{}} }} }}, OTHER: {{ subjects: ['other.>'] }} }}\n\
             kv: {{ sessions: {{ max_bytes: {bucket} }} }}\n"
        )
    };
    let assert_advice = |reason: &str, expected: &str| {
        let advice = advice_for(&cli, reason);
        assert!(advice.starts_with(expected), "{advice}");
    };
    cli.apply_expecting("applied", &spec("24MiB", "1MiB", 100), &[]);

    let put = |key: usize| {
        let value = "x".repeat(LARGE_MESSAGE_BYTES);
        connect(&cli).run(async |js| {
            js.publish(format!("$KV.sessions.{key}"), value.into()).await.unwrap().await.is_ok()
        })
    };
    let refused_key = (0..100).find(|key| !put(*key)).unwrap();
    assert_advice("stream_full", "raise max_bytes under kv.sessions");
    cli.apply_expecting("applied", &spec("24MiB", "4MiB", 100), &[]);
    assert!(put(refused_key));

    publish_until_refused(&connect(&cli), "orders.new");
    assert_advice("account_full", "raise limits.max_file");
    cli.apply_expecting("applied", &spec("96MiB", "4MiB", 100), &[]);
    assert_work_flows(&cli);

    let address = cli.addresses("grove", 4222)[0];
    // The connections last as long as the runtime of this client.
    let holder = connect(&cli);
    let _connections = holder.run(async |_| {
        let mut connections = Vec::new();
        while let Ok(connection) = async_nats::connect(address.to_string()).await {
            connections.push(connection);
        }
        connections
    });
    assert_advice("limit_reached", "raise server.max_connections");
    cli.apply_expecting("applied", &spec("96MiB", "4MiB", 200), &[]);
    BlockingJetStreamTestClient::connect(&[address]).publish_numbered("orders.new", 3);
    assert_work_flows(&cli);
}
