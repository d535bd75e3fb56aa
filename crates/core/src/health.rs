//! The body of `GET /health`, which forest-agent writes and morpheus reads.
//!
//! The format is `application/health+json` (draft-inadarei-api-health-check). Every key is always present, except
//! `reason`, `since`, `cause`, `remedy`, `peers`, `output` and `not_current` in a check.

mod acme;
mod backup;
mod crash;
mod events;
mod jetstream;
mod monitoring;
mod roles;
mod schema;
mod step;
mod tunnel;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Index, IndexMut};

use forest_basics::binary::EngineKind;
use forest_basics::engine_exit::LastEngineExit;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use forest_basics::time::Rfc3339Schema;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::signed_document::{DocumentSummary, SignedDocumentVersion};
use crate::spec::server_config::ServerConfigProgress;

pub use acme::{AcmeCertificateReport, AcmeFailure, AcmeReport};
pub use backup::BackupHealthReport;
pub use crash::EngineCrashReport;
pub use events::{
    ApplicationSummary, ComponentResults, EventCounts, FinishedEvents, NimsforestEventsReport,
    NimsforestExitReport, NimsforestFailure, ParkCause, SourceRefusals,
};
pub use jetstream::{JetStreamUsageReport, LowDiskReport};
pub use monitoring::{
    ForestProblem, NotificationReport, NotificationStage, NotifiedProblem, ScheduledVerificationReport,
};
pub use roles::role_labels;
pub use step::{AgentStep, ReconcileStepName};
pub use tunnel::{TunnelReport, TunnelState};

/// The media type of the health endpoint's response.
pub const CONTENT_TYPE: &str = "application/health+json";

/// A node's NimsForest role. NimsForest runs on one node of a forest at a time.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum NimsforestRole {
    /// NimsForest is running or starting on this node.
    Active,
    /// The node runs a held NimsForest, which can take over.
    Standby,
    /// The node is neither active nor standby for NimsForest, or the forest's engine is plain nats-server.
    #[default]
    #[serde(other)]
    None,
}

