//! The observed state of the node and its forest. Checks and probes supply it, only the reconciler updates it, and
//! every step gets a copy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::address::Address;
use forest_core::health::{CertificateReport, Outside};
use forest_core::registry::{Followed, Node, Registry};
use forest_core::secrets::{Progress, Record, Secrets, Turn};
use tokio::sync::mpsc;

use crate::child::{ChildPhase, ChildStatus, Want};
use crate::files::FileIdentity;
use crate::node::{Ailment, Lives, Observation, Ruling, Rulings, Turns, View};
use crate::settings::{EngineKind, Settings};
use crate::share::ShareDir;

/// Limit on the number of witness names to generate, because the witness count is written by other nodes.
const MOST_NAMES: usize = 10_000;
/// Minimum interval between probes that count towards a missing route. A server redials only once a second.
const REDIAL: Duration = Duration::from_millis(900);

/// The observed state that all steps share. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The node's address.
    pub address: Option<Address>,
    /// Other source addresses from which the node may connect.
    pub sends_from: Arc<[Address]>,
    /// The verified share directory.
    pub dir: Option<Arc<ShareDir>>,
    /// Response time of the share, or `None` if no share is configured.
    pub share_latency: Option<Duration>,
    /// The last valid registry, read from the share or cached by a previous run.
    pub registry: Option<Arc<LastRead>>,
    /// The forest's secrets, read from the share or cached by a previous run.
    pub secrets: Option<Arc<SecretsRead>>,
    /// State of the engine process.
    pub engine: ChildView,
    /// Pid and kind of the engine process. A NimsForest node sometimes runs a standby server instead.
    pub runs: Option<(u32, EngineKind)>,
    /// Desired NimsForest role, from the failover controller.
    pub rulings: Rulings,
    /// Run history of NimsForest on this node.
    pub lives: Lives,
    /// State of the witness process.
    pub witness: ChildView,
    /// State of the ingress server process.
    pub front: ChildView,
    /// Endpoint for external clients, once the ingress server accepts them.
    pub outside: Option<Outside>,
    /// Details of this node's certificate.
    pub certificate: Option<CertificateReport>,
    /// The engine's hang, if the watchdog has detected one.
    pub ailing: Option<Ailment>,
    /// The witness's hang, if the watchdog has detected one.
    pub witness_ailing: Option<Ailment>,
    /// The cluster as the servers last reported it.
    pub view: Arc<View>,
    /// Pid of an engine that has not had a meta leader yet, and the time of its first probe.
    pub leaderless: Option<(u32, Instant)>,
    /// Pid of the last engine process that has had a meta leader.
    pub led: Option<u32>,
    /// Join slots as observed by this node.
    pub turns: Turns,
    /// Number of consecutive probes in which the JetStream API was unreachable despite a meta leader.
    pub deaf_looks: u32,
    /// Number of consecutive probes in which a route to a reachable peer was missing, and the time of the last one
    /// counted.
    pub routeless: Option<(u32, Instant)>,
    /// Whether this node's server has a route to every peer.
    pub routed: bool,
    /// Stage of the credential rotation that the engine has applied.
    pub engine_carried: Option<Progress>,
    /// Stage of the credential rotation that the witness has applied. It is also set if there is no witness.
    pub witness_carried: Option<Progress>,
    /// Stage of the credential rotation that the ingress server has applied. It is also set if there is no ingress
    /// server.
    pub front_carried: Option<Progress>,
    /// Whether the engine's routes use TLS, or `None` if no running engine has been checked.
    pub encrypts: Option<bool>,
    /// Names of the quarantined corrupt registry files next to the registry.
    pub corrupt_copies: Arc<[String]>,
    /// File identity of the engine binary.
    pub binary: Option<FileIdentity>,
    /// Number of the agent's firewall rules that are installed. It is `None` if none are desired or they could not be
    /// read.
    pub firewall_rules: Option<u64>,
    /// Client port that the engine reports. NimsForest picks it at random.
    pub client_port: Option<u16>,
    /// Time at which this node was removed on purpose.
    pub removed: Option<Arc<str>>,
    /// Whether the node is idle and is therefore polled less often.
    pub at_rest: bool,
}

/// A successfully parsed registry.
#[derive(Debug, Clone)]
pub struct LastRead {
    /// The registry's contents.
    pub registry: Registry,
    /// Time at which it was read from the share, or `None` for the cached copy in `state_dir`.
    pub at: Option<Instant>,
    /// The peer set derived from it, cached because it is needed many times a second.
    followed: Arc<Followed>,
}

