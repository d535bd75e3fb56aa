//! Sends the requests that fulfil the wishes of [`crate::placement`].

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::InventoryStream;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::leadership::{GroupName, LeaderMover, TransferOutcome};
use forest_jetstream::mover::{MoveStatus, ReplicaGoals, ReplicaMover, ReplicaMoverOptions};
use tokio::sync::mpsc;

use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::placement::planner::WishExecutor;
use crate::placement::wish::{Change, Rule, Wish, WishOutcome};

/// Maximum wait for a new leader. A transfer takes milliseconds, but the election after a failed one takes up to 9 s.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Changes streams through this node's server.
pub struct JetStreamWishExecutor {
    pub context: NodeContext,
    pub gatherer: StreamInventoryGatherer,
    pub leaders: LeaderMover,
    /// Receives the message of an event for each restored stream.
    pub events: mpsc::UnboundedSender<String>,
}

/// The state of a change of replicas, which takes several steps.
#[derive(Default)]
pub struct ReplicaMoves {
    mover: Option<ReplicaMover>,
    /// The count that each stream had at first.
    first_counts: BTreeMap<String, usize>,
}

impl WishExecutor for JetStreamWishExecutor {
    type Progress = ReplicaMoves;

    async fn step(&self, rule: Rule, wishes: &[Wish], moves: &mut ReplicaMoves) -> Vec<WishOutcome> {
        let outcomes = match rule {
            Rule::WitnessReplicas | Rule::ReplicaRestore => {
                Box::pin(self.move_replicas(rule, wishes, moves)).await
            }
            _ => Box::pin(self.transfer_leaders(rule, wishes)).await,
        };
        // The own server restarts or has failed, which says nothing about a wish.
        outcomes.unwrap_or_else(|err| vec![WishOutcome::Postponed(err.to_string()); wishes.len()])
    }
}

impl JetStreamWishExecutor {
    /// Stops at the first failure, because a timeout for each of many groups would hold up the other rules.
    async fn transfer_leaders(&self, rule: Rule, wishes: &[Wish]) -> NatsResult<Vec<WishOutcome>> {
        let nats = self.context.connect().await?;
        let mut outcomes = Vec::new();
        for wish in wishes {
            let outcome = match outcomes.last() {
                Some(WishOutcome::Failed(_)) => break,
                _ => self.transfer_leader(&nats, rule, wish).await,
            };
            outcomes.push(outcome.unwrap_or_else(|err| WishOutcome::Failed(err.to_string())));
        }
        outcomes.resize(wishes.len(), WishOutcome::Postponed("another transfer has failed".to_owned()));
        Ok(outcomes)
    }

    async fn transfer_leader(&self, nats: &NatsClient, rule: Rule, wish: &Wish) -> NatsResult<WishOutcome> {
        let (group, to) = match &wish.change {
            Change::Leader { from, to } => {
                let group = GroupName::stream(&wish.stream);
                // The other monitoring node, or an election, may have been faster.
                if nats.group_report(group).await?.group.leader != *from {
                    return Ok(WishOutcome::Postponed(format!("{from} no longer leads it")));
                }
                (group, to)
            }
            Change::ConsumerLeader { consumer, to } => (GroupName::consumer(&wish.stream, consumer), to),
            Change::Replicas(_) => unreachable!("{rule:?} wishes only for leaders"),
        };

        let outcome = match rule {
            Rule::SuspectLeaders if group.consumer.is_none() => {
                self.leaders.transfer_with_sources(nats, group.stream, to).await?
            }
            Rule::OutputLeaders | Rule::StoppingStandby => {
                self.transfer_despite_election(nats, group, to).await?
            }
            _ => self.leaders.transfer(nats, group, to).await?,
        };
        Ok(match outcome {
            TransferOutcome::Confirmed => {
                tracing::info!(
                    stream = group.stream,
                    consumer = group.consumer,
                    "{to} leads now, because {rule}"
                );
                WishOutcome::Fulfilled
            }
            TransferOutcome::Unconfirmed => WishOutcome::Failed(format!("{to} has not taken over")),
            TransferOutcome::Postponed => WishOutcome::Postponed("its leader must stay for now".to_owned()),
        })
    }

    /// Repeats a transfer until `to` leads, because NimsForest is fed again afterwards. The request can be dropped, and another
    /// replica can win the election.
    async fn transfer_despite_election(
        &self,
        nats: &NatsClient,
        group: GroupName<'_>,
        to: &str,
    ) -> NatsResult<TransferOutcome> {
        let poller = Poller::new(ELECTION_TIMEOUT, ELECTION_POLL_INTERVAL);
        loop {
            let result = self.leaders.transfer(nats, group, to).await;
            if matches!(result, Ok(TransferOutcome::Confirmed)) {
                return result;
            }
            if !poller.pause().await {
                return result.map(|_| TransferOutcome::Unconfirmed);
            }
        }
    }

    /// Performs one round of the mover.
    async fn move_replicas(
        &self,
        rule: Rule,
        wishes: &[Wish],
        moves: &mut ReplicaMoves,
    ) -> NatsResult<Vec<WishOutcome>> {
        let mut goals = ReplicaGoals::new();
        for wish in wishes {
            let Change::Replicas(goal) = &wish.change else {
                unreachable!("{rule:?} wishes only for replicas")
            };
            goals.insert(wish.stream.clone(), goal.clone());
        }

        let is_restore = rule == Rule::ReplicaRestore;
        // The witness is too small to keep a replica, so nothing may hold that move back.
        let options =
            ReplicaMoverOptions { is_background: is_restore, force: !is_restore, ..Default::default() };
        let mover = self.gatherer.ensure_mover(&mut moves.mover, options).await?;
        let inventory = if is_restore {
            self.gatherer.gather_current().await
        } else {
            self.gatherer.gather_with_witness().await
        };
        let statuses = mover.advance(&inventory, &goals).await;

        for (name, status) in statuses.iter().filter(|_| is_restore) {
            let Some(stream) = inventory.stream(name) else { continue };
            let from = *moves.first_counts.entry(name.clone()).or_insert(stream.replication.configured.count);
            if *status == MoveStatus::Reached && mover.has_changed(name) {
                self.report_restore(stream, from);
            }
        }

        let is_pending = statuses.values().any(|status| matches!(status, MoveStatus::Pending(_)));
        let has_failed = statuses.values().any(|status| matches!(status, MoveStatus::Failed(_)));
        if has_failed && !is_pending && !is_restore {
            mover.roll_back().await;
        }

        let outcomes = wishes.iter().map(|wish| match &statuses[&wish.stream] {
            MoveStatus::Reached => WishOutcome::Fulfilled,
            // The mover can roll back only the streams of its last round.
            MoveStatus::Failed(cause) if is_restore || !is_pending => WishOutcome::Failed(cause.clone()),
            MoveStatus::Failed(_) | MoveStatus::Pending(_) => WishOutcome::Pending,
        });
        Ok(outcomes.collect())
    }

    fn report_restore(&self, stream: &InventoryStream, from: usize) {
        let name = &stream.name;
        let message = match stream.replication.configured.count {
            to if to > from => format!("scaled stream {name} back up from {from} to {to} replicas"),
            _ => format!("restored the replica counts of stream {name} and its consumers"),
        };
        tracing::info!("{message}");
        // The receiver is gone only while the agent stops.
        let _ = self.events.send(message);
    }
}
