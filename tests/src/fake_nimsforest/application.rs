//! Emulates NimsForest's application layer. Trees consume messages from RIVER and publish them as leaves on core NATS.
//! Nims subscribe to the leaves and write to HUMUS, and the decomposer copies HUMUS into SOIL.
//!
//! The components start in the real order, so the fake loses the same messages as NimsForest: those waiting in RIVER at
//! startup are consumed before any nim has subscribed.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use async_nats::{HeaderMap, Message, Subscriber};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt;
use futures::stream::select_all;
use serde_json::{Value, json};

use super::library::{EmulatedGoClientError, EmulatedGoJetStreamClient};
use super::record::NimsforestEventLogWriter;
use super::{log, print_line};

/// The subjects that NimsForest's message handlers (nims) subscribe to.
const LEAF_SUBJECTS: [&str; 6] = [
    "payment.completed",
    "payment.failed",
    "data.received",
    "status.update",
    "notification.required",
    "general.>",
];

/// The running application layer of the fake NimsForest.
#[derive(Debug, Clone)]
pub(super) struct FakeNimsforestApplication {
    pub(super) library: EmulatedGoJetStreamClient,
    event_log: Arc<NimsforestEventLogWriter>,
}

impl FakeNimsforestApplication {
    /// Starts all components of the fake NimsForest except those configured in `forest.yaml`. An error holds the line
    /// that the real NimsForest would log before exiting.
    pub(super) async fn start(
        library: EmulatedGoJetStreamClient,
        event_log: Arc<NimsforestEventLogWriter>,
    ) -> anyhow::Result<Self> {
        let app = Self { library, event_log };
        for (component, config) in
            [("river", river_config()), ("humus", humus_config()), ("soil", soil_config())]
        {
            let name = config["name"].as_str().unwrap_or_default().to_owned();
            let created = app.library.ensure_stream(config).await;
            let created = created.map_err(|err| {
                anyhow!("❌ Failed to create {component}: failed to create stream {name}: {err}")
            })?;
            log(&format!("{} stream: {name}", if created { "Created" } else { "Using existing" }));
        }
        app.start_decomposer().await.map_err(|err| {
            let context = "failed to start decomposer: failed to decompose with consumer decomposer";
            anyhow!("❌ Failed to start decomposer: {context}: {err}")
        })?;
        for (name, pattern) in [("payment", "river.stripe.webhook"), ("general", "river.general.>")] {
            app.start_observer(pattern, None).await.map_err(|err| {
                anyhow!(
                    "❌ Failed to start {name} tree: failed to start {name} tree: tree {name}-tree {}",
                    observer_error(pattern, &err)
                )
            })?;
            print_line(&format!("  🌳 {name} tree planted (watches: {pattern})"));
        }
        app.start_nims().await.map_err(|err| anyhow!("❌ Failed to start general nim: {err}"))?;
        Ok(app)
    }

    /// Creates a new observer (a durable consumer) on NimsForest's input stream RIVER. It publishes events (leaves) to
    /// `publishes`, or by default to a subject chosen by the message type.
    pub(super) async fn start_observer(
        &self,
        pattern: &str,
        publishes: Option<&str>,
    ) -> Result<(), EmulatedGoClientError> {
        let name = format!("observer-{}", jiff::Timestamp::now().as_nanosecond());
        let mut messages = self.library.bind_consumer("RIVER", &name, pattern).await?;
        let app = self.clone();
        let publishes = publishes.map(str::to_owned);
        tokio::task::spawn(async move {
            while let Some(message) = messages.next().await {
                let Ok(payload) = decode_data(&message) else {
                    app.reply(&message, "-NAK").await;
                    continue;
                };
                app.event_log
                    .append("consumed", json!({ "subject": message.subject.as_str(), "payload": payload }));
                let leaf = publishes.clone().unwrap_or_else(|| leaf_subject(&payload).to_owned());
                app.publish_leaf(leaf, &payload).await;
                app.reply(&message, "+ACK").await;
            }
        });
        Ok(())
    }

    async fn publish_leaf(&self, subject: String, payload: &Value) {
        let data = BASE64.encode(payload.to_string());
        let leaf = json!({ "subject": subject, "data": data, "source": "tree" }).to_string();
        // Core NATS delivers to current subscribers only. Having none is not an error.
        let _ = self.library.client.publish(subject, leaf.into()).await;
    }

    async fn reply(&self, message: &Message, body: &'static str) {
        if let Some(reply) = message.reply.clone() {
            let _ = self.library.client.publish(reply, body.into()).await;
        }
    }

