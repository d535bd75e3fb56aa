//! A fixture with every kind of JetStream object, and a snapshot with which a test checks that they are unchanged.
//!
//! The snapshot is read through the JetStream API alone. It shares no code with the product's model of the streams, and
//! it never consumes a message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{Context, kv, object_store};
use futures::StreamExt as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::client::{BlockingJetStreamTestClient, publish_with_retry, retry};
use crate::wait::wait_for_value;

/// Number of messages that are published to each ordinary stream.
const MESSAGE_COUNT: usize = 20;
/// A duration that outlasts any test, in the nanoseconds of the JetStream API.
const ONE_DAY_NANOS: u64 = 24 * 3600 * 1_000_000_000;
/// The JetStream API's error code for a message that does not exist.
const NO_MESSAGE_FOUND: u64 = 10037;

/// Creates the fixture in a forest of at least three nodes, and returns its snapshot.
///
/// # Panics
/// Panics if an object cannot be created before the timeout.
#[must_use]
pub fn create_every_kind_of_object(client: &BlockingJetStreamTestClient) -> JetStreamSnapshot {
    client.run(async |js| {
        create_streams(&js).await;
        create_consumers(&js).await;
        fill_streams(&js).await;
        create_buckets(&js).await;
        for (index, (stream, consumer, _)) in consumer_configs().into_iter().enumerate() {
            // Each consumer has a position of its own, so that a mix-up shows.
            if consumer != "paused" {
                advance_consumer(&js, stream, consumer, index + 1).await;
            }
        }
        let pause = json!({"pause_until": "2100-01-01T00:00:00Z"});
        advance_consumer(&js, "ORDERS", "paused", 7).await;
        retry("pause a consumer", || api(&js, "CONSUMER.PAUSE.ORDERS.paused", &pause)).await;
    });
    // Mirrors, sources and the removal of acknowledged messages are asynchronous.
    let mut previous = None;
    let read_twice = || {
        let snapshot = JetStreamSnapshot::take(client);
        (previous.replace(snapshot.clone()), snapshot)
    };
    let is_settled = |(previous, snapshot): &(Option<JetStreamSnapshot>, JetStreamSnapshot)| {
        let count = |stream: &str| snapshot.facts.get(&format!("{stream}: messages"));
        previous.as_ref() == Some(snapshot)
            && count("MIRROR") == Some(&json!(MESSAGE_COUNT))
            && count("SOURCED") == Some(&json!(2 * MESSAGE_COUNT))
    };
    wait_for_value("the fixture has settled", read_twice, is_settled).1
}

async fn create_streams(js: &Context) {
    let streams = [
        ("ORDERS", json!({"metadata": {"team": "shop"}})),
        ("LOGS", json!({"num_replicas": 1, "compression": "s2"})),
        ("JOBS", json!({"retention": "workqueue"})),
        ("EVENTS", json!({"retention": "interest"})),
        ("CACHE", json!({"storage": "memory"})),
        ("SCRATCH", json!({"storage": "memory", "num_replicas": 1})),
        ("SEALED", json!({})),
        ("MIRROR", json!({"subjects": null, "mirror": {"name": "ORDERS"}})),
        ("SOURCED", json!({"subjects": null, "sources": [{"name": "ORDERS"}, {"name": "LOGS"}]})),
    ];
    for (name, settings) in streams {
        let defaults = json!({"name": name, "subjects": [format!("{name}.>")], "num_replicas": 3});
        let (subject, config) = (format!("STREAM.CREATE.{name}"), merged(defaults, &settings));
        retry(&subject, || api(js, &subject, &config)).await;
    }
}

/// Returns the stream, the name and the particular settings of each consumer.
fn consumer_configs() -> Vec<(&'static str, &'static str, Value)> {
    let named = json!({"durable_name": null, "inactive_threshold": ONE_DAY_NANOS});
    vec![
        ("ORDERS", "inherited", json!({})),
        ("ORDERS", "three", json!({"num_replicas": 3, "metadata": {"team": "mail"}})),
        ("ORDERS", "two", json!({"num_replicas": 2})),
        // The server places these at random, so there are several.
        ("ORDERS", "one-a", json!({"num_replicas": 1})),
        ("ORDERS", "one-b", json!({"num_replicas": 1})),
        ("ORDERS", "one-c", json!({"num_replicas": 1})),
        ("ORDERS", "named-a", named.clone()),
        ("ORDERS", "named-b", named),
        ("ORDERS", "in-memory", json!({"mem_storage": true})),
        ("ORDERS", "paused", json!({"num_replicas": 3})),
        ("LOGS", "reader", json!({})),
        ("JOBS", "worker", json!({"num_replicas": 3})),
        ("EVENTS", "audit", json!({})),
        ("EVENTS", "billing", json!({"num_replicas": 3})),
        ("CACHE", "reader", json!({})),
        ("SCRATCH", "reader", json!({})),
    ]
}

