//! The rolling loop, which restarts, upgrades and reconfigures nodes, and deploys NimsForest's files.
//!
//! ```text
//! for each node:  open its gate ──► make the change ──► check the gate ──► wait until healthy ──► sign the stage
//!                                          └──────────────────┴────────────────────┴──► stop
//! ```
//!
//! The node's agent keeps the state from before the change until the gate has passed, so a later run from any device
//! checks against that state again. A rollback checks the gates only after the last node, because a stream that the
//! change has stopped may need several nodes to be back.

pub(super) mod crashes;
mod deployment_watch;
mod engine_files;
mod reboot;
mod turn;

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::HealthCheckName;
use forest_core::nats::meta_voters::MetaVoters;
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::error::CliError;
use crate::execute::roll::turn::NodeTurn;
use crate::execute::{Executor, OperationError};
use crate::observe::members::MemberWait;
use crate::observe::node_result::NodeResultStatus;
use crate::observe::state::meta_group_size;
use crate::plan::{NodeChange, Operation, RollingChange, journal};
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a server that is starting, before it counts as down.
const SERVER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `roll`, and adds the servers that have crashed meanwhile to the results.
pub(super) async fn roll(
    executor: &mut Executor<'_>,
    roll: &RollingChange,
    progress: &mut ProgressReporter,
) -> Result<(), OperationError> {
    let began_at = Instant::now();
    let result = take_turns(executor, roll, began_at, progress).await;

    // A failure names its own cause, and its rollback must not wait for silent nodes.
    if result.is_ok() {
        for report in executor.forest.health_reports().await.iter().flatten() {
            crashes::collect(&mut executor.results.crashes, report, began_at.elapsed());
        }
    }
    result
}

async fn take_turns(
    executor: &mut Executor<'_>,
    roll: &RollingChange,
    began_at: Instant,
    progress: &mut ProgressReporter,
) -> Result<(), OperationError> {
    let mut unchecked = Vec::new();
    for batch in batches(roll) {
        let turns = try_join_all(batch.iter().map(|node| NodeTurn::begin(executor, roll, node))).await?;
        // An agent forgets the crashes when it is upgraded, or when its machine reboots.
        for report in turns.iter().filter_map(NodeTurn::report_before) {
            crashes::collect(&mut executor.results.crashes, report, began_at.elapsed());
        }

        if let NodeChange::ServerConfig { .. } = roll.change {
            executor
                .sign(|document| {
                    for node in batch {
                        document.assign_server_config(node, &document.next_server_config_of(node));
                    }
                })
                .await?;
        }

        for turn in turns {
            // A node counts as failed until `check_turns` reports that it has passed, so any early return names it.
            // A deployment is exempt: it fails on the node that NimsForest has moved to, which the error names.
            if !matches!(roll.change, NodeChange::EngineFiles(_)) {
                executor.report_node(turn.node(), NodeResultStatus::Failed);
            }
            turn.change(executor, progress).await?;
            // A server that was down may need the next ones for a quorum.
            let is_deferred = roll.is_rollback || turn.was_down();
            unchecked.push(turn);
            if !is_deferred {
                check_turns(executor, &mut unchecked, progress).await?;
            }
        }

        // The assignments of a server configuration show its progress, and the last node ends the operation.
        if unchecked.is_empty()
            && !matches!(roll.change, NodeChange::ServerConfig { .. })
            && batch.last() != roll.nodes.last()
        {
            executor
                .sign(|document| {
                    journal::complete_nodes(document, &Operation::Roll(roll.clone()), batch);
                })
                .await?;
        }
    }

    check_turns(executor, &mut unchecked, progress).await
}

async fn check_turns(
    executor: &mut Executor<'_>,
    turns: &mut Vec<NodeTurn<'_>>,
    progress: &mut ProgressReporter,
) -> Result<(), OperationError> {
    for turn in turns.drain(..) {
        turn.check(executor, progress).await?;
        executor.report_node(turn.node(), NodeResultStatus::Pass);
    }
    Ok(())
}

