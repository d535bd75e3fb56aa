//! The safety check around every command that stops or removes a server: the plan and its approval before, and the
//! comparison afterwards.
//!
//! It covers the whole command, so that a loss at the last node is refused before the first is touched. Each node's
//! agent checks its own part again.

use forest_core::data_guard::DataGuard;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::streams::{DataSafetyPlan, DataSafetyReport, ServerOperation, StreamInventory};

use super::discovery::ForestWithNodeAddresses;
use super::provider::NodeAccess;
use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::ui::{CliCommandResult, Ui};

/// The plan of a command, with the operator's options and the state of the streams before it.
#[derive(Debug)]
pub(crate) struct CommandDataGuard {
    guard: DataGuard,
    args: DataSafetyArgs,
    /// The nodes that the command removes, which cannot be asked afterwards.
    removed_nodes: Vec<String>,
    stops_servers: bool,
}

impl<P: NodeAccess> ForestWithNodeAddresses<'_, P> {
    /// Reads the streams and plans `operation`. If they cannot be read, the plan says so.
    pub(crate) async fn guard_data(
        &self,
        operation: ServerOperation,
        args: DataSafetyArgs,
        ui: &Ui,
    ) -> CommandDataGuard {
        let guard = DataGuard::check(&operation, async || self.read_streams(&[], ui).await).await;
        let removed_nodes = match operation {
            ServerOperation::Remove { .. } | ServerOperation::Replace { .. } => operation.nodes().to_vec(),
            _ => Vec::new(),
        };
        CommandDataGuard { guard, args, removed_nodes, stops_servers: !operation.nodes().is_empty() }
    }

    /// Reads the stream inventory through any node except those in `excluded`.
    async fn read_streams(&self, excluded: &[String], ui: &Ui) -> Result<StreamInventory, CliError> {
        let mut targets = self.nodes.targets.clone();
        targets.retain(|target| excluded.iter().all(|node| node != target.node.as_str()));
        self.stream_inventory_from_node(&self.provider.http().probe_all(&targets).await, ui).await
    }
}

impl CommandDataGuard {
    /// Decides whether the command proceeds, and shows the plan if it does. Returns the command's result for a dry run.
    ///
    /// # Errors
    /// Fails with `data_at_risk` if the plan has losses that the operator has not accepted.
    pub(crate) fn approve(&self, ui: &Ui) -> Result<Option<CliCommandResult>, CliError> {
        let plan = self.guard.plan();
        if self.args.dry_run {
            return Ok(Some(CliCommandResult::new(plan, plan.render_dry_run())));
        }
        plan.approve(self.args.accept_data_loss)
            .map_err(|err| CliError::new(Reason::DataAtRisk, err.to_string()))?;
        if !plan.is_empty() {
            ui.print_info(&plan.render());
        }
        Ok(None)
    }

    /// Checks that the nodes to remove can be evacuated, except in a dry run.
    ///
    /// # Errors
    /// Fails with `leave_streams` if no remaining node matches the placement of a stream or has room for it.
    pub(crate) fn require_movable(&self) -> Result<(), CliError> {
        if self.args.dry_run {
            return Ok(());
        }
        self.guard
            .plan()
            .require_movable()
            .map_err(|err| CliError::new(Reason::LeaveStreams, err.to_string()))
    }

    /// Returns the predicted effects on the streams and consumers.
    pub(crate) fn plan(&self) -> &DataSafetyPlan {
        self.guard.plan()
    }

    /// Returns the streams before the command, unless they could not all be listed.
    pub(crate) fn baseline(&self) -> Option<&StreamInventory> {
        self.guard.baseline()
    }

    /// Compares the streams and consumers of `forest` with their state before the command.
    pub(crate) async fn compare<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        ui: &Ui,
    ) -> DataSafetyReport {
        self.guard.compare(async || forest.read_streams(&self.removed_nodes, ui).await).await
    }

    /// Ends a rolling operation: compares the streams, and evens out the leaders that the restarts have displaced. An
    /// operation that only reloads leaves the leaders alone, because it promises not to interrupt clients.
    pub(crate) async fn finish_rolling_operation<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        ui: &Ui,
    ) -> DataSafetyReport {
        let report = self.compare(forest, ui).await;
        if self.stops_servers && report.regressions.is_empty() {
            forest.even_out_leaders(ui).await;
        }
        report
    }

    /// Returns the report of a command that failed. Its nodes may be down, so nothing is compared.
    pub(crate) fn report_without_comparison(&self) -> DataSafetyReport {
        DataSafetyReport {
            plan: self.guard.plan().clone(),
            regressions: Vec::new(),
            comparison_error: Some("the command did not finish".to_owned()),
        }
    }
}

/// Returns the error of a command after which streams or consumers are worse off than its plan announced.
pub(crate) fn regression_error(report: &DataSafetyReport) -> Option<CliError> {
    let reason = Reason::DataRegression;
    report
        .describe_regressions()
        .map(|message| CliError::new(reason, format!("{message}; {}", reason.remedy())))
}

/// Returns the ids of `nodes` in the form that a [`ServerOperation`] takes.
pub(crate) fn node_names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
    nodes.into_iter().map(ToString::to_string).collect()
}
