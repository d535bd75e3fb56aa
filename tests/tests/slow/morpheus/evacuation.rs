//! Streams and consumers keep their contents, positions and replica counts when nodes are removed.

use std::path::PathBuf;

use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::nats;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::consumer_positions::{
    api, consume, consumer_states, create_consumer, create_one_replica_consumers, try_api,
};

const MESSAGES: usize = 20;

#[test]
#[ignore = "slow: make test-slow"]
fn removed_nodes_take_nothing_with_them_on_the_newest_server() {
    let (cli, client) = plant(nats::server());
    three_replicas_return_after_a_dead_node_is_removed_and_the_forest_grows(&cli, &client);
    shrink_moves_one_replica_consumers_with_their_positions(&cli, &client);
}

#[test]
#[ignore = "slow: make test-slow"]
fn removed_nodes_take_nothing_with_them_on_the_oldest_supported_server() {
    let (cli, client) = plant(nats::oldest_supported());
    three_replicas_return_after_a_dead_node_is_removed_and_the_forest_grows(&cli, &client);
    moved_streams_survive_the_loss_of_a_node(&cli, &client);
    shrink_moves_one_replica_consumers_with_their_positions(&cli, &client);
}

/// Plants three nodes that run `engine`, and connects to the first.
fn plant(engine: PathBuf) -> (LocalForestCliFixture, BlockingJetStreamTestClient) {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = engine;
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[..1]);
    (cli, client)
}

fn create_filled_stream(client: &BlockingJetStreamTestClient, config: &Value) {
    let name = config["name"].as_str().unwrap();
    api(client, &format!("STREAM.CREATE.{name}"), config);
    for number in 0..MESSAGES {
        client.run(async |js| publish_with_retry(&js, name, &number.to_string()).await);
    }
}

fn stream_info(client: &BlockingJetStreamTestClient, name: &str) -> Value {
    api(client, &format!("STREAM.INFO.{name}"), &json!({}))
}

/// Removes the placement of a stream, which stays where it is.
fn remove_placement(client: &BlockingJetStreamTestClient, name: &str) {
    let mut config = stream_info(client, name)["config"].take();
    config["placement"] = Value::Null;
    api(client, &format!("STREAM.UPDATE.{name}"), &config);
}

fn shrink_moves_one_replica_consumers_with_their_positions(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let members = cli.wait_for_members("grove");
    let leaving = members[2].as_str();
    let placement = json!({"tags": [format!("node:{leaving}")]});
    create_filled_stream(client, &json!({"name": "orders", "num_replicas": 3}));
    create_filled_stream(client, &json!({"name": "cache", "storage": "memory", "placement": placement}));
    let jobs = json!({"name": "jobs", "retention": "workqueue", "sources": [{"name": "orders"}], "placement": placement});
    api(client, "STREAM.CREATE.jobs", &jobs);
    create_consumer(client, "jobs", "worker", &json!({"durable_name": "worker"}));
    consume(client, "jobs", "worker", MESSAGES, MESSAGES);
    remove_placement(client, "jobs");
    remove_placement(client, "cache");
    for stream in ["orders", "cache"] {
        create_one_replica_consumers(client, stream, Some(leaving), 13);
    }
    let states = || ["orders", "cache", "jobs"].map(|stream| consumer_states(client, stream));
    let before = states();
    assert_eq!((before[0].len(), &before[0][0]["ack_floor"]), (4, &json!(12)));
    let cache_config = stream_info(client, "cache")["config"].take();

    for (node, remaining) in [(leaving, 2), ("grove-node-2", 1)] {
        cli.run_ok(&["shrink", "grove", node]);

        assert_eq!(states(), before, "after {node} left");
        assert_eq!(stream_info(client, "orders")["config"]["num_replicas"], remaining);
        let cache = stream_info(client, "cache");
        assert_eq!((&cache["config"], &cache["state"]["messages"]), (&cache_config, &json!(MESSAGES)));
    }

    // A new job arrives after everything that the source delivers again.
    client.run(async |js| publish_with_retry(&js, "orders", "new").await);
    let queue = wait_for_value(
        "the new job is in the work queue",
        || stream_info(client, "jobs"),
        |info| info["state"]["messages"] != 0 && info["sources"][0]["lag"] == 0,
    );
    assert_eq!(queue["state"]["last_seq"], MESSAGES + 1, "finished jobs were queued again");
}

fn three_replicas_return_after_a_dead_node_is_removed_and_the_forest_grows(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    create_filled_stream(client, &json!({"name": "orders", "num_replicas": 3}));
    create_filled_stream(client, &json!({"name": "jobs", "num_replicas": 3, "retention": "workqueue"}));
    for (stream, name, replicas) in
        [("orders", "inherits", 0), ("orders", "explicit", 3), ("jobs", "worker", 3)]
    {
        create_consumer(client, stream, name, &json!({"durable_name": name, "num_replicas": replicas}));
        consume(client, stream, name, 12, 12);
    }
    let states = || ["orders", "jobs"].map(|stream| consumer_states(client, stream));
    let before = states();

    kill_matching(cli, "grove-node-3");
    cli.run_ok(&["shrink", "grove", "grove-node-3", "--force"]);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);

    for subject in [
        "STREAM.INFO.orders",
        "STREAM.INFO.jobs",
        "CONSUMER.INFO.orders.inherits",
        "CONSUMER.INFO.orders.explicit",
        "CONSUMER.INFO.jobs.worker",
    ] {
        wait_until(&format!("{subject} shows three current replicas"), || {
            let info = try_api(client, subject, &json!({}))?;
            let followers = info["cluster"]["replicas"].as_array()?;
            (followers.len() == 2 && followers.iter().all(|peer| peer["current"] == true)).then_some(())
        });
    }
    wait_for_value("the consumers are as they were", states, |after| *after == before);
    for name in ["orders", "jobs"] {
        client.request(&format!("STREAM.DELETE.{name}"), &Value::Null);
    }
}

/// See `findings/nats-server-counts-a-removed-replica-as-a-voter.sh`.
fn moved_streams_survive_the_loss_of_a_node(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let streams = ["a", "b", "c", "d", "e", "f"];
    for name in streams {
        create_filled_stream(client, &json!({"name": name, "num_replicas": 3}));
        create_consumer(client, name, "reader", &json!({"durable_name": "reader"}));
    }
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    cli.run_ok(&["shrink", "grove", "grove-node-4"]);

    kill_matching(cli, "grove-node-2");

    for name in streams {
        client.run(async |js| publish_with_retry(&js, name, "new").await);
        consume(client, name, "reader", MESSAGES + 1, 0);
    }
    cli.run_ok(&["node", "repair", "grove"]);
    for name in streams {
        client.request(&format!("STREAM.DELETE.{name}"), &Value::Null);
    }
}
