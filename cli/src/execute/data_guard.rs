//! The checks of a plan's effects on data: for the plan, again before each operation, and a comparison at the end.
//!
//! They cover the whole command, so that a loss at the last node is refused before the first is touched. Each node's
//! agent checks its own part again.

use std::cell::RefCell;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::streams::data_guard::DataGuard;
use forest_core::streams::{ServerOperation, StreamInventory};

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::recovery::{await_server_starts, is_server_starting};
use crate::execute::remove_nodes::removed_by_rescue;
use crate::observe::state::node_names;
use crate::plan::{NodeChange, NodeRemoval, Operation, RollingChange};
use crate::transport::probe::NodeProbeResult;

impl Executor<'_> {
    /// Reads the streams, and predicts what `operation` would do to them now. Returns `None` if it stops no server.
    pub(super) async fn guard_data(&self, operation: &Operation) -> Result<Option<DataGuard>, CliError> {
        let on_servers = match operation {
            // The streams may be unreadable because of the very change that is being taken back.
            Operation::Roll(roll) if !roll.is_rollback => {
                // Without access to a machine, the operator runs `forest-agent restart` there, which makes the same check.
                let nodes = node_names(roll.restarted.iter().filter(|node| self.forest.host(node).is_ok()));
                if nodes.is_empty() { None } else { Some(ServerOperation::Restart { nodes }) }
            }
            Operation::StartNodes(start) if !start.emptied.is_empty() => {
                Some(ServerOperation::Recreate { nodes: node_names(&start.emptied) })
            }
            Operation::RemoveNodes(removal) => Some(self.removal_of_servers(removal).await?),
            Operation::Rescue(lost) => {
                Some(ServerOperation::Remove { nodes: node_names(&removed_by_rescue(self, lost)) })
            }
            Operation::Task(task) => task.server_operation(),
            _ => None,
        };
        let Some(on_servers) = on_servers else { return Ok(None) };

        // The survivor of a lost quorum never finishes its start.
        let guard = match operation {
            Operation::Rescue(_) => DataGuard::check(&on_servers, async || self.read_streams().await).await,
            _ => self.check_once_started(&on_servers).await?,
        };
        // NimsForest usually keeps running under a new agent, which itself refuses a restart that would lose data.
        if changes_only_agents(operation)
            && guard.plan().approve(self.options.safety.accept_data_loss).is_err()
        {
            return Ok(None);
        }
        if guard.plan().unreadable.is_some()
            && !self.options.safety.accept_data_loss
            && let Err(error) = self.read_streams().await
            && error.reason == Reason::SshFailed
        {
            return Err(error.or_next(Reason::SshFailed.remedy()));
        }
        Ok(Some(guard))
    }

    /// Plans `operation`. The streams of a server that is starting look offline, so a loss counts only once none is.
    async fn check_once_started(&self, operation: &ServerOperation) -> Result<DataGuard, CliError> {
        let starting = RefCell::new(Vec::new());
        let read = async || {
            let probes = self.forest.probe_all().await;
            let reports = probes.iter().filter_map(NodeProbeResult::report);
            starting.replace(
                reports
                    .filter(|report| is_server_starting(report))
                    .map(|report| report.node_id.clone())
                    .collect(),
            );
            self.forest.stream_inventory_from_node(&probes).await
        };

        let guard = DataGuard::check(operation, &read).await;
        let nodes = starting.take();
        if nodes.is_empty() || !guard.plan().requires_accept_data_loss {
            return Ok(guard);
        }

        match await_server_starts(self, &nodes).await {
            Ok(()) => Ok(DataGuard::check(operation, &read).await),
            Err(_) if self.options.safety.accept_data_loss => Ok(guard),
            Err(error) => Err(error),
        }
    }

    async fn removal_of_servers(
        &self,
        NodeRemoval { nodes, force, successor }: &NodeRemoval,
    ) -> Result<ServerOperation, CliError> {
        let record = &self.forest.record;
        if let ([node], Some(new)) = (nodes.as_slice(), successor)
            && (!record.members.contains(new) || record.pending.contains(new))
        {
            return Ok(ServerOperation::Replace { node: node.to_string() });
        }
        let registry = self.share().read(&record.id)?;
        let registered = self.forest.registered_among(nodes, &registry).await;
        // A node that has left has no data, but only its agent can confirm that, and `force` does without it.
        let may_have_data = |node: &&NodeId| {
            registered.contains(node)
                || (*force
                    && registry.tombstone(&record.id, node).is_some()
                    && self.forest.host(node).is_ok())
        };
        Ok(ServerOperation::Remove { nodes: node_names(nodes.iter().filter(may_have_data)) })
    }

    /// Lets `operation` proceed if the operator has seen and accepted each loss that it would cause now.
    pub(super) async fn check_effects_again(&mut self, operation: &Operation) -> Result<(), CliError> {
        // Without a quorum, another reading only prolongs the outage. The survivor's agent compares the streams.
        if matches!(operation, Operation::Rescue(_)) {
            return Ok(());
        }
        let guard = self.guard_data(operation).await?;
        if let Some(effects) = guard.as_ref().map(DataGuard::plan)
            && (!self.announced.covers_losses_of(effects)
                || effects.approve(self.options.safety.accept_data_loss).is_err())
        {
            let message = format!(
                "stopped, because the next step would now have effects that the plan did not show:\n{}",
                effects.render()
            );
            return Err(CliError::new(Reason::DataAtRisk, message));
        }
        self.baseline = self.baseline.take().or(guard);
        Ok(())
    }

    /// Fails with `data_regression` if streams or consumers are worse off than at the baseline, beyond what was announced.
    pub(super) async fn compare_streams(&mut self) -> Result<(), CliError> {
        let Some(baseline) = self.baseline.take() else { return Ok(()) };
        let report =
            baseline.with_plan(self.announced.clone()).compare(async || self.read_streams().await).await;
        let regressions = self.results.data_safety.insert(report).describe_regressions();
        regressions.map_or(Ok(()), |message| Err(CliError::with_remedy(Reason::DataRegression, message)))
    }

    /// Reads the stream inventory through any node.
    pub(crate) async fn read_streams(&self) -> Result<StreamInventory, CliError> {
        self.forest.stream_inventory_from_node(&self.forest.probe_all().await).await
    }
}

fn changes_only_agents(operation: &Operation) -> bool {
    let Operation::Roll(RollingChange { change: NodeChange::Binaries(upgrade), .. }) = operation else {
        return false;
    };
    !upgrade.roles.engine && !upgrade.roles.standby
}
