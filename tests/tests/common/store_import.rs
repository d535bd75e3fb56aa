//! Writes the store of a standalone nats-server, imports it into a forest and compares the contents.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::jetstream::{Context, consumer, object_store, stream};
use forest_agent::testing::child::Command;
use forest_tests::client::{Client, make};
use forest_tests::node::{Node, node};
use forest_tests::running::Running;
use forest_tests::wait::{until, until_value};
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::common::cluster::Forest;
use crate::common::schema::check as check_schema;

/// A standalone nats-server that predates the forest. It uses the node's store and address.
pub(crate) struct Standalone {
    pub(crate) running: Running,
}

impl Standalone {
    pub(crate) fn start(node: &Node, server: &Path, more: &str) -> Self {
        let (store, config) = (node.path("jetstream"), node.path("old.conf"));
        fs::create_dir_all(&store).unwrap();
        let text = format!(
            "server_name: old\nlisten: \"{}\"\njetstream {{ store_dir: \"{}\", max_mem: 64M, max_file: 10G }}\n{more}",
            node.client_address(),
            store.display(),
        );
        fs::write(&config, text).unwrap();
        let command = Command::new(server).args([OsStr::new("-c"), config.as_os_str()]).cwd(store);
        Self { running: Running::start(&command, &node.path("old.log")).unwrap() }
    }

    pub(crate) fn stop(mut self) {
        self.running.signal(Signal::TERM);
        until("the standalone server has exited", || (!self.running.runs()).then_some(()));
    }
}

/// The amount of data in a standalone store: the number of orders, and the bytes per order and per object.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) orders: usize,
    pub(crate) order: usize,
    pub(crate) object: usize,
}

/// About 100 MB.
pub(crate) const WHOLE: Size = Size { orders: 600, order: 100_000, object: 40_000_000 };
pub(crate) const SMALL: Size = Size { orders: 400, order: 10_000, object: 1_000_000 };

pub(crate) fn config(name: &str) -> stream::Config {
    stream::Config { name: name.to_owned(), subjects: vec![format!("{name}.>")], ..stream::Config::default() }
}

pub(crate) fn durable(name: &str) -> consumer::pull::Config {
    consumer::pull::Config {
        durable_name: Some(name.to_owned()),
        ack_policy: consumer::AckPolicy::Explicit,
        ack_wait: Duration::from_secs(600),
        ..consumer::pull::Config::default()
    }
}

pub(crate) async fn fill(js: Context, size: Size) {
    let orders = make(&js, config("orders")).await;
    let queue = stream::Config { retention: stream::RetentionPolicy::WorkQueue, ..config("jobs") };
    let jobs = make(&js, queue).await;
    make(&js, config("empty")).await;
    for n in 0..size.orders {
        let body = vec![u8::try_from(n % 251).unwrap(); size.order];
        js.publish(format!("orders.{}", n % 7), body.into()).await.unwrap().await.unwrap();
        js.publish("jobs.x", n.to_string().into()).await.unwrap().await.unwrap();
    }
    for (stream, name, taken, acknowledged) in [(&orders, "mail", 50, 30), (&jobs, "worker", 100, 100)] {
        let consumer = stream.create_consumer(durable(name)).await.unwrap();
        let mut messages = consumer.fetch().max_messages(taken).messages().await.unwrap();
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
        ..config("KV_conf")
    };
    make(&js, bucket).await;
    let bucket = js.get_key_value("conf").await.unwrap();
    for n in 0..100_u32 {
        bucket.put(format!("key-{}", n % 40), n.to_string().into()).await.unwrap();
    }
    let objects = object_store::Config { bucket: "files".to_owned(), ..object_store::Config::default() };
    let objects = js.create_object_store(objects).await.unwrap();
    objects.put("image", &mut &object(size)[..]).await.unwrap();
}

pub(crate) fn object(size: Size) -> Vec<u8> {
    let mut bytes = vec![0; size.object];
    StdRng::seed_from_u64(7).fill(&mut bytes[..]);
    bytes
}

