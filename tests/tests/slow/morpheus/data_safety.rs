//! Operations name what they would lose and refuse it without `--accept-data-loss`, and report what they lost anyway.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
    publish_with_retry,
};
use forest_tests::error::error_text;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, process};
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{create_orders_stream, replicated_stream_config};

const JOB_COUNT: u64 = 5;

/// Plants `nodes` nodes that run `engine`, and connects to them.
fn plant(nodes: &str, engine: PathBuf) -> (LocalForestCliFixture, BlockingJetStreamTestClient) {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = engine;
    cli.run_ok(&["plant", "local", "--nodes", nodes, "--name", "grove"]);
    wait_until("the forest is healthy", || (cli.run(&["status", "grove"]).0 == Some(0)).then_some(()));
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    (cli, client)
}

fn store_dir(cli: &LocalForestCliFixture, node: &str) -> PathBuf {
    cli.state.path().join("morpheus/local/forests/grove").join(node).join("data/jetstream")
}

/// Stops `node`, which writes the Raft snapshot of its only stream, and damages that snapshot.
fn damage_raft_snapshot(cli: &LocalForestCliFixture, node: &str) {
    let processes = || cli.processes().into_iter().filter(|(_, line)| line.contains(node));
    processes().for_each(|(pid, _)| process::signal(pid, Signal::TERM));
    wait_until("the node has stopped", || processes().next().is_none().then_some(()));
    let entries = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let group = entries(store_dir(cli, node).join("$SYS/_js_")).find(|dir| !dir.ends_with("_meta_")).unwrap();
    let snapshot = entries(group.join("snapshots")).next().expect("the server should write a snapshot");
    let mut contents = fs::read(&snapshot).unwrap();
    *contents.last_mut().unwrap() ^= 1;
    fs::write(&snapshot, contents).unwrap();
}

/// Returns the effects that the dry run of a command predicts, as `[kind, stream]`.
#[track_caller]
pub(super) fn planned_effects(cli: &LocalForestCliFixture, args: &[&str]) -> Vec<Value> {
    let plan = cli.run_ok(&[args, &["--dry-run"]].concat());
    assert_matches_schema("change", &plan);
    plan["streams"]["effects"]
        .as_array()
        .unwrap()
        .iter()
        .map(|effect| json!([effect["kind"], effect["stream"]]))
        .collect()
}

/// Asserts that a command fails with `reason` although it has `--yes`, and that its message contains `expected`.
#[track_caller]
pub(super) fn assert_fails(cli: &LocalForestCliFixture, args: &[&str], reason: &str, expected: &str) {
    let (code, result) = cli.run(args);
    assert_eq!(json!([code, result["error"]["reason"]]), json!([1, reason]), "{result:#}");
    assert!(error_text(&result["error"]).contains(expected), "{result:#}");
}

fn last_seq(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    client.run(async |js| get_stream_with_retry(&js, stream).await.cached_info().state.last_sequence)
}

#[test]
#[ignore = "slow: make test-slow"]
fn shrink_of_a_healthy_node_is_refused_while_the_replica_of_another_node_is_not_running() {
    let (cli, client) = plant("3", nats::server());
    cli.wait_for_members("grove");
    create_orders_stream(&client);
    client.run(async |js| publish_with_retry(&js, "orders.new", "1").await);
    let replication = || cli.run(&["stream", "list", "grove"]).1["streams"][0]["replication"].clone();
    wait_for_value("node 2 has the message", replication, |replication| {
        replication["replicas"][1]["contents"]["messages"] == 1
    });
    damage_raft_snapshot(&cli, "grove-node-2");
    // `node repair` starts the node, and then waits in vain for the damaged replica.
    let (code, repair) = cli.run(&["node", "repair", "grove", "--timeout", "30s"]);
    assert_eq!(json!([code, repair["error"]["reason"]]), json!([4, "replicas_behind"]), "{repair:#}");
    wait_for_value("only that replica is stopped", replication, |replication| {
        replication["availability"] == "under_replicated" && replication["replicas"][1]["state"] == "stopped"
    });

    assert_fails(&cli, &["shrink", "grove", "grove-node-3"], "data_at_risk", "orders");

    let replication = replication();
    assert_eq!(
        json!([replication["desired_replicas"], replication["replicas"][2]["state"]]),
        json!([3, "current"])
    );
}

