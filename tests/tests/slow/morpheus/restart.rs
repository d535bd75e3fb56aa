//! Rolling restarts and upgrades keep memory streams, and continue only when the replicas have caught up.

use std::net::SocketAddr;
use std::path::PathBuf;

use async_nats::jetstream::response::Response;
use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry,
};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{
    assert_none_lost, consume_exactly, create_orders_stream, replicated_stream_config,
};

const MESSAGES: u64 = 20;
/// The consumers of each stream that [`create_stream_with_consumers`] creates.
const CONSUMERS: [&str; 2] = ["durable", "named"];

pub(super) fn plant(engine: PathBuf) -> (LocalForestCliFixture, BlockingJetStreamTestClient) {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = engine;
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    (cli, client)
}

fn memory_stream(name: &str, replicas: usize) -> stream::Config {
    stream::Config { storage: stream::StorageType::Memory, ..replicated_stream_config(name, replicas) }
}

/// Sends a JetStream API request until it succeeds.
fn request(client: &BlockingJetStreamTestClient, subject: &str, body: &Value) -> Value {
    wait_until(&format!("{subject} succeeds"), || {
        client.run(async |js| match js.request::<_, _, Response<Value>>(subject.to_owned(), body).await {
            Ok(Response::Ok(response)) if response["error"].is_null() => Some(response),
            _ => None,
        })
    })
}

/// Creates a stream with two one-replica memory consumers. Each has received seven messages, and has acknowledged all
/// but the fifth.
fn create_stream_with_consumers(client: &BlockingJetStreamTestClient, config: stream::Config) {
    let name = config.name.clone();
    let stream = client.run(async |js| {
        let stream = create_stream_with_retry(&js, config).await;
        for number in 0..MESSAGES {
            publish_with_retry(&js, &format!("{name}.{}", CONSUMERS[usize::from(number % 2 == 0)]), "job")
                .await;
        }
        stream
    });
    for consumer in CONSUMERS {
        let mut config = json!({
            "name": consumer, "filter_subject": format!("{name}.{consumer}"), "mem_storage": true,
            "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64, "inactive_threshold": 3_600_000_000_000_u64,
        });
        if consumer == "durable" {
            config["durable_name"] = consumer.into();
            config["num_replicas"] = 1.into();
        }
        request(
            client,
            &format!("CONSUMER.CREATE.{name}.{consumer}"),
            &json!({"stream_name": name, "config": config}),
        );
        client.run(async |_| {
            let consumer: consumer::PullConsumer = stream.get_consumer(consumer).await.unwrap();
            let mut messages = consumer.batch().max_messages(7).messages().await.unwrap();
            for number in 1..=7 {
                let message = messages.next().await.unwrap().unwrap();
                if number != 5 {
                    message.double_ack().await.unwrap();
                }
            }
        });
    }
}

/// Returns a configuration without the annotations and empty defaults that depend on the server's version.
fn user_config(info: &Value) -> Value {
    let mut config = info["config"].as_object().unwrap().clone();
    config.retain(|key, value| key != "metadata" && *value != json!(false) && *value != json!({}));
    config.into()
}

/// Returns the configuration and the contents of a stream, and the configurations and positions of its consumers.
pub(super) fn describe(client: &BlockingJetStreamTestClient, name: &str) -> Value {
    let consumers = CONSUMERS.map(|consumer| {
        let info = request(client, &format!("CONSUMER.INFO.{name}.{consumer}"), &json!({}));
        json!([
            user_config(&info),
            info["delivered"]["consumer_seq"],
            info["ack_floor"]["consumer_seq"],
            info["num_ack_pending"],
            info["num_pending"]
        ])
    });
    let info = request(client, &format!("STREAM.INFO.{name}"), &json!({}));
    json!([user_config(&info), info["state"]["messages"], info["state"]["last_seq"], consumers])
}

/// Creates each kind of stream that has state in the memory of only one server, and returns their names.
pub(super) fn create_memory_state(client: &BlockingJetStreamTestClient) -> [String; 4] {
    let queue = stream::Config { retention: stream::RetentionPolicy::WorkQueue, ..memory_stream("queue", 1) };
    let configs = [
        memory_stream("cache", 1),
        queue,
        replicated_stream_config("single", 1),
        replicated_stream_config("triple", 3),
    ];
    let names = configs.clone().map(|config| config.name);
    for config in configs {
        create_stream_with_consumers(client, config);
    }
    names
}

