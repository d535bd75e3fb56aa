//! Emulates NimsForest's application layer. Trees consume messages from RIVER and publish them as leaves on core NATS.
//! Nims subscribe to the leaves and write to HUMUS, and the decomposer copies HUMUS into SOIL.
//!
//! The components start in the real order, so the fake loses the same messages as NimsForest: those waiting in RIVER at
//! startup are consumed before any nim has subscribed.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{HeaderMap, Message, Subscriber};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use futures::stream::select_all;
use serde_json::{Value, json};

use super::library::{Failure, Library};
use super::record::Record;
use super::{log, say};

/// The subjects that the nims subscribe to.
const LEAVES: [&str; 6] = [
    "payment.completed",
    "payment.failed",
    "data.received",
    "status.update",
    "notification.required",
    "general.>",
];

/// The running application.
#[derive(Debug, Clone)]
pub(super) struct Application {
    pub(super) library: Library,
    record: Arc<Record>,
}

impl Application {
    /// Starts all components except those configured in `forest.yaml`. An error is the last log line of the real
    /// NimsForest.
    pub(super) async fn start(library: Library, record: Arc<Record>) -> Result<Self, String> {
        let own = Self { library, record };
        for (what, config) in [("river", river()), ("humus", humus()), ("soil", soil())] {
            let name = config["name"].as_str().unwrap_or_default().to_owned();
            let made = own.library.stream(config).await;
            let made = made.map_err(|err| {
                format!("❌ Failed to create {what}: failed to create stream {name}: {err}")
            })?;
            log(&format!("{} stream: {name}", if made { "Created" } else { "Using existing" }));
        }
        own.decompose().await.map_err(|err| {
            let says = "failed to start decomposer: failed to decompose with consumer decomposer";
            format!("❌ Failed to start decomposer: {says}: {err}")
        })?;
        for (name, pattern) in [("payment", "river.stripe.webhook"), ("general", "river.general.>")] {
            own.watch(pattern, None).await.map_err(|err| {
                format!(
                    "❌ Failed to start {name} tree: failed to start {name} tree: tree {name}-tree {}",
                    not_watched(pattern, &err)
                )
            })?;
            say(&format!("  🌳 {name} tree planted (watches: {pattern})"));
        }
        own.listen().await.map_err(|err| format!("❌ Failed to start general nim: {err}"))?;
        Ok(own)
    }

    /// Creates a new observer (a durable consumer) on RIVER. It publishes leaves to `publishes`, or by default to a
    /// subject chosen by the message type.
    pub(super) async fn watch(&self, pattern: &str, publishes: Option<&str>) -> Result<(), Failure> {
        let name = format!("observer-{}", jiff::Timestamp::now().as_nanosecond());
        let mut messages = self.library.bind("RIVER", &name, pattern).await?;
        let (own, publishes) = (self.clone(), publishes.map(str::to_owned));
        tokio::task::spawn(async move {
            while let Some(message) = messages.next().await {
                let Ok(payload) = content(&message) else {
                    own.answer(&message, "-NAK").await;
                    continue;
                };
                own.record.note("consumed", json!({ "subject": message.subject.as_str(), "payload": payload }));
                let leaf = publishes.clone().unwrap_or_else(|| leaf_of(&payload).to_owned());
                own.drop_leaf(leaf, &payload).await;
                own.answer(&message, "+ACK").await;
            }
        });
        Ok(())
    }

    async fn drop_leaf(&self, subject: String, payload: &Value) {
        let data = BASE64.encode(payload.to_string());
        let leaf = json!({ "subject": subject, "data": data, "source": "tree" }).to_string();
        // Core NATS delivers to current subscribers only. Having none is not an error.
        let _ = self.library.client.publish(subject, leaf.into()).await;
    }

    async fn answer(&self, message: &Message, word: &'static str) {
        if let Some(reply) = message.reply.clone() {
            let _ = self.library.client.publish(reply, word.into()).await;
        }
    }