/// Creates a work queue that sources all jobs from `origin`, and finishes them except for the first `pending` ones.
fn create_work_queue(client: &BlockingJetStreamTestClient, name: &str, pending: u64) {
    client.run(async |js| {
        let config = stream::Config {
            name: name.to_owned(),
            num_replicas: 3,
            retention: stream::RetentionPolicy::WorkQueue,
            sources: Some(vec![stream::Source { name: "origin".to_owned(), ..Default::default() }]),
            ..stream::Config::default()
        };
        let queue = create_stream_with_retry(&js, config).await;
        let worker = consumer::pull::Config {
            durable_name: Some("worker".to_owned()),
            ack_wait: Duration::from_hours(1),
            ..Default::default()
        };
        let mut jobs = queue.create_consumer(worker).await.unwrap().messages().await.unwrap();
        for number in 0..JOB_COUNT {
            let job = jobs.next().await.unwrap().unwrap();
            if number >= pending {
                job.double_ack().await.unwrap();
            }
        }
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn work_queue_with_sources_is_protected_from_a_refill_or_named_in_the_refusal() {
    let (cli, client) = plant("3", nats::oldest_supported());
    cli.wait_for_members("grove");
    client.run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("origin", 3)).await;
        for number in 0..JOB_COUNT {
            publish_with_retry(&js, "origin.new", &number.to_string()).await;
        }
    });
    create_work_queue(&client, "finished", 0);
    create_work_queue(&client, "unfinished", 1);
    let newer = nats::previous();
    let upgrade = ["upgrade", "grove", "--engine-binary", newer.to_str().unwrap()];
    let shrink = ["shrink", "grove", "grove-node-2", "grove-node-3"];

    for command in [&upgrade, &shrink] {
        let expected = [json!(["refilled", "unfinished"]), json!(["reconfigured", "finished"])];
        wait_for_value(
            "the plan names both queues",
            || planned_effects(&cli, command),
            |effects| effects.starts_with(&expected),
        );
        assert_fails(&cli, command, "data_at_risk", "unfinished");
    }

    client.run(async |js| js.delete_stream("unfinished").await.unwrap());
    cli.run_ok(&upgrade);
    cli.run_ok(&shrink);
    // Sources deliver in order, so a repeated job would come before the new one.
    client.run(async |js| publish_with_retry(&js, "origin.new", "new").await);
    let received =
        wait_for_value("the new job arrives", || last_seq(&client, "finished"), |seq| *seq > JOB_COUNT);
    assert_eq!(received, JOB_COUNT + 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn source_and_mirror_get_every_message_through_a_shrink_to_one_node_and_a_grow() {
    let (cli, client) = plant("2", nats::server());
    client.run(async |js| {
        let origin = |name: &str| stream::Source { name: name.to_owned(), ..Default::default() };
        let copy =
            |name: &str| stream::Config { name: name.to_owned(), num_replicas: 2, ..Default::default() };
        for config in [
            replicated_stream_config("orders", 2),
            replicated_stream_config("events", 2),
            stream::Config { sources: Some(vec![origin("orders")]), ..copy("sourced") },
            stream::Config { mirror: Some(origin("events")), ..copy("mirrored") },
        ] {
            create_stream_with_retry(&js, config).await;
        }
    });
    let publish = |subject| {
        let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), subject);
        wait_until("messages are stored", || (publisher.acknowledged_count() > 0).then_some(()));
        publisher
    };
    let assert_copies_complete = || {
        wait_for_value(
            "both copies have every message",
            || ["orders", "sourced", "events", "mirrored"].map(|name| last_seq(&client, name)),
            |[orders, sourced, events, mirrored]| orders == sourced && events == mirrored,
        );
    };

    // A scale-down would skip the messages that are on their way from a source. A mirror may stay busy.
    let [orders, events] = ["orders.new", "events.new"].map(publish);
    let shrink = ["shrink", "grove", "grove-node-2"];
    let (code, refusal) = cli.run(&shrink);
    assert_eq!(code, Some(1), "{refusal:#}");
    assert!(refusal["error"]["message"].as_str().unwrap().contains("sourced"), "{refusal:#}");
    let _ = orders.stop();
    cli.run_ok(&shrink);
    let _ = events.stop();
    assert_copies_complete();

    let publishers = ["orders.new", "events.new"].map(publish);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    let is_scaled = |stream: &Value| stream["replication"]["replicas"][1]["state"] == "current";
    wait_for_value(
        "the streams are scaled",
        || cli.run(&["stream", "list", "grove"]).1,
        |report| report["streams"].as_array().is_some_and(|streams| streams.iter().all(is_scaled)),
    );
    let _ = publishers.map(BackgroundPublisher::stop);
    assert_copies_complete();
}

#[test]
#[ignore = "slow: make test-slow"]
fn unannounced_loss_fails_an_upgrade_although_a_publisher_refills_the_stream() {
    let (cli, client) = plant("1", nats::oldest_supported());
    client.run(async |js| drop(create_stream_with_retry(&js, replicated_stream_config("orders", 1)).await));
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), "orders.new");
    wait_until("messages are stored", || (publisher.acknowledged_count() > 0).then_some(()));
    // The new server finds the stream's messages deleted.
    let engine = cli.state.path().join("forgetful-server");
    let messages = store_dir(&cli, "grove-node-1").join("default/streams/orders/msgs");
    let script = format!(
        "#!/bin/sh\ncase \" $* \" in *' -t '* | *witness* | *' -v '* | *--version*) ;; *) rm -rf '{}' ;; esac\n\
         exec {} \"$@\"\n",
        messages.display(),
        nats::previous().display()
    );
    forest_tests::executables::write_script(&engine, &script);

    assert_fails(
        &cli,
        &["upgrade", "grove", "--engine-binary", engine.to_str().unwrap()],
        "gate_failed",
        "orders",
    );

    let _ = publisher.stop();
}
