//! The observed state of the node and its forest, grouped by subject. Checks and probes supply it, and only the
//! reconciler updates it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::secret::Secret;
use forest_core::health::{CertificateReport, IngressServerReport, LocalUsersReport, PrivatePortReport};
use forest_core::nats::jetstream_config::JetStreamSection;
use forest_core::signed_document::SignedDocumentVersion;
use forest_core::spec::server_config::{ServerConfigProgress, ServerConfigState};
use forest_host::atomic_file::FileIdentity;

use crate::config::AgentSettings;
use crate::host::opened_share::OpenedShare;
use crate::node::nimsforest::ObservedNimsforest;
use crate::node::{
    AcceptedDocument, LaunchComparison, NodeAddresses, NodeHealthProbeResult, ObservedChildProcess,
    ObservedCluster, ObservedClusterRecord, ObservedEngine, ObservedNetwork, ObservedRegistry, ObservedShare,
    ObservedTunnel, SystemAccountEndpoint,
};
use crate::servers::engine::EngineProperties;

/// Everything that the agent has observed. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct ObservedNodeState {
    /// The node's addresses and ports.
    pub network: ObservedNetwork,
    /// The share, the registry and the cluster record.
    pub share: ObservedShare,
    /// The engine process.
    pub engine: ObservedEngine,
    /// The fault for which the engine is kept stopped, while the disk of its store is almost full.
    pub full_disk: Option<Fault>,
    /// Set while the engine runs, although its store is gone.
    pub vanished_store: Option<VanishedStore>,
    /// The witness process.
    pub witness: ObservedChildProcess,
    /// The ingress server process.
    pub ingress: ObservedChildProcess,
    /// The cluster as the servers report it.
    pub cluster: ObservedCluster,
    /// The NimsForest application.
    pub nimsforest: ObservedNimsforest,
    /// The progress of the engine and the witness in applying the signed server configuration.
    pub engine_config: Option<ServerConfigProgress>,
    /// The last counter in `engine_config`, which stays known while that is `None`.
    pub written_config_counter: Option<u64>,
    /// The progress of the ingress server in applying it. It is also set if the node needs no such server.
    pub ingress_config: Option<ServerConfigProgress>,
    /// The first panic of a task in this run of the agent.
    pub panic: Option<Fault>,
    /// Whether the node is idle and is therefore polled less often.
    pub is_idle: bool,
}

/// A store that has vanished or been replaced under the running engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VanishedStore {
    /// Time of the first of the checks in a row that have not found it.
    pub since: Instant,
    /// Whether that is confirmed, and the other servers keep a quorum without this one.
    pub must_stop: bool,
}

/// The subjects on which this node's part in the cluster depends. The steps that start and stop members of the meta
/// group decide on all of them together, because they share one membership plan.
#[derive(Debug, Clone, Default)]
pub struct ObservedClusterMember {
    pub addresses: Option<NodeAddresses>,
    pub start_blocker: Option<Fault>,
    pub full_disk: Option<Fault>,
    pub share: ObservedShare,
    pub engine: ObservedEngine,
    pub witness: ObservedChildProcess,
    pub ingress: ObservedChildProcess,
    pub cluster: ObservedCluster,
    pub nimsforest: ObservedNimsforest,
}

impl ObservedClusterMember {
    /// Returns the address that the node advertises, once it is known.
    #[must_use]
    pub fn address(&self) -> Option<NodeAddress> {
        self.addresses.as_ref().map(|addresses| addresses.address)
    }

    /// Returns the pid of the engine, if that process has responded to the probe.
    #[must_use]
    pub fn responding_engine_pid(&self) -> Option<u32> {
        self.engine.pid().filter(|pid| self.cluster.view.responding_pid == Some(*pid))
    }

    /// Returns the endpoint for system account requests, which is normally the engine. If that has no system user,
    /// the node uses the local witness. Returns `None` if there is none, or no cluster record yet.
    #[must_use]
    pub fn system_account_endpoint(&self, settings: &AgentSettings) -> Option<SystemAccountEndpoint> {
        let record = self.share.cluster_record()?;
        let (address, witness) = if EngineProperties::of(settings).has_system_user {
            (settings.listen.client, None)
        } else if self.witness.pid.is_some() {
            let assignment =
                record.witness.as_ref().filter(|assignment| assignment.node == settings.node.as_str());
            (settings.witness_listen().client, assignment.map(|assignment| assignment.name.clone()))
        } else {
            return None;
        };
        Some(SystemAccountEndpoint { address, key: self.share.node_key()?.clone(), witness })
    }
}

