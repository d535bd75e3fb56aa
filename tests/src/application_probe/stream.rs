//! An application that publishes to a stream, and reads it through a durable consumer.

use std::collections::HashSet;

use anyhow::{Context as _, anyhow, ensure};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{Context, stream};
use futures::StreamExt as _;
use futures::future::try_join_all;
use serde_json::json;

use super::{STEP_TIMEOUT, unique_token};
use crate::client::{create_stream_with_retry, retry};
use crate::jetstream_fixture::api;

const CONSUMER: &str = "worker";
const CONCURRENT_READS: usize = 25;

/// The work that a stream and its consumer have confirmed.
#[derive(Debug, Clone)]
pub(super) struct StreamRecord {
    pub(super) name: &'static str,
    /// The sequence and the payload of every acknowledged message.
    acknowledged: Vec<(u64, String)>,
    /// The payloads that the consumer has yet to deliver.
    undelivered: HashSet<String>,
    /// The stream sequence up to which the consumer has confirmed every acknowledgement.
    ack_floor: u64,
}

impl StreamRecord {
    pub(super) fn empty(name: &'static str) -> Self {
        Self { name, acknowledged: Vec::new(), undelivered: HashSet::new(), ack_floor: 0 }
    }

    /// Creates the stream for the subjects `NAME.>`. The probe uses only `NAME.work`, so tests may use the others.
    pub(super) async fn create(
        js: &Context,
        name: &'static str,
        num_replicas: usize,
        retention: stream::RetentionPolicy,
    ) -> Self {
        let subjects = vec![format!("{name}.>")];
        let config =
            stream::Config { name: name.to_owned(), subjects, num_replicas, retention, ..<_>::default() };
        let stream = create_stream_with_retry(js, config).await;
        let consumer = pull::Config {
            durable_name: Some(CONSUMER.to_owned()),
            filter_subject: format!("{name}.work"),
            ack_wait: STEP_TIMEOUT,
            // A message waits from one run of the probe to the next, however long a step takes.
            metadata: [("forest.stuck_after".to_owned(), "never".to_owned())].into(),
            ..<_>::default()
        };
        retry("create the probe's consumer", || stream.create_consumer(consumer.clone())).await;
        Self::empty(name)
    }

    pub(super) fn acknowledged_count(&self) -> usize {
        self.acknowledged.len()
    }

    /// Checks that every acknowledged message is still stored.
    pub(super) async fn check_messages(&self, js: &Context) -> anyhow::Result<()> {
        let stream = js.get_stream(self.name).await?;
        let check = async |(sequence, payload): &(u64, String)| {
            let stored = stream.get_raw_message(*sequence).await;
            let stored =
                stored.with_context(|| format!("failed to read the acknowledged message {sequence}"))?;
            ensure!(stored.payload == payload.as_bytes(), "another message has the sequence {sequence}");
            Ok(())
        };
        for messages in self.acknowledged.chunks(CONCURRENT_READS) {
            try_join_all(messages.iter().map(&check)).await?;
        }
        Ok(())
    }

    /// Checks that the consumer has kept its position, and that a new message reaches it.
    pub(super) async fn check_flow(&mut self, js: &Context) -> anyhow::Result<()> {
        let mut consumer: PullConsumer = js.get_consumer_from_stream(CONSUMER, self.name).await?;
        let ack_floor = consumer.cached_info().ack_floor.stream_sequence;
        ensure!(ack_floor >= self.ack_floor, "the consumer went back from {} to {ack_floor}", self.ack_floor);

        self.publish(js).await?;
        self.consume_all(&consumer).await?;
        self.ack_floor = consumer.info().await?.ack_floor.stream_sequence;
        // This message waits for the next run, which notices if the consumer has jumped over it.
        self.publish(js).await
    }

    /// Publishes a message, and consumes all that are due.
    pub(super) async fn exchange(&mut self, js: &Context) -> anyhow::Result<()> {
        self.publish(js).await?;
        self.consume_all(&js.get_consumer_from_stream(CONSUMER, self.name).await?).await
    }

    /// Publishes a message, and records it if it is acknowledged.
    pub(super) async fn publish(&mut self, js: &Context) -> anyhow::Result<()> {
        let payload = unique_token();
        let sent = js.publish(format!("{}.work", self.name), payload.clone().into()).await?;
        let sequence = sent.await.context("a new message was not acknowledged")?.sequence;
        self.acknowledged.push((sequence, payload.clone()));
        self.undelivered.insert(payload);
        Ok(())
    }

    async fn consume_all(&mut self, consumer: &PullConsumer) -> anyhow::Result<()> {
        while !self.undelivered.is_empty() {
            let mut batch = consumer.batch().max_messages(1).expires(STEP_TIMEOUT).messages().await?;
            let message =
                batch.next().await.context("the consumer did not deliver an acknowledged message")?;
            let message = message.map_err(|err| anyhow!(err))?;
            self.undelivered.remove(std::str::from_utf8(&message.payload)?);
            let confirmation = tokio::time::timeout(STEP_TIMEOUT, message.double_ack()).await;
            confirmation
                .context("the consumer did not confirm an acknowledgement")?
                .map_err(|err| anyhow!(err))?;
        }
        Ok(())
    }
}

/// Waits until `stream` and each of its durable consumers have `replicas` current replicas.
pub async fn wait_for_replicas(js: &Context, stream: &str, replicas: usize) {
    let check = || async {
        let info = api(js, &format!("STREAM.INFO.{stream}"), &json!({})).await?;
        let list = api(js, &format!("CONSUMER.LIST.{stream}"), &json!({})).await?;
        ensure!(list["missing"].is_null(), "some consumers did not respond: {}", list["missing"]);

        let consumers = list["consumers"].as_array().into_iter().flatten();
        let durables = consumers.filter(|consumer| consumer["config"]["durable_name"].is_string());
        for group in durables.chain([&info]) {
            let followers = group["cluster"]["replicas"].as_array().into_iter().flatten();
            let current = followers.filter(|follower| follower["current"] == true).count();
            ensure!(current + 1 == replicas, "{} has {current} current followers", group["config"]["name"]);
        }
        Ok(())
    };
    retry("wait for the replicas", check).await;
}
