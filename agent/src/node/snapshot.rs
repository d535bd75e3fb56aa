//! What the driver publishes: everything that /health says, as it was when it was last looked at.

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

/// One published state of the node. Cheap to clone: what is large is shared.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub forest: ForestId,
    pub node: NodeId,
    /// Tells this agent from another with the same id.
    pub instance: Arc<str>,
    /// When this agent began.
    pub started: Instant,
    /// How often things are looked at; what is older than three of these is stale.
    pub interval: Duration,
    /// When the driver last made progress.
    pub beat: Instant,
    pub address: Option<Address>,
    /// The step the node is at, or `ready`.
    pub step: &'static str,
    pub engine: EngineView,
    /// What this node is to NimsForest.
    pub role: Role,
    /// Where clients are to be forwarded; `None`: the engine listens for them itself, or there is none.
    pub onward: Option<Onward>,
    /// The seven checks.
    pub findings: Findings,
    /// Addresses of the peers, who may see more than strangers.
    pub peer_ips: Arc<[IpAddr]>,
    /// Whether the engine's routes use TLS, or `None` if no running engine has been checked.
    pub encrypted: Option<bool>,
    /// Who leads the meta group.
    pub leader: Option<String>,
    /// Did this node found it?
    pub founder: bool,
    /// Does the witness run here?
    pub witness: bool,
    /// What JetStream holds here.
    pub jetstream: Option<Arc<JetStreamReport>>,
    /// By which certificate this node is known.
    pub certificate: Option<CertificateReport>,
    /// How long such a one is good for.
    pub certificate_lifetime: Duration,
    /// Where clients from outside get in.
    pub outside: Option<Outside>,
    /// How far this node has carried out a rotation of credentials; `None`: not so far as the secrets say.
    pub rotation: Option<Progress>,
    /// The last state changes.
    pub events: Events,
    /// What was done so far.
    pub acts: Acts,
}

/// Where clients go on to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Onward {
    /// The process that takes them.
    pub pid: u32,
    pub at: SocketAddr,
}

/// The engine as /health shows it.
#[derive(Debug, Clone, Default)]
pub struct EngineView {
    /// `nats-server` or `nimsforest`.
    pub kind: &'static str,
    /// Told by its monitoring port.
    pub version: Option<String>,
    pub pid: Option<u32>,
    /// Starts after the first.
    pub restarts: u64,
    pub last_exit: Option<LastExit>,
    pub log_tail: Arc<[String]>,
    /// What it has to do, as it told last.
    pub load: Load,
    /// The same of the last hour.
    pub hour: Hour,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Finding {
    /// How it went.
    pub status: Status,
    pub reason: Option<Reason>,
    /// A sentence for a person.
    pub output: String,
    /// The same for strangers; empty where all is well.
    pub public: String,
    /// Not well, and the agent is about to put it right.
    pub under_way: bool,
    pub observed: Observed,
    /// When; `None`: never looked at.
    pub at: Option<Instant>,
    /// Of `peers:reachable` alone.
    pub peers: Option<Vec<Peer>>,
    /// Of `nats:jetstream` alone: members that the leader has lost sight of.
    pub not_current: Vec<String>,
}

/// A measured value.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Observed {
    /// Nothing to measure.
    Nothing,
    Count(u64),
    Millis(f64),
    /// Seconds since then, counted when somebody asks.
    Since(Instant),
}

/// One peer, with nothing left out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub node: String,
    pub address: String,
    /// TCP to its cluster port.
    pub tcp: bool,
    pub route: bool,
    /// How long a sign takes on that route, there and back.
    pub rtt: Option<Duration>,
    /// What failed; names no address.
    pub error: Option<String>,
    /// It does not let this node in, which it sees come from this address: none that this node's entry names.
    pub sees: Option<IpAddr>,
}

/// The seven checks.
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

    /// Not well: `status` and the fault that says why.
    pub fn of(status: Status, fault: &Fault, observed: Observed, at: Instant) -> Self {
        Self {
            status,
            reason: Some(fault.reason),
            output: format!("{}; {}", fault.message, fault.remedy()),
            // What helps with this very one may name a path too.
            public: format!("{}; {}", fault.for_strangers(), fault.reason.remedy()),
            under_way: false,
            observed,
            at: Some(at),
            peers: None,
            not_current: Vec::new(),
        }
    }

    /// The same finding where the agent is about to put it right.
    pub fn under_way(self) -> Self {
        Self { under_way: true, ..self }
    }

    /// Not looked at yet: `fail`, reason `starting`.
    pub fn starting() -> Self {
        Self {
            status: Status::Fail,
            reason: Some(Reason::Starting),
            output: "not looked at yet".to_owned(),
            public: "not looked at yet".to_owned(),
            under_way: true,
            observed: Observed::Nothing,
            at: None,
            peers: None,
            not_current: Vec::new(),
        }
    }

    /// The same finding where no more than a warning is due.
    pub fn at_most_warn(mut self) -> Self {
        self.status = self.status.min(Status::Warn);
        self
    }
}