impl NimsforestRole {
    /// Returns the NimsForest role's name used in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The health report of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HealthReport {
    /// The node's overall health: `fail` if `engine:process` or `nats:server` fails. Otherwise the worst status of the
    /// checks, capped at `warn`.
    pub status: HealthStatus,
    /// Version of the health report's format: `1`.
    #[schemars(extend("const" = "1"))]
    pub version: String,
    /// Version of forest-agent. It is `null` for untrusted callers.
    #[serde(rename = "releaseId")]
    pub release_id: Option<String>,
    /// The node id again, under the key that the IETF health check draft defines.
    #[serde(rename = "serviceId")]
    pub service_id: String,
    /// The forest id.
    pub forest_id: ForestId,
    /// The node id.
    pub node_id: NodeId,
    /// The node's canonical address. It is `null` while it is unknown, and for untrusted callers.
    pub address: Option<String>,
    /// Seconds since the agent process started or last re-executed itself.
    pub uptime_seconds: u64,
    /// The name of the current reconcile step, or `ready`.
    #[schemars(with = "String")]
    pub step: AgentStep,
    /// State of the child process that provides the NATS server.
    pub engine: EngineProcessStatusReport,
    /// The node's NimsForest role.
    pub role: NimsforestRole,
    /// The result of NimsForest's start on this node. `null` while it is starting, and on nodes that are not active.
    pub nimsforest_start: Option<NimsforestStartResult>,
    /// NimsForest's events. It is absent in forests without NimsForest, and for untrusted callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nimsforest_events: Option<NimsforestEventsReport>,
    /// Age in seconds of the oldest event that NimsForest has on this node and has not finished, or `null` if there is none.
    pub oldest_held_message_seconds: Option<u64>,
    /// The load of the engine and of its machine.
    pub load: EngineLoad,
    /// The engine's peak CPU load in each minute of the last hour, in percent of one core. At most 60 values, oldest
    /// first.
    #[schemars(length(max = 60))]
    pub cpu_history: Vec<u16>,
    /// The version of the signed document whose members and certificates all of the node's servers and its firewall
    /// have loaded, or `null` while they are changing.
    pub applied_document: Option<SignedDocumentVersion>,
    /// The version of the signed document that this node follows, or `null` if it has accepted none.
    pub signed_document: Option<SignedDocumentVersion>,
    /// The summary of that document once it is on the node's disk. `null` before that, and in a hand-made forest.
    pub stored_document: Option<DocumentSummary>,
    /// Who may admit nodes according to that document, or `null` without one.
    pub admission: Option<AdmissionPolicy>,
    /// The node's progress in applying that document's `server` and `jetstream` sections. `null` without a document, and
    /// until the engine's configuration has been written.
    pub server_config: Option<ServerConfigProgress>,
    /// The state of the check of this node's replicas around a change, or `null` if the last change has passed it.
    pub gate: Option<GateState>,
    /// The digests of the binaries that the node runs.
    #[serde(default)]
    pub binaries: RunningBinaries,
    /// Whether the server's routes use TLS or the tunnel.
    pub routes_encrypted: bool,
    /// The tunnel for NimsForest's routes. It is absent with nats-server, in a local forest, and for untrusted callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TunnelReport>,
    /// The meta leader according to this node's server, or `null` if there is none.
    pub leader: Option<String>,
    /// Whether this node is the founder, which bootstrapped the forest.
    pub founder: bool,
    /// Whether this node runs the witness.
    pub witness: bool,
    /// JetStream usage on this node, or `null` while the server does not report it.
    pub jetstream: Option<JetStreamUsageReport>,
    /// The forest's scheduled backups, or `null` if the spec schedules none.
    pub backup: Option<BackupHealthReport>,
    /// The scheduled comparisons of the replicas. It is `null` without a schedule, and for untrusted callers.
    pub verification: Option<ScheduledVerificationReport>,
    /// The forest's notifications. It is `null` without a `notify` section, on all but three nodes, and for untrusted callers.
    pub notifications: Option<NotificationReport>,
    /// The current boot of the node's machine. It is `null` while it is unknown, and for untrusted callers.
    pub boot: Option<MachineBootReport>,
    /// The certificate of this node's servers, or `null` if they do not use TLS.
    pub certificate: Option<CertificateReport>,
    /// The port of `listen.client`, or `null` if that is a loopback address, which other machines cannot reach.
    pub remote_client_port: Option<u16>,
    /// Names the third-party firewall rules that may or may not drop the forest's traffic. It is absent if there are none,
    /// and for untrusted callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_firewall: Option<String>,
    /// The limit on local users that the firewall enforces. `null` if it enforces none, and for untrusted callers.
    pub local_users: Option<LocalUsersReport>,
    /// The ingress server for external clients, or `null` if there is none.
    pub ingress: Option<IngressServerReport>,
    /// The port of `clients.private`. It is absent while that is not served, and for untrusted callers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_port: Option<PrivatePortReport>,
    /// The limited users whose clients on this node use an inbox that is denied to them. Untrusted callers get none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users_with_denied_inbox: Vec<String>,
    /// The dotted keys of the limits that this node's agent.yaml sets, so that those of the spec do not apply to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overridden_limits: Vec<String>,
    /// Hash of the TLS ports, host names and supplied certificate that the agent serves. It is `null` if the spec has no
    /// `tls_port`, and while one of them is not served.
    pub tls_ports_digest: Option<String>,
    /// The node's automatic certificate. It is `null` unless the spec has `certificate: auto`, and for untrusted callers.
    pub acme: Option<AcmeReport>,
    /// Informational notes for the operator. They indicate neither a fault nor pending work, and do not affect
    /// `status`.
    pub notes: Vec<InformationalHealthNotice>,
    /// The results of the health checks, by key.
    pub checks: HealthChecks,
}