    /// Starts NimsForest's message handlers (nims), which write every event (leaf) to the stream HUMUS.
    async fn start_nims(&self) -> Result<(), async_nats::SubscribeError> {
        let mut subscribers: Vec<Subscriber> = Vec::new();
        for leaf in LEAF_SUBJECTS {
            subscribers.push(self.library.client.subscribe(leaf).await?);
        }
        let mut leaves = select_all(subscribers);
        let app = self.clone();
        tokio::task::spawn(async move {
            while let Some(leaf) = leaves.next().await {
                let payload = decode_data(&leaf).unwrap_or_default();
                let compost = json!({ "entity": soil_key(&payload), "action": "create", "data": payload, "nim": "general-nim" });
                let subject = "humus.general-nim.create";
                let publish =
                    app.library.publish(subject, HeaderMap::new(), compost.to_string().into_bytes());
                if let Err(err) = publish.await {
                    log(&format!("[GeneralNim] Error handling {}: {err}", leaf.subject));
                }
            }
        });
        Ok(())
    }

    /// Starts NimsForest's decomposer, which copies the stream HUMUS into the KV bucket SOIL. Its consumer can be bound
    /// only once, so a second NimsForest fails here.
    async fn start_decomposer(&self) -> Result<(), EmulatedGoClientError> {
        let mut composts = self.library.bind_consumer("HUMUS", "decomposer", "humus.>").await?;
        let app = self.clone();
        tokio::task::spawn(async move {
            while let Some(message) = composts.next().await {
                let compost: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
                let entity = compost["entity"].as_str().unwrap_or_default();
                let mut headers = HeaderMap::new();
                headers.insert("Nats-Expected-Last-Subject-Sequence", "0");
                let subject = format!("$KV.SOIL.{entity}");
                match app.library.publish(&subject, headers, compost["data"].to_string().into_bytes()).await {
                    Ok(()) => app.event_log.append("stored", json!({ "payload": compost["data"] })),
                    Err(err) => log(&format!("[Decomposer] Error processing compost of {entity}: {err}")),
                }
                app.reply(&message, "+ACK").await;
            }
        });
        Ok(())
    }
}

/// Returns NimsForest's error message for an observer (a durable consumer) that could not be created.
pub(super) fn observer_error(pattern: &str, err: &impl std::fmt::Display) -> String {
    format!("failed to watch pattern {pattern}: failed to observe river pattern {pattern}: {err}")
}

/// Decodes the `data` field of a NimsForest message (from the stream RIVER, or a leaf event), which is base64-encoded
/// JSON. A missing field or non-JSON content yields null. Only a malformed envelope is an error.
fn decode_data(message: &Message) -> Result<Value, ()> {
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

fn leaf_subject(payload: &Value) -> &'static str {
    match payload["type"].as_str() {
        Some("charge.succeeded") => "payment.completed",
        Some("charge.failed") => "payment.failed",
        Some("data.received") => "data.received",
        Some("status.update") => "status.update",
        Some("notification") => "notification.required",
        _ => "general.event",
    }
}

/// Returns the key under which a message is stored in NimsForest's KV bucket SOIL. A numbered message always gets the
/// same key, whereas the real NimsForest includes the current second.
fn soil_key(payload: &Value) -> String {
    match payload["data"].as_u64().or_else(|| payload["body"]["data"].as_u64()) {
        Some(number) => format!("data-record-{number}"),
        None => format!("data-record-{}", jiff::Timestamp::now().as_nanosecond()),
    }
}

fn stream_config(name: &str, subjects: &str, extra_fields: Value) -> Value {
    let mut config = json!({
        "name": name, "subjects": [subjects], "storage": "file", "num_replicas": 1, "duplicate_window": seconds_to_nanos(120),
    });
    if let (Value::Object(config), Value::Object(extra_fields)) = (&mut config, extra_fields) {
        config.extend(extra_fields);
    }
    config
}

fn river_config() -> Value {
    let extra_fields = json!({ "retention": "workqueue", "max_msgs": 100_000, "max_age": seconds_to_nanos(86_400), "discard": "old" });
    stream_config("RIVER", "river.>", extra_fields)
}

fn humus_config() -> Value {
    let extra_fields = json!({ "retention": "limits", "max_msgs": 1_000_000, "max_age": seconds_to_nanos(7 * 86_400), "discard": "old" });
    stream_config("HUMUS", "humus.>", extra_fields)
}

fn soil_config() -> Value {
    let extra_fields = json!({
        "description": "NimsForest current state storage", "retention": "limits", "max_msgs_per_subject": 10,
        "discard": "new", "allow_direct": true, "deny_delete": true, "allow_rollup_hdrs": true,
    });
    stream_config("KV_SOIL", "$KV.SOIL.>", extra_fields)
}

fn seconds_to_nanos(seconds: u64) -> u64 {
    u64::try_from(Duration::from_secs(seconds).as_nanos()).unwrap_or(u64::MAX)
}
