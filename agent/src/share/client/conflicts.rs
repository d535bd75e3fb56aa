//! Detects other live agents that use this node's id or address, by probing the addresses in their entries.

use std::sync::atomic::Ordering;
use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::output::AgentIdentity;
use forest_core::registry::{self, NodeLivenessResults, RegistryNodeEntry};
use forest_host::instance_id;
use futures::StreamExt;
use parking_lot::MutexGuard;

use super::ShareClient;
use super::duplicate_id::DuplicateNodeIdDetector;
use crate::agent_client;
use crate::host::opened_share::OpenedShare;
use crate::node::{NodeAddresses, ObservedEngine, ObservedShare};

/// Maximum number of concurrent liveness probes of nodes with conflicting registry entries.
const MAX_CONCURRENT_PROBES: usize = 16;

impl ShareClient {
    pub(crate) fn duplicate_detector(&self) -> MutexGuard<'_, DuplicateNodeIdDetector> {
        self.duplicate_detector.lock()
    }

    /// Records this machine's address in the registry entry that a live clone of this machine holds, so that the clone
    /// detects the conflict.
    pub(crate) async fn report_clone(
        &self,
        dir: &OpenedShare,
        addresses: &NodeAddresses,
    ) -> Result<(), Fault> {
        let registration = self.registration(addresses).await?;
        self.apply_change(dir, move |registry, _| registry::record_clone_address(registry, &registration))
            .await
    }

    /// Returns an `id_conflict` fault if another live machine holds this node's registry entry. No server may run here
    /// then, because two servers with one name would act as one meta group member.
    ///
    /// An engine that was running before the entry was taken over is left alone.
    pub async fn id_conflict(
        &self,
        addresses: Option<&NodeAddresses>,
        share: &ObservedShare,
        engine: &ObservedEngine,
    ) -> Option<Fault> {
        let registry = &share.registry.as_ref()?.registry;
        let addresses = addresses?;
        let own_entry = registry.entry(&self.settings.forest, &self.settings.node)?;
        let has_other_address = own_entry.address().is_some_and(|address| address != addresses.address);
        if !has_other_address || (engine.pid().is_some() && self.was_in_sync.load(Ordering::Relaxed)) {
            return None;
        }
        let plan_result = self.plan(registry, addresses).await;
        plan_result.err().filter(|fault| fault.reason == Reason::IdConflict)
    }

    /// Probes each registry entry's address to find out whether the agent that wrote it is alive.
    pub(crate) async fn probe_entries(
        &self,
        entries: Vec<RegistryNodeEntry>,
        probes: &mut NodeLivenessResults,
    ) {
        let requests = entries.into_iter().map(|entry| async move {
            let is_alive = self.is_alive(&entry).await;
            (entry, is_alive)
        });
        let mut results = futures::stream::iter(requests).buffer_unordered(MAX_CONCURRENT_PROBES);
        while let Some((entry, is_alive)) = results.next().await {
            probes.record(&entry, is_alive);
        }
    }

    /// Returns whether the registry entry's node is alive. A response from a different node, or from this agent itself,
    /// does not count.
    async fn is_alive(&self, entry: &RegistryNodeEntry) -> bool {
        if self.responds_as_other_agent(entry).await {
            self.duplicate_detector().record_response(&entry.ip);
            return true;
        }
        entry.id == self.settings.node.as_str()
            && self.duplicate_detector().was_recently_overwritten(&entry.ip, Instant::now())
    }

    async fn responds_as_other_agent(&self, entry: &RegistryNodeEntry) -> bool {
        let Some(address) = entry.address() else {
            return false;
        };
        let health_addr = (address.ip(), entry.health_port()).into();
        match agent_client::fetch_identity(health_addr).await {
            Ok(identity) => {
                let matches_entry =
                    identity.node_id.as_str() == entry.id && identity.forest_id == self.settings.forest;
                matches_entry && !self.is_local_agent(&identity).await
            }
            Err(_) => false,
        }
    }

    /// Returns whether `identity` is this machine's agent and not a clone. A command finds out by asking the local
    /// agent for its identity.
    async fn is_local_agent(&self, identity: &AgentIdentity) -> bool {
        if identity.instance != *self.instance {
            return false;
        }
        if identity.process == instance_id::process_instance_id() {
            return true;
        }
        let local_identity =
            agent_client::fetch_identity(agent_client::local_address(self.settings.listen.health)).await;
        local_identity.is_ok_and(|local_identity| local_identity == *identity)
    }
}
