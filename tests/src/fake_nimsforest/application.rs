//! Emulates NimsForest's application layer. Trees consume messages from RIVER and publish them as leaves on core NATS.
//! Nims subscribe to the leaves and write to HUMUS, and the decomposer copies HUMUS into SOIL.
//!
//! The components start in the real order, so the fake loses the same messages as NimsForest: those waiting in RIVER at
//! startup are acknowledged before any nim has subscribed, and those queued behind a nim are lost when it exits. It
//! logs about as much per payment as the real program, and the lines that the agent and the tests read are the same.

use std::time::Duration;

use anyhow::anyhow;
use async_nats::{HeaderMap, Message, SubscribeError};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;

use super::goroutines::{self, Dispatcher, Goroutines};
use super::library::{EmulatedGoClientError, EmulatedGoJetStreamClient};
use super::script::EmulatedScript;
use super::{log, print_line};

const PAYMENT_LEAF: &str = "payment.completed";
const WRONG_LAST_SEQUENCE: u64 = 10071;
const BEAT_LEAF: &str = "dance.beat";
/// The subjects that NimsForest's message handlers (nims) subscribe to.
const LEAF_SUBJECTS: [&str; 6] =
    [PAYMENT_LEAF, "payment.failed", "data.received", "status.update", "notification.required", "general.>"];
/// NimsForest publishes [`BEAT_LEAF`] 90 times per second for as long as it runs.
const BEAT_INTERVAL: Duration = Duration::from_micros(11_111);

/// How a tree turns a message from RIVER into a leaf.
#[derive(Debug, Clone)]
pub(super) enum EmulatedTreeKind {
    /// The built-in tree for Stripe events.
    Payment,
    /// The built-in tree for events that have a `type`.
    General,
    /// A tree from `forest.yaml`.
    Configured { name: String, publishes: String, script: EmulatedScript },
}

/// The running application layer of the fake NimsForest.
#[derive(Debug, Clone)]
pub(super) struct FakeNimsforestApplication {
    library: EmulatedGoJetStreamClient,
    goroutines: Goroutines,
}

