//! Discards the bad replicas of a stream, and has the server copy new ones from a leader of the agreeing majority.
//!
//! The stream is scaled down and up again, because a peer removal does not work without a spare node: 2.15.1 refuses it,
//! and 2.12.8 removes the peer, reports a failure and does not add it again (see
//! `findings/nats-server-removes-a-peer-and-reports-failure.sh`).

use std::sync::Arc;

use forest_basics::wait::Poller;
use forest_core::streams::verification::{ReplicaRepairPlan, ReplicaRepairRefusal};

use super::{POLL_INTERVAL, STALL_TIMEOUT, StreamVerifier, StreamVerifyError};
use crate::mover::{
    MoveError, MoveStatus, ReplicaCountGoal, ReplicaGoal, ReplicaMover, ReplicaMoverOptions,
    find_obstacle_to_growth,
};

impl StreamVerifier<'_> {
    /// Replaces the replicas that `plan` discards. If it fails or is killed, the agents restore the replica counts.
    pub(super) async fn rebuild(
        &mut self,
        name: &str,
        plan: &ReplicaRepairPlan<'_>,
    ) -> Result<(), StreamVerifyError> {
        if let Some(cause) = find_obstacle_to_growth(&self.inventory) {
            return Err(MoveError([(name.to_owned(), cause)].into()).into());
        }

        let discarded: Vec<_> = plan.discarded.iter().copied().collect();
        self.progress.announce(&format!("rebuilding the replica on {}", discarded.join(", ")));
        self.record_failed_replicas(name, &plan.discarded).await?;

        let group = &self.stream(name)?.replication;
        let intact_leader = group.leader.as_deref().filter(|leader| plan.sources.contains(leader));
        let source =
            intact_leader.or(plan.sources.first().copied()).ok_or(ReplicaRepairRefusal::NoMajority)?;
        let intact = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(plan.sources.len()))
            .avoiding(discarded)
            .led_by(source);
        let complete = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(group.configured.count));

        // One mover holds the stream throughout, so that no agent scales it up in between.
        let mut mover =
            ReplicaMover::new(self.nats.clone(), Arc::clone(self.observer), ReplicaMoverOptions::default());
        self.reach(&mut mover, name, intact).await?;
        let no_nodes = [].into();
        Poller::new(STALL_TIMEOUT, POLL_INTERVAL)
            .until(|| self.record_failed_replicas(name, &no_nodes))
            .await?;
        self.reach(&mut mover, name, complete).await?;

        self.renew_inventory().await?;
        Ok(())
    }

    async fn reach(
        &mut self,
        mover: &mut ReplicaMover,
        name: &str,
        goal: ReplicaGoal,
    ) -> Result<(), MoveError> {
        let goals = [(name.to_owned(), goal)].into();
        let rounds = mover.reach(&goals, |_, statuses| {
            if let Some(MoveStatus::Pending(activity)) = statuses.get(name) {
                self.progress.update(activity);
            }
        });
        rounds.await
    }
}