async fn create_consumers(js: &Context) {
    for (stream, name, settings) in consumer_configs() {
        let defaults =
            json!({"name": name, "durable_name": name, "ack_policy": "explicit", "ack_wait": ONE_DAY_NANOS});
        let subject = format!("CONSUMER.CREATE.{stream}.{name}");
        let request = json!({"stream_name": stream, "config": merged(defaults, &settings)});
        retry(&subject, || api(js, &subject, &request)).await;
    }
}

async fn fill_streams(js: &Context) {
    for stream in ["ORDERS", "LOGS", "JOBS", "EVENTS", "CACHE", "SCRATCH", "SEALED"] {
        for number in 0..MESSAGE_COUNT {
            publish_with_retry(js, &format!("{stream}.{}", number % 3), &format!("{stream} {number}")).await;
        }
    }
    let gap = json!({"seq": 5});
    retry("delete a message", || api(js, "STREAM.MSG.DELETE.SEALED", &gap)).await;
    update_stream(js, "SEALED", &json!({"sealed": true})).await;
}

async fn create_buckets(js: &Context) {
    let max_age = Duration::from_nanos(ONE_DAY_NANOS);
    let config = kv::Config {
        bucket: "sessions".to_owned(),
        history: 5,
        max_age,
        num_replicas: 3,
        ..kv::Config::default()
    };
    let sessions = retry("create a KV bucket", || js.create_key_value(config.clone())).await;
    for (key, value) in [("ada", "1"), ("ada", "2"), ("bob", "1")] {
        retry("put a key", || sessions.put(key, value.into())).await;
    }
    retry("delete a key", || sessions.delete("bob")).await;
    update_stream(js, "KV_sessions", &json!({"allow_msg_ttl": true})).await;
    let put_with_ttl = || async {
        let message = PublishMessage::build().payload("1".into()).header("Nats-TTL", "12h");
        js.send_publish("$KV.sessions.eve", message).await?.await
    };
    retry("put a key with a TTL", put_with_ttl).await;

    let config = object_store::Config { bucket: "files".to_owned(), num_replicas: 3, ..Default::default() };
    let files = retry("create an object store", || js.create_object_store(config.clone())).await;
    // The object has several chunks.
    let contents: Vec<u8> = (0..=u8::MAX).cycle().take(300_000).collect();
    retry("put an object", || async { files.put("report", &mut contents.as_slice()).await }).await;
}

/// Acknowledges the first `acknowledged` messages of a consumer, and leaves one more waiting for its acknowledgement.
async fn advance_consumer(js: &Context, stream: &str, name: &str, acknowledged: usize) {
    let consumer: PullConsumer = retry("get a consumer", || js.get_consumer_from_stream(name, stream)).await;
    for index in 0..=acknowledged {
        let receive = || async {
            let mut batch =
                consumer.batch().max_messages(1).expires(Duration::from_secs(10)).messages().await?;
            batch.next().await.ok_or("no message arrived")?
        };
        let message = retry(&format!("receive from {stream} > {name}"), receive).await;
        if index < acknowledged {
            retry("acknowledge a message", || message.double_ack()).await;
        }
    }
}

/// Changes some settings of a stream and keeps the others, as `nats stream edit` does.
///
/// # Panics
/// Panics if the update does not succeed before the timeout.
pub async fn update_stream(js: &Context, name: &str, settings: &Value) {
    let update = || async {
        let info = api(js, &format!("STREAM.INFO.{name}"), &json!({})).await?;
        api(js, &format!("STREAM.UPDATE.{name}"), &merged(info["config"].clone(), settings)).await
    };
    retry(&format!("update stream {name}"), update).await;
}

fn merged(mut config: Value, settings: &Value) -> Value {
    for (key, value) in settings.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    config
}

/// Sends a request to `$JS.API.<subject>`.
///
/// # Errors
/// Fails if no response arrives or the response is an error.
pub async fn api(js: &Context, subject: &str, request: &Value) -> anyhow::Result<Value> {
    let response: Value = js.request(subject.to_owned(), request).await?;
    anyhow::ensure!(response.get("error").is_none(), "{subject}: {}", response["error"]);
    Ok(response)
}

/// The configurations, contents and positions of all streams and consumers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JetStreamSnapshot {
    /// Each fact under a key such as `ORDERS: message 3` or `ORDERS > mail: config.num_replicas`.
    pub facts: BTreeMap<String, Value>,
}

