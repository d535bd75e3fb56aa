//! Replicates the streams and consumers in which nats-server keeps the state of MQTT clients.
//!
//! The server creates five streams for its first MQTT client, and never changes their replica count. Each server also
//! learns about retained messages from a consumer of its own, here called its feed. That consumer is ephemeral, has one
//! replica on any node, and is never created again. After the loss of that node, the server silently stops serving new
//! retained messages (`findings/nats-server-loses-track-of-retained-mqtt-messages.sh`).

use forest_core::account::unqualified;
use forest_core::nats_monitor::{ConsumerConfig, ConsumerInfo};
use forest_core::streams::{MQTT_RETAINED_STREAM, is_mqtt_retained_feed, is_mqtt_stream};
use serde_json::json;

use crate::client::NatsClient;
use crate::error::NatsResult;

/// The smallest number of replicas that survives the loss of a node.
const REPLICATED_COUNT: usize = 3;
/// Ends the name of the durable consumer that replaces a feed.
const DURABLE_FEED_SUFFIX: &str = "_durable";

/// Returns the replica count of MQTT's streams in a forest of `nodes` nodes. It is never two, because such a stream
/// stops when either node does.
pub fn stream_replicas(nodes: usize) -> usize {
    if nodes >= REPLICATED_COUNT { REPLICATED_COUNT } else { 1 }
}

impl NatsClient {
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
