//! Predicts what an operation on servers does to a forest's streams and consumers, before anything is changed.
//!
//! The plan errs on the side of the data. If the inventory does not show that something survives, it is listed as lost.

pub(super) mod balance;
mod effects;
mod nimsforest;
mod operation;
mod placement;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

pub(super) use operation::format_subject;
pub use operation::{DataEffectKind, PlannedDataEffect, ServerOperation};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::name_list::{join_causes, join_first};
use super::{InventoryCompleteness, StreamInventory};

/// The predicted effects of an operation on a forest's streams and consumers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataSafetyPlan {
    /// The effects, the most severe first. A consumer that shares the fate of its stream is not listed.
    pub effects: Vec<PlannedDataEffect>,
    /// Why the effects may be incomplete, or `null` if all affected streams and consumers could be listed.
    pub unreadable: Option<String>,
    /// Whether the operation is refused without `--accept-data-loss`.
    pub requires_accept_data_loss: bool,
}

impl DataSafetyPlan {
    /// Predicts the effects of `operation` on the streams and consumers in `inventory`.
    #[must_use]
    pub fn new(inventory: &StreamInventory, operation: &ServerOperation) -> Self {
        let is_down = |node: &String| {
            inventory.unread_nodes.iter().any(|unread| unread.node_id == *node && !unread.may_be_running)
        };
        let is_read = |node: &String| inventory.has_read(node);
        let is_listed = match (inventory.completeness, operation) {
            // A server that is down has nothing left to lose in a restart.
            (_, ServerOperation::Restart { nodes }) if nodes.iter().all(is_down) => true,
            (InventoryCompleteness::Unknown, _) => false,
            // The consumers that the meta leader failed to list matter only if no affected server reported them.
            _ => inventory.listing_error.is_none() || operation.nodes().iter().all(is_read),
        };

        let mut effects = effects::predict(inventory, operation);
        nimsforest::add_restart_effects(inventory, operation, &mut effects);

        let unreadable = if is_listed {
            None
        } else {
            Some(inventory.describe_gaps().unwrap_or_else(|| "no server responded".to_owned()))
        };
        Self::from_effects(effects, unreadable, operation)
    }

    /// Returns the plan for a forest whose inventory could not be fetched because of `cause`.
    #[must_use]
    pub fn without_inventory(cause: String, operation: &ServerOperation) -> Self {
        Self::from_effects(Vec::new(), Some(cause), operation)
    }

    fn from_effects(
        mut effects: Vec<PlannedDataEffect>,
        unreadable: Option<String>,
        operation: &ServerOperation,
    ) -> Self {
        effects.sort();
        let unreadable = if operation.nodes().is_empty() { None } else { unreadable };
        let requires_accept_data_loss =
            unreadable.is_some() || effects.iter().any(|effect| effect.kind.is_loss());
        Self { effects, unreadable, requires_accept_data_loss }
    }

    /// Returns the plan with `effects`, which are known without an inventory.
    #[must_use]
    pub fn with_effects(effects: Vec<PlannedDataEffect>) -> Self {
        Self::from_effects(effects, None, &ServerOperation::Restart { nodes: Vec::new() })
    }

    /// Adds the effects of another operation of the same command.
    pub fn merge(&mut self, other: &Self) {
        self.effects.extend_from_slice(&other.effects);
        self.effects.sort();
        self.effects.dedup();
        self.unreadable = self.unreadable.take().or_else(|| other.unreadable.clone());
        self.requires_accept_data_loss |= other.requires_accept_data_loss;
    }

    /// Returns whether this plan names every loss of `later`, which was made after the forest had changed.
    #[must_use]
    pub fn covers_losses_of(&self, later: &Self) -> bool {
        let mut losses = later.effects.iter().filter(|effect| effect.kind.is_loss());
        (later.unreadable.is_none() || self.unreadable.is_some())
            && losses.all(|loss| self.announces(loss.kind, &loss.stream, loss.consumer.as_deref()))
    }

