//! Applications that share a stream with interest retention.
//!
//! | Subject | Consumers | What the stream must do |
//! | --- | --- | --- |
//! | `NAME.work` | `worker` reads everything, and `absent` nothing. | Keep every message. |
//! | `NAME.fragile` | `fragile` gets one attempt, and fails on some messages. | Deliver the others. |
//! | `NAME.unwanted` | None | Nothing |
//!
//! A replica may keep or remove the failed and the unwanted messages, and neither may raise an alarm.

use anyhow::{Context as _, anyhow, ensure};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::stream::RetentionPolicy;
use async_nats::jetstream::{AckKind, Context};
use futures::StreamExt as _;

use super::stream::{StreamRecord, wait_for_replicas};
use super::{STEP_TIMEOUT, unique_token};
use crate::client::retry;

const ABSENT_CONSUMER: &str = "absent";
const FRAGILE_CONSUMER: &str = "fragile";

/// The work that an interest stream and its consumers have confirmed.
#[derive(Debug, Clone)]
pub(super) struct InterestRecord {
    pub(super) work: StreamRecord,
}

impl InterestRecord {
    /// Creates the stream and its consumers, unless they exist.
    pub(super) async fn create(js: &Context, name: &'static str, replicas: usize) -> Self {
        let work = StreamRecord::create(js, name, replicas, RetentionPolicy::Interest).await;
        for (consumer, subject, max_deliver) in
            [(ABSENT_CONSUMER, "work", -1), (FRAGILE_CONSUMER, "fragile", 1)]
        {
            let config = pull::Config {
                durable_name: Some(consumer.to_owned()),
                filter_subject: format!("{name}.{subject}"),
                ack_wait: STEP_TIMEOUT,
                max_deliver,
                // The backlog is intended, however long a journey takes.
                metadata: [("forest.stuck_after".to_owned(), "never".to_owned())].into(),
                ..<_>::default()
            };
            retry("create the probe's consumer", || js.create_consumer_on_stream(config.clone(), name)).await;
        }

        // A server skips the messages for a consumer that it lacks.
        wait_for_replicas(js, name, replicas).await;
        Self { work }
    }

    /// Checks that the backlog is intact and that new work flows. It leaves a failed and an unwanted message behind.
    pub(super) async fn check(&mut self, js: &Context) -> anyhow::Result<()> {
        self.work.check_messages(js).await?;

        // The consumer's leader counts in its own replica, which need not be the one that was just read.
        let absent: PullConsumer = js.get_consumer_from_stream(ABSENT_CONSUMER, self.work.name).await?;
        let backlog = usize::try_from(absent.cached_info().num_pending)?;
        let expected = self.work.acknowledged_count();
        ensure!(backlog >= expected, "the backlog has {backlog} of {expected} messages");

        self.work.check_flow(js).await?;
        self.publish(js, "unwanted").await?;
        self.fail_a_message(js).await
    }

    /// Uses up the deliveries of one message, and acknowledges a later one, after which the server may remove the first.
    async fn fail_a_message(&self, js: &Context) -> anyhow::Result<()> {
        let consumer: PullConsumer = js.get_consumer_from_stream(FRAGILE_CONSUMER, self.work.name).await?;
        self.publish(js, "fragile").await?;
        let later = self.publish(js, "fragile").await?;

        loop {
            let mut batch = consumer.batch().max_messages(1).expires(STEP_TIMEOUT).messages().await?;
            let message =
                batch.next().await.context("the consumer did not continue after a failed message")?;
            let message = message.map_err(|err| anyhow!(err))?;
            if message.payload == later.as_bytes() {
                let confirmation = tokio::time::timeout(STEP_TIMEOUT, message.double_ack()).await;
                let confirmation = confirmation.context("the consumer did not confirm an acknowledgement")?;
                return confirmation.map_err(|err| anyhow!(err));
            }
            message.ack_with(AckKind::Nak(None)).await.map_err(|err| anyhow!(err))?;
        }
    }

    /// Publishes a message to `NAME.SUBJECT`, and returns its payload.
    async fn publish(&self, js: &Context, subject: &str) -> anyhow::Result<String> {
        let payload = unique_token();
        let sent = js.publish(format!("{}.{subject}", self.work.name), payload.clone().into()).await?;
        sent.await.context("a new message was not acknowledged")?;
        Ok(payload)
    }
}
