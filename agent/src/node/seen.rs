//! What is known of the world: learned by looks, kept by the driver alone, handed to every step by value.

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

/// So many names of servers are kept in mind: others write how many witnesses there have been.
const MOST_NAMES: usize = 10_000;
/// A server dials again after a second: looks that come sooner tell nothing new of a route that is missing.
const REDIAL: Duration = Duration::from_millis(900);

/// What the steps know of each other. A clone is cheap.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The node's address.
    pub address: Option<Address>,
    /// From which others it may send.
    pub sends_from: Arc<[Address]>,
    /// The directory of the share, verified.
    pub dir: Option<Arc<ShareDir>>,
    /// How long the share took to answer; `None` where no share is configured.
    pub share_latency: Option<Duration>,
    /// The last good registry, read now or kept from an earlier life.
    pub registry: Option<Arc<LastRead>>,
    /// The forest's secrets, read now or kept from an earlier life.
    pub secrets: Option<Arc<SecretsRead>>,
    /// The engine's process.
    pub engine: ChildView,
    /// What that process is: on a node of NimsForest's a nats-server stands in its place at times.
    pub runs: Option<(u32, EngineKind)>,
    /// Whether this node is to run it, where there is a claim.
    pub rulings: Rulings,
    /// NimsForest's lives here.
    pub lives: Lives,
    /// The witness's process.
    pub witness: ChildView,
    /// The process that takes clients from outside.
    pub front: ChildView,
    /// Where it does, once it does.
    pub outside: Option<Outside>,
    /// By which certificate this node is known.
    pub certificate: Option<CertificateReport>,
    /// Why the engine's process is to be replaced, if so.
    pub ailing: Option<Ailment>,
    /// The same of the witness's.
    pub witness_ailing: Option<Ailment>,
    /// What the servers last told of the cluster.
    pub view: Arc<View>,
    /// Since when the engine's process is looked at, while it has not known a meta leader yet.
    pub leaderless: Option<(u32, Instant)>,
    /// The process that has known one.
    pub led: Option<u32>,
    /// Whose turn it is to join, as it was watched.
    pub turns: Turns,
    /// In how many looks in a row the engine was deaf to the meta leader.
    pub deaf_looks: u32,
    /// In how many looks in a row the engine had no route to a node whose cluster port answers, and when the last was that counted.
    pub routeless: Option<(u32, Instant)>,
    /// Does this node's server have a route to every other node's?
    pub routed: bool,
    /// How far the engine has carried out a rotation of credentials.
    pub engine_carried: Option<Progress>,
    /// And the witness, or that there is none.
    pub witness_carried: Option<Progress>,
    /// And the front, or that there is none.
    pub front_carried: Option<Progress>,
    /// Whether the engine's routes use TLS, or `None` if no running engine has been checked.
    pub encrypts: Option<bool>,
    /// Corrupt copies of the registry that lie beside it.
    pub corrupt_copies: Arc<[String]>,
    /// Which file the engine's executable is.
    pub binary: Option<FileIdentity>,
    /// How many firewall rules of ours stand; `None` where none are wanted, or nobody could look.
    pub firewall_rules: Option<u64>,
    /// Where the engine takes clients, as it says itself: NimsForest chooses that port.
    pub client_port: Option<u16>,
    /// Since when this node is taken out on purpose.
    pub removed: Option<Arc<str>>,
    /// Nothing has happened here for long: it is looked at more seldom.
    pub at_rest: bool,
}

/// A registry that could be parsed.
#[derive(Debug, Clone)]
pub struct LastRead {
    /// Its content.
    pub registry: Registry,
    /// When it was read from the share; `None`: it is the copy kept in state_dir.
    pub at: Option<Instant>,
    /// Who the forest's nodes are by it, worked out once: it is asked for many times a second.
    followed: Arc<Followed>,
}

impl LastRead {
    /// What this node read.
    #[must_use]
    pub fn new(settings: &Settings, registry: Registry, at: Option<Instant>) -> Self {
        let followed = Arc::new(registry.followed(&settings.forest, &settings.node));
        Self { registry, at, followed }
    }
}

/// Secrets that could be read; a founding is recorded in them.
#[derive(Debug, Clone)]
pub struct SecretsRead {
    /// Their content.
    pub secrets: Secrets,
    /// When they were read from the share; `None`: they are the copy kept in state_dir.
    pub at: Option<Instant>,
    /// Does the copy in state_dir say the same?
    pub kept: bool,
}

/// A child's process, as far as steps need to know.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChildView {
    /// While it lives and nobody asked it to end.
    pub pid: Option<u32>,
    /// It lives, or will by itself.
    pub active: bool,
    /// It was asked to end, and has.
    pub stopped: bool,
}

