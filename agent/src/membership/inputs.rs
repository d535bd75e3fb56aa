//! Collects the inputs of the membership plan from the observed state and the local disk.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_core::cluster_record::SharedClusterRecord;
use forest_core::registry::RegisteredNode;
use jiff::Timestamp;

use crate::config::AgentSettings;
use crate::membership::join_marker::JoinMarkerFile;
use crate::membership::plan::{
    LocalQuorumWitnessState, MembershipPlan, MembershipPlanInputs, plan_membership, witness_assignment_for,
};
use crate::node::ObservedClusterMember;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};
use crate::servers::witness;

/// Maximum time that the founder waits for a second node to bootstrap the meta group with. Starting a witness costs
/// less than waiting longer.
const BOOTSTRAP_PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's plan for joining the meta group, and the inputs that the plan was derived from.
#[derive(Debug, Clone)]
pub struct MembershipPlanWithInputs {
    /// The planned actions for this node's engine, witness and meta group membership.
    pub plan: MembershipPlan,
    /// The cluster record (the forest's credentials and membership state on the share), if it is known.
    pub record: Option<SharedClusterRecord>,
    /// The nodes of the forest, except those that were deliberately removed.
    pub nodes: BTreeSet<String>,
    /// The other nodes to which the servers have routes.
    pub route_peers: Vec<RegisteredNode>,
    /// Route addresses to put in the server configuration, including this node's own.
    pub routes: Vec<SocketAddr>,
    /// The founder's route address, if this node bootstraps the meta group together with the founder.
    pub founder_route: Option<SocketAddr>,
    store: JetStreamStoreContentKind,
}

impl MembershipPlanWithInputs {
    /// Computes the current plan for meta group membership. Reads this node's join progress file and inspects its
    /// stores.
    ///
    /// # Errors
    /// Fails if a store or that file cannot be read, because no decision is safe without them.
    pub fn collect(settings: &AgentSettings, observed: &ObservedClusterMember) -> Result<Self, Fault> {
        let stale = observed.cluster.join_slot_tracker.expired(Instant::now());
        let record = observed.share.cluster_record().cloned();
        let marker = JoinMarkerFile::new(settings).try_read()?;
        let peer_set = observed.share.peers();
        let nodes = peer_set.node_ids();

        let assignment =
            record.as_ref().and_then(|record| witness_assignment_for(record, settings.node.as_str()));
        let has_store = match assignment {
            Some(assignment) => {
                store::classify(&witness::store_dir(settings, &assignment.name))?
                    != JetStreamStoreContentKind::Empty
            }
            None => false,
        };
        let store = store::classify(&settings.engine.data_dir)?;

        let view = &observed.cluster.view;
        let plan = plan_membership(&MembershipPlanInputs {
            local_node: settings.node.as_str(),
            nodes: &nodes,
            record: record.as_ref(),
            is_fresh: observed.share.is_fresh(settings),
            marker: marker.as_ref(),
            store,
            engine_running: observed.engine.pid().is_some(),
            witness: LocalQuorumWitnessState { running: observed.witness.active, has_store },
            peer_runs_nimsforest: !peer_set.peers.is_empty()
                && observed.nimsforest.is_standby_node(settings, &observed.share),
            peer_reports_leader: view.peer_reported_leader.is_some(),
            stale_slot_holders: &stale,
            bootstrap_peer_overdue: record.as_ref().is_some_and(is_bootstrap_peer_overdue),
            can_run_witness: settings.auxiliary_binary().is_available(),
            local_reports_leader: view.reported_leader.is_some()
                && view.responding_pid == observed.engine.pid(),
            group: view.meta_group.as_ref(),
        });

        let founder =
            peer_set.peers.iter().find(|node| plan.bootstrap_founder.as_deref() == Some(node.id.as_str()));
        let route_peers = if plan.is_bootstrapping {
            founder.map_or(&[][..], std::slice::from_ref)
        } else {
            &peer_set.peers
        };
        let routes = route_addresses(settings, observed.address(), route_peers);
        let founder_route = founder.map(RegisteredNode::cluster_addr);
        Ok(Self { route_peers: route_peers.to_vec(), routes, founder_route, plan, record, nodes, store })
    }

    /// Returns whether the engine's store is empty.
    #[must_use]
    pub fn has_empty_store(&self) -> bool {
        self.store == JetStreamStoreContentKind::Empty
    }
}

/// Returns whether the founder's wait for a second node to bootstrap with has timed out. A new machine's clock may jump
/// in either direction, which also ends the wait.
fn is_bootstrap_peer_overdue(record: &SharedClusterRecord) -> bool {
    record
        .bootstrapped_at
        .is_none_or(|time| Timestamp::now().duration_since(time).unsigned_abs() >= BOOTSTRAP_PEER_TIMEOUT)
}

/// Returns the sorted route addresses of the engines on this node and on `others`.
pub(crate) fn route_addresses(
    settings: &AgentSettings,
    own_address: Option<NodeAddress>,
    others: &[RegisteredNode],
) -> Vec<SocketAddr> {
    let own_address =
        own_address.map(|own_address| SocketAddr::new(own_address.ip(), settings.listen.cluster.port()));
    let routes: BTreeSet<_> =
        own_address.into_iter().chain(others.iter().map(RegisteredNode::cluster_addr)).collect();
    routes.into_iter().collect()
}
