//! Gives a restored stream replicas that are interchangeable. Those of a plain restore with several replicas are not:
//!
//! - A consumer's position is given to each replica directly, and is not in the Raft log. A replica that is rebuilt later
//!   starts at the first message (2.12.8 and 2.15.1, see
//!   `findings/nats-server-rebuilds-a-restored-consumer-without-its-position.sh`).
//! - The server that received the snapshot has its own creation time for the stream. After a leader change or a restart,
//!   a stream that sources from it takes it for a recreated one and reads it again (2.15.1).
//!
//! Growing from one replica has neither flaw, so every stream is restored with one, and the mover adds the others.

use std::sync::Arc;

use forest_core::nats::monitor::StreamConfig;
use forest_core::streams::format_count;
use forest_core::streams::restore::TransferStage;

use super::confirm::StreamFailures;
use crate::client::NatsClient;
use crate::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaGoals, ReplicaMover, ReplicaMoverOptions};
use crate::observer::ClusterObserver;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::{ProgressCallback, SnapshotError, StreamBackupRecord};

/// Takes streams that were restored with one replica to the counts in `records`, and returns those that have failed.
pub(super) async fn add_replicas(
    nats: &NatsClient,
    observer: &Arc<dyn ClusterObserver>,
    records: &[&StreamBackupRecord],
    progress: ProgressCallback<'_>,
) -> StreamFailures {
    let label = match records {
        [] => return StreamFailures::new(),
        [only] => only.name.clone(),
        _ => format_count(records.len() as u64, "stream"),
    };
    let total_bytes = records.iter().map(|record| record.contents.bytes).sum();
    let mut meter = TransferMeter::start(progress, &label, TransferStage::Replicating, total_bytes);

    let mut mover = ReplicaMover::new(nats.clone(), Arc::clone(observer), ReplicaMoverOptions::default());
    let goal = |record: &StreamBackupRecord| {
        ReplicaGoal::with_count(ReplicaCountGoal::AtMost(record.config.num_replicas))
    };
    let goals: ReplicaGoals = records.iter().map(|record| (record.name.clone(), goal(record))).collect();

    let mut new_leaders = ReplicaGoals::new();
    let growth = mover.reach(&goals, |inventory, _| {
        let mut copied_bytes = 0;
        for record in records {
            let Some(group) = inventory.stream(&record.name).map(|stream| &stream.replication) else {
                continue;
            };
            let copies = group.followers().map(|replica| replica.contents.unwrap_or_default().bytes);
            copied_bytes += copies.min().unwrap_or_default();
            if let Some(follower) = group.followers().next()
                && needs_new_leader(&record.config)
            {
                new_leaders.insert(record.name.clone(), goal(record).led_by(&follower.node_id));
            }
        }
        meter.set(copied_bytes);
    });
    let mut result = growth.await;
    if result.is_ok() && !new_leaders.is_empty() {
        result = mover.reach(&new_leaders, |_, _| {}).await;
    }

    // The mover takes all of its streams back if one fails.
    let Err(error) = result else { return StreamFailures::new() };
    goals.into_keys().map(|name| (name, SnapshotError::Replication(error.clone()))).collect()
}

/// Returns whether the stream has work that stops when it is scaled up, and that a new leader resumes. For a mirror, see
/// `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`.
fn needs_new_leader(config: &StreamConfig) -> bool {
    config.mirror.is_some()
}
