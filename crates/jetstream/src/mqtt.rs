//! Reads and replicates the streams and consumers in which nats-server keeps the state of MQTT clients.
//!
//! The server creates five streams for its first MQTT client, and never changes their replica count. Each server also
//! learns about retained messages from a consumer of its own, here called its feed. That consumer is ephemeral, has one
//! replica on any node, and is never created again. After the loss of that node, the server silently stops serving new
//! retained messages (`findings/nats-server-loses-track-of-retained-mqtt-messages.sh`).

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forest_core::nats::account::{qualify_beside, unqualified};
use forest_core::nats::monitor::{ConsumerConfig, ConsumerInfo};
use forest_core::streams::{MQTT_RETAINED_STREAM, MqttSessionKind, is_mqtt_retained_feed, is_mqtt_stream};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult};

/// The smallest number of replicas that survives the loss of a node.
const REPLICATED_COUNT: usize = 3;
/// Ends the name of the durable consumer that replaces a feed.
const DURABLE_FEED_SUFFIX: &str = "_durable";
/// The stream that has one message for each session, under the hash of its client ID.
const SESSION_STREAM: &str = "$MQTT_sess";
/// Precedes that hash in the name of a session's consumer for QoS 2. Its other consumers are called `HASH_RANDOM`.
const PUBREL_CONSUMER_PREFIX: &str = "$MQTT_PUBREL_";

/// The part of a stored session that tells its kind (`mqttPersistedSession` in the server's source).
#[derive(Deserialize)]
struct StoredSession {
    #[serde(default)]
    clean: bool,
}

impl StoredSession {
    /// Decodes a `message` from [`NatsClient::find_message`].
    fn decode(message: &Value) -> Option<Self> {
        let data = BASE64_STANDARD.decode(message["data"].as_str()?).ok()?;
        serde_json::from_slice(&data).ok()
    }
}

/// Returns the replica count of MQTT's streams in a forest of `nodes` nodes. It is never two, because such a stream
/// stops when either node does.
pub fn stream_replicas(nodes: usize) -> usize {
    if nodes >= REPLICATED_COUNT { REPLICATED_COUNT } else { 1 }
}

impl NatsClient {
    /// Reads the kind of the session that owns `consumer`. `stream` is the qualified name of one of MQTT's streams.
    ///
    /// # Errors
    /// Fails if the request is refused or times out, as during an election. A missing session is no error.
    pub async fn mqtt_session_kind(&self, stream: &str, consumer: &str) -> NatsResult<MqttSessionKind> {
        let name = consumer.strip_prefix(PUBREL_CONSUMER_PREFIX).unwrap_or(consumer);
        let hash = name.split_once('_').map_or(name, |(hash, _)| hash);
        let request = json!({"last_by_subj": format!("$MQTT.sess.{hash}")});

        let sessions = qualify_beside(stream, SESSION_STREAM);
        let message = match self.find_message(&sessions, &request).await {
            Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => None,
            result => result?,
        };

        Ok(match message.as_ref().and_then(StoredSession::decode) {
            Some(StoredSession { clean: true }) => MqttSessionKind::Clean,
            Some(StoredSession { clean: false }) => MqttSessionKind::Persistent,
            None => MqttSessionKind::Unknown,
        })
    }

    /// Returns whether one of MQTT's streams has too few replicas for a forest of `nodes` nodes.
    ///
    /// # Errors
    /// Fails if a request times out, as during an election.
    pub async fn lacks_mqtt_replicas(&self, nodes: usize) -> NatsResult<bool> {
        for stream in self.stream_names().await? {
            if is_mqtt_stream(&stream)
                && self.stream_info(&stream).await?.config.num_replicas < stream_replicas(nodes)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Replaces each ephemeral feed with a durable consumer that delivers to the same subject. That one has as many
    /// replicas as its stream and moves with it, and it still expires after its server has stopped.
    ///
    /// # Errors
    /// Fails if a request times out, as during an election.
    pub async fn make_mqtt_retained_feeds_durable(&self) -> NatsResult<()> {
        for stream in self.stream_names().await? {
            if unqualified(&stream) == MQTT_RETAINED_STREAM {
                self.resolve(&stream).await?.0.make_own_feeds_durable().await?;
            }
        }
        Ok(())
    }

    async fn make_own_feeds_durable(&self) -> NatsResult<()> {
        let stream = MQTT_RETAINED_STREAM;
        for ConsumerInfo { name: feed, config, .. } in
            self.fetch_all_pages(&format!("CONSUMER.LIST.{stream}")).await?
        {
            if !is_mqtt_retained_feed(stream, &feed) || config.durable_name.is_some() {
                continue;
            }
            let name = format!("{feed}{DURABLE_FEED_SUFFIX}");
            let config = ConsumerConfig {
                name: Some(name.clone()),
                durable_name: Some(name.clone()),
                num_replicas: 0,
                ..config
            };
            let request = json!({"stream_name": stream, "config": config});
            self.jetstream_request(&format!("CONSUMER.CREATE.{stream}.{name}"), &request).await?;
            self.jetstream_request(&format!("CONSUMER.DELETE.{stream}.{feed}"), &json!(null)).await?;
        }
        Ok(())
    }
}
