//! Streams, consumers and buckets in the spec.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, planned_subjects};

fn spec(orders: &str) -> String {
    format!(
        "name: grove\nkv: {{ config: {{ history: 5 }} }}\nobjects: {{ uploads: {{}} }}\n\
         streams: {{ ORDERS: {{ subjects: ['orders.>'], consumers: {{ billing: {{ ack_wait: 1m }} }}, {orders} }} }}"
    )
}

#[test]
fn declared_streams_follow_the_spec_and_others_are_left_alone_until_they_are_adopted() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", &spec("max_age: 1d"), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let info = |stream: &str| client.request(&format!("STREAM.INFO.{stream}"), &json!({}));
    client.publish_numbered("orders.new", 10);
    client.request("STREAM.CREATE.OWN", &json!({"name": "OWN", "max_msgs": 7}));
    client.request(
        "CONSUMER.CREATE.ORDERS.own",
        &json!({"stream_name": "ORDERS", "config": {"durable_name": "own"}}),
    );
    assert_eq!(cli.apply_expecting("unchanged", &spec("max_age: 24h"), &["--check"])["error"], Value::Null);

    let trimming = spec("max_age: 1d, max_msgs: 4");
    assert_eq!(cli.apply_expecting("planned", &trimming, &["--check"])["error"]["reason"], "spec_drift");
    let refusal = cli.apply_expecting("refused", &trimming, &[]);
    assert_eq!(planned_subjects(&refusal, "change"), ["streams.ORDERS.max_msgs"]);
    assert!(refusal["streams"].to_string().contains("removes 6 of 10 messages"), "{refusal:#}");
    assert_eq!(cli.apply_error(&spec("storage: memory"), &[])["reason"], "declaration_refused");
    assert_eq!(info("ORDERS")["state"]["messages"], 10);
    cli.apply_expecting("applied", &trimming, &["--accept-data-loss"]);
    assert_eq!(info("ORDERS")["state"]["messages"], 4);

    // A client's change to a declared object is drift too.
    client.request("CONSUMER.DELETE.ORDERS.billing", &Value::Null);
    assert_eq!(
        planned_subjects(&cli.apply_expecting("applied", &trimming, &[]), "add"),
        ["streams.ORDERS.consumers.billing"]
    );

    let exported = run_with_timeout(&mut cli.raw_command(&["export", "grove", "--streams"])).stdout;
    let exported = String::from_utf8(exported).unwrap();
    let own = info("OWN")["config"].take();
    assert_eq!(planned_subjects(&cli.apply_expecting("applied", &exported, &[]), "add"), ["streams.OWN"]);
    cli.apply_expecting("unchanged", &exported, &[]);
    assert_eq!(info("OWN")["config"], own);

    cli.apply_expecting("applied", &trimming, &["--keep-undeclared"]);
    cli.apply_expecting("unchanged", &trimming, &[]);
    assert_eq!(
        planned_subjects(&cli.apply_expecting("applied", &exported, &[]), "change"),
        ["streams.ORDERS"]
    );
    let refusal = cli.apply_expecting("refused", &trimming, &[]);
    assert_eq!(planned_subjects(&refusal, "remove"), ["streams.OWN", "streams.ORDERS.consumers.own"]);
    cli.apply_expecting("applied", &trimming, &["--prune", "--accept-data-loss"]);
    assert_eq!(
        client.request("STREAM.NAMES", &json!({}))["streams"],
        json!(["KV_config", "OBJ_uploads", "ORDERS"])
    );
    client.publish_numbered("orders.new", 1);
}
