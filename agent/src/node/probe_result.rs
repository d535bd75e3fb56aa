//! The result of one probe of the engine and the peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::{EngineLoad, JetStreamUsageReport};
use forest_jetstream::liveness::LivenessProbeResult;

use super::nats_checks::EngineProbeResult;
use crate::config::AgentSettings;
use crate::node::nats_checks::{check_jetstream, check_server};
use crate::node::nimsforest::runs::NimsforestApplicationProbeResult;
use crate::node::{ObservedShare, PeerReachabilityResult, ProbedClusterState};
use crate::servers::engine::EngineProperties;

/// Maximum duration of a health probe of the local servers: five sequential requests that each take almost their full
/// timeout.
pub const MAX_PROBE_DURATION: Duration = Duration::from_secs(10);

/// The numbers of clients on this node, without the agents' own connections. `None` means that a number is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientCounts {
    /// The clients of the engine.
    pub local: Option<u64>,
    /// The clients of the ingress server.
    pub external: Option<u64>,
    /// The rate at which all of them send messages.
    pub messages_per_second: Option<f64>,
    /// The clients that have read too slowly since the ingress server started.
    pub external_slow_consumers: Option<u64>,
}

/// A message from the prober to the reconciler.
#[derive(Debug)]
pub enum ProberReport {
    Finished(Box<NodeHealthProbeResult>),
    /// Peers that have just become unreachable. They are reported ahead of the rest of the probe, which waits for
    /// several timeouts if one of them was the meta leader.
    LostPeers(Vec<PeerReachabilityResult>),
}

#[derive(Debug, Clone)]
pub struct NodeHealthProbeResult {
    /// Pid of the engine when the probe began.
    pub pid: Option<u32>,
    pub engine: Option<EngineProbeResult>,
    /// Pid and liveness of the witness, if it runs on this node.
    pub witness: Option<(u32, LivenessProbeResult)>,
    pub peers: Vec<PeerReachabilityResult>,
    /// Result of probing the NimsForest application, if there was anything to probe.
    pub nimsforest_health: Option<NimsforestApplicationProbeResult>,
    pub view: ProbedClusterState,
    /// JetStream usage on this node.
    pub jetstream: Option<Arc<JetStreamUsageReport>>,
    pub clients: ClientCounts,
    /// The limited users whose clients on this node use an inbox that is denied to them.
    pub users_with_denied_inbox: Vec<String>,
    /// The reason why the client proxy in front of NimsForest cannot accept clients although the engine can.
    pub proxy_error: Option<Arc<str>>,
    /// Whether the engine keeps responding late.
    pub is_server_slow: bool,
    /// Time at which the probe finished.
    pub finished_at: Instant,
}

impl NodeHealthProbeResult {
    /// Replaces the results of some peers with `newer` ones.
    pub fn update_peers(&mut self, newer: Vec<PeerReachabilityResult>) {
        for result in newer {
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.node == result.node) {
                *peer = result;
            }
        }
    }

    /// Returns the version from `/varz`, if the expected server responded.
    pub fn version(&self) -> Option<String> {
        Some(self.engine.as_ref()?.own_varz()?.version.clone())
    }

    /// Returns the engine's CPU and memory usage and the node's clients. They are empty unless the expected server
    /// responded.
    pub fn load(&self) -> EngineLoad {
        let Some(varz) = self.engine.as_ref().and_then(EngineProbeResult::own_varz) else {
            return EngineLoad::default();
        };
        let ClientCounts { local, external, messages_per_second, .. } = self.clients;
        EngineLoad {
            cpu_percent: Some(varz.cpu),
            // One decimal place is enough for a report.
            mem_mb: Some((varz.memory_mib() * 10.0).round() / 10.0),
            connections: local.zip(external).map(|(local, external)| local.saturating_add(external)),
            external_connections: external,
            client_messages_per_second: messages_per_second.map(|rate| (rate * 10.0).round() / 10.0),
            ..EngineLoad::default()
        }
    }

    /// Returns the number of slow consumers that the engine and the ingress server have each had since they started.
    pub fn slow_consumers(&self) -> [Option<u64>; 2] {
        let varz = self.engine.as_ref().and_then(EngineProbeResult::own_varz);
        [varz.map(|varz| varz.slow_consumer_stats.clients), self.clients.external_slow_consumers]
    }

    /// Returns the client port that the expected server reports.
    pub fn client_port(&self) -> Option<u16> {
        let port = self.engine.as_ref()?.own_varz()?.port;
        if port == 0 { None } else { Some(port) }
    }

    pub fn is_jetstream_healthy(&self) -> bool {
        let engine = self.engine.as_ref();
        engine.is_some_and(|engine| check_jetstream(engine).is_ok())
    }

    /// Returns whether the server accepts clients and follows a remote meta leader, but JetStream API requests fail.
    pub fn is_api_unreachable(&self) -> bool {
        let Some(engine) = &self.engine else { return false };
        let has_remote_leader =
            self.view.reported_leader.as_ref().is_some_and(|leader| leader != engine.node.as_str());
        has_remote_leader && engine.round_trip.is_ok() && engine.api.is_err()
    }

    /// Returns whether a route is missing to a peer whose cluster port is reachable.
    pub fn has_missing_route(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| engine.routez.is_ok())
            && self.peers.iter().any(|peer| peer.reachable && !peer.has_route)
    }

    /// Returns whether the JetStream API is unreachable despite a meta leader, or a route to a reachable peer is
    /// missing.
    pub fn has_connectivity_problem(&self) -> bool {
        self.is_api_unreachable() || self.has_missing_route()
    }

    /// Returns whether the forest is healthy and has exactly the members that it should have, so that no decision is
    /// waiting for a timeout. It is never true with NimsForest, whose failover depends on regular passes.
    pub fn is_settled(&self, settings: &AgentSettings, share: &ObservedShare) -> bool {
        let (Some(record), Some(group)) = (share.cluster_record(), &self.view.meta_group) else {
            return false;
        };
        let nodes = self.peers.len() + 1;
        !EngineProperties::of(settings).has_standby_server
            && record.join_slots.is_empty()
            && record.leaving.is_none()
            && record.witness.as_ref().is_none_or(|witness| nodes < 3 && !witness.retiring)
            && group.members.len() == nodes + usize::from(record.witness.is_some())
            && group.members.iter().all(|member| member.current)
            && self.peers.iter().all(|peer| peer.has_route)
            && self.view.foreign_routes.servers.is_empty()
            && self.is_engine_healthy()
            && self.is_jetstream_healthy()
    }

    /// Returns whether the `nats:server` check passes.
    pub fn is_engine_healthy(&self) -> bool {
        let engine = self.engine.as_ref();
        engine.is_some_and(|engine| check_server(engine).is_ok())
    }
}