/// One boot of a node's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineBootReport {
    /// The kernel's random boot ID.
    pub id: String,
    /// Whether `/run/reboot-required` exists, which Debian and Ubuntu create after an update that needs a reboot.
    pub reboot_required: bool,
}

/// Who may admit nodes to a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionPolicy {
    /// Every machine that can write to the share may admit itself.
    Open,
    /// Only an operator may admit a node.
    Closed,
}

/// The state of a node's gate, which a change to the node must pass before the next node is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum GateState {
    /// The state before a change is recorded, and the node has not passed yet.
    Open,
    /// A replica has stopped or lost data since then. The node gives up its leaders, and no other node may restart.
    Failed,
}

/// The result of starting NimsForest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NimsforestStartResult {
    /// The reason why it keeps failing or runs without a part of its forest.yaml, or `null` if all of it is operational.
    /// The text is empty in a redacted report.
    pub error: Option<String>,
}

/// The SHA-256 digests of the binaries that a node runs, in hexadecimal. Each is `null` while it is unknown, and for
/// untrusted callers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RunningBinaries {
    /// The digest of forest-agent.
    pub agent: Option<String>,
    /// The digest of the running engine. While the engine is down, that of the installed one.
    pub engine: Option<String>,
    /// With NimsForest, the digest of the nats-server for the witness and the ingress server. It is
    /// absent while one of them still runs a binary that has been replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<String>,
}

/// The spec's `clients.local_users`, as a node's firewall enforces it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocalUsersReport {
    /// The users as the spec lists them.
    pub listed: Vec<String>,
    /// The listed users that have no access, because they do not exist on the node or run its ingress server.
    pub without_access: Vec<String>,
    /// The operators' ssh logins on this node, which have access too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logins: Vec<String>,
}

impl LocalUsersReport {
    /// Returns the users that have access, besides root and the engine's.
    pub fn admitted(&self) -> impl Iterator<Item = &str> {
        let listed = self.listed.iter().filter(|user| !self.without_access.contains(user));
        listed.chain(&self.logins).map(String::as_str)
    }
}

/// Summary of a server certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CertificateReport {
    /// The first bytes of the SHA-256 of the certificate's PEM, in hexadecimal.
    pub fingerprint: String,
    /// Fingerprint of the issuing CA, in the same format.
    pub ca_fingerprint: String,
    /// Expiry time of the certificate, RFC 3339. The agent renews the certificate well before it.
    #[schemars(with = "Rfc3339Schema")]
    pub not_after: String,
}

/// State of the ingress server, which accepts external clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IngressServerReport {
    /// The port on which the ingress server accepts external NATS clients.
    #[schemars(range(min = 1))]
    pub port: u16,
    /// Hash of the users, host names, protocols and supplied certificate that the ingress server has loaded.
    pub users_digest: String,
}

/// State of the port on which the clients in a private network connect without TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrivatePortReport {
    /// Hash of the settings in `clients.private` that are in effect.
    pub settings_digest: String,
    /// The addresses at which other machines reach the port.
    pub addresses: Vec<std::net::SocketAddr>,
}

/// An informational note in the health report about a permanent property of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InformationalHealthNotice {
    /// The stable reason code of the health note.
    pub reason: ReceivedReasonCode,
    /// The health note as a human-readable sentence. It never contains a secret, a host or a path.
    pub output: String,
}

