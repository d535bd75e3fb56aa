//! Makes the position of a restored consumer part of its Raft log.
//!
//! A restore gives the position to each replica directly. A replica that is rebuilt later, after the restart of a memory
//! consumer or on a new node, copies only the log and starts at the first message (2.12.8 and 2.15.1, see
//! `findings/nats-server-rebuilds-a-restored-consumer-without-its-position.sh`). A consumer that grows from one replica
//! does write its state to the log. So each replicated consumer is scaled to one replica and back.
//!
//! The consumers of a work queue cannot be scaled. They need no position, because a queue holds no acknowledged message,
//! so all of their replicas start without one.

use std::net::SocketAddr;

use forest_core::streams::scale_down::configured_replicas;
use forest_core::wait::Poller;

use super::confirm::{is_managed_by_server, wait_for_replicas};
use super::stream::{POLL_INTERVAL, REQUEST_RETRY_TIMEOUT};
use crate::backup::data::format::consumer_state::StoredConsumerState;
use crate::backup::data::record::ConsumerBackupRecord;
use crate::backup::data::{SnapshotError, StreamBackupRecord};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsRequestErrorCause;

/// Removes the positions from `record` if it is a replicated work queue. Its consumers then deliver all that it holds.
pub fn clear_work_queue_positions(record: &mut StreamBackupRecord) {
    if record.config["retention"] == "workqueue" && configured_replicas(&record.config) > 1 {
        for consumer in record.consumers.iter_mut().filter(|consumer| !is_managed_by_server(consumer)) {
            consumer.state = StoredConsumerState::default();
        }
    }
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