/// Returns a summary of each stream's state and consumer positions, keyed by stream name.
pub(crate) async fn contents(js: Context) -> BTreeMap<String, Vec<String>> {
    let mut all = BTreeMap::new();
    let mut names = js.stream_names();
    while let Some(name) = names.next().await {
        let name = name.unwrap();
        let stream = js.get_stream(&name).await.unwrap();
        let state = &stream.cached_info().state;
        // Servers report either 0 or 1 as the first sequence of an empty stream.
        let first = if state.messages > 0 { state.first_sequence } else { 0 };
        let mut told = vec![format!(
            "{} messages, {} bytes, {first}..{}, of {} subjects",
            state.messages, state.bytes, state.last_sequence, state.subjects_count
        )];
        let mut consumers = stream.consumers();
        while let Some(consumer) = consumers.next().await {
            let consumer = consumer.unwrap();
            told.push(format!(
                "{}: {:?} {:?} {} pending, {} unacknowledged",
                consumer.name,
                consumer.ack_floor.stream_sequence,
                consumer.delivered.stream_sequence,
                consumer.num_pending,
                consumer.num_ack_pending
            ));
        }
        all.insert(name, told);
    }
    all
}

pub(crate) async fn usable(js: Context, size: Size) {
    let bucket = js.get_key_value("conf").await.unwrap();
    assert_eq!(bucket.get("key-19").await.unwrap().unwrap(), "99");
    let mut history = bucket.history("key-19").await.unwrap();
    assert_eq!(history.next().await.unwrap().unwrap().value, "19");
    let objects = js.get_object_store("files").await.unwrap();
    let mut found = Vec::new();
    objects.get("image").await.unwrap().read_to_end(&mut found).await.unwrap();
    assert!(found == object(size), "the restored object differs from the original ({} bytes read)", found.len());
    // Consumers resume at their previous position.
    let jobs = js.get_stream("jobs").await.unwrap();
    let worker: consumer::PullConsumer = jobs.get_consumer("worker").await.unwrap();
    let mut next = worker.fetch().max_messages(1).messages().await.unwrap();
    assert_eq!(next.next().await.unwrap().unwrap().payload, "100");
}

/// Prepares the forest's first node on the store of a standalone server. Also returns the contents.
pub(crate) fn old_node(forest: &Forest, size: Size) -> (Node, BTreeMap<String, Vec<String>>) {
    node_with_store_of(&forest.server, forest, size)
}

/// Prepares the forest's first node on a store that the standalone server `writer` filled. Also returns the contents.
pub(crate) fn node_with_store_of(
    writer: &Path,
    forest: &Forest,
    size: Size,
) -> (Node, BTreeMap<String, Vec<String>>) {
    let node = node("grove-node-1", &forest.server).registry(forest.registry()).prepare();
    let old = Standalone::start(&node, writer, "");
    let client = Client::connect(&[node.client_address()]);
    client.run(|js| fill(js, size));
    let before = client.run(contents);
    drop(client);
    old.stop();
    (node, before)
}

pub(crate) fn take_over(node: &Node, args: &[&str]) -> (Option<i32>, Value) {
    let output = node.run(&[&["import-store", "--json"], args].concat());
    let told = serde_json::from_slice(&output.stdout).unwrap_or_else(|err| panic!("{err}: {output:?}"));
    (output.status.code(), told)
}

pub(crate) fn kept(node: &Node) -> PathBuf {
    node.path("jetstream/jetstream.standalone-0")
}

#[track_caller]
pub(crate) fn done(node: &Node, args: &[&str]) -> Value {
    let (code, told) = take_over(node, args);
    assert_eq!(code, Some(0), "{told:#}");
    check_schema("take-over", &told);
    told
}

#[track_caller]
pub(crate) fn refused(node: &Node, args: &[&str], reason: &str) -> String {
    let (code, told) = take_over(node, args);
    check_schema("error", &told);
    assert_eq!((code, told["error"]["reason"].as_str()), (Some(1), Some(reason)), "{told:#}");
    told["error"]["message"].as_str().unwrap().to_owned()
}

#[track_caller]
pub(crate) fn whole(node: &Node, before: &BTreeMap<String, Vec<String>>, size: Size) {
    let client = Client::connect(&[node.client_address()]);
    // Consumers are restored shortly after their stream.
    until_value(&format!("the store matches its earlier summary: {before:#?}"), || client.run(contents), |now| now == before);
    client.run(|js| usable(js, size));
}

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap_or_else(|err| panic!("{}: {err}", dir.display()));
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}
