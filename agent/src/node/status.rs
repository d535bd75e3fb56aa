//! The status that the reconciler publishes. It holds the latest known value of everything that `/health` reports.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::binary::Sha256;
use forest_basics::clock_skew::ClockSkew;
use forest_basics::engine_exit::LastEngineExit;
use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{
    AcmeReport, AgentStep, EngineLoad, HealthCheckName, JetStreamUsageReport, MachineBootReport,
    NimsforestEventsReport, NimsforestRole, NimsforestStartResult, NotificationReport, PerHealthCheck,
    ScheduledVerificationReport,
};
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::SignedDocumentVersion;
use forest_core::spec::ForestSpec;
use forest_core::spec::server_config::ServerConfigProgress;
use jiff::Timestamp;
use tokio::sync::watch;

use crate::node::{
    AcceptedDocument, AgentEventLog, CpuHistory, ObservedNetwork, PendingGate, ReconcileStatsByStep,
    ScheduledBackupStatus,
};
use crate::servers::engine::EngineProperties;

/// A published state of the node. Cloning is cheap, because large fields are shared.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    pub agent: AgentInstanceInfo,
    /// Time at which the reconciler last made progress.
    pub last_heartbeat: Instant,
    pub step: AgentStep,
    pub network: ObservedNetwork,
    pub engine: EngineStatus,
    pub cluster: ClusterStatus,
    /// This node's NimsForest role.
    pub role: NimsforestRole,
    /// Target of the client proxy. It is `None` if the engine listens on the client port itself, is not running, or
    /// cannot process messages yet.
    pub proxy_target: Option<ClientProxyTarget>,
    /// Results of the seven health checks.
    pub checks: CheckResults,
    /// The current boot of the machine, once it is known.
    pub boot: Option<MachineBootReport>,
    /// The state of the scheduler and the notifier, which they publish themselves.
    pub background: watch::Receiver<BackgroundStatus>,
    /// The change that has not passed the gate, which the gate publishes itself.
    pub gate: watch::Receiver<PendingGate>,
    /// The digests of the binaries, which the task that hashes them publishes itself.
    pub binaries: watch::Receiver<BinaryDigests>,
    /// Recent state changes of the node.
    pub events: AgentEventLog,
    /// Counts and durations of the reconcile steps applied so far.
    pub step_stats: ReconcileStatsByStep,
}

impl NodeStatus {
    /// Returns the result of the latest probe of each peer.
    pub fn peers(&self) -> impl Iterator<Item = &PeerReachabilityResult> {
        self.checks[HealthCheckName::PeersReachable].peers.iter().flatten()
    }

    /// Returns the forest's spec, if a pinned key has signed it.
    pub fn authorized_spec(&self) -> Option<&ForestSpec> {
        let accepted = self.cluster.signed_document.as_ref()?;
        if accepted.is_open() {
            return None;
        }
        Some(&accepted.content().spec)
    }
}

/// The state of the work in the background. Each field is `None` while this node takes no part in that work.
#[derive(Debug, Clone, Default)]
pub struct BackgroundStatus {
    pub backup: Option<ScheduledBackupStatus>,
    pub verification: Option<ScheduledVerificationReport>,
    pub notifications: Option<NotificationReport>,
    pub acme: Option<AcmeReport>,
}

/// The digests of a node's binaries. Each is `None` while it is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub struct BinaryDigests {
    pub agent: Option<Sha256>,
    pub installed_engine: Option<Sha256>,
    /// The process that `running_engine` describes.
    pub engine_pid: Option<u32>,
    pub running_engine: Option<Sha256>,
    pub installed_standby: Option<Sha256>,
    /// The installed standby binary, unless a server still runs the one before it.
    pub running_standby: Option<Sha256>,
}

/// The identity and settings of the agent, which do not change while it runs.
#[derive(Debug, Clone)]
pub struct AgentInstanceInfo {
    pub forest: ForestId,
    pub node: NodeId,
    /// Id that distinguishes this agent from another one with the same node id.
    pub instance: Arc<str>,
    /// Start time of this agent.
    pub started_at: Instant,
    /// The poll interval. A health check result older than three intervals is stale.
    pub poll_interval: Duration,
    /// Configured lifetime of a certificate.
    pub certificate_lifetime: Duration,
    /// The dotted keys of the spec's limits that agent.yaml overrides.
    pub overridden_limits: Vec<String>,
    /// The configured address for NATS clients.
    pub client_listen: SocketAddr,
}

