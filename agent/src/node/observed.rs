//! The observed state of the node and its forest. Checks and probes supply it, only the reconciler updates it, and
//! every step gets a copy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::address::NodeAddress;
use forest_core::cluster_record::{
    ClusterJoinSlot, ClusterRecordDocument, CredentialRotationProgress, SharedClusterRecord,
};
use forest_core::health::{CertificateReport, IngressServerReport};
use forest_core::registry::{PeerSet, RegisteredNode, Registry};
use tokio::sync::mpsc;

use crate::atomic_file::FileIdentity;
use crate::config::{AgentSettings, EngineKind};
use crate::node::{
    ClusterJoinSlotTracker, DesiredNimsforestRole, DetectedServerHang, FailoverStatusReceiver,
    NimsforestRunHistory, NodeHealthProbeResult, ProbedClusterState,
};
use crate::share::ShareDir;
use crate::supervisor::{ChildProcessControlRequest, ChildProcessPhase, ChildProcessStatus};

/// Limit on the number of witness names to generate, because the witness count is written by other nodes.
const MAX_WITNESS_NAMES: usize = 10_000;
/// Minimum interval between probes that count towards a missing route. A server redials only once a second.
const ROUTE_REDIAL_INTERVAL: Duration = Duration::from_millis(900);

/// The observed state that all reconcile steps share. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct ObservedNodeState {
    /// The node's address.
    pub address: Option<NodeAddress>,
    /// Other source addresses from which the node may connect.
    pub source_addresses: Arc<[NodeAddress]>,
    /// The verified share directory.
    pub share_dir: Option<Arc<ShareDir>>,
    /// Response time of the share, or `None` if no share is configured.
    pub share_latency: Option<Duration>,
    /// The last valid registry, read from the share or cached by a previous run.
    pub registry: Option<Arc<RegistrySnapshot>>,
    /// The forest's secrets, read from the share or cached by a previous run.
    pub secrets: Option<Arc<SecretsSnapshot>>,
    /// State of the engine process.
    pub engine: ChildProcessSummary,
    /// Pid and kind of the engine process. A NimsForest node sometimes runs a standby server instead.
    pub running_engine: Option<(u32, EngineKind)>,
    /// Desired NimsForest role, from the failover controller.
    pub failover_status: FailoverStatusReceiver,
    /// Run history of NimsForest on this node.
    pub nimsforest_runs: NimsforestRunHistory,
    /// State of the witness process.
    pub witness: ChildProcessSummary,
    /// State of the ingress server process.
    pub ingress_server: ChildProcessSummary,
    /// Endpoint for external clients, once the ingress server accepts them.
    pub ingress: Option<IngressServerReport>,
    /// Details of this node's certificate.
    pub certificate: Option<CertificateReport>,
    /// The engine's hang, if the watchdog has detected one.
    pub engine_hang: Option<DetectedServerHang>,
    /// The witness's hang, if the watchdog has detected one.
    pub witness_hang: Option<DetectedServerHang>,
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
    /// Number of consecutive probes in which a route to a reachable peer was missing, and the time of the last one
    /// counted.
    pub missing_route_probes: Option<(u32, Instant)>,
    /// Whether this node's server has a route to every peer.
    pub has_all_routes: bool,
    /// Stage of the credential rotation that the engine has applied.
    pub engine_rotation: Option<CredentialRotationProgress>,
    /// Stage of the credential rotation that the witness has applied. It is also set if there is no witness.
    pub witness_rotation: Option<CredentialRotationProgress>,
    /// Stage of the credential rotation that the ingress server has applied. It is also set if there is no ingress
    /// server.
    pub ingress_rotation: Option<CredentialRotationProgress>,
    /// Whether the engine's routes use TLS, or `None` if no running engine has been checked.
    pub routes_encrypted: Option<bool>,
    /// Names of the quarantined corrupt registry files next to the registry.
    pub quarantined_files: Arc<[String]>,
    /// File identity of the engine binary.
    pub binary_identity: Option<FileIdentity>,
    /// Number of the agent's firewall rules that are installed. It is `None` if none are desired or they could not be
    /// read.
    pub firewall_rules: Option<u64>,
    /// Client port that the engine reports. NimsForest picks it at random.
    pub client_port: Option<u16>,
    /// Time at which this node was removed on purpose.
    pub removed_at: Option<Arc<str>>,
    /// Whether the node is idle and is therefore polled less often.
    pub is_idle: bool,
}