impl JetStreamSnapshot {
    /// Reads all streams and consumers.
    ///
    /// # Panics
    /// Panics if one of them does not respond before the timeout.
    #[must_use]
    pub fn take(client: &BlockingJetStreamTestClient) -> Self {
        client.run(async |js| retry("read all streams and consumers", || Self::read(&js)).await)
    }

    /// Waits until the streams and consumers are as in this snapshot, apart from the facts whose keys `is_ignored`.
    ///
    /// # Panics
    /// Panics with `stage` and the differences if they remain until the timeout.
    #[track_caller]
    pub fn wait_until_matched(
        &self,
        client: &BlockingJetStreamTestClient,
        stage: &str,
        is_ignored: fn(&str) -> bool,
    ) {
        let differences = || {
            let now = Self::take(client);
            let keys: BTreeSet<_> = self.facts.keys().chain(now.facts.keys()).collect();
            let changed = keys
                .into_iter()
                .filter(|key| !is_ignored(key) && self.facts.get(*key) != now.facts.get(*key));
            changed
                .map(|key| {
                    format!("{key}: was {}, is {}", json!(self.facts.get(key)), json!(now.facts.get(key)))
                })
                .collect()
        };
        wait_for_value(&format!("the data is unchanged {stage}"), differences, Vec::<String>::is_empty);
    }

    /// Returns whether the fact with this key changes when a stream or a consumer is scaled down.
    #[must_use]
    pub fn is_about_replica_count(key: &str) -> bool {
        key.ends_with("replicas") || key.contains("config.metadata.forest.")
    }

    async fn read(js: &Context) -> anyhow::Result<Self> {
        let mut snapshot = Self { facts: BTreeMap::new() };
        let empty = json!({});
        for stream in names(&api(js, "STREAM.NAMES", &empty).await?["streams"]) {
            let info = api(js, &format!("STREAM.INFO.{stream}"), &empty).await?;
            snapshot.record(stream, &info, &["/state/messages", "/state/first_seq", "/state/last_seq"]);
            snapshot.read_messages(js, stream).await?;
            for consumer in names(&api(js, &format!("CONSUMER.NAMES.{stream}"), &empty).await?["consumers"]) {
                let info = api(js, &format!("CONSUMER.INFO.{stream}.{consumer}"), &empty).await?;
                // The consumers with which the server feeds mirrors and sourcing streams come and go.
                if !consumer.starts_with("JS_") {
                    let position = [
                        "/delivered/stream_seq",
                        "/ack_floor/stream_seq",
                        "/num_ack_pending",
                        "/num_pending",
                        "/paused",
                    ];
                    snapshot.record(&format!("{stream} > {consumer}"), &info, &position);
                }
            }
        }
        Ok(snapshot)
    }

    /// Records the configuration, the number of current replicas and the values at `pointers` from an info response.
    fn record(&mut self, object: &str, info: &Value, pointers: &[&str]) {
        let mut insert = |fact: &str, value: Value| self.facts.insert(format!("{object}: {fact}"), value);
        for (key, value) in
            info["config"].as_object().into_iter().flatten().filter(|(key, _)| *key != "metadata")
        {
            insert(&format!("config.{key}"), value.clone());
        }
        // The server keeps its own version in the keys that start with `_nats`.
        let metadata = info["config"]["metadata"].as_object().into_iter().flatten();
        for (key, value) in metadata.filter(|(key, _)| !key.starts_with("_nats")) {
            insert(&format!("config.metadata.{key}"), value.clone());
        }
        let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        insert(
            "current replicas",
            json!(1 + followers.filter(|follower| follower["current"] == true).count()),
        );
        for pointer in pointers {
            let fact = pointer.trim_start_matches("/state").trim_start_matches('/');
            insert(fact, json!(info.pointer(pointer)));
        }
    }

    /// Records the subject, headers, payload and time of each message.
    async fn read_messages(&mut self, js: &Context, stream: &str) -> anyhow::Result<()> {
        let mut next_seq = 1;
        loop {
            let request = json!({"seq": next_seq, "next_by_subj": ">"});
            let response: Value = js.request(format!("STREAM.MSG.GET.{stream}"), &request).await?;
            let Some(seq) = response["message"]["seq"].as_u64() else {
                anyhow::ensure!(response["error"]["err_code"] == NO_MESSAGE_FOUND, "{stream}: {response}");
                return Ok(());
            };
            let mut message = response["message"].clone();
            // A digest keeps the message of a failed test readable.
            let digest = Sha256::digest(message["data"].as_str().unwrap_or_default());
            message["data"] = json!(digest[..8]);
            self.facts.insert(format!("{stream}: message {seq}"), message);
            next_seq = seq + 1;
        }
    }
}

fn names(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}