/// Returns the last sequence number of the only stream according to one server, or `None` if the server is down.
fn own_last_sequence(monitor: SocketAddr) -> Option<u64> {
    let jsz = http::get(monitor, "/jsz?streams=true").ok()?.json();
    Some(jsz["account_details"][0]["stream_detail"][0]["state"]["last_seq"].as_u64().unwrap_or_default())
}

#[test]
#[ignore = "slow: make test-slow"]
fn memory_streams_outlast_restarts_of_the_oldest_server() {
    // Newer servers move a stream without a change of its replica count.
    let (cli, client) = plant(nats::oldest_supported());
    another_node_restores_the_replica_count_if_an_agent_is_killed_in_the_middle_of_a_move(&cli, &client);

    client.request("STREAM.DELETE.cache", &Value::Null);
    cli.run_ok(&["node", "repair", "grove"]);
    cli.wait_until_healthy("grove", 3);
    upgrade_restarts_the_next_node_only_after_a_large_memory_stream_has_caught_up(&cli, &client);
}

fn another_node_restores_the_replica_count_if_an_agent_is_killed_in_the_middle_of_a_move(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    create_stream_with_consumers(client, memory_stream("cache", 1));
    let before = describe(client, "cache");
    let stream_info = || request(client, "STREAM.INFO.cache", &json!({}));
    let node = stream_info()["cluster"]["leader"].as_str().unwrap().to_owned();
    let mut restart = cli.start(&["node", "restart", "grove", &node]);
    wait_until("the stream is scaled up", || (stream_info()["config"]["num_replicas"] == 2).then_some(()));

    restart.kill();
    kill_matching(cli, &format!("{node}/agent.yaml"));
    assert_eq!(stream_info()["config"]["num_replicas"], 2, "the move finished before the agent was killed");

    wait_for_value("the configurations are restored", || describe(client, "cache"), |after| *after == before);
}

fn upgrade_restarts_the_next_node_only_after_a_large_memory_stream_has_caught_up(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    // Many small messages take longer to copy than a few large ones.
    const BATCHES: u64 = 300;
    const BATCH_SIZE: u64 = 1000;
    client.run(async |js| {
        create_stream_with_retry(&js, memory_stream("large", 3)).await;
        for _ in 0..BATCHES {
            for _ in 1..BATCH_SIZE {
                js.client().publish("large.new", vec![b'x'; 200].into()).await.unwrap();
            }
            publish_with_retry(&js, "large.new", "end of a batch").await;
        }
    });
    let monitors = cli.addresses("grove", 8222);
    let sequences = || monitors.iter().copied().map(own_last_sequence).collect::<Vec<_>>();
    let is_complete =
        |all: &Vec<Option<u64>>| all.iter().all(|own| *own == all[0] && *own > Some(BATCH_SIZE));
    let full = wait_for_value("all replicas are complete", sequences, is_complete)[0];

    let new = nats::previous();
    std::thread::scope(|scope| {
        let upgrade =
            scope.spawn(|| cli.run(&["upgrade", "grove", "--engine-binary", new.to_str().unwrap()]));
        let mut was_behind = [false; 3];
        while !upgrade.is_finished() {
            // Reading backwards, an earlier node can be behind together with a later one only if both really are.
            let mut behind: Vec<_> =
                (0..3).rev().filter(|node| own_last_sequence(monitors[*node]) != full).collect();
            behind.retain(|node| own_last_sequence(monitors[*node]) != full);
            assert!(behind.len() <= 1, "the replicas of nodes {behind:?} were incomplete at the same time");
            for node in behind {
                was_behind[node] = true;
            }
            forest_tests::wait::sleep_poll_interval();
        }
        let (code, result) = upgrade.join().unwrap();
        assert_eq!((code, was_behind), (Some(0), [true; 3]), "{result:#}");
    });
    assert_eq!(sequences(), [full; 3], "the upgrade returned before the last node had caught up");
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_keeps_memory_streams_or_is_refused() {
    let (cli, client) = plant(nats::server());
    restart_under_a_steady_publisher_loses_nothing_and_restarts_the_meta_leader_last(&cli, &client);
    client.request("STREAM.DELETE.orders", &Value::Null);
    restart_is_refused_if_it_would_empty_a_stream_or_cost_the_quorum(&cli, &client);
}

fn restart_under_a_steady_publisher_loses_nothing_and_restarts_the_meta_leader_last(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    client.run(async |js| drop(create_stream_with_retry(&js, memory_stream("orders", 1)).await));
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), "orders.new");
    wait_until("a message is acknowledged", || (publisher.acknowledged_count() > 0).then_some(()));
    let engines = cli.engine_pids();
    let leader = cli.run_ok(&["status", "grove"])["nodes"][0]["health"]["leader"].clone();
    cli.run_ok(&["node", "restart", "grove", "--dry-run"]);
    assert_eq!(cli.run(&["node", "restart", "grove", "grove-node-9"]).0, Some(3));
    cli.assert_engines_not_restarted(&engines);

    let result = cli.run_ok(&["node", "restart", "grove"]);

    assert_matches_schema("change", &result);
    assert_eq!(result["nodes"][2]["node_id"], leader, "{result:#}");
    let restarted = cli.engine_pids();
    assert!(restarted.iter().all(|pid| !engines.contains(pid)), "an engine was not restarted");
    cli.run_ok(&["node", "restart", "grove", "grove-node-2"]);
    let is_unchanged: Vec<_> = cli.engine_pids().iter().map(|pid| restarted.contains(pid)).collect();
    assert_eq!(is_unchanged, [true, false, true]);
    assert_none_lost(client, &publisher.stop().acknowledged);
}

