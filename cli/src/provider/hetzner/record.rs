//! The Hetzner-specific parts of a forest's registry record.

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;

use super::labels::Mark;
use crate::forest::{record, shelf};

/// Provider name in the records of Hetzner forests.
pub const PROVIDER: &str = "hetzner";

/// Desired state of a cloud forest.
pub type Plan = record::Plan<Option<shelf::Programs>>;

/// Returns a forest's desired state if it is a Hetzner forest.
pub fn find(registry: &Registry, forest: &ForestId) -> Option<Plan> {
    Plan::find(registry, forest).filter(|plan| plan.provider == PROVIDER)
}

impl Plan {
    /// Returns the identity that labels all of the forest's resources.
    pub fn mark(&self) -> Mark {
        Mark { forest: self.id.clone(), planting: self.planting.clone() }
    }
}

/// Whether the registry record still includes the nodes that are being created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    Wanted,
    /// These nodes are no longer members.
    Without(Vec<NodeId>),
    /// The forest instance is gone or is being torn down.
    Gone,
}

/// Checks whether these nodes are still members of the forest instance.
pub fn standing(registry: &Registry, mark: &Mark, nodes: &[NodeId]) -> Standing {
    let Ok(plan) = Plan::live(registry, &mark.forest) else { return Standing::Gone };
    if plan.planting != mark.planting {
        return Standing::Gone;
    }
    let out: Vec<NodeId> = nodes.iter().filter(|node| !plan.members.contains(node)).cloned().collect();
    if out.is_empty() { Standing::Wanted } else { Standing::Without(out) }
}