/// State of the engine process, as its supervisor reports it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EngineProcessStatusReport {
    /// The engine kind: `nats-server` or `nimsforest`.
    #[schemars(extend("enum" = ["nats-server", "nimsforest"]))]
    pub kind: String,
    /// The NATS server version reported by the monitoring port. `null` while it is unknown, and for untrusted callers.
    pub version: Option<String>,
    /// The engine's process id. `null` while the engine is not running, and for untrusted callers.
    pub pid: Option<u32>,
    /// Number of restarts since the agent began to supervise the engine.
    pub restarts: u64,
    /// The engine's most recent exit, if any.
    pub last_exit: Option<LastEngineExit>,
    /// The most recent exit that the agent did not ask for, or `null` if it has noticed none since it started.
    pub last_crash: Option<EngineCrashReport>,
    /// The most recent crashes of this node's other servers, with the keys `witness` and `ingress`. It is absent if there is none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub auxiliary_crashes: BTreeMap<String, EngineCrashReport>,
    /// The engine's last log lines, oldest first. Empty for untrusted callers.
    pub log_tail: Vec<String>,
}

/// The load of the engine and its machine, and the node's clients. All fields except the load average are `null` while
/// the engine does not respond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EngineLoad {
    /// CPU usage in percent of one core.
    #[schemars(range(min = 0))]
    pub cpu_percent: Option<f64>,
    /// Resident memory in megabytes.
    #[schemars(range(min = 0))]
    pub mem_mb: Option<f64>,
    /// Number of local and external clients on the node. The agents' own connections are not counted.
    pub connections: Option<u64>,
    /// Number of those clients that are connected to the ingress server.
    #[serde(default)]
    pub external_connections: Option<u64>,
    /// Messages per second that the node's clients have sent since the previous probe, including requests and
    /// acknowledgements. The traffic of the agents and between the servers is not counted.
    #[schemars(range(min = 0))]
    pub client_messages_per_second: Option<f64>,
    /// The kernel's five-minute load average per core, in percent. It covers all processes on the machine, including
    /// those that wait for a disk, and can exceed 100.
    #[schemars(range(min = 0))]
    pub load_average_percent: Option<f64>,
}

/// The health checks, in the order of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HealthCheckName {
    /// Checks that the engine is running. The observed value is its pid, for callers that may see it.
    EngineProcess,
    /// Checks that the NATS server responds. The observed value is the round-trip time.
    NatsServer,
    /// Checks that JetStream is usable. The observed value is the size of the meta group.
    NatsJetstream,
    /// Checks that the peers are reachable. The observed value is the number of reachable peers.
    PeersReachable,
    /// Checks the node's registry entry. The observed value is the time since the last successful read.
    RegistryEntry,
    /// Checks that the share is mounted and responds. The observed value is its latency.
    ShareMounted,
    /// Checks that the agent's firewall rules are installed. The observed value is the number of rules.
    FirewallRules,
}

impl HealthCheckName {
    /// All health checks, in the order of the report.
    pub const ALL: [Self; 7] = [
        Self::EngineProcess,
        Self::NatsServer,
        Self::NatsJetstream,
        Self::PeersReachable,
        Self::RegistryEntry,
        Self::ShareMounted,
        Self::FirewallRules,
    ];

    /// Returns the health check's report key and the unit of its observed value.
    fn key_and_unit(self) -> (&'static str, &'static str) {
        match self {
            Self::EngineProcess => ("engine:process", "pid"),
            Self::NatsServer => ("nats:server", "ms"),
            Self::NatsJetstream => ("nats:jetstream", "nodes"),
            Self::PeersReachable => ("peers:reachable", "peers"),
            Self::RegistryEntry => ("registry:entry", "s"),
            Self::ShareMounted => ("share:mounted", "ms"),
            Self::FirewallRules => ("firewall:rules", "rules"),
        }
    }

    /// Returns the health check's key in the report.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.key_and_unit().0
    }

    /// Returns the unit of the health check's observed value.
    #[must_use]
    pub fn unit(self) -> &'static str {
        self.key_and_unit().1
    }

    /// Returns whether a failure of this check fails the whole node.
    #[must_use]
    pub fn is_fatal(self) -> bool {
        matches!(self, Self::EngineProcess | Self::NatsServer)
    }
}