impl LastRead {
    /// Wraps `registry` and derives this node's peer set from it.
    #[must_use]
    pub fn new(settings: &Settings, registry: Registry, at: Option<Instant>) -> Self {
        let followed = Arc::new(registry.followed(&settings.forest, &settings.node));
        Self { registry, at, followed }
    }
}

/// Successfully read secrets, which also hold the cluster's bootstrap record.
#[derive(Debug, Clone)]
pub struct SecretsRead {
    /// The contents of the secrets file.
    pub secrets: Secrets,
    /// Time at which they were read from the share, or `None` for the cached copy in `state_dir`.
    pub at: Option<Instant>,
    /// Whether the cached copy in `state_dir` is up to date.
    pub kept: bool,
}

/// The part of a child process's status that steps need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChildView {
    /// Pid of the process while it is running and has not been asked to stop.
    pub pid: Option<u32>,
    /// Whether the process is running or its supervisor will start it.
    pub active: bool,
    /// Whether the process has stopped on request.
    pub stopped: bool,
}

impl From<&ChildStatus> for ChildView {
    fn from(status: &ChildStatus) -> Self {
        let stopped = matches!(status.phase, ChildPhase::Stopped { .. });
        let active = !stopped && status.phase != ChildPhase::Idle;
        Self { pid: status.pid(), active, stopped }
    }
}

/// Identifies a child process of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildName {
    /// The engine.
    Engine,
    /// The witness.
    Witness,
    /// The admin server.
    Companion,
    /// The ingress server.
    Front,
}

/// Channel on which steps send the desired state of a child process.
pub type Wants = mpsc::UnboundedSender<(ChildName, Want)>;

/// The addresses under which peers see a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// The address that the node advertises.
    pub address: Address,
    /// Other source addresses from which it may connect, most important first.
    pub sends_from: Arc<[Address]>,
}

/// An update to the observed state, produced by a step's check.
#[derive(Debug, Clone)]
pub enum Fact {
    /// The node's advertised address and its other source addresses.
    Address(Place),
    /// The share directory, and its latency if a share is configured.
    Dir(Arc<ShareDir>, Option<Duration>),
    /// The share directory must not be used.
    NoDir,
    /// A valid registry.
    Registry(Arc<LastRead>),
    /// Valid secrets.
    Secrets(Arc<SecretsRead>),
    /// Names of the quarantined corrupt registry files that currently exist.
    CorruptCopies(Vec<String>),
    /// Current file identity of the engine binary.
    Binary(FileIdentity),
    /// Number of the agent's firewall rules that are installed.
    FirewallRules(Option<u64>),
    /// Whether the engine's routes use TLS, or `None` if no engine is running.
    Encrypts(Option<bool>),
    /// Endpoint for external clients.
    Outside(Option<Outside>),
    /// Details of this node's certificate.
    Certificate(Option<CertificateReport>),
    /// Stage of the credential rotation that a child process has applied.
    Carried(ChildName, Option<Progress>),
    /// Time at which the node was removed on purpose, or `None` if it is not removed.
    Removed(Option<String>),
}

impl Seen {
    /// Merges a probe result. Returns `true` if the cluster view or the client port has changed, which the steps must
    /// see.
    pub(crate) fn observed(&mut self, observation: &Observation) -> bool {
        let reached = |node: &str| observation.peers.iter().any(|peer| peer.node == node && peer.tcp);
        let joining = self.joining().iter().map(|turn| (turn.node.clone(), reached(&turn.node)));
        self.turns = self.turns.seen(joining, observation.at);
        self.deaf_looks = if observation.is_deaf() { self.deaf_looks.saturating_add(1) } else { 0 };
        self.routed = observation.peers.iter().all(|peer| peer.route);
        self.routeless = observation.lacks_a_route().then(|| match self.routeless {
            Some((looks, at)) if observation.at < at + REDIAL => (looks, at),
            before => (before.map_or(1, |(looks, _)| looks.saturating_add(1)), observation.at),
        });
        if observation.view.own_leader.is_some() {
            self.led = observation.pid;
        }
        self.leaderless = observation
            .pid
            .filter(|_| self.led != observation.pid)
            .map(|pid| self.leaderless.filter(|(known, _)| *known == pid).unwrap_or((pid, observation.at)));
        let port = observation.client_port();
        let mut view = observation.view.clone();
        view.group = view.group.map(|group| group.named(&self.servers()));
        let news = *self.view != view || self.client_port != port;
        self.view = Arc::new(view);
        self.client_port = port;
        news
    }

    /// Returns whether the engine process is a nats-server, whose config the agent writes. That includes a standby
    /// server.
    #[must_use]
    pub fn runs_server(&self, settings: &Settings) -> bool {
        let is_server = |(pid, kind)| self.engine.pid == Some(pid) && kind == EngineKind::NatsServer;
        match settings.engine.kind {
            EngineKind::NatsServer => self.engine.pid.is_some(),
            EngineKind::Nimsforest => self.runs.is_some_and(is_server),
        }
    }