/// Fails with `not_healthy` if the restart of `node` would cost the quorum, because other nodes are down.
pub(super) async fn require_quorum_without(
    executor: &Executor<'_>,
    node: &NodeId,
    roll: &RollingChange,
) -> Result<(), CliError> {
    let absent = executor.forest.nodes.absent.len();
    let size = executor.forest.nodes.targets.len() + absent;

    // A rollback must not wait for the nodes that the change may have broken, but it respects all others.
    let mut others = executor.forest.probed_members();
    others.retain(|other| !roll.is_rollback || other == node || !roll.nodes.contains(other));
    let ask_server = async |member: &NodeId| {
        let report = executor.forest.member_health(member).await.map_err(|error| error.message)?;
        let server = &report.checks[HealthCheckName::NatsServer];
        if server.status == HealthStatus::Fail {
            return Err(server.output.clone());
        }
        Ok(meta_group_size(&report))
    };

    let wait =
        MemberWait { members: &others, timeout: executor.restart_timeout().min(SERVER_RECOVERY_TIMEOUT) };
    let servers = wait
        .until(ask_server, |responses| {
            let mut servers = ServerSurvey { size, absent, down: Vec::new(), group_size: None };
            for (id, response) in &responses.latest {
                match &response.result {
                    Ok(reported) => servers.group_size = servers.group_size.max(*reported),
                    Err(cause) => servers.down.push((id.clone(), cause.clone())),
                }
            }
            responses.end_if(servers.allows_restart_of(node), servers)
        })
        .await;
    if servers.allows_restart_of(node) {
        return Ok(());
    }

    let absent =
        executor.forest.nodes.absent.iter().map(|absent| format!("{}: {}", absent.node_id, absent.error));
    let causes: Vec<_> =
        servers.down.iter().map(|(id, cause)| format!("{id}: {cause}")).chain(absent).collect();
    let message = format!(
        "{node} was not restarted, because the forest would have no quorum while other nodes are down ({})",
        causes.join("; ")
    );
    let next = format!(
        "run `morpheus doctor {}` first, because the restart of an only survivor can make a rescue impossible",
        executor.forest.record.id
    );
    Err(CliError::new(Reason::NotHealthy, message).or_next(next))
}

/// Returns the groups of nodes that change together, in their order.
fn batches(roll: &RollingChange) -> Vec<&[NodeId]> {
    // A reload interrupts nothing, so once it has worked on one node, the others reload together.
    let is_reload = roll.change == NodeChange::ServerConfig { is_reload: true };
    if is_reload && roll.nodes.len() > 1 {
        let (first, others) = roll.nodes.split_at(1);
        return vec![first, others];
    }

    roll.nodes.chunks(1).collect()
}

/// The state of a forest's servers before a restart.
struct ServerSurvey {
    /// The number of nodes, including the absent ones.
    size: usize,
    /// The number of nodes that cannot be probed.
    absent: usize,
    /// The probed nodes whose servers do not work, each with the cause.
    down: Vec<(NodeId, String)>,
    /// The largest size of the meta group that a server reports.
    group_size: Option<u64>,
}

impl ServerSurvey {
    fn allows_restart_of(&self, node: &NodeId) -> bool {
        // A server that is already down has no vote to lose.
        if self.down.iter().any(|(id, _)| id == node) {
            return true;
        }
        !restart_costs_quorum(self.size, self.down.len() + self.absent, self.group_size)
    }
}

/// Returns whether a forest of `size` nodes, of which `down` do not work, loses its quorum through the restart of a
/// working node. With no node down, a forest of one or two nodes has no better choice.
///
/// `group_size` is the size of the meta group according to the servers, if any reports it. The vote of a witness is
/// never relied on, because it may stop with the node.
pub(super) fn restart_costs_quorum(size: usize, down: usize, group_size: Option<u64>) -> bool {
    let nodes = size as u64;
    let total = group_size.unwrap_or(nodes).max(nodes);
    let voters = MetaVoters::of_reported_size(size.saturating_sub(down), total);
    down > 0 && !voters.tolerates_restart()
}
