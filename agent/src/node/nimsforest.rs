//! The observed state of the NimsForest application on this node: its role, startup progress and past runs.

pub mod event_life;
pub mod ledger;
pub mod outage;
pub mod queue;
pub mod role;
pub mod runs;
pub mod startup;
pub mod store_load;
pub mod store_sync;
pub mod webhooks;

use std::net::SocketAddr;
use std::time::Instant;

use forest_core::health::NimsforestStartResult;
use forest_host::supervisor::ChildLogFilter;

use crate::config::AgentSettings;
use crate::node::nimsforest::queue::EventQueueHandle;
use crate::node::nimsforest::role::{DesiredNimsforestRole, FailoverStatusReceiver};
use crate::node::nimsforest::runs::{NimsforestApplicationProbeResult, NimsforestRunHistory};
use crate::node::nimsforest::store_sync::StoreSyncStatus;
use crate::node::nimsforest::webhooks::WebhookHandle;
use crate::node::{ObservedEngine, ObservedShare};
use crate::servers::engine::EngineProperties;

/// The role and the runs of NimsForest on this node. Both stay empty on a node with another engine.
#[derive(Debug, Clone, Default)]
pub struct ObservedNimsforest {
    /// Desired NimsForest role, from the failover controller.
    pub failover_status: FailoverStatusReceiver,
    /// Run history of NimsForest on this node.
    pub runs: NimsforestRunHistory,
    /// Handle of the task that feeds NimsForest its events.
    pub queue: EventQueueHandle,
    /// The filter of the engine's log, which knows its secrets and can postpone its rotation.
    pub log_filter: ChildLogFilter,
    /// Status of the task that syncs NimsForest's store.
    pub store_sync: StoreSyncStatus,
    /// Handle of the service that accepts and delivers webhooks.
    pub webhooks: WebhookHandle,
}

impl ObservedNimsforest {
    /// Records the result of the NimsForest API probe. Returns `false` if this is the active node and NimsForest does
    /// not work.
    pub(crate) fn merge_probe(
        &mut self,
        settings: &AgentSettings,
        share: &ObservedShare,
        pid: Option<u32>,
        result: Option<NimsforestApplicationProbeResult>,
    ) -> bool {
        let now = Instant::now();
        if let Some((pid, result)) = pid.zip(result) {
            self.runs.record_probe(pid, result, now);
        }
        self.is_ready_if_active(settings, share, now)
    }

    /// Returns how NimsForest's start has ended. Its webhook sources have not started if the agent cannot listen for them.
    #[must_use]
    pub fn start_result(&self) -> Option<NimsforestStartResult> {
        let result = self.runs.start_result()?;
        let has_webhooks = self.runs.startup().is_some_and(|startup| startup.webhook_address.is_some());
        let listen_fault = self.webhooks.listen_fault().filter(|_| has_webhooks);
        Some(NimsforestStartResult { error: result.error.or(listen_fault.map(|fault| fault.message)) })
    }

    /// Returns the address at which the agent reaches the engine's server without the client proxy. Returns `None` while
    /// NimsForest runs but its server does not listen yet.
    #[must_use]
    pub fn client_address(&self, settings: &AgentSettings, engine: &ObservedEngine) -> Option<SocketAddr> {
        let Some(pid) = engine.application_pid() else {
            return Some(settings.listen.client);
        };
        self.failover_status.client_target().filter(|target| target.pid == pid).map(|target| target.address)
    }

    /// Returns whether the client port leads to the NimsForest process `pid`.
    #[must_use]
    pub fn admits_clients(&self, pid: u32) -> bool {
        self.failover_status.0.borrow().caught_up_pid == Some(pid) || self.runs.serving_pid() == Some(pid)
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

    /// Returns the node that runs NimsForest or ran it last, or `None` if the forest has another engine.
    #[must_use]
    pub fn active_node(&self, settings: &AgentSettings, share: &ObservedShare) -> Option<String> {
        if !EngineProperties::of(settings).has_standby_server {
            return None;
        }

        let holder = self.failover_status.0.borrow().lease_holder.clone();
        let founder = || share.cluster_record().map(|record| record.founder.clone());
        holder.or_else(founder)
    }

    /// Returns whether this node keeps its NimsForest held, because another node is the active one.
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
