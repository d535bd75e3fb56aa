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

use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::restore::TransferStage;

use crate::client::NatsClient;
use crate::mover::{MoveError, ReplicaCountGoal, ReplicaGoal, ReplicaMover, ReplicaMoverOptions};
use crate::observer::ClusterObserver;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::{ProgressCallback, StreamBackupRecord};

/// Gives the stream in `record` `count` replicas, and its consumers at most as many. The journals keep the user's counts.
pub(super) fn with_replica_count(mut record: StreamBackupRecord, count: usize) -> StreamBackupRecord {
    let original = record.config.replica_setting();
    record.config.set_replica_setting(ReplicaSetting::new(count, original.desired_for_stream()));
    for consumer in &mut record.consumers {
        let desired = consumer.config.replica_setting().desired_for_consumer(original.count);
        consumer.config.set_replica_setting(ReplicaSetting::new(desired.min(count), desired));
    }
    record
}

/// Takes a stream that was restored with one replica to the count in `record`.
pub(super) async fn add_replicas(
    nats: &NatsClient,
    observer: &Arc<dyn ClusterObserver>,
    record: &StreamBackupRecord,
    progress: ProgressCallback<'_>,
) -> Result<(), MoveError> {
    let name = &record.name;
    let mut meter = TransferMeter::start(progress, name, TransferStage::Replicating, record.contents.bytes);
    let mut mover = ReplicaMover::new(nats.clone(), Arc::clone(observer), ReplicaMoverOptions::default());
    let goal = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(record.config.num_replicas));
    let mut follower = None;
    let goals = [(name.clone(), goal.clone())].into();
    let growth = mover.reach(&goals, |inventory, _| {
        let Some(group) = inventory.stream(name).map(|stream| &stream.replication) else { return };
        let copied_bytes = group.followers().map(|replica| replica.contents.unwrap_or_default().bytes);
        meter.set(copied_bytes.min().unwrap_or_default());
        follower = group.followers().next().map(|replica| replica.node_id.clone());
    });
    growth.await?;
    // A new leader resumes mirroring. See `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`.
    if let Some(follower) = follower.filter(|_| record.config.mirror.is_some()) {
        mover.reach(&[(name.clone(), goal.led_by(&follower))].into(), |_, _| {}).await?;
    }
    Ok(())
}
