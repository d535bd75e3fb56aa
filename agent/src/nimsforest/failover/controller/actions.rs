//! Performs the failover actions that the controller has chosen.

use std::time::Duration;

use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::mover::{MoveStatus, ReplicaCountGoal, ReplicaGoals, ReplicaMoverOptions};
use tokio::time::timeout;

use super::members::ForestMembers;
use super::{ACTION_TIMEOUT, NimsforestFailoverController};
use crate::membership::meta_leader;
use crate::nimsforest::failover::fence::{KILL_DELAY, STORE_CLOSE_TIMEOUT, nimsforest_pid};
use crate::nimsforest::failover::lease::LeaderLeaseTracker;
use crate::nimsforest::failover::lease::keeper::LeaseReleaseCause;
use crate::nimsforest::failover::lease::stream::LeaderLeaseStreamClient;
use crate::nimsforest::failover::plan::{
    MIN_NODES_FOR_FAILOVER, NimsforestFailoverAction, NimsforestStopReason,
};
use crate::nimsforest::process::planned_stop::{self, NextStart};
use crate::nimsforest::queue::exits::exit_report;
use crate::nimsforest::streams;
use crate::node::ObservedNodeState;

/// Timeout of a round of the mover, which first reads all servers.
const MOVE_ROUND_TIMEOUT: Duration = Duration::from_secs(8);

impl NimsforestFailoverController {
    /// Makes one attempt at `action`. The next iteration decides again.
    pub(super) async fn perform(
        &mut self,
        action: &NimsforestFailoverAction,
        observed: &ObservedNodeState,
        nats: &NatsClient,
        tracker: &LeaderLeaseTracker,
        nodes: &ForestMembers,
    ) {
        let lease_stream = LeaderLeaseStreamClient::new(nats.clone());
        let result = match action {
            NimsforestFailoverAction::MoveReplicas(goals) => {
                timeout(MOVE_ROUND_TIMEOUT, self.move_replicas(goals)).await
            }
            NimsforestFailoverAction::AcquireLease => {
                timeout(ACTION_TIMEOUT, self.acquire_lease(&lease_stream, tracker, nodes)).await
            }
            NimsforestFailoverAction::ReleaseLease(successor) => {
                timeout(ACTION_TIMEOUT, self.release_lease(&lease_stream, successor)).await
            }
            _ => timeout(ACTION_TIMEOUT, self.apply_action(observed, nats, action)).await,
        };
        if let Ok(Err(err)) = result {
            tracing::info!(?action, %err, "failover action failed; retrying");
        }
    }

    /// Tries to acquire the lease that `tracker` shows as available. If it has run out on another node, this one reports the
    /// exit, because that node may be down, cut off or revoked.
    async fn acquire_lease(
        &self,
        lease_stream: &LeaderLeaseStreamClient,
        tracker: &LeaderLeaseTracker,
        nodes: &ForestMembers,
    ) -> NatsResult<()> {
        self.keeper.acquire(lease_stream, tracker, nodes.failover_disabled).await?;

        let Some(previous) = tracker.last_lease().map(|stored| &stored.lease) else { return Ok(()) };
        let has_run_out =
            !previous.holder.is_empty() && previous.holder != self.context.settings.node.as_str();
        if has_run_out && self.keeper.tracker().held().is_some() {
            let exit = exit_report(
                &previous.holder,
                "its node stopped responding",
                Some(previous.unfinished_events),
            );
            self.context.observed.borrow().nimsforest.queue.record_exit(exit);
        }
        Ok(())
    }

    async fn release_lease(&self, lease_stream: &LeaderLeaseStreamClient, successor: &str) -> NatsResult<()> {
        let cause = if self.shutdown.is_requested() {
            LeaseReleaseCause::Shutdown
        } else {
            LeaseReleaseCause::Switchover
        };
        self.keeper.release(lease_stream, successor, cause).await
    }

    /// Performs one round of the mover. A move that has failed starts again in the next one.
    async fn move_replicas(&mut self, goals: &ReplicaGoals) -> NatsResult<()> {
        self.waits.scale_up.begin();
        let mover = self.gatherer.ensure_mover(&mut self.mover, ReplicaMoverOptions::default()).await?;
        let inventory = self.gatherer.gather_with_witness().await;

        for (name, goal) in goals {
            let group = inventory.stream(name).map(|stream| &stream.replication);
            // Record this before the request, which may take effect even if it times out.
            if goal.count == ReplicaCountGoal::Exactly(MIN_NODES_FOR_FAILOVER)
                && let Some(node) =
                    group.filter(|group| group.configured.count == 1).and_then(|group| group.leader.clone())
            {
                self.pending_leaders.add(node);
            }
        }

        for (name, status) in mover.advance(&inventory, goals).await {
            if let MoveStatus::Failed(cause) = status {
                self.mover = None;
                return Err(NatsServerRequestError::new(format!("the move of {name}"), cause));
            }
        }
        Ok(())
    }

    fn stop_when_idle(&self, observed: &ObservedNodeState, kill_delay: Duration, next_start: NextStart) {
        if let Some(pid) = nimsforest_pid(observed) {
            planned_stop::stop_when_idle(&self.supervisor_tx, &self.context, pid, kill_delay, next_start);
        }
    }

    async fn apply_action(
        &mut self,
        observed: &ObservedNodeState,
        nats: &NatsClient,
        action: &NimsforestFailoverAction,
    ) -> NatsResult<()> {
        match action {
            NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover(successor)) => {
                let next_start = NextStart::Switchover(successor.clone());
                self.stop_when_idle(observed, KILL_DELAY, next_start);
                Ok(())
            }
            NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange) => {
                // No other node is waiting for the lease, so the server gets more time to flush its state.
                self.stop_when_idle(observed, STORE_CLOSE_TIMEOUT, NextStart::InPlace);
                Ok(())
            }
            NimsforestFailoverAction::CreateStreams(replicas) => {
                streams::create_streams(nats, *replicas).await
            }
            NimsforestFailoverAction::DeleteOldConsumers => streams::delete_observers(nats).await.map(drop),
            NimsforestFailoverAction::TransferMetaLeader(target) => {
                let leader = meta_leader::connect(&self.context.settings, &observed.cluster_member()).await?;
                leader.transfer_to(target, ACTION_TIMEOUT).await
            }
            _ => Ok(()),
        }
    }
}