    /// Checks that the operation may proceed.
    ///
    /// # Errors
    /// Fails if a diverged replica prevents the operation, or if the plan has losses and `accept_data_loss` is not set.
    pub fn approve(&self, accept_data_loss: bool) -> Result<(), Fault> {
        let list = |is_selected: fn(DataEffectKind) -> bool| {
            let selected = self.effects.iter().filter(move |effect| is_selected(effect.kind));
            selected.map(PlannedDataEffect::describe)
        };

        let blockers: Vec<_> = list(|kind| kind == DataEffectKind::Blocked).collect();
        if !blockers.is_empty() {
            let message = format!(
                "the operation would spread the damage of a diverged replica ({}); nothing was changed",
                join_causes(&blockers)
            );
            return Err(Fault::new(Reason::DataAtRisk, message)
                .with_remedy("run `morpheus stream verify FOREST --repair` first"));
        }

        if accept_data_loss || !self.requires_accept_data_loss {
            return Ok(());
        }

        let risks: Vec<_> =
            self.describe_unreadable().into_iter().chain(list(DataEffectKind::is_loss)).collect();
        let message = format!("the operation could lose data ({}); nothing was changed", join_causes(&risks));
        Err(Fault::new(Reason::DataAtRisk, message)
            .with_remedy("remove the cause, or run the command again with --accept-data-loss"))
    }

    /// Checks that the nodes can be evacuated. A removal that is forced and accepts data loss skips this.
    ///
    /// # Errors
    /// Fails if no remaining node matches the placement of a stream or has room for it.
    pub fn require_movable(&self) -> Result<(), Fault> {
        let unmovable = self.effects.iter().filter(|effect| effect.kind == DataEffectKind::Unmovable);
        let unmovable: Vec<_> = unmovable.map(PlannedDataEffect::describe).collect();
        if unmovable.is_empty() {
            return Ok(());
        }
        let message = format!(
            "these streams cannot be moved to a remaining node ({}); nothing was changed",
            join_causes(&unmovable)
        );
        Err(Fault::new(Reason::LeaveStreams, message).with_remedy(
            "change their placement or max_bytes, make room or add a node, and run the command again",
        ))
    }

    /// Returns whether the plan has an effect of this `kind` on the stream, or on its consumer `consumer`.
    pub(super) fn announces(&self, kind: DataEffectKind, stream: &str, consumer: Option<&str>) -> bool {
        self.effects.iter().any(|effect| {
            effect.kind == kind && effect.stream == stream && effect.consumer.as_deref() == consumer
        })
    }

    /// Returns whether the plan expects the stream, or its consumer `consumer`, to be lost or to stop working.
    pub(super) fn gives_up(&self, stream: &str, consumer: Option<&str>) -> bool {
        self.announces(DataEffectKind::Lost, stream, consumer)
            || self.announces(DataEffectKind::Stranded, stream, consumer)
    }

    fn describe_unreadable(&self) -> Option<String> {
        let cause = self.unreadable.as_ref()?;
        Some(format!("the streams cannot be read, so the effects are unknown: {cause}"))
    }

    /// Returns whether the operation is known to affect no stream or consumer.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.effects.is_empty() && self.unreadable.is_none()
    }

    /// Renders the plan as lines of text, with one heading for each kind of effect.
    #[must_use]
    pub fn render(&self) -> String {
        self.render_summary(usize::MAX)
    }

    /// Like [`Self::render`], but names only `max_names` of the objects that are affected in the same way. Losses
    /// are always listed.
    #[must_use]
    pub fn render_summary(&self, max_names: usize) -> String {
        if self.is_empty() {
            return "no stream or consumer loses data or goes offline".to_owned();
        }
        let mut lines: Vec<String> = self.describe_unreadable().into_iter().collect();
        for effects in self.effects.chunk_by(|first, second| first.kind == second.kind) {
            lines.push(format!("{}:", effects[0].kind.heading()));
            let max_names = if effects[0].kind.is_loss() { usize::MAX } else { max_names };
            let mut names_by_detail = BTreeMap::<_, Vec<_>>::new();
            for PlannedDataEffect { stream, consumer, detail, .. } in effects {
                names_by_detail.entry(detail).or_default().push(format_subject(stream, consumer.as_deref()));
            }
            for (detail, names) in names_by_detail {
                lines.push(format!("  {}: {detail}", join_first(max_names, &names, ", ")));
            }
        }
        lines.join("\n")
    }

    /// Renders the output of `--dry-run`: the plan, and whether the operation would proceed.
    #[must_use]
    pub fn render_dry_run(&self) -> String {
        let verdict = match (self.approve(true).and(self.require_movable()), self.requires_accept_data_loss) {
            (Err(_), _) => "; the operation would be refused",
            (Ok(()), true) => "; the operation requires --accept-data-loss",
            (Ok(()), false) => "",
        };
        format!("{}\ndry run: nothing was changed{verdict}", self.render())
    }
}
