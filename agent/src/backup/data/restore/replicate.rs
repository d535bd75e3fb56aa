//! Gives a restored stream replicas that are interchangeable. Those of a plain restore with several replicas are not:
//!
//! - A consumer's position is given to each replica directly, and is not in the Raft log. A replica that is rebuilt later
//!   starts at the first message (2.12.8 and 2.15.1, see
//!   `findings/nats-server-rebuilds-a-restored-consumer-without-its-position.sh`).
//! - The server that received the snapshot has its own creation time for the stream. After a leader change or a restart,
//!   a stream that sources from it takes it for a recreated one and reads it again (2.15.1).
//!
//! Growing from one replica has neither flaw. Since 2.15, the whole stream is therefore restored with one replica and then
//! scaled up. Older servers can reset consumers that way, so there each consumer is scaled to one replica and back. The
//! consumers of a work queue cannot be scaled alone. They need no position, because a queue holds no acknowledged message.

use std::net::SocketAddr;

use forest_core::streams::scale_down::configured_replicas;
use forest_core::wait::Poller;
use serde_json::Value;

use super::confirm::{is_managed_by_server, wait_for_replicas};
use super::stream::{POLL_INTERVAL, REQUEST_RETRY_TIMEOUT};
use crate::backup::data::format::consumer_state::StoredConsumerState;
use crate::backup::data::record::ConsumerBackupRecord;
use crate::backup::data::{ProgressCallback, SnapshotError, StreamBackupRecord};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsRequestErrorCause;

/// Prepares a stream that is restored with all of its replicas for [`log_consumer_positions`].
pub fn prepare_consumers(record: &mut StreamBackupRecord) {
    if record.config["retention"] == "workqueue" {
        for consumer in &mut record.consumers {
            consumer.state = StoredConsumerState::default();
        }
    }
    // The consumers of an interest stream can be scaled while it has limits retention. One without a durable name would
    // be left with one replica.
    let are_all_durable = record.consumers.iter().all(|consumer| consumer.config["durable_name"].is_string());
    if record.config["retention"] == "interest" && are_all_durable {
        record.config["retention"] = "limits".into();
    }
}

/// Returns `record` with one replica, and with consumers that follow their stream when it is scaled up.
pub fn with_one_replica(record: &StreamBackupRecord) -> StreamBackupRecord {
    let mut single = record.clone();
    single.config["num_replicas"] = 1.into();
    for consumer in single.consumers.iter_mut().filter(|consumer| configured_replicas(&consumer.config) > 1) {
        consumer.config["num_replicas"] = 0.into();
    }
    single
}

/// Scales a stream that was restored [`with_one_replica`] to the counts in `record`, and waits for all replicas.
pub async fn scale_up(
    nats: &NatsClient,
    agent: SocketAddr,
    record: &StreamBackupRecord,
    progress: ProgressCallback<'_>,
) -> Result<(), SnapshotError> {
    let update = || nats.update_config(&record.name, None, &record.config);
    Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(update).await?;
    let scaled = StreamBackupRecord { config: record.config.clone(), ..with_one_replica(record) };
    wait_for_replicas(agent, &scaled, progress).await?;
    if record.config["mirror"].is_object() {
        // See `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`.
        let subject = format!("STREAM.LEADER.STEPDOWN.{}", record.name);
        let request = Value::Null;
        Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL)
            .until(|| nats.jetstream_request(&subject, &request))
            .await?;
    }
    let mut with_own_count = record.clone();
    with_own_count.consumers.retain(|consumer| configured_replicas(&consumer.config) > 1);
    update_consumers(nats, agent, &with_own_count).await
}

/// Logs the positions of the consumers of the restored stream `record`.
/// `agent` is the address of the agent that reports on the replicas.
pub async fn log_consumer_positions(
    nats: &NatsClient,
    agent: SocketAddr,
    record: &StreamBackupRecord,
) -> Result<(), SnapshotError> {
    let mut replicated = record.clone();
    replicated
        .consumers
        .retain(|consumer| replica_count(record, consumer) > 1 && !is_managed_by_server(consumer));
    if replicated.consumers.is_empty() || record.config["retention"] != "limits" {
        return Ok(());
    }
    // Before 2.15, two replicas that are added at once can elect one of themselves while they are empty.
    for count in [1, 2] {
        let mut scaled = replicated.clone();
        for consumer in &mut scaled.consumers {
            consumer.config["num_replicas"] = count.into();
        }
        update_consumers(nats, agent, &scaled).await?;
    }
    update_consumers(nats, agent, &replicated).await
}

/// Returns the number of replicas that the server gives to `consumer`.
fn replica_count(stream: &StreamBackupRecord, consumer: &ConsumerBackupRecord) -> usize {
    match configured_replicas(&consumer.config) {
        0 if consumer.config["durable_name"].is_null() && stream.config["retention"] == "limits" => 1,
        0 => configured_replicas(&stream.config),
        count => count,
    }
}

/// Applies the consumer configurations in `record`, and waits until every replica has its position.
async fn update_consumers(
    nats: &NatsClient,
    agent: SocketAddr,
    record: &StreamBackupRecord,
) -> Result<(), SnapshotError> {
    let mut expected = record.clone();
    for consumer in &mut expected.consumers {
        let update = || async {
            match nats.update_config(&record.name, Some(&consumer.name), &consumer.config).await {
                // A leader change can lose the response. The wait below shows whether the update was applied.
                Err(err) if matches!(err.cause, NatsRequestErrorCause::TimedOut(_)) => Ok(()),
                result => result,
            }
        };
        // The server may refuse a change until it has finished the previous one.
        Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(update).await?;
        let count = replica_count(record, consumer);
        consumer.config["num_replicas"] = count.into();
    }
    wait_for_replicas(agent, &expected, &|_| {}).await
}