    /// Returns whether this is the active NimsForest node, as opposed to a standby node.
    #[must_use]
    pub fn is_active(&self, settings: &Settings) -> bool {
        let record = self.record();
        let founded = || record.is_none_or(|record| record.founder == settings.node.as_str());
        settings.engine.kind == EngineKind::Nimsforest
            && match self.rulings.latest() {
                Ruling::Unknown | Ruling::Founder => founded(),
                Ruling::StandsBy => false,
                Ruling::Prepares | Ruling::Runs(_) => true,
            }
    }

    /// Returns the cluster's bootstrap record from the secrets that were last read.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        self.secrets.as_ref()?.secrets.record()
    }

    /// Returns the peer set from the last valid registry.
    #[must_use]
    pub fn followed(&self) -> Arc<Followed> {
        self.registry.as_ref().map(|read| Arc::clone(&read.followed)).unwrap_or_default()
    }

    /// Returns the monitoring addresses of the local server and of all peers that the meta leader reports as current.
    #[must_use]
    pub fn monitors(&self, settings: &Settings) -> Vec<SocketAddr> {
        let group = self.view.group.as_ref();
        let is_there = |node: &&Node| group.is_some_and(|group| group.has_current(node.id.as_str()));
        let followed = self.followed();
        let others = followed.others.iter().filter(is_there).map(Node::monitor);
        others.chain([settings.listen.monitor]).collect()
    }

    /// Returns this node's addresses, once they are known.
    #[must_use]
    pub fn place(&self) -> Option<Place> {
        Some(Place { address: self.address?, sends_from: Arc::clone(&self.sends_from) })
    }

    /// Returns the names of all servers that this forest may have had, including witnesses.
    fn servers(&self) -> BTreeSet<String> {
        let Some(secrets) = self.secrets.as_ref().map(|read| &read.secrets) else { return BTreeSet::new() };
        let record = secrets.record();
        let nodes = self.registry.iter().flat_map(|read| read.registry.every_node());
        let keepers = record.iter().flat_map(|record| {
            let duty = record.witness.as_ref().map(|duty| duty.node.clone());
            duty.into_iter().chain([record.founder.clone()])
        });
        let mut names: BTreeSet<String> = nodes.chain(keepers).collect();
        let witnesses = secrets.witnesses(names.iter().map(String::as_str)).take(MOST_NAMES);
        names.extend(witnesses.collect::<Vec<_>>());
        names
    }

    /// Returns the join slots from the secrets that were last read.
    pub(crate) fn joining(&self) -> &[Turn] {
        let record = self.record();
        record.map_or(&[], |record| &record.joining)
    }

    /// Returns the stage of the credential rotation from the secrets that were last read.
    #[must_use]
    pub fn progress(&self) -> Option<Progress> {
        Some(self.record()?.progress())
    }

    /// Returns the current stage of the credential rotation if all of this node's servers and its cached secrets have
    /// reached it.
    #[must_use]
    pub fn carried(&self) -> Option<Progress> {
        let progress = self.progress().filter(|_| self.secrets.as_ref().is_some_and(|read| read.kept));
        let carried = [self.engine_carried, self.witness_carried, self.front_carried];
        progress.filter(|_| carried.iter().all(|carried| *carried == progress))
    }

    /// Applies a fact to the observed state.
    pub fn learn(&mut self, fact: Fact) {
        match fact {
            Fact::Address(place) => {
                self.address = Some(place.address);
                self.sends_from = place.sends_from;
            }
            Fact::Dir(dir, latency) => {
                self.dir = Some(dir);
                self.share_latency = latency;
            }
            Fact::NoDir => self.dir = None,
            Fact::Registry(read) => self.registry = Some(read),
            Fact::Secrets(read) => self.secrets = Some(read),
            Fact::CorruptCopies(names) => self.corrupt_copies = names.into(),
            Fact::Binary(identity) => self.binary = Some(identity),
            Fact::FirewallRules(count) => self.firewall_rules = count,
            Fact::Encrypts(encrypts) => self.encrypts = encrypts,
            Fact::Outside(outside) => self.outside = outside,
            Fact::Certificate(certificate) => self.certificate = certificate,
            Fact::Carried(ChildName::Engine, progress) => self.engine_carried = progress,
            Fact::Carried(ChildName::Front, progress) => self.front_carried = progress,
            Fact::Carried(_, progress) => self.witness_carried = progress,
            Fact::Removed(since) => self.removed = since.map(Into::into),
        }
    }
}
