//! Imports streams that a plain restore would duplicate or refuse.

use std::fs;
use std::path::Path;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_for_value;
use futures::StreamExt;
use serde_json::{Value, json};

use crate::common::store_import::{StandaloneNatsServer, durable_consumer_config, import_ok};

/// The default `max_payload`, which a forest uses.
const MIB: usize = 1 << 20;
/// The payload of the messages that are published after an import, and its Base64 encoding.
const MARKER: (&str, &str) = ("new", "bmV3");

struct StreamTestClient(BlockingJetStreamTestClient);

impl StreamTestClient {
    fn connect(node: &Node) -> Self {
        Self(BlockingJetStreamTestClient::connect(&[node.client_address()]))
    }

    /// Sends a JetStream API request. Returns `null` if there is no response.
    fn request(&self, subject: String, body: &Value) -> Value {
        self.0.run(|js| async move { js.request::<_, _, Value>(subject, body).await.unwrap_or_default() })
    }

    /// Creates or updates a stream, according to `action`.
    fn configure(&self, action: &str, config: &Value) {
        let reply = self.request(format!("STREAM.{action}.{}", config["name"].as_str().unwrap()), config);
        assert!(reply["config"].is_object(), "{config}: {reply}");
    }

    fn info(&self, stream: &str) -> Value {
        self.request(format!("STREAM.INFO.{stream}"), &json!({}))
    }

    fn publish(&self, subject: &'static str, count: usize, payload: &str) {
        self.0.run(|js| async move {
            for _ in 0..count {
                js.publish(subject, payload.to_owned().into()).await.unwrap().await.unwrap();
            }
        });
    }

    #[track_caller]
    fn wait_for_state(&self, stream: &str, messages: u64, last_seq: u64) {
        wait_for_value(
            &format!("stream {stream} has {messages} messages up to sequence {last_seq}"),
            || self.info(stream)["state"].clone(),
            |state| state["messages"] == messages && state["last_seq"] == last_seq,
        );
    }

    fn message_data(&self, stream: &str, seq: u64) -> String {
        let reply = self.request(format!("STREAM.MSG.GET.{stream}"), &json!({"seq": seq}));
        reply["message"]["data"].as_str().unwrap_or_else(|| panic!("{stream}: {reply}")).to_owned()
    }
}

fn import(node: &mut Node) -> Value {
    node.start();
    node.wait_for_reason("engine:process", "standalone_store");
    import_ok(node, &[])
}

fn reported(result: &Value, stream: &str, key: &str) -> String {
    let streams = result["streams"].as_array().unwrap();
    streams.iter().find(|item| item["name"] == stream).unwrap()[key].to_string()
}

/// Writes a store with every kind of source. The names sort most streams before their origins.
fn write_store_with_sources(node: &Node, writer: &Path) {
    let old = StandaloneNatsServer::start(node, writer, "");
    let client = StreamTestClient::connect(node);
    client.configure("CREATE", &json!({"name": "refunds", "subjects": ["refunds"]}));
    client.configure("CREATE", &json!({"name": "behind", "sources": [{"name": "refunds"}]}));
    client.publish("refunds", 2, "old");
    client.wait_for_state("behind", 2, 2);
    drop(client);
    old.stop();
    // The stream is hidden from the server for a while, so that it falls behind its origin.
    let behind = node.path("jetstream/jetstream/$G/streams/behind");
    fs::rename(&behind, node.path("hidden")).unwrap();
    let old = StandaloneNatsServer::start(node, writer, "");
    let client = StreamTestClient::connect(node);
    let transforms = json!([{"src": "orders.eu", "dest": "eu"}, {"src": "orders.us", "dest": "us"}]);
    for config in [
        json!({"name": "orders", "subjects": ["orders.*"]}),
        json!({"name": "inbox", "subjects": ["inbox"], "retention": "interest"}),
        json!({"name": "merged", "sources": [{"name": "orders", "filter_subject": "orders.eu"}, {"name": "refunds"}]}),
        json!({"name": "chained", "sources": [{"name": "merged"}]}),
        json!({"name": "mapped", "sources": [{"name": "orders", "subject_transforms": transforms}]}),
        json!({"name": "mirrored", "mirror": {"name": "orders"}}),
        json!({"name": "jobs", "retention": "workqueue", "sources": [{"name": "orders"}]}),
        json!({"name": "archive", "sources": [{"name": "inbox"}]}),
    ] {
        client.configure("CREATE", &config);
    }
    client.0.run(|js| async move {
        js.create_consumer_on_stream(durable_consumer_config("reader"), "inbox").await.unwrap();
    });
    for subject in ["orders.eu", "orders.us", "refunds", "inbox"] {
        client.publish(subject, 3, "old");
    }
    for (stream, count) in [("chained", 8), ("mapped", 6), ("mirrored", 6), ("jobs", 6), ("archive", 3)] {
        client.wait_for_state(stream, count, count);
    }
    client.0.run(|js| async move {
        let worker = js.create_consumer_on_stream(durable_consumer_config("worker"), "jobs").await.unwrap();
        let mut jobs = worker.fetch().max_messages(6).messages().await.unwrap();
        for _ in 0..6 {
            jobs.next().await.unwrap().unwrap().double_ack().await.unwrap();
        }
    });
    client.wait_for_state("jobs", 0, 6);
    drop(client);
    old.stop();
    fs::rename(node.path("hidden"), &behind).unwrap();
}