/// A successfully parsed registry.
#[derive(Debug, Clone)]
pub struct RegistrySnapshot {
    /// The registry's contents.
    pub registry: Registry,
    /// Time at which the registry was read from the share, or `None` for the cached copy in `state_dir`.
    pub read_at: Option<Instant>,
    /// This node's peer set, derived from the registry and cached because it is needed many times a second.
    peers: Arc<PeerSet>,
}

impl RegistrySnapshot {
    /// Wraps `registry` and derives this node's peer set from it.
    #[must_use]
    pub fn new(settings: &AgentSettings, registry: Registry, read_at: Option<Instant>) -> Self {
        let peers = Arc::new(registry.peer_set(&settings.forest, &settings.node));
        Self { registry, read_at, peers }
    }
}

/// Successfully read secrets, which also hold the cluster's bootstrap record.
#[derive(Debug, Clone)]
pub struct SecretsSnapshot {
    /// The contents of the secrets file.
    pub secrets: ClusterRecordDocument,
    /// Time at which the forest's secrets were read from the share, or `None` for the cached copy in `state_dir`.
    pub read_at: Option<Instant>,
    /// Whether the cached copy of the forest's secrets in `state_dir` is up to date.
    pub is_cached: bool,
}

/// The part of a child process's status that reconcile steps need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChildProcessSummary {
    /// Pid of the child process while it is running and has not been asked to stop.
    pub pid: Option<u32>,
    /// Whether the child process is running or its supervisor will start it.
    pub active: bool,
    /// Whether the child process has stopped on request.
    pub stopped: bool,
}

impl From<&ChildProcessStatus> for ChildProcessSummary {
    fn from(status: &ChildProcessStatus) -> Self {
        let stopped = matches!(status.phase, ChildProcessPhase::Stopped { .. });
        let active = !stopped && status.phase != ChildProcessPhase::Idle;
        Self { pid: status.pid(), active, stopped }
    }
}

/// Identifies a child process of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildProcessName {
    /// The engine process: the node's main nats-server, or NimsForest.
    Engine,
    /// The witness process: an extra nats-server that provides a vote in the meta group.
    Witness,
    /// The admin server: a temporary nats-server that runs only while a request needs it.
    AdminServer,
    /// The ingress server: the nats-server that accepts external clients.
    Ingress,
}

/// Channel on which reconcile steps send the desired state of a child process.
pub type DesiredRunSender = mpsc::UnboundedSender<(ChildProcessName, ChildProcessControlRequest)>;

/// The addresses under which peers see a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that the node advertises.
    pub address: NodeAddress,
    /// Other source addresses from which the node may connect, most important first.
    pub source_addresses: Arc<[NodeAddress]>,
}

/// An update to the observed state, produced by a reconcile step's check.
#[derive(Debug, Clone)]
pub enum ObservedStateUpdate {
    /// The node's advertised address and its other source addresses.
    Address(NodeAddresses),
    /// The share directory, and its latency if a share is configured.
    ShareDir(Arc<ShareDir>, Option<Duration>),
    /// The share directory is unavailable and must not be used.
    ShareDirUnavailable,
    /// A valid registry was read.
    Registry(Arc<RegistrySnapshot>),
    /// The forest's secrets were read and are valid.
    Secrets(Arc<SecretsSnapshot>),
    /// Names of the quarantined corrupt registry files that currently exist.
    QuarantinedFiles(Vec<String>),
    /// Current file identity of the engine binary.
    Binary(FileIdentity),
    /// Number of the agent's firewall rules that are installed.
    FirewallRules(Option<u64>),
    /// Whether the engine's routes use TLS, or `None` if no engine is running.
    RoutesEncrypted(Option<bool>),
    /// Endpoint for external clients.
    Ingress(Option<IngressServerReport>),
    /// Details of this node's certificate.
    Certificate(Option<CertificateReport>),
    /// Stage of the credential rotation that a child process has applied.
    RotationApplied(ChildProcessName, Option<CredentialRotationProgress>),
    /// Time at which the node was removed on purpose, or `None` if it is not removed.
    Removed(Option<String>),
}

