//! The nodes among which the controller chooses. This module does no I/O.

use std::collections::BTreeSet;

use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};

use crate::config::AgentSettings;
use crate::nimsforest::failover::plan::MIN_NODES_FOR_FAILOVER;

/// The forest's membership, as seen in one iteration of the NimsForest failover controller.
pub(super) struct ForestMembers {
    /// All nodes of the forest except one that is leaving.
    pub(super) remaining: BTreeSet<String>,
    /// The node that is leaving the forest, while it may still hold data that must be moved.
    pub(super) leaving_node: Option<String>,
    /// Whether NimsForest failover from this node is disabled, because it is one of fewer than three remaining nodes.
    pub(super) failover_disabled: bool,
    /// Whether the founder runs NimsForest as long as no leader lease exists.
    pub(super) founder_runs_by_default: bool,
}

impl ForestMembers {
    pub(super) fn new(
        settings: &AgentSettings,
        mut remaining: BTreeSet<String>,
        record: Option<&SharedClusterRecord>,
    ) -> Self {
        let has_founder =
            record.is_none_or(|record| remaining.is_empty() || remaining.contains(&record.founder));
        let leaving = record.and_then(|record| record.leaving.as_ref());
        if let Some(leaving) = leaving {
            remaining.remove(&leaving.node);
        }
        let too_few_nodes = remaining.len() < MIN_NODES_FOR_FAILOVER;
        Self {
            leaving_node: leaving
                .filter(|it| it.stage == NodeLeaveStage::Moving)
                .map(|leaving| leaving.node.clone()),
            failover_disabled: too_few_nodes && remaining.contains(settings.node.as_str()),
            founder_runs_by_default: too_few_nodes && leaving.is_none() && has_founder,
            remaining,
        }
    }
}
