//! Scales a stream up without resetting its consumers.
//!
//! Before 2.15, the server gives all of the stream's peers at once to each consumer that names no replica count, and to
//! each consumer of a work queue or an interest stream. If the consumer had one replica, two new ones are a majority and
//! can elect one of themselves, which resets the consumer to the first message (measured with 2.12.8). So a stream with
//! one replica first gets a second one. A consumer without a durable name would return to one replica in between, so it
//! names that count for the duration of the request, which makes the server leave it alone.

use std::time::Duration;

use forest_core::streams::scale_down::configured_replicas;
use forest_core::wait::Poller;
use serde_json::Value;

use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::nats::quirks;

/// Timeout for giving a consumer its default replica count back.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl NatsClient {
    /// Returns whether the connected server can reset a consumer when it adds several replicas to it at once.
    pub fn may_elect_empty_consumer_replica(&self) -> bool {
        self.client().server_info().version.parse().is_ok_and(quirks::may_elect_empty_consumer_replica)
    }

    /// Scales the stream with the JSON configuration `config` up towards `count` replicas, and returns the count that
    /// it has set. If that is lower, call this again once the stream and its consumers have leaders.
    pub async fn scale_up_stream(
        &self,
        config: &Value,
        count: usize,
    ) -> Result<usize, NatsServerRequestError> {
        let stream = config["name"].as_str().unwrap_or_default();
        let needs_care = self.may_elect_empty_consumer_replica();
        let count = if needs_care && configured_replicas(config) == 1 { count.min(2) } else { count };
        let mut held: Vec<String> = Vec::new();
        if needs_care && config["retention"] == "limits" {
            let consumers = self.list_consumer_configs(stream).await?;
            held.extend(consumers.iter().filter_map(name_if_single_by_default).map(str::to_owned));
        }
        let update = async {
            for consumer in &held {
                self.replace_consumer_count(stream, consumer, 0, 1).await?;
            }
            self.set_stream_replicas(config, count).await
        };
        let mut result = update.await;
        let poller = Poller::new(RELEASE_TIMEOUT, POLL_INTERVAL);
        for consumer in &held {
            result = result.and(poller.until(|| self.replace_consumer_count(stream, consumer, 1, 0)).await);
        }
        result.map(|()| count)
    }

    /// Sets `num_replicas` of a consumer to `to`, if the consumer still exists and has `from`.
    async fn replace_consumer_count(
        &self,
        stream: &str,
        consumer: &str,
        from: usize,
        to: usize,
    ) -> Result<(), NatsServerRequestError> {
        let result = match self.fetch_config(stream, Some(consumer)).await {
            Ok(mut config) if configured_replicas(&config) == from => {
                config["num_replicas"] = to.into();
                self.update_config(stream, Some(consumer), &config).await
            }
            result => result.map(drop),
        };
        match result {
            Err(err) if err.is(NatsApiErrorKind::ConsumerNotFound) => Ok(()),
            result => result,
        }
    }
}

/// Returns the name of a consumer that has one replica because it has neither a durable name nor a replica count.
fn name_if_single_by_default(config: &Value) -> Option<&str> {
    config["name"]
        .as_str()
        .filter(|_| !config["durable_name"].is_string() && configured_replicas(config) == 0)
}