impl ObservedNodeState {
    /// Merges a probe result. Returns `true` if the cluster view or the client port has changed, which the reconcile
    /// steps must see.
    pub(crate) fn merge_probe(&mut self, probe: &NodeHealthProbeResult) -> bool {
        let is_reachable = |node: &str| probe.peers.iter().any(|peer| peer.node == node && peer.reachable);
        let holders = self.join_slots().iter().map(|slot| (slot.node.clone(), is_reachable(&slot.node)));
        self.join_slot_tracker = self.join_slot_tracker.updated(holders, probe.finished_at);
        self.api_failures = if probe.is_api_unreachable() { self.api_failures.saturating_add(1) } else { 0 };
        self.has_all_routes = probe.peers.iter().all(|peer| peer.has_route);
        self.missing_route_probes = probe.has_missing_route().then(|| match self.missing_route_probes {
            Some((count, at)) if probe.finished_at < at + ROUTE_REDIAL_INTERVAL => (count, at),
            previous => (previous.map_or(1, |(count, _)| count.saturating_add(1)), probe.finished_at),
        });
        if probe.view.reported_leader.is_some() {
            self.last_pid_with_leader = probe.pid;
        }
        self.leaderless_since = probe.pid.filter(|_| self.last_pid_with_leader != probe.pid).map(|pid| {
            self.leaderless_since
                .filter(|(known_pid, _)| *known_pid == pid)
                .unwrap_or((pid, probe.finished_at))
        });
        let port = probe.client_port();
        let mut view = probe.view.clone();
        view.meta_group = view.meta_group.map(|group| group.resolve_names(&self.known_server_names()));
        let has_changed = *self.view != view || self.client_port != port;
        self.view = Arc::new(view);
        self.client_port = port;
        has_changed
    }

    /// Returns whether the engine process is a nats-server, whose config the agent writes. That includes a standby
    /// server.
    #[must_use]
    pub fn runs_nats_server(&self, settings: &AgentSettings) -> bool {
        let is_server = |(pid, kind)| self.engine.pid == Some(pid) && kind == EngineKind::NatsServer;
        match settings.engine.kind {
            EngineKind::NatsServer => self.engine.pid.is_some(),
            EngineKind::Nimsforest => self.running_engine.is_some_and(is_server),
        }
    }

    /// Returns whether this is the active NimsForest node, as opposed to a standby node.
    #[must_use]
    pub fn is_active_node(&self, settings: &AgentSettings) -> bool {
        let record = self.cluster_record();
        let is_founder = || record.is_none_or(|record| record.founder == settings.node.as_str());
        settings.engine.kind == EngineKind::Nimsforest
            && match self.failover_status.desired_role() {
                DesiredNimsforestRole::Unknown | DesiredNimsforestRole::Founder => is_founder(),
                DesiredNimsforestRole::Standby => false,
                DesiredNimsforestRole::Preparing | DesiredNimsforestRole::Active(_) => true,
            }
    }

    /// Returns the cluster's bootstrap record from the secrets that were last read.
    #[must_use]
    pub fn cluster_record(&self) -> Option<&SharedClusterRecord> {
        self.secrets.as_ref()?.secrets.record()
    }

    /// Returns the peer set from the last valid registry.
    #[must_use]
    pub fn peers(&self) -> Arc<PeerSet> {
        self.registry.as_ref().map(|snapshot| Arc::clone(&snapshot.peers)).unwrap_or_default()
    }

    /// Returns the monitoring addresses of the local server and of all peers that the meta leader reports as current.
    #[must_use]
    pub fn monitor_addresses(&self, settings: &AgentSettings) -> Vec<SocketAddr> {
        let group = self.view.meta_group.as_ref();
        let is_current =
            |node: &&RegisteredNode| group.is_some_and(|group| group.has_current_member(node.id.as_str()));
        let peers = self.peers();
        let others = peers.peers.iter().filter(is_current).map(RegisteredNode::monitor_addr);
        others.chain([settings.listen.monitor]).collect()
    }

