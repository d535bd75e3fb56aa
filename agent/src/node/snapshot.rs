//! The snapshot that the reconciler publishes. It holds the latest known value of everything that `/health` reports.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::address::Address;
use forest_core::health::{
    CertificateReport, JetStreamReport, LastExit, Load, Outside, PerCheck, Role, Status,
};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::secrets::Progress;

use crate::fault::Fault;
use crate::node::{Acts, Events, Hour};

/// A published state of the node. Cloning is cheap, because large fields are shared.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub forest: ForestId,
    pub node: NodeId,
    /// Id that distinguishes this agent from another one with the same node id.
    pub instance: Arc<str>,
    /// Start time of this agent.
    pub started: Instant,
    /// The poll interval. A result older than three intervals is stale.
    pub interval: Duration,
    /// Time at which the reconciler last made progress.
    pub beat: Instant,
    pub address: Option<Address>,
    /// Name of the node's current step, or `ready`.
    pub step: &'static str,
    pub engine: EngineView,
    /// This node's NimsForest role.
    pub role: Role,
    /// Target of the client proxy. It is `None` if the engine listens on the client port itself or is not running.
    pub onward: Option<Onward>,
    /// Results of the seven health checks.
    pub findings: Findings,
    /// Addresses of the peers, which may see more detail than untrusted callers.
    pub peer_ips: Arc<[IpAddr]>,
    /// Whether the engine's routes use TLS, or `None` if no running engine has been checked.
    pub encrypted: Option<bool>,
    /// Name of the meta leader.
    pub leader: Option<String>,
    /// Whether this node bootstrapped the cluster.
    pub founder: bool,
    /// Whether the witness runs on this node.
    pub witness: bool,
    /// JetStream usage on this node.
    pub jetstream: Option<Arc<JetStreamReport>>,
    /// Details of this node's certificate.
    pub certificate: Option<CertificateReport>,
    /// Configured lifetime of a certificate.
    pub certificate_lifetime: Duration,
    /// Endpoint for external clients.
    pub outside: Option<Outside>,
    /// Stage of the credential rotation that this node has applied, or `None` if it lags behind the secrets.
    pub rotation: Option<Progress>,
    /// Recent state changes.
    pub events: Events,
    /// Statistics of the applies so far.
    pub acts: Acts,
}

/// Target to which the proxy relays clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Onward {
    /// Pid of the process that accepts the clients.
    pub pid: u32,
    pub at: SocketAddr,
}

/// Engine details for `/health`.
#[derive(Debug, Clone, Default)]
pub struct EngineView {
    /// `nats-server` or `nimsforest`.
    pub kind: &'static str,
    /// Server version, as reported on the monitoring port.
    pub version: Option<String>,
    pub pid: Option<u32>,
    /// Number of starts after the first.
    pub restarts: u64,
    pub last_exit: Option<LastExit>,
    pub log_tail: Arc<[String]>,
    /// The load that the engine last reported.
    pub load: Load,
    /// CPU history of the last hour.
    pub hour: Hour,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Finding {
    /// Outcome of the check.
    pub status: Status,
    pub reason: Option<Reason>,
    /// Message for the operator.
    pub output: String,
    /// Message for untrusted callers. It is empty if the check passes.
    pub public: String,
    /// Whether the check does not pass but the agent is about to fix the cause.
    pub under_way: bool,
    pub observed: Observed,
    /// Time of the check, or `None` if it has never run.
    pub at: Option<Instant>,
    /// Details of each peer, set only for `peers:reachable`.
    pub peers: Option<Vec<Peer>>,
    /// Members that the meta leader reports as not current, set only for `nats:jetstream`.
    pub not_current: Vec<String>,
}

/// A measured value.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Observed {
    /// Nothing to measure.
    Nothing,
    Count(u64),
    Millis(f64),
    /// A point in time, reported as the seconds elapsed at the time of the request.
    Since(Instant),
}

/// Probe result for one peer, unredacted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub node: String,
    pub address: String,
    /// Whether the peer's cluster port is reachable.
    pub tcp: bool,
    pub route: bool,
    /// Round-trip time of the route.
    pub rtt: Option<Duration>,
    /// Description of the failure. It contains no address.
    pub error: Option<String>,
    /// The source address that the peer sees for this node, if the peer rejects it because it is not in this node's
    /// registry entry.
    pub sees: Option<IpAddr>,
}

/// Results of the seven health checks.
pub type Findings = PerCheck<Finding>;

impl Finding {
    pub fn pass(observed: Observed, output: impl Into<String>, at: Instant) -> Self {
        Self {
            status: Status::Pass,
            reason: None,
            output: output.into(),
            public: String::new(),
            under_way: false,
            observed,
            at: Some(at),
            peers: None,
            not_current: Vec::new(),
        }
    }

    /// Returns a result with `status` for a check that does not pass because of `fault`.
    pub fn of(status: Status, fault: &Fault, observed: Observed, at: Instant) -> Self {
        Self {
            status,
            reason: Some(fault.reason),
            output: format!("{}; {}", fault.message, fault.remedy()),
            // Use the generic remedy, because a specific one may also contain a path.
            public: format!("{}; {}", fault.for_strangers(), fault.reason.remedy()),
            under_way: false,
            observed,
            at: Some(at),
            peers: None,
            not_current: Vec::new(),
        }
    }

    /// Marks the problem as one that the agent is about to fix.
    pub fn under_way(self) -> Self {
        Self { under_way: true, ..self }
    }

    /// Returns the result of a check that has not run yet: `fail` with the reason `starting`.
    pub fn starting() -> Self {
        Self {
            status: Status::Fail,
            reason: Some(Reason::Starting),
            output: "not checked yet".to_owned(),
            public: "not checked yet".to_owned(),
            under_way: true,
            observed: Observed::Nothing,
            at: None,
            peers: None,
            not_current: Vec::new(),
        }
    }

    /// Caps the status at `warn`.
    pub fn at_most_warn(mut self) -> Self {
        self.status = self.status.min(Status::Warn);
        self
    }
}
