//! The observed state of the cluster: the latest probe of the servers, and what consecutive probes add up to.

use std::sync::Arc;
use std::time::Instant;

use forest_jetstream::system::MetaGroup;

use crate::node::{ClusterJoinSlotTracker, NodeHealthProbeResult, ObservedShare, ProbedClusterState};

/// The cluster as this node's probes have seen it.
#[derive(Debug, Clone, Default)]
pub struct ObservedCluster {
    /// The cluster as the servers last reported it.
    pub view: Arc<ProbedClusterState>,
    /// Pid of an engine that has not had a meta leader yet, and the time of its first probe.
    pub leaderless_since: Option<(u32, Instant)>,
    /// Pid of the last engine process that has had a meta leader.
    pub last_pid_with_leader: Option<u32>,
    /// Join slots (turns to join the cluster) as observed by this node.
    pub join_slot_tracker: ClusterJoinSlotTracker,
    /// Number of consecutive probes in which the JetStream API was unreachable despite a meta leader.
    pub api_failures: u32,
    /// Whether this node's server has a route to every peer.
    pub has_all_routes: bool,
    /// Time since which every probe has found a route to a non-member.
    pub foreign_routes_since: Option<Instant>,
}

impl ObservedCluster {
    /// Merges a probe result. Returns `true` if the cluster view has changed.
    pub(super) fn merge_probe(&mut self, probe: &NodeHealthProbeResult, share: &ObservedShare) -> bool {
        let is_reachable = |node: &str| probe.peers.iter().any(|peer| peer.node == node && peer.reachable);
        let holders = share.join_slots().iter().map(|slot| (slot.node.clone(), is_reachable(&slot.node)));
        self.join_slot_tracker = self.join_slot_tracker.updated(holders, probe.finished_at);
        self.api_failures = if probe.is_api_unreachable() { self.api_failures.saturating_add(1) } else { 0 };
        self.has_all_routes = probe.peers.iter().all(|peer| peer.has_route);

        if probe.view.foreign_routes.servers.is_empty() {
            self.foreign_routes_since = None;
        } else {
            self.foreign_routes_since.get_or_insert(probe.finished_at);
        }

        if probe.view.reported_leader.is_some() {
            self.last_pid_with_leader = probe.pid;
        }
        if self.last_pid_with_leader == probe.pid {
            self.leaderless_since = None;
        } else if self.leaderless_since.map(|(pid, _)| pid) != probe.pid {
            self.leaderless_since = probe.pid.map(|pid| (pid, probe.finished_at));
        }

        let mut view = probe.view.clone();
        // Listing the known names is costly in a large forest.
        if view.meta_group.as_ref().is_some_and(MetaGroup::has_unnamed_member) {
            view.meta_group = view.meta_group.map(|group| group.resolve_names(&share.known_server_names()));
        }
        let has_changed = *self.view != view;
        self.view = Arc::new(view);
        has_changed
    }
}
