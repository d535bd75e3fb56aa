//! Writes the store of a standalone nats-server, imports it into a forest and compares the contents.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::jetstream::{Context, consumer, object_store, stream};
use forest_agent::testing::supervisor::ChildCommand;
use forest_tests::child_guard::ChildGuard;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::common::cluster::TestForest;
use crate::common::schema::assert_matches_schema;

/// A standalone nats-server that predates the forest. It uses the node's store and address.
pub(crate) struct StandaloneNatsServer {
    pub(crate) child: ChildGuard,
}

impl StandaloneNatsServer {
    pub(crate) fn start(node: &Node, server: &Path, extra_config: &str) -> Self {
        let store = node.path("jetstream");
        let config = node.path("old.conf");
        fs::create_dir_all(&store).unwrap();
        let text = format!(
            "server_name: old\nlisten: \"{}\"\njetstream {{ store_dir: \"{}\", max_mem: 64M, max_file: 10G }}\n{extra_config}",
            node.client_address(),
            store.display(),
        );
        fs::write(&config, text).unwrap();
        let command = ChildCommand::new(server).args([OsStr::new("-c"), config.as_os_str()]).cwd(store);
        Self { child: ChildGuard::start(&command, &node.path("old.log")).unwrap() }
    }

    pub(crate) fn stop(mut self) {
        self.child.signal(Signal::TERM);
        wait_until("the standalone server has exited", || (!self.child.is_running()).then_some(()));
    }
}

/// The amount of test data in a standalone server's JetStream store: the number of order messages, and the bytes per
/// order and per object.
#[derive(Clone, Copy)]
pub(crate) struct TestDataSize {
    pub(crate) order_count: usize,
    pub(crate) order_bytes: usize,
    pub(crate) object_bytes: usize,
}

/// The size of a large JetStream test store, about 100 MB.
pub(crate) const LARGE_STORE: TestDataSize =
    TestDataSize { order_count: 600, order_bytes: 100_000, object_bytes: 40_000_000 };
pub(crate) const SMALL_STORE: TestDataSize =
    TestDataSize { order_count: 400, order_bytes: 10_000, object_bytes: 1_000_000 };

pub(crate) fn default_stream_config(name: &str) -> stream::Config {
    stream::Config { name: name.to_owned(), subjects: vec![format!("{name}.>")], ..stream::Config::default() }
}

pub(crate) fn durable_consumer_config(name: &str) -> consumer::pull::Config {
    consumer::pull::Config {
        durable_name: Some(name.to_owned()),
        ack_policy: consumer::AckPolicy::Explicit,
        ack_wait: Duration::from_secs(600),
        ..consumer::pull::Config::default()
    }
}

pub(crate) async fn fill_store(js: Context, size: TestDataSize) {
    let orders = create_stream_with_retry(&js, default_stream_config("orders")).await;
    let queue =
        stream::Config { retention: stream::RetentionPolicy::WorkQueue, ..default_stream_config("jobs") };
    let jobs = create_stream_with_retry(&js, queue).await;
    create_stream_with_retry(&js, default_stream_config("empty")).await;
    for n in 0..size.order_count {
        let body = vec![u8::try_from(n % 251).unwrap(); size.order_bytes];
        js.publish(format!("orders.{}", n % 7), body.into()).await.unwrap().await.unwrap();
        js.publish("jobs.x", n.to_string().into()).await.unwrap().await.unwrap();
    }
    for (stream, name, fetched, acknowledged) in [(&orders, "mail", 50, 30), (&jobs, "worker", 100, 100)] {
        let consumer = stream.create_consumer(durable_consumer_config(name)).await.unwrap();
        let mut messages = consumer.fetch().max_messages(fetched).messages().await.unwrap();
        for _ in 0..acknowledged {
            messages.next().await.unwrap().unwrap().double_ack().await.unwrap();
        }
    }
    // Create the KV bucket as a plain stream, because async-nats first queries a field that old servers do not report.
    let bucket = stream::Config {
        subjects: vec!["$KV.conf.>".to_owned()],
        max_messages_per_subject: 3,
        discard: stream::DiscardPolicy::New,
        allow_rollup: true,
        deny_delete: true,
        allow_direct: true,
        ..default_stream_config("KV_conf")
    };
    create_stream_with_retry(&js, bucket).await;
    let bucket = js.get_key_value("conf").await.unwrap();
    for n in 0..100_u32 {
        bucket.put(format!("key-{}", n % 40), n.to_string().into()).await.unwrap();
    }
    let objects = object_store::Config { bucket: "files".to_owned(), ..object_store::Config::default() };
    let objects = js.create_object_store(objects).await.unwrap();
    objects.put("image", &mut &object_contents(size)[..]).await.unwrap();
}

pub(crate) fn object_contents(size: TestDataSize) -> Vec<u8> {
    let mut bytes = vec![0; size.object_bytes];
    StdRng::seed_from_u64(7).fill(&mut bytes[..]);
    bytes
}