impl fmt::Display for HealthCheckName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for HealthCheckName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for HealthCheckName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let key = String::deserialize(deserializer)?;
        let name = Self::ALL.into_iter().find(|name| name.as_str() == key);
        name.ok_or_else(|| D::Error::custom(format!("unknown health check {key}")))
    }
}

/// One value per health check. It serializes as an object that maps each key to a one-element list, because the IETF
/// health check draft uses lists.
#[derive(Debug, Clone, PartialEq)]
pub struct PerHealthCheck<T>([T; HealthCheckName::ALL.len()]);

/// The results of all health checks.
pub type HealthChecks = PerHealthCheck<ReportedHealthCheckResult>;

impl<T> PerHealthCheck<T> {
    /// Creates the values by calling `value_for` for each health check.
    pub fn new(value_for: impl FnMut(HealthCheckName) -> T) -> Self {
        Self(HealthCheckName::ALL.map(value_for))
    }

    /// Returns each health check's name and value, in the order of the report.
    #[must_use]
    pub fn iter(&self) -> [(HealthCheckName, &T); HealthCheckName::ALL.len()] {
        HealthCheckName::ALL.map(|name| (name, &self[name]))
    }

    /// Iterates mutably over the value of each health check, in the order of the report.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut()
    }
}

impl<T> Index<HealthCheckName> for PerHealthCheck<T> {
    type Output = T;

    fn index(&self, name: HealthCheckName) -> &T {
        &self.0[name as usize]
    }
}

impl<T> IndexMut<HealthCheckName> for PerHealthCheck<T> {
    fn index_mut(&mut self, name: HealthCheckName) -> &mut T {
        &mut self.0[name as usize]
    }
}

impl<T: Serialize> Serialize for PerHealthCheck<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter().map(|(name, result)| (name.as_str(), [result])))
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for PerHealthCheck<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Ignore unknown checks, which a newer agent may report.
        let mut by_name = BTreeMap::<String, Value>::deserialize(deserializer)?;
        let mut results = Vec::new();
        for name in HealthCheckName::ALL {
            let result = by_name
                .remove(name.as_str())
                .ok_or_else(|| D::Error::custom(format!("missing check {name}")))?;
            let [result] = serde_json::from_value::<[T; 1]>(result)
                .map_err(|err| D::Error::custom(format!("{name}: {err}")))?;
            results.push(result);
        }
        results.try_into().map(Self).map_err(|_| D::Error::custom("expected one result per check"))
    }
}

impl HealthChecks {
    /// Returns the node's overall status. Only a dead engine or an unresponsive NATS server fails the node.
    #[must_use]
    pub fn overall_status(&self) -> HealthStatus {
        let not_passing = self.iter().into_iter().filter(|(_, check)| check.status != HealthStatus::Pass);
        let node_status = |(name, check): (HealthCheckName, &ReportedHealthCheckResult)| {
            if name.is_fatal() && check.status == HealthStatus::Fail {
                HealthStatus::Fail
            } else {
                HealthStatus::Warn
            }
        };
        not_passing.map(node_status).max().unwrap_or(HealthStatus::Pass)
    }
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend(
    "if" = {"properties": {"status": {"const": "pass"}}},
    "then" = {"not": {"required": ["reason"]}},
    "else" = {"required": ["reason"]},
))]
pub struct ReportedHealthCheckResult {
    /// The health check's status.
    pub status: HealthStatus,
    /// Time of the health check, RFC 3339.
    #[schemars(with = "Rfc3339Schema")]
    pub time: String,
    /// The value that the health check measured, or `null` if there is nothing to measure.
    #[serde(rename = "observedValue")]
    #[schemars(with = "Option<f64>", range(min = 0))]
    pub observed_value: Value,
    /// The unit of the value that the health check measured.
    #[serde(rename = "observedUnit")]
    pub observed_unit: String,
    /// The health check's result as a human-readable sentence. It never contains a secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
    /// The reason code of the health check. Only set if the status is not `pass`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ReceivedReasonCode")]
    pub reason: Option<ReceivedReasonCode>,
    /// The time since which the check has not passed, if the agent knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Rfc3339Schema")]
    pub since: Option<Timestamp>,
    /// The problem, without advice. Only set if `output` ends with advice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub cause: Option<String>,
    /// The advice at the end of `output`. Only set if it is not the usual one for the reason code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub remedy: Option<String>,
    /// The state of each peer. Only set for `peers:reachable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<PeerConnectivityReport>")]
    pub peers: Option<Vec<PeerConnectivityReport>>,
    /// Members that the meta leader reports as not current. Only set for `nats:jetstream`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1))]
    pub not_current: Vec<String>,
    /// The warnings of the check besides the one in `reason`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_warnings: Vec<OtherWarning>,
}

