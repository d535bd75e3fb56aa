//! Evens out the replicas and leaders of the whole forest, by giving a [`BalancePlan`] to the mover. Nothing is stored,
//! because a repeated request plans from what the servers then report.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::rpc::Rebalance;
use forest_core::streams::{
    BalanceOptions, BalancePlan, CopyProgress, LeaderTransfer, ReplicaMove, StreamInventory,
};
use forest_jetstream::error::NatsServerRequestError;
use forest_jetstream::mover::{MoveStatus, ReplicaGoal, ReplicaGoals, ReplicaMover, ReplicaMoverOptions};
use forest_jetstream::observer::wait_for_outage;

use super::ControlOperation;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::stream_names::HOLDER_MANAGED_STREAMS;

/// Number of streams that are copied at once. The copies compete with the applications for disks and the network.
const MAX_CONCURRENT_MOVES: usize = 4;
/// Number of times that leaders are planned, because other elections can take place during the transfers.
const MAX_LEADER_PASSES: usize = 3;
/// Maximum wait for a reading of all servers. It covers an election.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for moves that are in progress. The plan then leaves their streams alone.
const EARLIER_MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ControlOperation {
    pub(super) async fn rebalance(&mut self, request: &Rebalance) -> Result<BalancePlan, Fault> {
        let streams = self.daemon.streams.clone();
        let cause = tokio::select! {
            result = self.plan_and_balance(request) => return result,
            () = wait_for_timeout(&streams, request) => format!("timed out after {} s", request.timeout.as_secs()),
            outage = wait_for_outage(&streams, &[], 0) => outage,
        };
        Err(incomplete(format!("{cause} while {}", self.last_note)))
    }

    async fn plan_and_balance(&mut self, request: &Rebalance) -> Result<BalancePlan, Fault> {
        let runs_nimsforest = EngineProperties::of(&self.daemon.settings).has_standby_server;
        let mut slow_nodes = self.daemon.restarts.gate.failed_nodes().await;
        slow_nodes.extend_from_slice(&request.slow_nodes);
        let options = BalanceOptions {
            leaders_only: request.leaders_only,
            keep_consumer_leaders: request.keep_consumer_leaders,
            slow_nodes: &slow_nodes,
            nimsforest_streams: if runs_nimsforest { &HOLDER_MANAGED_STREAMS } else { &[] },
        };

        // This is not sent, so that a run with nothing to do stays silent.
        "reading the streams".clone_into(&mut self.last_note);
        if !request.leaders_only {
            self.wait_for_earlier_moves().await;
        }
        let mut plan = self.plan_balance(options).await?;
        if request.dry_run || plan.is_empty() {
            return Ok(plan);
        }

        let mut mover = self.connect_mover().await?;
        let mut remaining = plan.replica_moves.clone();
        let inventory = self.daemon.streams.gather().await;
        let total = remaining.len();
        while !remaining.is_empty() {
            let activity = format!("moving replicas ({} of {total} done)", total - remaining.len());
            let goals =
                take_replica_goals(&mut remaining, |change| goal_of(change, &inventory, runs_nimsforest));
            self.reach_goals(&mut mover, &goals, &activity).await?;
        }

        // Moving replicas can change leaders, so the transfers are planned again.
        plan.leader_transfers.clear();
        for _ in 0..MAX_LEADER_PASSES {
            let transfers =
                self.plan_balance(BalanceOptions { leaders_only: true, ..options }).await?.leader_transfers;
            if transfers.is_empty() {
                break;
            }
            self.reach_goals(&mut mover, &leader_goals(&transfers), "evening out the leaders").await?;
            plan.leader_transfers.extend(transfers);
        }
        Ok(plan)
    }

    /// The servers finish the moves of an interrupted run by themselves. Until then, each counts on two nodes.
    async fn wait_for_earlier_moves(&mut self) {
        let poller = Poller::new(EARLIER_MOVE_TIMEOUT, POLL_INTERVAL);
        while let Some(stream) = self
            .daemon
            .streams
            .gather_current()
            .await
            .streams
            .iter()
            .find(|stream| stream.replication.is_moving())
            && poller.pause().await
        {
            self.note(format!("waiting for an earlier move: {}", stream.name.escape_debug()));
        }
    }

    async fn plan_balance(&self, options: BalanceOptions<'_>) -> Result<BalancePlan, Fault> {
        let poller = Poller::new(INVENTORY_TIMEOUT, POLL_INTERVAL);
        loop {
            let inventory = self.daemon.streams.gather_current().await;
            let Some(gaps) = inventory.describe_gaps() else {
                return Ok(BalancePlan::new(&inventory, options));
            };
            if inventory.unread_nodes.iter().any(|node| !node.may_be_running) || !poller.pause().await {
                return Err(incomplete(format!(
                    "cannot balance the forest without all of its servers: {gaps}"
                )));
            }
        }
    }

    async fn connect_mover(&self) -> Result<ReplicaMover, Fault> {
        let PlannedRestartCoordinator { context, streams, .. } = &self.daemon.restarts;
        let to_fault = |err: NatsServerRequestError| incomplete(err.to_string());
        let system = context.connect_system().await.map_err(to_fault)?;
        let options = ReplicaMoverOptions { system, ..ReplicaMoverOptions::default() };
        Ok(ReplicaMover::new(context.connect().await.map_err(to_fault)?, Arc::new(streams.clone()), options))
    }

    async fn reach_goals(
        &mut self,
        mover: &mut ReplicaMover,
        goals: &ReplicaGoals,
        activity: &str,
    ) -> Result<(), Fault> {
        let mut copies = CopyProgress::default();
        let result = mover.reach(goals, |inventory, statuses| {
            copies.observe(inventory.streams.iter().filter(|stream| goals.contains_key(&stream.name)));
            let mut pending = statuses.iter().filter(|(_, status)| matches!(status, MoveStatus::Pending(_)));
            if let Some((stream, _)) = pending.next() {
                self.note(format!("{activity}: {}", copies.describe(&stream.escape_debug().to_string())));
            }
        });
        result.await.map_err(|err| incomplete(format!("failed while {activity}: {err}")))
    }
}