    /// Returns this node's addresses, once they are known.
    #[must_use]
    pub fn addresses(&self) -> Option<NodeAddresses> {
        Some(NodeAddresses { address: self.address?, source_addresses: Arc::clone(&self.source_addresses) })
    }

    /// Returns the names of all servers that this forest may have had, including witnesses.
    fn known_server_names(&self) -> BTreeSet<String> {
        let Some(secrets) = self.secrets.as_ref().map(|snapshot| &snapshot.secrets) else {
            return BTreeSet::new();
        };
        let record = secrets.record();
        let nodes = self.registry.iter().flat_map(|snapshot| snapshot.registry.all_node_ids());
        let witness_hosts = record.iter().flat_map(|record| {
            let assignment = record.witness.as_ref().map(|assignment| assignment.node.clone());
            assignment.into_iter().chain([record.founder.clone()])
        });
        let mut names: BTreeSet<String> = nodes.chain(witness_hosts).collect();
        let witnesses =
            secrets.possible_witness_names(names.iter().map(String::as_str)).take(MAX_WITNESS_NAMES);
        names.extend(witnesses.collect::<Vec<_>>());
        names
    }

    /// Returns the join slots (turns to join the cluster) from the secrets that were last read.
    pub(crate) fn join_slots(&self) -> &[ClusterJoinSlot] {
        let record = self.cluster_record();
        record.map_or(&[], |record| &record.join_slots)
    }

    /// Returns the stage of the credential rotation from the secrets that were last read.
    #[must_use]
    pub fn rotation_progress(&self) -> Option<CredentialRotationProgress> {
        Some(self.cluster_record()?.rotation_progress())
    }

    /// Returns the current stage of the credential rotation if all of this node's servers and its cached secrets have
    /// reached it.
    #[must_use]
    pub fn applied_rotation(&self) -> Option<CredentialRotationProgress> {
        let progress = self
            .rotation_progress()
            .filter(|_| self.secrets.as_ref().is_some_and(|snapshot| snapshot.is_cached));
        let applied = [self.engine_rotation, self.witness_rotation, self.ingress_rotation];
        progress.filter(|_| applied.iter().all(|applied| *applied == progress))
    }

    /// Applies an update to the observed state.
    pub fn apply_update(&mut self, update: ObservedStateUpdate) {
        match update {
            ObservedStateUpdate::Address(addresses) => {
                self.address = Some(addresses.address);
                self.source_addresses = addresses.source_addresses;
            }
            ObservedStateUpdate::ShareDir(dir, latency) => {
                self.share_dir = Some(dir);
                self.share_latency = latency;
            }
            ObservedStateUpdate::ShareDirUnavailable => self.share_dir = None,
            ObservedStateUpdate::Registry(snapshot) => self.registry = Some(snapshot),
            ObservedStateUpdate::Secrets(snapshot) => self.secrets = Some(snapshot),
            ObservedStateUpdate::QuarantinedFiles(names) => self.quarantined_files = names.into(),
            ObservedStateUpdate::Binary(identity) => self.binary_identity = Some(identity),
            ObservedStateUpdate::FirewallRules(count) => self.firewall_rules = count,
            ObservedStateUpdate::RoutesEncrypted(encrypted) => self.routes_encrypted = encrypted,
            ObservedStateUpdate::Ingress(ingress) => self.ingress = ingress,
            ObservedStateUpdate::Certificate(certificate) => self.certificate = certificate,
            ObservedStateUpdate::RotationApplied(ChildProcessName::Engine, progress) => {
                self.engine_rotation = progress;
            }
            ObservedStateUpdate::RotationApplied(ChildProcessName::Ingress, progress) => {
                self.ingress_rotation = progress;
            }
            ObservedStateUpdate::RotationApplied(_, progress) => self.witness_rotation = progress,
            ObservedStateUpdate::Removed(removed_at) => self.removed_at = removed_at.map(Into::into),
        }
    }
}