/// A warning that a check has besides its main problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OtherWarning {
    /// The reason code.
    pub reason: ReceivedReasonCode,
    /// The problem, without advice.
    pub cause: String,
    /// The advice, or `null` if it is the usual one for the reason code.
    pub remedy: Option<String>,
}

/// Connectivity from this node to one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PeerConnectivityReport {
    /// The peer's node id.
    pub node_id: String,
    /// The peer's address. `null` for untrusted callers.
    pub address: Option<String>,
    /// Whether a TCP connection to the peer's cluster port succeeded.
    pub tcp: bool,
    /// Whether a route to the peer is established.
    pub route: bool,
    /// Whether the peer's machine does not respond at all. It is `false` if the machine refuses the connection.
    #[serde(default)]
    pub silent: bool,
    /// The route's round-trip time in milliseconds, as last measured by the server.
    #[schemars(range(min = 0))]
    pub rtt_ms: Option<f64>,
    /// Seconds since this node found the peer unreachable, or `null` while it is reachable.
    pub unreachable_seconds: Option<u64>,
    /// The size in bytes of the largest IP packet that reaches the peer. It is absent unless larger ones are silently dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_packet_bytes: Option<u16>,
    /// A description of the failure to reach the peer, if any.
    pub error: Option<String>,
}

impl ReportedHealthCheckResult {
    /// Returns the reason, if the check has one that this build knows.
    #[must_use]
    pub fn known_reason(&self) -> Option<Reason> {
        self.reason.as_ref()?.known()
    }

    /// Returns the result of the check without advice.
    #[must_use]
    pub fn cause(&self) -> &str {
        self.cause.as_deref().unwrap_or(&self.output)
    }

    /// Returns whether the health check reports `reason`.
    #[must_use]
    pub fn has_reason(&self, reason: Reason) -> bool {
        self.reason == Some(reason.into())
    }

    /// Returns whether the health check passes, or has only an [advisory](Reason::is_advisory) warning.
    #[must_use]
    pub fn passes_or_is_advisory(&self) -> bool {
        match self.status {
            HealthStatus::Pass => true,
            HealthStatus::Warn => self.known_reason().is_some_and(Reason::is_advisory),
            HealthStatus::Fail => false,
        }
    }

    /// Returns whether a command has no reason to keep waiting for the health check.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.passes_or_is_advisory()
            // Only the operator or a rollback can heal the node, and neither must wait for that first.
            || self.has_reason(Reason::GateFailed)
            // The command that waits for the node is the one that ends the suspension.
            || self.has_reason(Reason::NimsforestSuspended)
    }
}

impl HealthReport {
    /// Names the program that serves NATS on the node, such as `NimsForest with nats-server 2.12.8`. The reported
    /// version is always that of nats-server.
    #[must_use]
    pub fn describe_engine(&self) -> String {
        let program = match self.role {
            NimsforestRole::Standby => "a held NimsForest with nats-server",
            _ if self.engine.kind == EngineKind::Nimsforest.as_str() => "NimsForest with nats-server",
            _ => "nats-server",
        };
        match &self.engine.version {
            Some(version) => format!("{program} {version}"),
            None => program.to_owned(),
        }
    }