/// An update to the observed state, produced by a reconcile step's check.
#[derive(Debug, Clone)]
pub enum ObservedStateUpdate {
    /// The node's advertised address and its other source addresses.
    Address(NodeAddresses),
    /// The share directory, and its latency if a share is configured.
    ShareDir(Arc<OpenedShare>, Option<Duration>),
    /// The share directory is unavailable and must not be used.
    ShareDirUnavailable,
    /// A valid registry was read.
    Registry(Arc<ObservedRegistry>),
    /// The node follows this signed document.
    Document(AcceptedDocument),
    /// A valid cluster record was read.
    ClusterRecord(Box<ObservedClusterRecord>),
    /// Names of the quarantined corrupt registry files that currently exist.
    QuarantinedFiles(Vec<String>),
    /// A recent forgery in the registry or the cluster record.
    Tampering(Option<Fault>),
    /// Whether the engine runs without its store.
    VanishedStore(Option<VanishedStore>),
    /// Current file identity of the engine binary.
    Binary(FileIdentity),
    /// The comparison of the engine process with its desired launch options, if there are both.
    EngineLaunch(Option<LaunchComparison>),
    /// Current file identity of the nats-server beside NimsForest.
    StandbyBinary(FileIdentity),
    /// Number of the agent's firewall rules that are installed.
    FirewallRules(Option<u64>),
    UnknownFirewall(Option<String>),
    /// The limit on local users that the firewall enforces.
    LocalUsers(Option<LocalUsersReport>),
    /// The reason why no server may start, or `None` if the forest's ports are filtered or the firewall is not managed.
    FirewallStartBlocker(Option<Fault>),
    /// The state of the tunnel, or `None` if the node needs none.
    Tunnel(Option<ObservedTunnel>),
    /// Endpoint for external clients.
    Ingress(Option<IngressServerReport>),
    /// Details of this node's certificate.
    Certificate(Option<CertificateReport>),
    /// This node's certificate, its intermediate and its private key, as PEM.
    ChainAndKey(Arc<Secret>),
    /// The digest of the TLS ports, if the agent serves all of them.
    TlsPorts(Option<String>),
    PrivatePort(Option<PrivatePortReport>),
    /// The version of the signed document whose certificates and pins the servers have loaded.
    CertificatesApplied(Option<SignedDocumentVersion>),
    /// The version of the signed document whose members the firewall admits.
    FirewallApplied(Option<SignedDocumentVersion>),
    /// The progress of the engine and the witness in applying the signed server configuration.
    EngineConfig(Option<ServerConfigProgress>),
    /// The progress of the ingress server in applying the signed server configuration.
    IngressConfig(Option<ServerConfigProgress>),
    /// Time at which the node was removed on purpose, or `None` if it is not removed.
    Removed(Option<String>),
}

impl ObservedNodeState {
    /// Copies the subjects on which this node's part in the cluster depends.
    #[must_use]
    pub fn cluster_member(&self) -> ObservedClusterMember {
        ObservedClusterMember {
            addresses: self.network.addresses.clone(),
            start_blocker: self.network.start_blocker(),
            full_disk: self.full_disk.clone(),
            share: self.share.clone(),
            engine: self.engine,
            witness: self.witness,
            ingress: self.ingress,
            cluster: self.cluster.clone(),
            nimsforest: self.nimsforest.clone(),
        }
    }

    /// Merges a probe result. Returns `true` if the cluster view or the client port has changed, which the reconcile
    /// steps must see.
    pub(crate) fn merge_probe(&mut self, probe: &NodeHealthProbeResult) -> bool {
        if let Some(pid) = self.engine.pid().filter(|pid| probe.view.responding_pid == Some(*pid)) {
            let is_server = self.engine.application_pid().is_none();
            self.engine.store_load.record_response(if is_server { Some(pid) } else { None });
        }

        let port = probe.client_port();
        let has_port_changed = std::mem::replace(&mut self.network.client_port, port) != port;
        self.cluster.merge_probe(probe, &self.share) || has_port_changed
    }

    /// Returns the version of the signed document if the servers, the firewall and the tunnel enforce it, also after a reboot.
    #[must_use]
    pub fn applied_document(&self) -> Option<SignedDocumentVersion> {
        let version = self.share.admitted().filter(|document| document.is_cached)?.content().version();
        let applied = [&self.network.certificates_document, &self.network.firewall_document];
        let is_applied = applied
            .into_iter()
            .chain(self.network.tunnel.as_ref().map(|tunnel| &tunnel.document))
            .all(|applied| applied.as_ref() == Some(&version));
        if is_applied { Some(version) } else { None }
    }