/// Imports a store that `writer` wrote into a forest that runs `engine`, and returns the command's result.
fn assert_sources_continue(writer: &Path, engine: &Path) -> Value {
    let mut node = node_builder("grove-node-1", engine).prepare();
    write_store_with_sources(&node, writer);

    let result = import(&mut node);

    let client = StreamTestClient::connect(&node);
    for subject in ["orders.eu", "refunds", "inbox"] {
        client.publish(subject, 1, MARKER.0);
    }
    // Sources deliver in order, so a duplicate or a skipped message would shift the marker.
    for (stream, messages, last_seq) in [
        ("behind", 6, 6),
        ("merged", 10, 10),
        ("chained", 10, 10),
        ("mapped", 7, 7),
        ("mirrored", 7, 7),
        ("jobs", 1, 7),
        ("inbox", 4, 4),
        ("archive", 4, 4),
    ] {
        client.wait_for_state(stream, messages, last_seq);
        assert_eq!(client.message_data(stream, last_seq), MARKER.1, "{stream}");
    }
    assert_eq!(reported(&result, "mirrored", "config_changes"), "[]");
    drop(client);
    assert_eq!(node.stop(), Some(0));
    result
}

#[test]
#[ignore = "needs nats-server: make test"]
fn imported_sources_continue_without_duplicates_or_gaps_and_the_change_is_reported() {
    let result = assert_sources_continue(&nats::server(), &nats::server());
    assert!(reported(&result, "behind", "config_changes").contains("opt_start_seq 3,"), "{result:#}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn imported_sources_continue_when_an_older_server_wrote_the_store() {
    let result = assert_sources_continue(&nats::oldest_supported(), &nats::server());
    assert!(reported(&result, "jobs", "config_changes").contains("opt_start_seq 7,"), "{result:#}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn imported_sources_continue_unchanged_on_the_oldest_supported_server() {
    let result = assert_sources_continue(&nats::oldest_supported(), &nats::oldest_supported());
    assert_eq!(reported(&result, "jobs", "config_changes"), "[]");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn streams_that_exceed_size_limits_or_match_no_node_are_imported() {
    let server = nats::server();
    let mut node = node_builder("grove-node-1", &server).prepare();
    let old = StandaloneNatsServer::start(&node, &server, "max_payload: 8MB\n");
    let client = StreamTestClient::connect(&node);
    for config in [
        json!({"name": "large", "subjects": ["large"], "consumer_limits": {"max_ack_pending": 5}}),
        json!({"name": "lowered", "subjects": ["lowered"]}),
        json!({"name": "fitting", "subjects": ["fitting"]}),
        json!({"name": "sourced", "sources": [{"name": "fitting"}]}),
        json!({"name": "tagged", "subjects": ["tagged"], "max_msg_size": 100, "placement": {"tags": ["ssd"]}}),
        json!({"name": "narrow", "max_msg_size": 100, "sources": [{"name": "tagged"}]}),
    ] {
        client.configure("CREATE", &config);
    }
    client.publish("large", 1, &"x".repeat(3 * MIB));
    client.publish("lowered", 1, &"x".repeat(300));
    client.publish("fitting", 1, &"x".repeat(MIB));
    client.wait_for_state("sourced", 1, 1);
    for config in [
        json!({"name": "lowered", "subjects": ["lowered"], "max_msg_size": 100}),
        json!({"name": "tagged", "subjects": ["tagged"], "max_msg_size": 200, "placement": {"tags": ["ssd"]}}),
    ] {
        client.configure("UPDATE", &config);
    }
    drop(client);
    old.stop();

    let result = import(&mut node);

    assert!(reported(&result, "large", "warnings").contains("3145728 bytes"), "{result:#}");
    assert!(reported(&result, "sourced", "warnings").contains("largest message"), "{result:#}");
    assert_eq!(reported(&result, "fitting", "warnings"), "[]");
    assert!(reported(&result, "tagged", "config_changes").contains("ssd"), "{result:#}");
    assert!(reported(&result, "narrow", "config_changes").contains("from 100 to 200"), "{result:#}");
    let client = StreamTestClient::connect(&node);
    for stream in ["large", "lowered", "fitting", "sourced"] {
        client.wait_for_state(stream, 1, 1);
        assert_eq!(client.info(stream)["config"]["placement"], Value::Null, "{stream}");
    }
    assert_eq!(client.message_data("large", 1).len(), 4 * MIB, "3 MiB in Base64");
    assert_eq!(client.info("lowered")["config"]["max_msg_size"], 100);
    drop(client);
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn imported_consumer_keeps_the_acknowledgements_that_follow_an_unacknowledged_message() {
    let server = nats::server();
    let mut node = node_builder("grove-node-1", &server).prepare();
    let old = StandaloneNatsServer::start(&node, &server, "");
    let client = StreamTestClient::connect(&node);
    client.configure("CREATE", &json!({"name": "orders", "subjects": ["orders"]}));
    client.publish("orders", 5, "old");
    client.0.run(|js| async move {
        let worker = js.create_consumer_on_stream(durable_consumer_config("worker"), "orders").await.unwrap();
        let mut later = worker.fetch().max_messages(4).messages().await.unwrap().skip(1);
        while let Some(message) = later.next().await {
            message.unwrap().double_ack().await.unwrap();
        }
    });
    drop(client);
    old.stop();

    import(&mut node);

    let info = StreamTestClient::connect(&node).request("CONSUMER.INFO.orders.worker".to_owned(), &json!({}));
    assert_eq!([&info["delivered"]["stream_seq"], &info["num_ack_pending"]], [4, 1], "{info:#}");
    assert_eq!(node.stop(), Some(0));
}