/// This node's part in the cluster, for `/health`.
#[derive(Debug, Clone, Default)]
pub struct ClusterStatus {
    /// Addresses of the peers, which may see more detail than untrusted callers.
    pub peer_ips: Arc<[IpAddr]>,
    /// The pinned operator keys or the key of an open forest, whose holders see as much as the peers.
    pub operator_keys: Vec<OperatorPublicKey>,
    /// The unreachable peers by node id, each with the time at which it was first found so.
    pub unreachable_since: BTreeMap<String, Instant>,
    /// Name of the meta leader.
    pub leader: Option<String>,
    /// Whether this node bootstrapped the cluster.
    pub is_founder: bool,
    /// Whether the witness runs on this node.
    pub runs_witness: bool,
    /// The limited users whose clients on this node use an inbox that is denied to them.
    pub users_with_denied_inbox: Vec<String>,
    /// JetStream usage on this node.
    pub jetstream: Option<Arc<JetStreamUsageReport>>,
    /// The version of the signed document that the servers and the firewall enforce.
    pub applied_document: Option<SignedDocumentVersion>,
    /// The result of NimsForest's last start on this node.
    pub nimsforest_start: Option<NimsforestStartResult>,
    /// NimsForest's events, if it is the engine.
    pub nimsforest_events: Option<NimsforestEventsReport>,
    /// Time at which the oldest event that NimsForest has and has not finished was stored.
    pub oldest_open_event: Option<Timestamp>,
    /// The signed document that this node follows.
    pub signed_document: Option<AcceptedDocument>,
    /// Whether that document has an unfinished operation, although no command holds the operation lock.
    pub has_interrupted_operation: bool,
    /// The progress in applying that document's server configuration.
    pub server_config: Option<ServerConfigProgress>,
}

impl ClusterStatus {
    /// Returns the value of `unreachable_since` for the status that follows this one at `now` with these `checks`.
    pub fn next_unreachable_since(&self, checks: &CheckResults, now: Instant) -> BTreeMap<String, Instant> {
        let peers = checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        let since = |node: &str| self.unreachable_since.get(node).copied().unwrap_or(now);
        peers
            .filter(|peer| !peer.reachable || peer.is_down())
            .map(|peer| (peer.node.clone(), since(&peer.node)))
            .collect()
    }
}

/// NimsForest process and port to which the client proxy relays clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientProxyTarget {
    /// Pid of the NimsForest process that accepts the proxied clients.
    pub pid: u32,
    pub address: SocketAddr,
}

/// Engine details for `/health`.
#[derive(Debug, Clone, Default)]
pub struct EngineStatus {
    /// Properties of the configured engine.
    pub properties: &'static EngineProperties,
    /// Server version, as reported on the monitoring port.
    pub version: Option<String>,
    pub pid: Option<u32>,
    /// Number of engine starts after the first.
    pub restarts: u64,
    pub last_exit: Option<LastEngineExit>,
    /// The most recent exit that the agent did not ask for.
    pub last_crash: Option<LastEngineExit>,
    /// The most recent such exits of the witness and the ingress server, by the name of their step.
    pub auxiliary_crashes: BTreeMap<&'static str, LastEngineExit>,
    pub log_tail: Arc<[String]>,
    /// The load that the engine last reported.
    pub load: EngineLoad,
    /// CPU history of the last hour.
    pub cpu_history: CpuHistory,
}

#[derive(Debug, Clone, PartialEq)]
pub struct HealthCheckResult {
    /// Outcome of the health check.
    pub status: HealthStatus,
    pub reason: Option<Reason>,
    /// Message for the operator.
    pub output: String,
    /// The fault that `output` describes, with its message and its remedy apart.
    pub fault: Option<Fault>,
    /// The time since which the check has not passed. It is set when the result is published.
    pub since: Option<Timestamp>,
    /// Message for untrusted callers. It is empty if the health check passes.
    pub public_output: String,
    /// Whether the health check does not pass but the agent is about to fix the cause.
    pub in_progress: bool,
    pub observed_value: HealthCheckMeasurement,
    /// Time of the health check, or `None` if it has never run.
    pub checked_at: Option<Instant>,
    /// Details of each peer, set only for `peers:reachable`.
    pub peers: Option<Vec<PeerReachabilityResult>>,
    /// Members that the meta leader reports as not current, set only for `nats:jetstream`.
    pub not_current: Vec<String>,
    /// The warnings that `fault` would hide.
    pub other_warnings: Vec<Fault>,
}