    /// Returns the non-members to which a server has a route. An empty list means that every server has listed its routes
    /// since the current document was applied.
    #[must_use]
    pub fn foreign_routes(&self) -> Option<Vec<String>> {
        let view = &self.cluster.view;
        let routes = &view.foreign_routes;
        let is_current = routes.complete_for.is_some()
            && routes.complete_for == self.applied_document()
            && view.responding_pid == self.engine.pid();
        if !is_current && routes.servers.is_empty() {
            return None;
        }
        Some(routes.servers.clone())
    }

    /// Returns the progress of all of this node's servers in applying the signed server configuration.
    #[must_use]
    pub fn server_config_progress(&self) -> Option<ServerConfigProgress> {
        let mut progress = self.engine_config?;
        if progress.state == ServerConfigState::Applied && self.ingress_config != Some(progress) {
            progress.state = ServerConfigState::Loading;
        }
        Some(progress)
    }

    /// Returns the `jetstream` section that applies to this node.
    #[must_use]
    pub fn jetstream_section(&self, settings: &AgentSettings) -> JetStreamSection {
        let signed = self.share.trusted.as_ref().map(|last_read| last_read.server_config.jetstream);
        settings.engine.jetstream.or(signed.unwrap_or_default())
    }

    /// Returns the interval at which the agent syncs the store, or `None` if the engine's own writes do that.
    #[must_use]
    pub fn store_sync_interval(&self, settings: &AgentSettings) -> Option<Duration> {
        self.engine.application_pid().filter(|_| !self.nimsforest.store_sync.syncs_every_write())?;
        Some(self.jetstream_section(settings).embedded_sync_interval())
    }

    /// Applies an update to the observed state.
    pub fn apply_update(&mut self, update: ObservedStateUpdate) {
        match update {
            ObservedStateUpdate::Address(addresses) => self.network.addresses = Some(addresses),
            ObservedStateUpdate::ShareDir(dir, latency) => {
                self.share.dir = Some(dir);
                self.share.latency = latency;
            }
            ObservedStateUpdate::ShareDirUnavailable => self.share.dir = None,
            ObservedStateUpdate::Registry(last_read) => self.share.set_registry(last_read),
            ObservedStateUpdate::Tampering(fault) => self.share.tampering = fault,
            ObservedStateUpdate::ClusterRecord(record) => self.share.set_record(*record),
            ObservedStateUpdate::Document(document) => {
                let previous = self.share.trusted.take();
                self.share.set_document(document);
                // Failures with other files, variables or streams must neither delay a rollback nor be blamed on a fix.
                if previous.zip(self.share.trusted.as_ref()).is_some_and(|(old, new)| {
                    old.engine_files != new.engine_files || old.env != new.env || old.suspends_nimsforest
                }) {
                    self.nimsforest.runs.failures = 0;
                }
            }
            ObservedStateUpdate::QuarantinedFiles(names) => self.share.quarantined_files = names.into(),
            ObservedStateUpdate::VanishedStore(store) => self.vanished_store = store,
            ObservedStateUpdate::Binary(identity) => self.engine.binary_identity = Some(identity),
            ObservedStateUpdate::EngineLaunch(comparison) => self.engine.launch = comparison,
            ObservedStateUpdate::StandbyBinary(identity) => {
                self.engine.standby_binary_identity = Some(identity);
            }
            ObservedStateUpdate::LocalUsers(report) => self.network.local_users = report,
            ObservedStateUpdate::FirewallRules(count) => self.network.firewall_rules = count,
            ObservedStateUpdate::UnknownFirewall(rules) => self.network.unknown_firewall = rules,
            ObservedStateUpdate::FirewallStartBlocker(fault) => self.network.firewall_start_blocker = fault,
            ObservedStateUpdate::Tunnel(tunnel) => self.network.tunnel = tunnel,
            ObservedStateUpdate::Ingress(ingress) => self.network.ingress_endpoint = ingress,
            ObservedStateUpdate::Certificate(certificate) => self.network.certificate = certificate,
            ObservedStateUpdate::ChainAndKey(pem) => self.network.chain_and_key = Some(pem),
            ObservedStateUpdate::TlsPorts(digest) => self.network.tls_ports_digest = digest,
            ObservedStateUpdate::PrivatePort(report) => self.network.private_port = report,
            ObservedStateUpdate::CertificatesApplied(version) => self.network.certificates_document = version,
            ObservedStateUpdate::FirewallApplied(version) => self.network.firewall_document = version,
            ObservedStateUpdate::EngineConfig(progress) => {
                self.engine_config = progress;
                self.written_config_counter =
                    progress.map(|progress| progress.counter).or(self.written_config_counter);
            }
            ObservedStateUpdate::IngressConfig(progress) => self.ingress_config = progress,
            ObservedStateUpdate::Removed(removed_at) => self.share.set_removed_at(removed_at.map(Into::into)),
        }
    }
}
