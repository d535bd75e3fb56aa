//! The streams of a dead node stay visible, and are named by `status`, `doctor`, the status page and the metrics.
//! No command gives them up without consent.

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::http;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use super::data_safety::{assert_fails, planned_effects};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::cloud::reported_node_ids;
use crate::common::schema::assert_matches_schema;
use crate::common::status_page::OpenedStatusPage;
use crate::common::streams::{create_orders_stream, replicated_stream_config};

#[test]
#[ignore = "slow: make test-slow"]
fn only_replica_on_a_dead_node_is_reported_and_given_up_only_with_consent() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    create_orders_stream(&client);
    let placement = stream::Placement { cluster: None, tags: vec!["node:grove-node-3".to_owned()] };
    let logs = stream::Config { placement: Some(placement), ..replicated_stream_config("logs", 1) };
    client.run(async |js| drop(create_stream_with_retry(&js, logs).await));
    client.publish_numbered("orders.new", 1);
    client.publish_numbered("logs.new", 1);

    one_replica_stream_on_a_dead_node_is_reported_as_offline_until_the_node_returns(&cli);
    assert_eq!(client.request("STREAM.INFO.logs", &json!({}))["state"]["messages"], 1);

    kill_matching(&cli, "grove-node-3");
    forced_shrink_of_a_dead_node_is_refused_if_it_would_lose_a_stream(&cli);
    dead_node_with_the_only_replica_of_a_stream_is_replaced_only_if_the_loss_is_accepted(&cli);
}

fn one_replica_stream_on_a_dead_node_is_reported_as_offline_until_the_node_returns(
    cli: &LocalForestCliFixture,
) {
    let first_agent = cli.addresses("grove", 8223)[0];
    let opened_page = OpenedStatusPage::start(&mut cli.command(&["open", "grove"]));
    opened_page.wait_for(&["3 of 3 nodes up", "2 streams", "has no backup"]);
    cli.run_ok(&["backup", "create", "grove"]);
    opened_page.wait_for(&["1 backup, no schedule", ">all streams<"]);

    kill_matching(cli, "grove-node-3");
    let expected = json!([["stream_offline", ["logs"]], ["stream_replica_down", ["orders"]]]);
    let names_both_streams = |status: &Value| {
        let problems = status["stream_health"]["problems"].as_array().into_iter().flatten();
        problems.map(|problem| json!([problem["reason"], problem["names"]])).collect::<Value>() == expected
    };
    let status =
        wait_for_value("status names both streams", || cli.run(&["status", "grove"]).1, names_both_streams);
    assert_matches_schema("status", &status);
    let result = cli.run_ok(&["stream", "list", "grove"]);
    assert_matches_schema("streams", &result);
    assert_eq!(result["completeness"], "partial");
    assert_eq!(result["streams"][0]["replication"]["availability"], "offline", "{result:#}");
    assert_eq!(result["streams"][1]["replication"]["replicas"][2]["state"], "unreachable", "{result:#}");
    let findings = cli.run(&["doctor", "grove"]).1["findings"].to_string();
    assert!(findings.contains("stream_offline") && findings.contains("offline: logs"), "{findings}");
    let page = http::get(first_agent, "/").unwrap().body;
    assert!(page.contains("2 of 3 nodes up") && !page.contains("<table"), "{page}");
    opened_page.wait_for(&[">offline<", "grove-node-3 <b>unreachable"]);
    wait_for_value(
        "the metrics count the offline stream",
        || http::get(first_agent, "/metrics").unwrap().body,
        |metrics| metrics.contains("forest_agent_stream_problems{reason=\"stream_offline\"} 1"),
    );

    kill_matching(cli, "grove-node-2");
    let (_, result) = wait_for_value(
        "the list is reported as incomplete without a quorum",
        || cli.run(&["stream", "list", "grove"]),
        |(code, result)| *code == Some(4) && result["completeness"] == "unknown",
    );
    assert_eq!(result["streams"][0]["name"], "orders", "{result:#}");

    cli.run_ok(&["node", "repair", "grove"]);
    cli.wait_until_healthy("grove", 3);
    let is_available =
        |result: &Value| (0..2).all(|n| result["streams"][n]["replication"]["availability"] == "available");
    wait_for_value("both streams are available", || cli.run(&["stream", "list", "grove"]).1, is_available);
}

fn forced_shrink_of_a_dead_node_is_refused_if_it_would_lose_a_stream(cli: &LocalForestCliFixture) {
    let shrink = ["shrink", "grove", "grove-node-3", "--force"];
    assert_fails(cli, &shrink, "data_at_risk", "logs");
    assert_eq!(planned_effects(cli, &shrink), [json!(["lost", "logs"]), json!(["scaled_down", "orders"])]);
}

fn dead_node_with_the_only_replica_of_a_stream_is_replaced_only_if_the_loss_is_accepted(
    cli: &LocalForestCliFixture,
) {
    let addresses = cli.addresses("grove", 4222);
    assert_fails(cli, &["node", "replace", "grove", "grove-node-3"], "data_at_risk", "logs");
    assert_eq!(cli.addresses("grove", 4222), addresses);

    cli.run_ok(&["node", "replace", "grove", "grove-node-3", "--accept-data-loss"]);
    assert_eq!(
        reported_node_ids(&cli.run(&["status", "grove"]).1),
        ["grove-node-1", "grove-node-2", "grove-node-4"]
    );
    let streams = cli.run_ok(&["stream", "list", "grove"]);
    let orders = streams["streams"].as_array().unwrap().last().unwrap();
    let replicas = orders["replication"]["replicas"].as_array().unwrap().iter();
    assert_eq!(
        replicas.map(|replica| &replica["contents"]["messages"]).collect::<Vec<_>>(),
        [1, 1, 1],
        "{orders:#}"
    );
}