/// Returns a summary of each stream's state and consumer positions, keyed by stream name.
pub(crate) async fn store_summary(js: Context) -> BTreeMap<String, Vec<String>> {
    let mut summaries = BTreeMap::new();
    let mut names = js.stream_names();
    while let Some(name) = names.next().await {
        let name = name.unwrap();
        let stream = js.get_stream(&name).await.unwrap();
        let state = &stream.cached_info().state;
        // Servers report either 0 or 1 as the first sequence of an empty stream.
        let first = if state.messages > 0 { state.first_sequence } else { 0 };
        let mut summary = vec![format!(
            "{} messages, {} bytes, {first}..{}, {} subjects",
            state.messages, state.bytes, state.last_sequence, state.subjects_count
        )];
        let mut consumers = stream.consumers();
        while let Some(consumer) = consumers.next().await {
            let consumer = consumer.unwrap();
            summary.push(format!(
                "{}: {:?} {:?} {} pending, {} unacknowledged",
                consumer.name,
                consumer.ack_floor.stream_sequence,
                consumer.delivered.stream_sequence,
                consumer.num_pending,
                consumer.num_ack_pending
            ));
        }
        summaries.insert(name, summary);
    }
    summaries
}

pub(crate) async fn assert_store_usable(js: Context, size: TestDataSize) {
    let bucket = js.get_key_value("conf").await.unwrap();
    assert_eq!(bucket.get("key-19").await.unwrap().unwrap(), "99");
    let mut history = bucket.history("key-19").await.unwrap();
    assert_eq!(history.next().await.unwrap().unwrap().value, "19");
    let objects = js.get_object_store("files").await.unwrap();
    let mut actual = Vec::new();
    objects.get("image").await.unwrap().read_to_end(&mut actual).await.unwrap();
    assert!(
        actual == object_contents(size),
        "the restored object differs from the original ({} bytes read)",
        actual.len()
    );
    // Consumers resume at their previous position.
    let jobs = js.get_stream("jobs").await.unwrap();
    let worker: consumer::PullConsumer = jobs.get_consumer("worker").await.unwrap();
    let mut next = worker.fetch().max_messages(1).messages().await.unwrap();
    assert_eq!(next.next().await.unwrap().unwrap().payload, "100");
}

/// Prepares the forest's first node on the store of a standalone server. Also returns a summary of the store's
/// contents.
pub(crate) fn node_with_standalone_store(
    forest: &TestForest,
    size: TestDataSize,
) -> (Node, BTreeMap<String, Vec<String>>) {
    node_with_store_written_by(&forest.server, forest, size)
}

/// Prepares the forest's first node on a store that the standalone server `writer` filled. Also returns a summary of
/// the store's contents.
pub(crate) fn node_with_store_written_by(
    writer: &Path,
    forest: &TestForest,
    size: TestDataSize,
) -> (Node, BTreeMap<String, Vec<String>>) {
    let node = node_builder("grove-node-1", &forest.server).registry(forest.registry()).prepare();
    let old = StandaloneNatsServer::start(&node, writer, "");
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    client.run(|js| fill_store(js, size));
    let before = client.run(store_summary);
    drop(client);
    old.stop();
    (node, before)
}

pub(crate) fn run_import(node: &Node, args: &[&str]) -> (Option<i32>, Value) {
    let output = node.run(&[&["import-store", "--json"], args].concat());
    let result = serde_json::from_slice(&output.stdout).unwrap_or_else(|err| panic!("{err}: {output:?}"));
    (output.status.code(), result)
}

pub(crate) fn original_store_path(node: &Node) -> PathBuf {
    node.path("jetstream/jetstream.standalone-0")
}

#[track_caller]
pub(crate) fn import_ok(node: &Node, args: &[&str]) -> Value {
    let (code, result) = run_import(node, args);
    assert_eq!(code, Some(0), "{result:#}");
    assert_matches_schema("import-store", &result);
    result
}

#[track_caller]
pub(crate) fn import_refused(node: &Node, args: &[&str], reason: &str) -> String {
    let (code, result) = run_import(node, args);
    assert_matches_schema("error", &result);
    assert_eq!((code, result["error"]["reason"].as_str()), (Some(1), Some(reason)), "{result:#}");
    result["error"]["message"].as_str().unwrap().to_owned()
}

#[track_caller]
pub(crate) fn assert_store_intact(node: &Node, before: &BTreeMap<String, Vec<String>>, size: TestDataSize) {
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    // Consumers are restored shortly after their stream.
    wait_for_value(
        &format!("the store matches its earlier summary: {before:#?}"),
        || client.run(store_summary),
        |current| current == before,
    );
    client.run(|js| assert_store_usable(js, size));
}

pub(crate) fn sorted_dir_entries(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap_or_else(|err| panic!("{}: {err}", dir.display()));
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}