    /// Starts the nims, which write every leaf to HUMUS.
    async fn listen(&self) -> Result<(), async_nats::SubscribeError> {
        let mut subscribers: Vec<Subscriber> = Vec::new();
        for leaf in LEAVES {
            subscribers.push(self.library.client.subscribe(leaf).await?);
        }
        let mut leaves = select_all(subscribers);
        let own = self.clone();
        tokio::task::spawn(async move {
            while let Some(leaf) = leaves.next().await {
                let payload = content(&leaf).unwrap_or_default();
                let compost = json!({ "entity": entity(&payload), "action": "create", "data": payload, "nim": "general-nim" });
                let subject = "humus.general-nim.create";
                let written =
                    own.library.publish(subject, HeaderMap::new(), compost.to_string().into_bytes());
                if let Err(err) = written.await {
                    log(&format!("[GeneralNim] Error handling {}: {err}", leaf.subject));
                }
            }
        });
        Ok(())
    }

    /// Starts the decomposer. Its consumer can be bound only once, so a second NimsForest fails here.
    async fn decompose(&self) -> Result<(), Failure> {
        let mut composts = self.library.bind("HUMUS", "decomposer", "humus.>").await?;
        let own = self.clone();
        tokio::task::spawn(async move {
            while let Some(message) = composts.next().await {
                let compost: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
                let entity = compost["entity"].as_str().unwrap_or_default();
                let mut new = HeaderMap::new();
                new.insert("Nats-Expected-Last-Subject-Sequence", "0");
                let subject = format!("$KV.SOIL.{entity}");
                match own.library.publish(&subject, new, compost["data"].to_string().into_bytes()).await {
                    Ok(()) => own.record.note("stored", json!({ "payload": compost["data"] })),
                    Err(err) => log(&format!("[Decomposer] Error processing compost of {entity}: {err}")),
                }
                own.answer(&message, "+ACK").await;
            }
        });
        Ok(())
    }
}

/// Returns NimsForest's error message for an observer that could not be created.
pub(super) fn not_watched(pattern: &str, err: &impl std::fmt::Display) -> String {
    format!("failed to watch pattern {pattern}: failed to observe river pattern {pattern}: {err}")
}

/// Decodes the `data` field of a RIVER message or a leaf, which is base64-encoded JSON. A missing field or non-JSON
/// content yields null. Only a malformed envelope is an error.
fn content(message: &Message) -> Result<Value, ()> {
    let outer: Value = serde_json::from_slice(&message.payload).map_err(drop)?;
    match &outer["data"] {
        Value::Null if outer.is_object() => Ok(Value::Null),
        Value::String(data) => {
            let data = BASE64.decode(data).map_err(drop)?;
            Ok(serde_json::from_slice(&data).unwrap_or_default())
        }
        _ => Err(()),
    }
}

fn leaf_of(payload: &Value) -> &'static str {
    match payload["type"].as_str() {
        Some("charge.succeeded") => "payment.completed",
        Some("charge.failed") => "payment.failed",
        Some("data.received") => "data.received",
        Some("status.update") => "status.update",
        Some("notification") => "notification.required",
        _ => "general.event",
    }
}

/// Returns the SOIL key for a message. A numbered message always gets the same key, whereas the real NimsForest
/// includes the current second.
fn entity(payload: &Value) -> String {
    match payload["data"].as_u64().or_else(|| payload["body"]["data"].as_u64()) {
        Some(number) => format!("data-record-{number}"),
        None => format!("data-record-{}", jiff::Timestamp::now().as_nanosecond()),
    }
}

fn stream(name: &str, subjects: &str, rest: Value) -> Value {
    let mut config = json!({
        "name": name, "subjects": [subjects], "storage": "file", "num_replicas": 1, "duplicate_window": nanos(120),
    });
    if let (Value::Object(config), Value::Object(rest)) = (&mut config, rest) {
        config.extend(rest);
    }
    config
}

fn river() -> Value {
    let rest =
        json!({ "retention": "workqueue", "max_msgs": 100_000, "max_age": nanos(86_400), "discard": "old" });
    stream("RIVER", "river.>", rest)
}

fn humus() -> Value {
    let rest = json!({ "retention": "limits", "max_msgs": 1_000_000, "max_age": nanos(7 * 86_400), "discard": "old" });
    stream("HUMUS", "humus.>", rest)
}

fn soil() -> Value {
    let rest = json!({
        "description": "NimsForest current state storage", "retention": "limits", "max_msgs_per_subject": 10,
        "discard": "new", "allow_direct": true, "deny_delete": true, "allow_rollup_hdrs": true,
    });
    stream("KV_SOIL", "$KV.SOIL.>", rest)
}

fn nanos(seconds: u64) -> u64 {
    u64::try_from(Duration::from_secs(seconds).as_nanos()).unwrap_or(u64::MAX)
}
