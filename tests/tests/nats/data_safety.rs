//! The safety check of the agent's own commands.

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nats;
use forest_tests::node::node_builder;
use serde_json::{Value, json};

use crate::common::schema::assert_matches_schema;
use crate::common::streams::{message_count, replicated_stream_config};

#[test]
#[ignore = "needs nats-server: make test"]
fn only_copy_of_a_memory_stream_is_named_and_kept_unless_its_loss_is_accepted() {
    let node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    BlockingJetStreamTestClient::connect(&[node.client_address()]).run(async |js| {
        let config =
            stream::Config { storage: stream::StorageType::Memory, ..replicated_stream_config("cache", 1) };
        create_stream_with_retry(&js, config).await;
        publish_with_retry(&js, "cache.new", "1").await;
    });
    let engine = node.engine_pid();
    let run = |args: &[&str]| {
        let output = node.run(&[args, &["--json"]].concat());
        (output.status.code(), serde_json::from_slice::<Value>(&output.stdout).unwrap())
    };

    for command in [&["restart"][..], &["leave", "--force"]] {
        let (code, plan) = run(&[command, &["--dry-run"]].concat());
        assert_matches_schema("data-plan", &plan);
        let effect = &plan["effects"][0];
        assert_eq!(json!([code, effect["kind"], effect["stream"]]), json!([0, "lost", "cache"]), "{plan:#}");
        let (code, refused) = run(command);
        assert_eq!(json!([code, refused["error"]["reason"]]), json!([1, "data_at_risk"]), "{refused:#}");
        assert!(refused["error"]["message"].as_str().unwrap().contains("cache"), "{refused:#}");
    }
    assert_eq!((node.engine_pid(), message_count(&node, "cache")), (engine, 1));

    let (code, result) = run(&["restart", "--accept-data-loss"]);
    assert_eq!(code, Some(0), "{result:#}");
    assert_ne!(node.engine_pid(), engine);
}