/// Returns once the timeout of `request` has passed. It starts again whenever a replica gets more of its messages.
async fn wait_for_timeout(streams: &StreamInventoryGatherer, request: &Rebalance) {
    let mut poller = Poller::new(request.timeout, POLL_INTERVAL);
    let mut copies = CopyProgress::default();
    while poller.pause().await {
        if !request.leaders_only && copies.observe(&streams.gather().await.streams) {
            poller.record_progress();
        }
    }
}

fn incomplete(message: String) -> Fault {
    Fault::new(Reason::RebalanceIncomplete, message)
}

/// Takes the next few moves out of `remaining`, at most one for each stream.
fn take_replica_goals(
    remaining: &mut Vec<ReplicaMove>,
    goal_of: impl Fn(&ReplicaMove) -> ReplicaGoal,
) -> ReplicaGoals {
    let mut goals = ReplicaGoals::new();
    remaining.retain(|change| {
        let must_wait = goals.len() == MAX_CONCURRENT_MOVES || goals.contains_key(&change.stream);
        if !must_wait {
            goals.insert(change.stream.clone(), goal_of(change));
        }
        must_wait
    });
    goals
}

/// NimsForest's servers have no tags by which a request could name one. A single replica therefore follows its leader, and
/// one of several moves only if its destination is the only free node.
fn goal_of(change: &ReplicaMove, inventory: &StreamInventory, runs_nimsforest: bool) -> ReplicaGoal {
    let is_single =
        inventory.stream(&change.stream).is_some_and(|stream| stream.replication.replicas.len() == 1);
    if runs_nimsforest && is_single {
        return ReplicaGoal::default().led_by(&change.to);
    }
    let destination = if runs_nimsforest { None } else { Some(change.to.clone()) };
    ReplicaGoal { destination, ..ReplicaGoal::default() }.avoiding([&change.from])
}

fn leader_goals(transfers: &[LeaderTransfer]) -> ReplicaGoals {
    let mut goals = ReplicaGoals::new();
    for LeaderTransfer { stream, consumer, to } in transfers.iter().cloned() {
        let goal = goals.entry(stream).or_default();
        match consumer {
            Some(consumer) => {
                goal.consumer_leaders.insert(consumer, to);
            }
            None => goal.leader = Some(to),
        }
    }
    goals
}