    /// Returns what the node reports about its peers.
    #[must_use]
    pub fn peers(&self) -> &[PeerConnectivityReport] {
        self.checks[HealthCheckName::PeersReachable].peers.as_deref().unwrap_or_default()
    }

    /// Returns whether all health checks are [settled](ReportedHealthCheckResult::is_settled), so that further waiting would not
    /// improve the report.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_check_settled = |(_, check): (HealthCheckName, &ReportedHealthCheckResult)| check.is_settled();
        self.status == HealthStatus::Pass
            || (self.status == HealthStatus::Warn && self.checks.iter().into_iter().all(is_check_settled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(status: HealthStatus) -> ReportedHealthCheckResult {
        ReportedHealthCheckResult {
            status,
            time: "2026-11-22T20:16:55Z".to_owned(),
            observed_value: Value::Null,
            observed_unit: "pid".to_owned(),
            output: String::new(),
            reason: None,
            since: None,
            cause: None,
            remedy: None,
            peers: None,
            not_current: Vec::new(),
            other_warnings: Vec::new(),
        }
    }

    #[test]
    fn version_of_nats_server_is_not_attributed_to_nimsforest() {
        let sample = forest_basics::testing::read_sample("0.1/http/health.json");
        let mut report: HealthReport = serde_json::from_str(&sample).unwrap();
        report.engine.version = Some("2.12.8".to_owned());
        for (kind, role, expected) in [
            ("nats-server", NimsforestRole::None, "nats-server 2.12.8"),
            ("nimsforest", NimsforestRole::Active, "NimsForest with nats-server 2.12.8"),
            ("nimsforest", NimsforestRole::Standby, "a held NimsForest with nats-server 2.12.8"),
        ] {
            (report.engine.kind, report.role) = (kind.to_owned(), role);
            assert_eq!(report.describe_engine(), expected);
        }
    }

    #[test]
    fn node_health_fails_only_on_engine_process_or_nats_server_checks_and_otherwise_warns() {
        assert_eq!(HealthChecks::new(|_| check(HealthStatus::Pass)).overall_status(), HealthStatus::Pass);
        for failing in HealthCheckName::ALL {
            let check_for =
                |name| check(if name == failing { HealthStatus::Fail } else { HealthStatus::Pass });
            let is_fatal = ["engine:process", "nats:server"].contains(&failing.as_str());
            assert_eq!(
                HealthChecks::new(check_for).overall_status(),
                if is_fatal { HealthStatus::Fail } else { HealthStatus::Warn },
                "{failing}"
            );
        }
    }

    #[test]
    fn health_warning_about_a_missing_ai_api_key_counts_as_a_settled_state() {
        let mut missing_key = check(HealthStatus::Warn);
        assert!(!missing_key.is_settled());
        missing_key.reason = Some(Reason::NimsforestNoKey.into());
        assert!(missing_key.is_settled());
        missing_key.status = HealthStatus::Fail;
        assert!(!missing_key.is_settled());
    }

    #[test]
    fn health_checks_json_round_trips_ignores_unknown_checks_and_requires_known_ones() {
        let checks = HealthChecks::new(|name| ReportedHealthCheckResult {
            output: name.to_string(),
            ..check(HealthStatus::Warn)
        });
        let mut json = serde_json::to_value(&checks).unwrap();
        let keys: Vec<_> = json.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(keys, HealthCheckName::ALL.map(HealthCheckName::as_str));
        assert_eq!(json["nats:server"][0]["output"], "nats:server");
        json["moon:phase"] = "full".into();
        assert_eq!(serde_json::from_value::<HealthChecks>(json.clone()).unwrap(), checks);
        json.as_object_mut().unwrap().remove("nats:server");
        let err = serde_json::from_value::<HealthChecks>(json).unwrap_err();
        assert!(err.to_string().contains("nats:server"), "{err}");
    }
}