/// A value that a health check measured.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HealthCheckMeasurement {
    /// The health check has nothing to measure.
    Absent,
    Count(u64),
    Millis(f64),
    /// A point in time, reported as the seconds elapsed at the time of the request.
    Since(Instant),
}

/// Probe result for one peer, unredacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerReachabilityResult {
    pub node: String,
    pub address: String,
    /// Whether the peer's cluster port is reachable.
    pub reachable: bool,
    pub has_route: bool,
    /// Round-trip time of the route.
    pub rtt: Option<Duration>,
    /// Description of why the peer probe failed. It contains no address.
    pub error: Option<String>,
    /// The source address that the peer sees for this node, if the peer rejects it because it is not in this node's
    /// registry entry.
    pub unlisted_source: Option<IpAddr>,
    /// The skew of the peer's clock, if it is large enough to explain a missing route.
    pub clock_skew: Option<ClockSkew>,
    /// The size of the largest IP packet that reaches the peer, if larger ones are silently dropped.
    pub max_packet_bytes: Option<u16>,
    /// `None` if the peer is reachable, or if its route still delivers messages.
    pub outage: Option<PeerOutage>,
}

impl PeerReachabilityResult {
    /// Returns whether a request to the peer's server would get no response, even if its route is still listed.
    pub fn is_down(&self) -> bool {
        self.outage.is_some()
    }

    /// Returns whether the peer's whole machine seems to be gone, so that its agent would not respond either.
    pub fn is_silent(&self) -> bool {
        self.outage == Some(PeerOutage::Machine)
    }
}

/// The part of a peer that does not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerOutage {
    /// The machine responds, for example by refusing the connection.
    Server,
    Machine,
}

/// Results of the seven health checks.
pub type CheckResults = PerHealthCheck<HealthCheckResult>;

impl HealthCheckResult {
    pub fn pass(observed_value: HealthCheckMeasurement, output: impl Into<String>, at: Instant) -> Self {
        Self {
            status: HealthStatus::Pass,
            reason: None,
            output: output.into(),
            fault: None,
            since: None,
            public_output: String::new(),
            in_progress: false,
            observed_value,
            checked_at: Some(at),
            peers: None,
            not_current: Vec::new(),
            other_warnings: Vec::new(),
        }
    }

    /// Returns a result with `status` for a health check that does not pass because of `fault`.
    pub fn from_fault(
        status: HealthStatus,
        fault: &Fault,
        observed_value: HealthCheckMeasurement,
        at: Instant,
    ) -> Self {
        Self {
            status,
            reason: Some(fault.reason),
            fault: Some(fault.clone()),
            // Use the generic remedy, because a specific one may also contain a path.
            public_output: format!("{}; {}", fault.public_message(), fault.reason.remedy()),
            ..Self::pass(observed_value, fault.to_reported().to_string(), at)
        }
    }

    /// Returns the result of a health check that warns of `fault`.
    pub fn warn(fault: &Fault, observed_value: HealthCheckMeasurement, at: Instant) -> Self {
        Self::from_fault(HealthStatus::Warn, fault, observed_value, at)
    }

    /// Returns the result of a health check that fails because of `fault`.
    pub fn fail(fault: &Fault, observed_value: HealthCheckMeasurement, at: Instant) -> Self {
        Self::from_fault(HealthStatus::Fail, fault, observed_value, at)
    }

    /// Returns the output without the advice at its end.
    pub fn cause(&self) -> &str {
        match &self.fault {
            Some(fault) => &fault.message,
            None => &self.output,
        }
    }

    /// Marks the health check's problem as one that the agent is about to fix.
    pub fn in_progress(self) -> Self {
        Self { in_progress: true, ..self }
    }

    /// Returns the result of a health check that has not run yet: `fail` with the reason `starting`.
    pub fn starting() -> Self {
        Self {
            status: HealthStatus::Fail,
            reason: Some(Reason::Starting),
            public_output: "not checked yet".to_owned(),
            in_progress: true,
            checked_at: None,
            ..Self::pass(HealthCheckMeasurement::Absent, "not checked yet", Instant::now())
        }
    }
}
