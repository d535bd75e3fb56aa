//! Replicates the streams and consumers in which nats-server keeps the state of MQTT clients.
//!
//! The server creates five streams for its first MQTT client, and never changes their replica count. Each server also
//! learns about retained messages from a consumer of its own, here called its feed. That consumer is ephemeral, has one
//! replica on any node, and is never created again. After the loss of that node, the server silently stops serving new
//! retained messages (`findings/nats-server-loses-track-of-retained-mqtt-messages.sh`).

use forest_core::streams::scale_down::{
    ScalableObjectKind, ScaleDownRecord, config_scaled_to, configured_replicas,
};
use forest_core::streams::{MQTT_RETAINED_STREAM, is_mqtt_retained_feed};
use serde_json::json;

use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;

/// The smallest number of replicas that survives the loss of a node.
const REPLICATED_COUNT: usize = 3;
/// The prefix of the names of MQTT's streams.
pub const STREAM_PREFIX: &str = "$MQTT_";
/// Ends the name of the durable consumer that replaces a feed.
const DURABLE_FEED_SUFFIX: &str = "_durable";

/// Returns the replica count of MQTT's streams in a forest of `nodes` nodes. It is never two, because such a stream
/// stops when either node does.
pub fn stream_replicas(nodes: usize) -> usize {
    if nodes >= REPLICATED_COUNT { REPLICATED_COUNT } else { 1 }
}

impl NatsClient {
    /// Gives a [`ScaleDownRecord`] to each of MQTT's streams that has too few replicas for a forest of `nodes` nodes, so
    /// that it is scaled up like any other such stream. Returns whether there was one.
    pub async fn request_mqtt_stream_replicas(&self, nodes: usize) -> Result<bool, NatsServerRequestError> {
        let desired = stream_replicas(nodes);
        let mut is_any_updated = false;
        for stream in self.stream_names().await? {
            if !stream.starts_with(STREAM_PREFIX) {
                continue;
            }
            let mut config = self.fetch_config(&stream, None).await?;
            let current = configured_replicas(&config);
            if current < desired && ScaleDownRecord::from_config(&config).is_none() {
                config["num_replicas"] = desired.into();
                let config = config_scaled_to(ScalableObjectKind::Stream, &config, current);
                self.update_config(&stream, None, &config).await?;
                is_any_updated = true;
            }
        }
        Ok(is_any_updated)
    }

    /// Replaces each ephemeral feed with a durable consumer that delivers to the same subject. That one has as many
    /// replicas as its stream and moves with it, and it still expires after its server has stopped.
    ///
    /// # Errors
    /// Fails with `StreamNotFound` until the first MQTT client has connected.
    pub async fn make_mqtt_retained_feeds_durable(&self) -> Result<(), NatsServerRequestError> {
        let stream = MQTT_RETAINED_STREAM;
        for mut config in self.list_consumer_configs(stream).await? {
            let feed = config["name"].as_str().unwrap_or_default().to_owned();
            if !is_mqtt_retained_feed(stream, &feed) || config["durable_name"].is_string() {
                continue;
            }
            let name = format!("{feed}{DURABLE_FEED_SUFFIX}");
            config["name"] = name.as_str().into();
            config["durable_name"] = name.as_str().into();
            config["num_replicas"] = 0.into();
            let request = json!({"stream_name": stream, "config": config});
            self.jetstream_request(&format!("CONSUMER.CREATE.{stream}.{name}"), &request).await?;
            self.jetstream_request(&format!("CONSUMER.DELETE.{stream}.{feed}"), &json!(null)).await?;
        }
        Ok(())
    }
}
