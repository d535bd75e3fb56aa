//! The observed state of the NimsForest application on this node: its role, startup progress and past runs.

pub(super) mod role;
pub(super) mod runs;
pub(super) mod startup;

use std::time::Instant;

use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::node::{
    DesiredNimsforestRole, FailoverStatusReceiver, NimsforestRunHistory, NodeHealthProbeResult, ObservedShare,
};

/// The role and the runs of NimsForest on this node. Both stay empty on a node with another engine.
#[derive(Debug, Clone, Default)]
pub struct ObservedNimsforest {
    /// Desired NimsForest role, from the failover controller.
    pub failover_status: FailoverStatusReceiver,
    /// Run history of NimsForest on this node.
    pub runs: NimsforestRunHistory,
}

impl ObservedNimsforest {
    /// Records the result of the NimsForest API probe. Returns `false` if this is the active node and NimsForest does
    /// not work.
    pub(crate) fn merge_probe(
        &mut self,
        settings: &AgentSettings,
        share: &ObservedShare,
        probe: &NodeHealthProbeResult,
    ) -> bool {
        let now = Instant::now();
        if let Some((pid, result)) = probe.pid.zip(probe.nimsforest_health.clone()) {
            self.runs.record_health(pid, result, now);
        }
        self.is_ready_if_active(settings, share, now)
    }

    /// Returns whether this is the active NimsForest node, as opposed to a standby node.
    #[must_use]
    pub fn is_active_node(&self, settings: &AgentSettings, share: &ObservedShare) -> bool {
        let record = share.cluster_record();
        let is_founder = || record.is_none_or(|record| record.founder == settings.node.as_str());
        EngineProperties::of(settings).has_standby_server
            && match self.failover_status.desired_role() {
                DesiredNimsforestRole::Unknown | DesiredNimsforestRole::Founder => is_founder(),
                DesiredNimsforestRole::Standby => false,
                DesiredNimsforestRole::Preparing | DesiredNimsforestRole::Active(_) => true,
            }
    }

    /// Returns whether this node should run the standby server, because another node runs NimsForest.
    #[must_use]
    pub fn is_standby_node(&self, settings: &AgentSettings, share: &ObservedShare) -> bool {
        EngineProperties::of(settings).has_standby_server && !self.is_active_node(settings, share)
    }

    /// Returns whether NimsForest is running and ready at `now`, or is not meant to run on this node.
    #[must_use]
    pub fn is_ready_if_active(&self, settings: &AgentSettings, share: &ObservedShare, now: Instant) -> bool {
        !self.is_active_node(settings, share)
            || (self.runs.pid().is_some() && self.runs.not_ready_fault(now).is_none())
    }
}
