//! Confirms that a restored stream matches its backup, on every replica.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, ConsumerPosition};
use forest_core::streams::{DataAvailability, InventoryStream, StreamContents};
use jiff::Timestamp;

use crate::client::NatsClient;
use crate::hedge::hedge_request;
use crate::observer::ClusterObserver;
use crate::snapshot::expiry::ExpiryTally;
use crate::snapshot::record::ConsumerBackupRecord;
use crate::snapshot::{SnapshotError, StreamBackupRecord};

/// Maximum wait for the consumers, which appear after their stream and may show position 0 at first.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the replicas may make no progress.
const REPLICATION_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Allowance for a server whose clock is ahead.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks the `contents` that a server reports right after it has restored `record`, whose messages `tally` has seen.
pub(crate) fn check_contents(
    record: &StreamBackupRecord,
    contents: StreamContents,
    tally: &ExpiryTally,
) -> Result<(), SnapshotError> {
    // A mirror resumes at once, and its new messages may displace old ones.
    let has_grown = contents.last_seq > record.contents.last_seq;
    let now = Timestamp::now() + MAX_CLOCK_SKEW;
    // `max_age` removes messages only from the start.
    let has_aged = record.has_aged_messages(now);
    let aged_messages =
        if has_aged { contents.first_seq.saturating_sub(record.contents.first_seq) } else { 0 };
    let has_messages =
        contents.messages + aged_messages + tally.expired_at(now) >= record.required_messages || has_grown;
    if has_messages && contents.last_seq >= record.contents.last_seq {
        return Ok(());
    }
    Err(SnapshotError::Mismatch(format!(
        "it has {} messages and last sequence {}, but the backup has {} messages and last sequence {}",
        contents.messages, contents.last_seq, record.contents.messages, record.contents.last_seq
    )))
}

/// Waits until every consumer runs and has reached its position in `record`. Clients may already have moved it further.
pub(crate) async fn wait_for_consumers(
    nats: &NatsClient,
    record: &StreamBackupRecord,
    is_clustered: bool,
) -> Result<(), SnapshotError> {
    for consumer in record.consumers.iter().filter(|consumer| !is_managed_by_server(consumer)) {
        let check = || async {
            // A request that arrives during the consumer's first election gets no response.
            let info = hedge_request(|| nats.consumer_info(&record.name, &consumer.name)).await?;
            check_consumer(&info, consumer.state.delivered, is_clustered)
        };
        Poller::new(CONSUMER_TIMEOUT, POLL_INTERVAL).until(check).await?;
    }
    Ok(())
}

/// Returns whether the server may reset or delete the consumer before it can be checked.
fn is_managed_by_server(consumer: &ConsumerBackupRecord) -> bool {
    let inactive_threshold = Duration::from_nanos(consumer.config.inactive_threshold);
    consumer.config.ack_policy.as_deref() == Some("flow_control")
        || (!inactive_threshold.is_zero() && inactive_threshold <= CONSUMER_TIMEOUT)
}

fn check_consumer(
    info: &ConsumerInfo,
    expected: ConsumerPosition,
    is_clustered: bool,
) -> Result<(), SnapshotError> {
    let ConsumerInfo { name, delivered, cluster, .. } = info;
    // A restored consumer that has not got its assignment reports the right position, but delivers nothing (2.15.1).
    if is_clustered && cluster.is_none() {
        return Err(SnapshotError::Mismatch(format!("consumer {name} has not started")));
    }
    if delivered.stream_seq >= expected.stream_seq && delivered.consumer_seq >= expected.consumer_seq {
        return Ok(());
    }
    Err(SnapshotError::Mismatch(format!(
        "consumer {name} is at sequence {} instead of {}",
        delivered.stream_seq, expected.stream_seq
    )))
}

