//! `morpheus stream list` lists the replicas and consumers of a healthy forest, and new streams raise no alarm.

use async_nats::jetstream::consumer::pull;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::command::run_with_timeout;
use forest_tests::wait::{wait_for_value, wait_until};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

#[test]
#[ignore = "needs nats-server: make test"]
fn streams_command_lists_replicas_and_consumer_positions_and_new_streams_raise_no_alarm() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    for (name, replicas) in [("single", 1), ("orders", 3), ("r3a", 3), ("r3b", 3), ("r3c", 3)] {
        client.run(async |js| {
            drop(create_stream_with_retry(&js, replicated_stream_config(name, replicas)).await);
        });
        let (_, result) = cli.run(&["doctor", "grove"]);
        let is_about_streams =
            |finding: &Value| finding["reason"].as_str().is_some_and(|code| code.starts_with("stream_"));
        assert!(!result["findings"].as_array().unwrap().iter().any(is_about_streams), "{result:#}");
    }
    client.run(async |js| {
        for number in 1..=3 {
            publish_with_retry(&js, "orders.new", &number.to_string()).await;
        }
    });
    let config =
        pull::Config { durable_name: Some("mail".to_owned()), max_ack_pending: 1, ..Default::default() };
    wait_until("the consumer delivers a message", || {
        client.run(async |js| {
            let consumer = js.create_consumer_on_stream(config.clone(), "orders").await.ok()?;
            consumer.fetch().max_messages(1).messages().await.ok()?.next().await?.ok().map(drop)
        })
    });

    let progress = json!({"deliveries": 1, "delivered_seq": 1, "ack_floor_seq": 0, "ack_pending": 1, "redelivered": 0, "undelivered": 2, "push_bound": false});
    let is_settled = |result: &Value| {
        let orders = &result["streams"][0];
        let has_all_messages = |n: usize| orders["replication"]["replicas"][n]["contents"]["last_seq"] == 3;
        result["completeness"] == "complete"
            && (0..3).all(has_all_messages)
            && orders["consumers"][0]["progress"] == progress
    };
    let result = wait_for_value(
        "all replicas have the messages",
        || cli.run(&["stream", "list", "grove"]).1,
        is_settled,
    );
    assert_matches_schema("streams", &result);
    let orders = &result["streams"][0];
    assert_eq!(result["streams"].as_array().unwrap().len(), 5);
    assert_eq!(orders["settings"]["storage"], "file");
    assert_eq!(orders["consumers"][0]["settings"]["max_ack_pending"], 1);
    assert_eq!(orders["consumers"][0]["replication"]["desired_replicas"], 3);
    let output = run_with_timeout(&mut cli.raw_command(&["stream", "list", "grove", "--consumers"]));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("orders > mail"), "{text}");

    let has_notice = |(code, result): &(Option<i32>, Value)| {
        *code == Some(0) && result["notices"][0]["names"] == json!(["single"])
    };
    let (_, result) =
        wait_for_value("doctor passes with a notice", || cli.run(&["doctor", "grove"]), has_notice);
    assert_matches_schema("doctor", &result);
}
