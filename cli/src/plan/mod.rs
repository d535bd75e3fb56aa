//! The planner. It is pure: the same target and the same observations always give the same plan.
//!
//! ```text
//! the signed document ──a command's edits──► Target ──┐
//!                                                     ├──plan──► the document to sign, operations, their description
//! the nodes and the provider ──► ObservedForest ──────┘
//! ```
//!
//! Settings come first, so that a revoked user loses access at once. Changes that can be rolled back come next, so that
//! new nodes start with what has proved to work. Removals cannot be undone, and come last.

mod admission;
pub(crate) mod auxiliary_server;
mod binaries;
mod certificates;
pub(crate) mod client_addresses;
pub mod client_effects;
pub(crate) mod declarations;
pub(crate) mod defaults;
mod encryption;
pub(crate) mod engine_files;
pub(crate) mod first_declarations;
mod forest_yaml;
pub(crate) mod journal;
pub(crate) mod limits;
mod load_balancer;
pub(crate) mod locked_out_clients;
pub(crate) mod logins;
pub(crate) mod majority;
pub(crate) mod members;
mod missing_model;
mod old_agents;
mod old_leaf_nodes;
mod open_webhooks;
mod operation;
mod ports;
mod private_port;
mod repair;
pub(crate) mod rescue;
pub(crate) mod roll;
pub(crate) mod secret_copies;
mod server_config;
pub(crate) mod settings;
pub(crate) mod share;
mod size;
pub(crate) mod ssh_keys;
pub(crate) mod steps;
pub(crate) mod summary;
mod target;
pub(crate) mod task;
mod task_planning;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod tunnel;

use forest_basics::id::NodeId;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, PlanSummary, PlannedChange};
use crate::ui::format_node_list;

pub(crate) use self::operation::{
    BinaryRoles, BinaryUpgrade, FileDeployment, NodeChange, NodeRemoval, NodeStart, Operation, RollingChange,
    SettingsChange, ShareMove,
};
pub(crate) use self::repair::ResumedWork;
pub(crate) use self::target::Target;

/// The target of a command, and the operations that reach it.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The target, which is signed before the first operation.
    pub(crate) document: ForestDocument,
    /// The operations, in order.
    pub(crate) operations: Vec<Operation>,
    /// The description that the operator confirms.
    pub(crate) summary: PlanSummary,
    /// The members without which a document counts as committed, until the plan has started them.
    pub(crate) excused: Vec<NodeId>,
}

impl Plan {
    /// Returns the nodes whose machines the operations create or start.
    pub(crate) fn started_nodes(&self) -> Vec<NodeId> {
        let nodes = |operation: &Operation| match operation {
            Operation::StartNodes(start) => start.nodes.clone(),
            _ => Vec::new(),
        };
        self.operations.iter().flat_map(nodes).collect()
    }
}

/// Returns the operations that take the `observed` forest to `target`.
///
/// # Errors
/// Returns the first reason why the forest cannot or must not follow the target.
pub(crate) fn plan(target: &Target, observed: &ObservedForest) -> Result<Plan, CliError> {
    if let Some(plan) = majority::plan_fork_resolution(target, observed) {
        return Ok(plan);
    }

    let mut document = target.document.clone();
    let inherited = journal::take_over(&mut document, |operation| target.covers(operation));
    let plan =
        Plan { document, operations: Vec::new(), summary: target.summary.clone(), excused: Vec::new() };
    let mut planner = Planner { target, observed, inherited, plan };

    planner.check_backup_target()?;
    planner.repair_keys();
    planner.clean_up();
    planner.rescue()?;

    planner.check_agents_know_the_spec()?;
    planner.check_private_port()?;
    planner.check_tls_ports()?;
    planner.check_automatic_certificates()?;
    planner.check_load_balancer()?;
    if target.adds_auxiliary_server() {
        planner.roll_binaries()?;
    }
    planner.apply_settings()?;
    planner.roll_server_config()?;

    // A dead node cannot be upgraded, and no other may restart while the forest is one short.
    let (dead, running): (Vec<_>, Vec<_>) =
        planner.order_removals().into_iter().partition(|node| observed.report(node).is_none());
    if dead.is_empty() {
        planner.upgrade_and_restart()?;
        planner.start_nodes()?;
    } else {
        planner.start_nodes()?;
        planner.remove_nodes(dead)?;
        planner.upgrade_and_restart()?;
    }
    planner.remove_nodes(running)?;

    planner.add_tasks()?;
    planner.await_recovery();

    // Both depend on the operations above, so they must follow them.
    planner.move_share()?;
    planner.check_majority()?;

    planner.encrypt_routes()?;
    planner.check_engine_files()?;
    planner.check_webhooks()?;
    planner.warn_of_missing_model();
    planner.warn_of_old_leaf_nodes();
    planner.note_cost_of_a_death();
    planner.note_silent_nodes();
    planner.note_leader_changes();
    Ok(planner.plan)
}

/// A plan in the making. Each file of this module adds the operations of one subject.
struct Planner<'a> {
    target: &'a Target,
    observed: &'a ObservedForest,
    /// The operations that this plan takes over from interrupted commands. Their results have never been checked.
    inherited: Vec<Operation>,
    plan: Plan,
}

impl Planner<'_> {
    fn note_silent_nodes(&mut self) {
        let Self { target, observed, .. } = *self;
        let started = target.nodes_to_repair(observed);
        let mut silent = observed.members();
        silent.retain(|node| {
            observed.node(node).is_registered && observed.report(node).is_none() && !started.contains(node)
        });
        // If no node responds, the forest is stopped or out of reach, which the command itself reports.
        if !silent.is_empty() && observed.reports().next().is_some() {
            self.note(format!(
                "{} did not respond; see `morpheus doctor {}`",
                format_node_list(&silent),
                observed.document.forest
            ));
        }
    }

    fn note_leader_changes(&mut self) {
        // A new forest has no clients yet, and a single node has no other to which a leader could move.
        if self.target.is_planting() || self.plan.document.membership.members.len() < 2 {
            return;
        }

        let changes_leaders = |operation: &Operation| {
            steps::moves_leaders(operation)
                || matches!(operation, Operation::RemoveNodes(_) | Operation::Task(task::Task::Rebalance))
        };
        if !self.plan.operations.iter().any(changes_leaders) {
            return;
        }

        let note = "leaders of streams and consumers will change, so publishers must retry and workers may pause; see \
                    \"Keep working during maintenance\" in docs/guides/clients.md";
        // NimsForest's only publishers are then the agents, which retry.
        if self.targets_nimsforest() && self.plan.document.spec.users().is_empty() {
            self.plan.summary.routine_notes.push(note.to_owned());
        } else {
            self.note(note);
        }
    }

    fn upgrade_and_restart(&mut self) -> Result<(), CliError> {
        if !self.target.adds_auxiliary_server() {
            self.roll_binaries()?;
        }
        // New scripts may need the new binary. Its start loads them too, so they cause no second restart.
        self.roll_engine_files()?;
        self.restart_engines()?;
        self.reboot_machines()
    }

    fn describe(&mut self, action: ChangeAction, subject: impl Into<String>, detail: impl Into<String>) {
        self.plan.summary.changes.push(PlannedChange::new(action, subject, detail));
    }

    fn warn(&mut self, warning: impl Into<String>) {
        self.plan.summary.warnings.push(warning.into());
    }

    fn note(&mut self, note: impl Into<String>) {
        self.plan.summary.notes.push(note.into());
    }
}