/// Waits until each server itself reports that its replicas have the data of `records`, and returns the streams for which
/// that has not happened. A leader calls a follower `current` even while that is still empty.
pub(super) async fn wait_for_replicas(
    observer: &dyn ClusterObserver,
    records: &[&StreamBackupRecord],
) -> StreamFailures {
    let mut pending = records.to_vec();
    let mut best_progress = (0, 0);
    let mut progressed_at = Instant::now();

    while !pending.is_empty() {
        let inventory = observer.inventory().await;
        let mut shortfalls = StreamFailures::new();
        let mut replicated_seqs = 0;
        for record in std::mem::take(&mut pending) {
            let stream = inventory.as_ref().ok().and_then(|inventory| inventory.stream(&record.name));
            let shortfall = match stream {
                Some(stream) => find_shortfall(record, stream),
                None => Some("the forest does not list it".to_owned()),
            };
            let Some(shortfall) = shortfall else { continue };

            for replica in stream.into_iter().flat_map(|stream| &stream.replication.replicas) {
                replicated_seqs +=
                    u128::from(replica.contents.unwrap_or_default().last_seq.min(record.contents.last_seq));
            }
            let error = match &inventory {
                Ok(_) => SnapshotError::Mismatch(shortfall),
                Err(err) => err.clone().into(),
            };
            shortfalls.insert(record.name.clone(), error);
            pending.push(record);
        }

        let progress = (records.len() - pending.len(), replicated_seqs);
        if progress > best_progress {
            best_progress = progress;
            progressed_at = Instant::now();
        }
        let poller = Poller::with_deadline(progressed_at + REPLICATION_STALL_TIMEOUT, POLL_INTERVAL);
        if pending.is_empty() || !poller.pause().await {
            return shortfalls;
        }
    }

    StreamFailures::new()
}

/// Describes the first replica of `stream` or of its consumers that lacks data of `record`.
fn find_shortfall(record: &StreamBackupRecord, stream: &InventoryStream) -> Option<String> {
    if stream.replication.availability != DataAvailability::Available {
        return Some(format!("it is {}", stream.replication.availability.label()));
    }
    if stream.replication.replicas.len() < record.config.num_replicas {
        return Some("it does not have its replicas".to_owned());
    }

    let leader = stream.contents.unwrap_or_default();
    let backlog = stream.largest_consumer_lag().map_or(0, |(_, lag)| lag);
    for replica in &stream.replication.replicas {
        let is_complete = replica.contents.is_some_and(|contents| {
            // Each replica of an interest stream removes the messages that no consumer needs at its own time.
            let has_needed_messages = stream.has_interest_retention()
                && replica.suspicion.is_none()
                && contents.messages >= backlog;
            contents.last_seq >= record.contents.last_seq
                && (contents.last_seq != leader.last_seq
                    || contents.messages == leader.messages
                    || has_needed_messages)
        });
        if !is_complete {
            let messages = replica.contents.unwrap_or_default().messages;
            return Some(format!(
                "its replica on {} has {messages} of {} messages",
                replica.node_id, leader.messages
            ));
        }
    }

    record.consumers.iter().filter(|consumer| !is_managed_by_server(consumer)).find_map(|expected| {
        // Its existence has been confirmed, so a consumer that is absent now has expired or been deleted.
        let consumer = stream.consumer(&expected.name)?;
        let desired = expected.config.num_replicas;
        let is_scaling = desired > 0 && consumer.replication.replicas.len() != desired;
        if is_scaling || consumer.replication.availability != DataAvailability::Available {
            return Some(format!("consumer {} does not have its replicas", consumer.name));
        }

        let mut replicas = consumer.replication.replicas.iter();
        let behind =
            replicas.find(|replica| replica.deliveries < Some(expected.state.delivered.consumer_seq))?;
        Some(format!("the replica of consumer {} on {} lacks its position", consumer.name, behind.node_id))
    })
}

/// The streams for which a step has failed, by name.
pub(super) type StreamFailures = BTreeMap<String, SnapshotError>;

#[cfg(test)]
mod tests {
    use forest_core::nats::monitor::RaftGroup;

    use super::*;

    #[test]
    fn consumer_at_its_position_counts_as_restored_in_a_cluster_only_once_it_has_a_group() {
        let mut info = ConsumerInfo::default();
        assert!(check_consumer(&info, info.delivered.position(), false).is_ok());
        assert!(matches!(
            check_consumer(&info, info.delivered.position(), true),
            Err(SnapshotError::Mismatch(_))
        ));

        info.cluster = Some(RaftGroup::default());
        assert!(check_consumer(&info, info.delivered.position(), true).is_ok());
    }
}
