//! A node reports a store that is filling up or full, and names the streams in it.

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

const STORE_LIMIT_BYTES: usize = 32 << 20;
/// Size of a message. The store reaches its limit with the 64th.
const MESSAGE_BYTES: usize = STORE_LIMIT_BYTES / 64;

/// Waits until `/health` reports exactly the stream problems with these reasons, and returns the report.
#[track_caller]
fn wait_for_problems(node: &Node, reasons: &[&str]) -> Value {
    let matches = |health: &Value| {
        let problems = health["jetstream"]["stream_health"]["problems"].as_array();
        problems.is_some_and(|problems| {
            problems.iter().filter_map(|problem| problem["reason"].as_str()).eq(reasons.iter().copied())
        })
    };
    wait_for_value(&format!("the stream problems are {reasons:?}"), || node.health(), matches)
}

#[test]
#[ignore = "needs nats-server: make test"]
fn store_at_its_limit_makes_health_warn_but_blocks_neither_readiness_nor_a_restart() {
    let limit = format!("jetstream: {{ max_file_store: {}MiB }}\n", STORE_LIMIT_BYTES >> 20);
    let node = node_builder("grove-node-1", &nats::server()).config(&limit).start();
    node.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    let payload = &"x".repeat(MESSAGE_BYTES);
    client.run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("logs", 1)).await;
        for _ in 0..57 {
            publish_with_retry(&js, "logs.new", payload).await;
        }
    });
    let health = wait_for_problems(&node, &["store_nearly_full"]);
    assert_eq!(health["jetstream"]["stream_health"]["problems"][0]["names"], json!(["logs"]));
    node.wait_until_healthy();

    wait_until("the store reaches its limit", || {
        // The server refuses the last of these messages.
        client.run(async |js| js.publish("logs.new", payload.clone().into()).await.ok()?.await.ok());
        (node.health()["jetstream"]["storage_bytes"].as_u64()? >= STORE_LIMIT_BYTES as u64).then_some(())
    });
    node.wait_for_reason("nats:jetstream", "store_full");
    let health = wait_for_problems(&node, &["store_full"]);
    assert_eq!(health["status"], "warn");
    assert_matches_schema("health", &health);
    let metrics = node.get("/metrics").unwrap().body;
    assert!(metrics.contains("forest_agent_stream_problems{reason=\"store_full\"} 1"), "{metrics}");
    node.wait_for_status_code("/readyz", 200);
    node.retry_until_success(&["restart"]);

    wait_until("the stream is purged", || {
        client.run(async |js| js.get_stream("logs").await.ok()?.purge().await.ok())
    });
    wait_for_problems(&node, &[]);
    node.wait_until_healthy();
}