impl FakeNimsforestApplication {
    /// Starts all components of the fake NimsForest except those configured in `forest.yaml`. An error holds the line
    /// that the real NimsForest would log before exiting.
    pub(super) async fn start(
        library: EmulatedGoJetStreamClient,
        goroutines: Goroutines,
    ) -> anyhow::Result<Self> {
        // The client has one subscription for all replies.
        goroutines.add();
        let app = Self { library, goroutines };
        tokio::task::spawn(app.clone().publish_beats());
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
        for (name, pattern, kind) in [
            ("payment", "river.stripe.webhook", EmulatedTreeKind::Payment),
            ("general", "river.general.>", EmulatedTreeKind::General),
        ] {
            app.start_observer(pattern, kind).await.map_err(|err| {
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

    async fn publish_beats(self) {
        let mut beats = tokio::time::interval(BEAT_INTERVAL);
        beats.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            beats.tick().await;
            self.drop_leaf(BEAT_LEAF, "windwaker", &json!({ "hz": 90 })).await;
        }
    }

    /// Publishes `payload` to NimsForest's input stream RIVER, as its sources do.
    pub(super) async fn publish_to_river(
        &self,
        subject: &str,
        payload: &Value,
    ) -> Result<(), EmulatedGoClientError> {
        let data = BASE64.encode(payload.to_string());
        let message = json!({ "subject": subject, "data": data, "ts": Timestamp::now().to_string() });
        self.library.publish(subject, HeaderMap::new(), message.to_string().into_bytes()).await?;
        log(&format!("[River] Data flowed: subject={subject}"));
        Ok(())
    }

    /// Creates a new observer (a durable consumer) on the stream that stores `pattern`, and handles its backlog.
    ///
    /// The real program handles the backlog while it starts the next components. That race lost whole backlogs of 200
    /// messages, so the fake loses it every time.
    pub(super) async fn start_observer(
        &self,
        pattern: &str,
        kind: EmulatedTreeKind,
    ) -> Result<(), EmulatedGoClientError> {
        let name = format!("observer-{}", Timestamp::now().as_nanosecond());
        let (messages, backlog) = self.library.bind_consumer(&name, pattern).await?;
        let mut messages = self.goroutines.dispatch(&self.library.client, messages, goroutines::TREE);
        log(&format!("[River] Observing pattern: {pattern}"));
        for _ in 0..backlog {
            let next = tokio::time::timeout(self.library.request_timeout, messages.next());
            let Ok(Some(message)) = next.await else { break };
            self.observe(&kind, &message).await;
        }
        let app = self.clone();
        tokio::task::spawn(async move {
            while let Some(message) = messages.next().await {
                app.observe(&kind, &message).await;
            }
        });
        Ok(())
    }

    /// Acknowledges a message from RIVER as soon as its leaf is published. An undecodable message is rejected without a
    /// delay, so the server redelivers it immediately and without end.
    async fn observe(&self, kind: &EmulatedTreeKind, message: &Message) {
        match decode_river_message(&message.payload) {
            Ok(payload) => {
                self.run_tree(kind, &payload).await;
                self.reply(message, "+ACK").await;
            }
            Err(err) => {
                log(&format!("[River] Failed to unmarshal data from subject {}: {err}", message.subject));
                self.reply(message, "-NAK").await;
            }
        }
    }

    async fn run_tree(&self, kind: &EmulatedTreeKind, payload: &Value) {
        match (kind, payload["type"].as_str()) {
            (EmulatedTreeKind::Payment, Some("charge.succeeded")) => {
                let customer = payload["data"]["object"]["customer"].as_str().unwrap_or_default();
                log(&format!(
                    "[PaymentTree] Parsed successful payment: customer={customer}, amount=10.00 usd"
                ));
                self.publish_leaf("Tree", PAYMENT_LEAF, "payment-tree", &json!({ "customer_id": customer }))
                    .await;
            }
            (EmulatedTreeKind::Payment, event_type) => {
                log(&format!(
                    "[PaymentTree] Ignoring unhandled event type: {}",
                    event_type.unwrap_or_default()
                ));
            }
            (EmulatedTreeKind::General, Some(event_type)) => {
                let subject = if event_type == "data.received" { event_type } else { "general.event" };
                self.publish_leaf("Tree", subject, "general-tree", payload).await;
            }
            (EmulatedTreeKind::General, None) => log("[GeneralTree] ⚠️  No 'type' field in payload"),
            (EmulatedTreeKind::Configured { name, publishes, script }, _) => {
                log(&format!("[Tree:{name}] Processing data from river"));
                match script.process(payload.clone()).await {
                    Ok(output) => {
                        self.drop_leaf(publishes, &format!("tree:{name}"), &output).await;
                        log(&format!("[Tree:{name}] Dropped leaf to {publishes}"));
                    }
                    Err(err) => log(&format!("[Tree:{name}] Error in process(): {err}")),
                }
            }
        }
    }

    /// Publishes a leaf as a built-in component of this `kind` does, which adds a line of its own to the log.
    async fn publish_leaf(&self, kind: &str, subject: &str, source: &str, data: &Value) {
        self.drop_leaf(subject, source, data).await;
        log(&format!("[{kind}:{source}] Dropped leaf: {subject}"));
    }

    /// Publishes a leaf on core NATS.
    pub(super) async fn drop_leaf(&self, subject: &str, source: &str, data: &Value) {
        let leaf =
            json!({ "subject": subject, "data": data, "source": source, "ts": Timestamp::now().to_string() });
        // Core NATS delivers to current subscribers only. Having none is not an error.
        let _ = self.library.client.publish(subject.to_owned(), leaf.to_string().into()).await;
        if subject != BEAT_LEAF {
            log(&format!("[Wind] Dropped leaf: subject={subject}, source={source}"));
        }
    }

    /// Subscribes to the leaves on `subject`, for the handler `function`. They wait in memory until they are read.
    pub(super) async fn catch_leaves(
        &self,
        subject: &str,
        function: &'static str,
    ) -> Result<Dispatcher, SubscribeError> {
        let leaves = self.library.client.subscribe(subject.to_owned()).await?;
        log(&format!("[Wind] Catching leaves on subject: {subject}"));
        Ok(self.goroutines.dispatch(&self.library.client, leaves, function))
    }

    async fn reply(&self, message: &Message, body: &'static str) {
        if let Some(reply) = message.reply.clone() {
            let _ = self.library.client.publish(reply, body.into()).await;
        }
    }

    /// Starts NimsForest's message handlers (nims). Each writes one leaf at a time to the stream HUMUS, and further
    /// leaves wait in its memory. A leaf whose write fails is lost.
    async fn start_nims(&self) -> Result<(), SubscribeError> {
        for subject in LEAF_SUBJECTS {
            let mut leaves = self.catch_leaves(subject, goroutines::BUILT_IN_NIM).await?;
            let app = self.clone();
            tokio::task::spawn(async move {
                while let Some(message) = leaves.next().await {
                    let leaf: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
                    if !(leaf["source"].is_string() && leaf["ts"].is_string()) {
                        log(&format!("[Wind] Received invalid leaf from subject {}", message.subject));
                    } else if let Err(err) = app.run_nim(subject, &leaf["data"]).await {
                        let nim =
                            if subject.starts_with("payment.") { "AfterSalesNim" } else { "GeneralNim" };
                        log(&format!("[{nim}] Error handling {}: {err}", message.subject));
                    }
                }
            });
        }
        Ok(())
    }

    async fn run_nim(&self, subject: &str, data: &Value) -> anyhow::Result<()> {
        if subject != PAYMENT_LEAF {
            let entity = format!("event-{}", Timestamp::now().as_nanosecond());
            self.write_to_humus("general-nim", &entity, &json!({ "id": entity, "data": data })).await?;
            log(&match subject {
                "payment.failed" => {
                    format!("[AfterSalesNim] Created urgent task for failed payment: {entity}")
                }
                "data.received" => format!("[GeneralNim] 💾 Created data record: {entity}"),
                "status.update" => format!("[GeneralNim] 💾 Updated entity {entity}"),
                "notification.required" => format!("[GeneralNim] 💾 Queued notification: {entity}"),
                _ => format!("[GeneralNim] 💾 Archived general event: {entity}"),
            });
            return Ok(());
        }
        anyhow::ensure!(
            !data["amount"].is_string(),
            "failed to unmarshal payment: json: cannot unmarshal string into Go struct field PaymentCompleted.amount"
        );
        let customer = data["customer_id"].as_str().unwrap_or_default();
        log(&format!("[AfterSalesNim] Processing completed payment: customer={customer}, amount=10.00 usd"));
        let id = format!("task-{customer}-{}", Timestamp::now().as_second());
        let task = json!({ "id": id, "customer_id": customer, "type": "followup", "status": "pending" });
        self.write_to_humus("aftersales-nim", &id, &task).await?;
        log(&format!("[AfterSalesNim] Created followup task: {id}"));
        self.publish_leaf("Nim", "followup.required", "aftersales-nim", data).await;
        Ok(())
    }

    async fn write_to_humus(&self, nim: &str, entity: &str, data: &Value) -> anyhow::Result<()> {
        let compost = json!({ "entity": entity, "action": "create", "data": data, "nim": nim }).to_string();
        let result = self
            .library
            .publish(&format!("humus.{nim}.create"), HeaderMap::new(), compost.into_bytes())
            .await;
        result.map_err(|err| {
            anyhow!("failed to compost task: nim {nim} failed to compost: failed to publish compost: {err}")
        })?;
        log(&format!("[Humus] Composted: nim={nim}, entity={entity}, action=create"));
        log(&format!("[Nim:{nim}] Composted: entity={entity}, action=create"));
        Ok(())
    }

    /// Starts NimsForest's decomposer, which copies the stream HUMUS into the KV bucket SOIL. Its consumer can be bound
    /// only once, so a second NimsForest fails here.
    async fn start_decomposer(&self) -> Result<(), EmulatedGoClientError> {
        let (composts, _) = self.library.bind_consumer("decomposer", "humus.>").await?;
        let mut composts = self.goroutines.dispatch(&self.library.client, composts, goroutines::DECOMPOSER);
        let app = self.clone();
        tokio::task::spawn(async move {
            while let Some(message) = composts.next().await {
                let compost: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
                let entity = compost["entity"].as_str().unwrap_or_default();
                log(&format!(
                    "[Decomposer] Processing: entity={entity}, action=create, nim={}",
                    compost["nim"]
                ));
                let mut headers = HeaderMap::new();
                headers.insert("Nats-Expected-Last-Subject-Sequence", "0");
                let subject = format!("$KV.SOIL.{entity}");
                let is_valid =
                    |character: char| character.is_ascii_alphanumeric() || "-/_=.".contains(character);
                let result = if entity.chars().all(is_valid) {
                    app.library.publish(&subject, headers, compost["data"].to_string().into_bytes()).await
                } else {
                    Err(EmulatedGoClientError::Other("invalid key".to_owned()))
                };
                match result {
                    Ok(()) => {
                        log(&format!("[Soil] Buried new entity: {entity}"));
                        log(&format!("[Decomposer] Created entity: {entity}"));
                    }
                    Err(err) => {
                        let exists =
                            matches!(err, EmulatedGoClientError::Api { code: WRONG_LAST_SEQUENCE, .. });
                        let detail = if exists { ": key exists" } else { "" };
                        log(&format!("[Decomposer] Error processing compost of {entity}: {err}{detail}"));
                    }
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

/// Decodes the `data` field of a message from the stream RIVER, which is base64-encoded JSON. A missing field or
/// non-JSON content yields null. Only a malformed envelope is an error.
fn decode_river_message(message: &[u8]) -> anyhow::Result<Value> {
    let envelope: Value = serde_json::from_slice(message)?;
    match &envelope["data"] {
        Value::Null if envelope.is_object() => Ok(Value::Null),
        Value::String(data) => Ok(serde_json::from_slice(&BASE64.decode(data)?).unwrap_or_default()),
        _ => Err(anyhow!("the field data is not a string")),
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