fn restart_is_refused_if_it_would_empty_a_stream_or_cost_the_quorum(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    create_orders_stream(client);
    let placement = stream::Placement { cluster: None, tags: vec!["node:grove-node-1".to_owned()] };
    create_stream_with_consumers(
        client,
        stream::Config { placement: Some(placement), ..memory_stream("pinned", 1) },
    );
    let before = describe(client, "pinned");
    let engines = cli.engine_pids();

    let (code, result) = cli.run(&["node", "restart", "grove", "grove-node-1"]);
    assert_eq!(code, Some(1), "{result:#}");
    assert!(result["error"]["message"].as_str().unwrap().contains("pinned"), "{result:#}");
    cli.assert_engines_not_restarted(&engines);
    assert_eq!(describe(client, "pinned"), before);

    cli.run_ok(&["node", "restart", "grove", "grove-node-1", "--accept-data-loss"]);
    assert_ne!(cli.engine_pids()[0], engines[0]);

    kill_matching(cli, "grove-node-3");
    let (code, result) =
        cli.run(&["node", "restart", "grove", "grove-node-2", "--accept-data-loss", "--timeout", "3s"]);
    assert_eq!(code, Some(4), "{result:#}");
    assert!(result["error"]["message"].as_str().unwrap().contains("no quorum"), "{result:#}");
    let (code, dry_run) =
        cli.run(&["node", "restart", "grove", "grove-node-2", "--dry-run", "--timeout", "3s"]);
    assert_eq!(code, Some(4), "{dry_run:#}");
    assert!(dry_run["error"]["message"].as_str().unwrap().contains("no quorum"), "{dry_run:#}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_with_300_one_replica_streams_restarts_and_its_consumers_continue() {
    let (cli, client) = plant(nats::server());
    let names: Vec<_> = (0..300).map(|number| format!("jobs{number}")).collect();
    let publish_and_consume = |name: &str, number: u64| {
        let worker: consumer::PullConsumer = wait_until("the consumer responds", || {
            client.run(async |js| js.get_consumer_from_stream("worker", name).await.ok())
        });
        client.run(async |js| {
            publish_with_retry(&js, &format!("{name}.new"), &number.to_string()).await;
            consume_exactly(&worker, number..=number).await;
        });
    };
    for name in &names {
        client.run(async |js| drop(create_stream_with_retry(&js, replicated_stream_config(name, 1)).await));
        let config = json!({"durable_name": "worker", "ack_policy": "explicit"});
        request(
            &client,
            &format!("CONSUMER.CREATE.{name}.worker"),
            &json!({"stream_name": name, "config": config}),
        );
        publish_and_consume(name, 1);
    }
    let engines = cli.engine_pids();

    cli.run_ok(&["node", "restart", "grove"]);

    assert!(cli.engine_pids().iter().all(|pid| !engines.contains(pid)), "an engine was not restarted");
    for name in &names {
        publish_and_consume(name, 2);
    }
    cli.run_ok(&["node", "repair", "grove"]);
}
