//! The cluster as the servers report it, and the endpoint for system account requests.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_basics::version::NatsVersion;
use forest_core::keys::NodeKey;
use forest_jetstream::system::MetaGroup;
use jiff::Timestamp;

use crate::node::ForeignRoutes;
use crate::servers::engine::store::options::ReportedJetStreamStore;

/// The meta leader according to another node's server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReportedLeader {
    /// The node that was queried.
    pub peer: String,
    /// The server that it reports as the meta leader.
    pub leader: String,
}

/// The state of the cluster as one health probe of the servers observed it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbedClusterState {
    /// Pid of the engine, if the expected server responded.
    pub responding_pid: Option<u32>,
    /// Version of the local server.
    pub version: Option<NatsVersion>,
    /// Time at which the local server last loaded its configuration.
    pub config_loaded_at: Option<Timestamp>,
    /// The meta leader that the local server reports.
    pub reported_leader: Option<String>,
    /// The local server's report about its store, or `None` while its JetStream is disabled.
    pub store: Option<ReportedJetStreamStore>,
    /// Size of the meta group, as reported by the local server.
    pub meta_group_size: u64,
    /// A peer and the meta leader that it reports. Peers are queried only while the local server reports no leader.
    pub peer_reported_leader: Option<PeerReportedLeader>,
    /// The meta group, as reported by its leader.
    pub meta_group: Option<MetaGroup>,
    /// Whether the meta leader may still lack the statistics that it needs to place a replica on the local server.
    pub is_unannounced: bool,
    /// The members that have only just stopped being current, which health does not report yet.
    pub briefly_behind: BTreeSet<String>,
    /// Streams with a replica on the local witness. They are queried only with NimsForest, which may place replicas
    /// there.
    pub witness_replicas: Vec<String>,
    /// Whether that query has failed, so that the witness may hold replicas that are not listed.
    pub are_witness_replicas_unknown: bool,
    /// The routes of this node's servers that lead to no member.
    pub foreign_routes: ForeignRoutes,
}

impl ProbedClusterState {
    /// Returns the meta leader that has responded, or else the one that the local server reports.
    #[must_use]
    pub fn meta_leader(&self) -> Option<&str> {
        self.meta_group.as_ref().map(|group| group.leader.as_str()).or(self.reported_leader.as_deref())
    }
}

/// Endpoint and credentials for system account requests.
#[derive(Debug, Clone)]
pub struct SystemAccountEndpoint {
    /// Client address of the server to query.
    pub address: SocketAddr,
    /// The key with which the agent logs in.
    pub key: NodeKey,
    /// Name of the witness, if system account requests go to it instead of the engine.
    pub witness: Option<String>,
}