impl From<&ChildStatus> for ChildView {
    fn from(status: &ChildStatus) -> Self {
        let stopped = matches!(status.phase, ChildPhase::Stopped { .. });
        let active = !stopped && status.phase != ChildPhase::Idle;
        Self { pid: status.pid(), active, stopped }
    }
}

/// Which child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildName {
    /// The engine.
    Engine,
    /// The witness.
    Witness,
    /// The companion.
    Companion,
    /// The front.
    Front,
}

/// Where steps say what they want of the children.
pub type Wants = mpsc::UnboundedSender<(ChildName, Want)>;

/// Where a node is, as others see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// The address that it gives to them.
    pub address: Address,
    /// From which others it may send, those first that matter most.
    pub sends_from: Arc<[Address]>,
}

/// One thing learned.
#[derive(Debug, Clone)]
pub enum Fact {
    /// The node's address, and from which others it may send.
    Address(Place),
    /// The share's directory, and its latency where there is a share.
    Dir(Arc<ShareDir>, Option<Duration>),
    /// The share's directory is not to be used.
    NoDir,
    /// A good registry.
    Registry(Arc<LastRead>),
    /// Good secrets.
    Secrets(Arc<SecretsRead>),
    /// The corrupt copies that lie there now.
    CorruptCopies(Vec<String>),
    /// Which file the engine's executable is now.
    Binary(FileIdentity),
    /// How many firewall rules of ours stand.
    FirewallRules(Option<u64>),
    /// Whether the engine's routes use TLS, or `None` if no engine is running.
    Encrypts(Option<bool>),
    /// Where clients from outside get in.
    Outside(Option<Outside>),
    /// By which certificate this node is known.
    Certificate(Option<CertificateReport>),
    /// How far a child has carried out a rotation of credentials.
    Carried(ChildName, Option<Progress>),
    /// Taken out on purpose, or no more.
    Removed(Option<String>),
}

impl Seen {
    /// Takes in what an observation told; `true`: it is news to the steps.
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

    /// Does the engine's process run a nats-server of ours, by a configuration that the agent writes?
    #[must_use]
    pub fn runs_server(&self, settings: &Settings) -> bool {
        let is_server = |(pid, kind)| self.engine.pid == Some(pid) && kind == EngineKind::NatsServer;
        match settings.engine.kind {
            EngineKind::NatsServer => self.engine.pid.is_some(),
            EngineKind::Nimsforest => self.runs.is_some_and(is_server),
        }
    }

    /// Is this the node that runs NimsForest? The others stand by.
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

    /// The founding, by the secrets as they were read last.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        self.secrets.as_ref()?.secrets.record()
    }

    /// Who the forest's nodes are, by the last good registry.
    #[must_use]
    pub fn followed(&self) -> Arc<Followed> {
        self.registry.as_ref().map(|read| Arc::clone(&read.followed)).unwrap_or_default()
    }

    /// Where the servers that the meta leader calls current are monitored, the one here among them.
    #[must_use]
    pub fn monitors(&self, settings: &Settings) -> Vec<SocketAddr> {
        let group = self.view.group.as_ref();
        let is_there = |node: &&Node| group.is_some_and(|group| group.has_current(node.id.as_str()));
        let followed = self.followed();
        let others = followed.others.iter().filter(is_there).map(Node::monitor);
        others.chain([settings.listen.monitor]).collect()
    }

    /// Where this node is, once that is known.
    #[must_use]
    pub fn place(&self) -> Option<Place> {
        Some(Place { address: self.address?, sends_from: Arc::clone(&self.sends_from) })
    }

    /// The names of all servers that this forest may have had.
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

    /// Whose turn it is to join, by the secrets as they were read last.
    pub(crate) fn joining(&self) -> &[Turn] {
        let record = self.record();
        record.map_or(&[], |record| &record.joining)
    }

    /// How far the rotation of credentials is, by the secrets as they were read last.
    #[must_use]
    pub fn progress(&self) -> Option<Progress> {
        Some(self.record()?.progress())
    }

    /// How far this node has carried it out: its servers, and the copy that it keeps.
    #[must_use]
    pub fn carried(&self) -> Option<Progress> {
        let progress = self.progress().filter(|_| self.secrets.as_ref().is_some_and(|read| read.kept));
        let carried = [self.engine_carried, self.witness_carried, self.front_carried];
        progress.filter(|_| carried.iter().all(|carried| *carried == progress))
    }

    /// Takes a fact in.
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
