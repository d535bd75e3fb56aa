//! Scales a stream down so that its replica count and those of its consumers can be restored later.
//!
//! Every lasting scale-down goes through [`NatsClient::scale_down_stream`], which leaves the record that
//! [`forest_core::streams::scale_down`] describes.

use forest_core::streams::scale_down::{ScalableObjectKind, config_scaled_to, configured_replicas};
use serde_json::{Value, json};

use crate::nats::client::NatsClient;
use crate::nats::error::{NatsRequestErrorCause, NatsServerRequestError};

impl NatsClient {
    /// Scales the stream with the JSON configuration `config` down to `count` replicas, and records the counts that the
    /// user configured for it and its consumers. It can be repeated after a failure.
    pub async fn scale_down_stream(
        &self,
        config: &Value,
        count: usize,
    ) -> Result<(), NatsServerRequestError> {
        let stream = config["name"].as_str().unwrap_or_default();
        // The server overwrites the count of each consumer that names a higher one, so the record must be there first.
        for consumer in self.list_consumer_configs(stream).await? {
            if configured_replicas(&consumer) > count {
                // The count itself stays, because a consumer of a work queue must have that of its stream.
                let mut recorded = config_scaled_to(ScalableObjectKind::Consumer, &consumer, count);
                // After a peer-remove it can exceed that of the stream, which the server refuses in an update.
                recorded["num_replicas"] =
                    configured_replicas(&consumer).min(configured_replicas(config)).into();
                let name =
                    consumer["name"].as_str().or(consumer["durable_name"].as_str()).unwrap_or_default();
                self.update_config(stream, Some(name), &recorded).await?;
            }
        }
        self.set_stream_replicas(config, count).await
    }

    /// Sets the replica count of the stream with the JSON configuration `config`.
    ///
    /// The change can cause an election, in which 2.12.8 has applied an update without ever responding. After a timeout,
    /// the stream's configuration therefore decides.
    pub(super) async fn set_stream_replicas(
        &self,
        config: &Value,
        count: usize,
    ) -> Result<(), NatsServerRequestError> {
        let stream = config["name"].as_str().unwrap_or_default();
        let scaled = config_scaled_to(ScalableObjectKind::Stream, config, count);
        match self.update_config(stream, None, &scaled).await {
            Err(err) if matches!(err.cause, NatsRequestErrorCause::TimedOut(_)) => {
                let current = self.fetch_config(stream, None).await;
                if current.is_ok_and(|current| configured_replicas(&current) == count) {
                    Ok(())
                } else {
                    Err(err)
                }
            }
            result => result,
        }
    }

    /// Returns the JSON configurations of the consumers of `stream` that have a leader.
    pub(super) async fn list_consumer_configs(
        &self,
        stream: &str,
    ) -> Result<Vec<Value>, NatsServerRequestError> {
        let mut consumers: Vec<Value> = self.fetch_all_pages(&format!("CONSUMER.LIST.{stream}")).await?;
        Ok(consumers.iter_mut().filter_map(|consumer| consumer.get_mut("config").map(Value::take)).collect())
    }

    /// Returns the JSON configuration of `stream`, or of its `consumer`.
    pub async fn fetch_config(
        &self,
        stream: &str,
        consumer: Option<&str>,
    ) -> Result<Value, NatsServerRequestError> {
        Ok(self.fetch_info(stream, consumer).await?["config"].clone())
    }

    /// Returns the `INFO` response for `stream`, or for its `consumer`.
    pub async fn fetch_info(
        &self,
        stream: &str,
        consumer: Option<&str>,
    ) -> Result<Value, NatsServerRequestError> {
        let subject = match consumer {
            Some(consumer) => format!("CONSUMER.INFO.{stream}.{consumer}"),
            None => format!("STREAM.INFO.{stream}"),
        };
        self.jetstream_request(&subject, &Value::Null).await
    }

    /// Applies the JSON configuration `config` to `stream`, or to its `consumer`. It never creates either.
    pub async fn update_config(
        &self,
        stream: &str,
        consumer: Option<&str>,
        config: &Value,
    ) -> Result<(), NatsServerRequestError> {
        let (subject, request) = match consumer {
            Some(consumer) => (
                format!("CONSUMER.CREATE.{stream}.{consumer}"),
                json!({"stream_name": stream, "config": config, "action": "update"}),
            ),
            None => (format!("STREAM.UPDATE.{stream}"), config.clone()),
        };
        self.jetstream_request(&subject, &request).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Plays a server that never responds to an update, and whose stream has three replicas. A real one loses a
    /// response only by chance.
    async fn serve_stream_info_only(listener: TcpListener) {
        let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
        writer.write_all(b"INFO {\"max_payload\":4096}\r\n").await.unwrap();
        let info = json!({"config": {"num_replicas": 3}}).to_string();
        let mut subscription = String::new();
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["PING"] => writer.write_all(b"PONG\r\n").await.unwrap(),
                ["SUB", _, id] => id.clone_into(&mut subscription),
                [_, "$JS.API.STREAM.INFO.jobs", inbox, ..] => {
                    let message = format!("MSG {inbox} {subscription} {}\r\n{info}\r\n", info.len());
                    writer.write_all(message.as_bytes()).await.unwrap();
                }
                _ => {}
            }
        }
    }

    #[tokio::test]
    async fn scaling_without_a_response_succeeds_only_if_the_stream_has_the_new_count() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve_stream_info_only(listener));
        let nats = NatsClient::connect(address, Duration::from_secs(60)).await.unwrap();
        let config = json!({"name": "jobs", "num_replicas": 1});

        let (applied, lost) =
            tokio::join!(nats.set_stream_replicas(&config, 3), nats.set_stream_replicas(&config, 2));

        assert_eq!(applied, Ok(()));
        assert!(matches!(lost.unwrap_err().cause, NatsRequestErrorCause::TimedOut(_)));
    }
}
