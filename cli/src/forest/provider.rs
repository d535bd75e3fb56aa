//! What forests ask of whoever has their machines. The flows that are the same for all are generic over it
//! (`planting`, `upgrade`, `shrink`, `teardown`): which provider it is, only
//! `crate::provider` knows.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{InstanceLock, Registry};
use forest_core::secret::Secret;
use jiff::Timestamp;
use serde_json::Value;
use tokio::process::Command;

use super::agent;
use super::bill::Bill;
use super::gifts::Brought;
use super::hosts::{Host, Hosts};
use super::logs::Line;
use super::probe::{Http, Target};
use super::ready::{Awaited, Patience};
use super::record::{Change, Plan, Programs, Request, number};
use super::report::{Absent, Orphan};
use super::server_download::ServerDownloader;
use super::shelf::Shelved;
use super::teardown::Fate;
use crate::args;
use crate::failure::Failure;
use crate::store::Store;
use crate::ui::Ui;
use crate::ui::progress::Progress;

/// A change of the registry; it may be applied more than once.
pub type Edit<'a> = &'a mut dyn FnMut(&Registry) -> Result<Option<Registry>, Failure>;

/// The forests' registry and secrets, through whichever door.
pub trait Ledger {
    /// The registry as it stands.
    ///
    /// # Errors
    /// [`Failure`] where it cannot be read.
    fn read(&self) -> Result<Registry, Failure>;

    /// Changes the registry.
    ///
    /// # Errors
    /// The change's own, or a [`Failure`] that says who or what is in the way.
    fn update(&self, change: Edit<'_>) -> Result<(), Failure>;

    /// Deletes the secrets of a forest; that there are none is no failure.
    ///
    /// # Errors
    /// [`Failure`]
    fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure>;

    /// Takes those programs away that `forest` had (`files`, on the share) and no forest of `registry` runs. Called under
    /// the lease: a forest that is just being recorded is seen, or finds them gone.
    fn sweep(&self, registry: &Registry, forest: &ForestId, files: &[Shelved]);
}

/// Carries out a change of a record; the plan, and the nodes to be worked on.
///
/// # Errors
/// The change's own, or those of [`Ledger::update`].
pub fn change<P>(
    ledger: &(impl Ledger + ?Sized),
    change: impl Fn(&Registry) -> Result<Change<P>, Failure>,
) -> Result<(Plan<P>, Vec<NodeId>), Failure> {
    let mut done = None;
    ledger.update(&mut |registry| {
        let (next, plan, nodes) = change(registry)?;
        done = Some((plan, nodes));
        Ok(next)
    })?;
    done.ok_or_else(|| Failure::new(Reason::RegistryWrite, "the registry was not asked"))
}

/// Which lines of the logs are wanted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    /// Not those that are older.
    pub(crate) from: Option<Timestamp>,
    /// Also those that are still to come.
    pub(crate) follow: bool,
    /// So many of the newest of each node; `None`: as many as are usual.
    pub(crate) tail: Option<usize>,
}

/// How the programs of an upgrade are named.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Files<'a> {
    /// forest-agent.
    pub(crate) agent: Option<&'a Path>,
    /// The engine.
    pub(crate) engine: Option<&'a Path>,
}

/// Whoever has the machines of a forest's nodes.
pub(crate) trait Provider: Ledger {
    /// What nodes run.
    type Programs: Programs;
    /// What was looked into before nodes are made.
    type Prepared;
    /// Programs that are to take the place of others.
    type Newer;

    /// So long new nodes may take to be healthy, if nothing else is said.
    const PLANTING: Duration;
    /// So long one that is restarted may take.
    const RESTART: Duration;
    /// Does what nodes stored stay after them, if nothing else is said?
    const KEEPS_DATA: bool = false;

    /// How nodes are asked.
    fn http(&self) -> &Http;

    /// Where registry and secrets are.
    fn store(&self) -> &Store;

    /// What a person can look at where a new machine stays silent.
    fn hint(ip: IpAddr) -> String;

    /// What an interrupted command leaves of a forest.
    fn rest(forest: &ForestId) -> String;

    /// The command that takes up a planting: this one as it was `typed`, or by no more than these `words`.
    fn resume(typed: String, words: &str) -> String;

    /// Keeps the forest for this command, where others could disturb it. `is_new`: it is about to be recorded.
    fn hold(&self, forest: &ForestId, is_new: bool) -> Result<Option<InstanceLock>, Failure>;

    /// Where the nodes of a forest are, and what does not fit together.
    async fn locate(&self, registry: &Registry, plan: &Plan<Self::Programs>) -> Located;

    /// A command of a node's agent.
    fn agent(
        &self,
        plan: &Plan<Self::Programs>,
        node: &NodeId,
        host: Host,
        words: &[&str],
    ) -> Result<Command, Failure>;

    /// What brings a port of a machine here; `None`: this machine's clients reach it anyway.
    fn tunnel(
        &self,
        plan: &Plan<Self::Programs>,
        host: Host,
        forward: &str,
    ) -> Result<Option<Command>, Failure>;

    /// Hands on what agents and engines wrote, until `tell` says that nobody reads any more.
    async fn logs(
        &self,
        forest: &Forest<'_, Self>,
        nodes: Vec<NodeId>,
        span: Span,
        tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
    ) -> Result<(), Failure>
    where
        Self: Sized;

    /// Looks whether `more` nodes can be made, and changes nothing. `plan`: the forest is recorded already.
    ///
    /// If the nodes need a nats-server and none is found, `downloader` may put one into the user's cache.
    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        plan: Option<&Plan<Self::Programs>>,
        more: usize,
        named: &args::Programs,
        downloader: ServerDownloader<'_>,
    ) -> Result<Self::Prepared, Failure>;

    /// What a person should know before nodes are made.
    fn notes<'a>(&self, prepared: &'a Self::Prepared) -> &'a [String];

    /// What is recorded of a new forest.
    fn request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        prepared: &Self::Prepared,
    ) -> Result<Request<Self::Programs>, Failure>;

    /// Are names and ports of these nodes to be had?
    async fn is_free(&self, plan: &Plan<Self::Programs>, nodes: &[NodeId]) -> Result<(), Failure>;

    /// Everything that [`Self::provision`] would do, for programs and for people.
    fn preview(
        &self,
        plan: &Plan<Self::Programs>,
        prepared: &Self::Prepared,
    ) -> Result<Option<(Value, String)>, Failure>;

    /// Makes what is missing of these nodes' machines, and has their agents started.
    async fn provision(
        &self,
        plan: &mut Plan<Self::Programs>,
        nodes: &[NodeId],
        prepared: &Self::Prepared,
        brought: &Brought,
        progress: &mut Progress,
    ) -> Result<Vec<Awaited>, Failure>;

    /// Puts right what does not fit together; the members whose machines have to be made or started anew.
    async fn repair(
        &self,
        forest: &ForestId,
        named: &args::Programs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, Failure>;

    /// Takes the machine of a node away that has left.
    async fn destroy(&self, plan: &Plan<Self::Programs>, node: &NodeId) -> Result<(), Failure>;

    /// Takes all machines of a forest away; what became of each node.
    async fn fell(
        &self,
        registry: &Registry,
        plan: &Plan<Self::Programs>,
        how: Taking,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure>;

    /// Forgets a forest that is gone. It fails where something of its name is left that is somebody else's.
    async fn forget(&self, plan: &Plan<Self::Programs>) -> Result<(), Failure>;

    /// Gives variables to the engines of a forest; how they take them over.
    async fn endow(
        &self,
        plan: &Plan<Self::Programs>,
        values: &[(String, Secret)],
        progress: &mut Progress,
    ) -> Result<String, Failure>;

    /// Looks into the programs that nodes are to go over to.
    async fn newer(&self, plan: &Plan<Self::Programs>, files: Files<'_>) -> Result<Self::Newer, Failure>;

    /// Makes the new binaries available to the nodes, and returns what the registry should record.
    ///
    /// Unless [`Provider::newer`] could check the nodes itself, each of `nodes` must accept the binaries first. New
    /// machines boot what is recorded, so a refused binary must not be recorded anywhere.
    async fn supply(
        &self,
        forest: &Forest<'_, Self>,
        nodes: &[&NodeId],
        newer: &Self::Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<Self::Programs, Failure>
    where
        Self: Sized;

    /// Has a node go over to them. `plan` has them already.
    async fn go_over(
        &self,
        forest: &Forest<'_, Self>,
        node: &NodeId,
        newer: &Self::Newer,
        restart: Restart,
        progress: &mut Progress,
    ) -> Result<(), Failure>
    where
        Self: Sized;

    /// What stands and costs money; `None`: nothing does, or nobody tells.
    async fn bill(&self) -> Option<Bill> {
        None
    }

    /// Gives a node a new account by which it opens the directory in which its forest is recorded; the old one ends.
    ///
    /// # Errors
    /// `not_supported` where nodes have none. One that fails leaves the node with an account that works.
    async fn renew_account(
        &self,
        forest: &Forest<'_, Self>,
        _: &NodeId,
        _: &mut Progress,
    ) -> Result<(), Failure>
    where
        Self: Sized,
    {
        let message = format!("the nodes of {} have no accounts that morpheus makes", forest.plan.id);
        Err(Failure::new(Reason::NotSupported, message))
    }
}

/// How machines are taken away that are somebody's own.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Taking {
    /// With what their nodes stored.
    pub(crate) data: bool,
    /// Also where they are not reached.
    pub(crate) force: bool,
}

/// How a server is restarted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Restart {
    /// So long it may take.
    pub(crate) limit: Duration,
    /// May it be an older one?
    pub(crate) downgrade: bool,
}

/// Where the nodes of a forest are, and what does not fit together.
#[derive(Debug)]
pub(crate) struct Located {
    /// Where they are asked.
    pub(crate) targets: Vec<Target>,
    /// Those that cannot be asked.
    pub(crate) absent: Vec<Absent>,
    /// What is there and belongs to no node.
    pub(crate) orphans: Vec<Orphan>,
    /// Their machines, or why nobody tells of them.
    pub(crate) hosts: Result<Hosts, Failure>,
}

/// Those that serve TLS are asked so, wherever somebody could listen or answer in between.
fn know(store: &Store, registry: &Registry, forest: &ForestId, targets: &mut [Target]) {
    let entries = registry.entries(forest);
    let serves = |target: &Target| {
        !target.ip.is_loopback()
            && entries.iter().any(|entry| entry.id == target.node.as_str() && entry.serves_https())
    };
    if !targets.iter().any(serves) {
        return;
    }
    let secrets = store.secrets(forest).inspect_err(|err| tracing::debug!("asked in clear: {}", err.message));
    let trust = secrets.ok().and_then(|secrets| Some(secrets.record()?.trust()?.certificates()));
    let Some(authority) = trust.map(Arc::<str>::from) else { return };
    for target in targets.iter_mut().filter(|target| serves(target)) {
        target.authority = Some(Arc::clone(&authority));
    }
}

/// A forest whose nodes were looked for.
pub(crate) struct Forest<'a, P: Provider> {
    pub(crate) provider: &'a P,
    pub(crate) plan: Plan<P::Programs>,
    pub(crate) nodes: Located,
}

impl<'a, P: Provider> Forest<'a, P> {
    /// Looks for them.
    pub(crate) async fn locate(provider: &'a P, registry: &Registry, plan: Plan<P::Programs>) -> Self {
        let mut nodes = provider.locate(registry, &plan).await;
        know(provider.store(), registry, &plan.id, &mut nodes.targets);
        Self { provider, plan, nodes }
    }

    /// How it is waited for.
    pub(crate) fn patience(&self, limit: Duration) -> Patience<'a> {
        Patience { http: self.provider.http(), limit, hint: P::hint }
    }

    /// Where one node is asked.
    ///
    /// # Errors
    /// [`Failure`] where there is no such node, or no address of it.
    pub(crate) fn one(&self, name: &str) -> Result<Target, Failure> {
        let Located { targets, absent, .. } = &self.nodes;
        if let Some(target) = targets.iter().find(|target| target.node.as_str() == name) {
            return Ok(target.clone());
        }
        if let Some(absent) = absent.iter().find(|absent| absent.node_id == name) {
            return Err(Failure::new(Reason::AgentUnreachable, format!("{name}: {}", absent.error)));
        }
        let mut known: Vec<String> = targets.iter().map(|target| target.node.to_string()).collect();
        known.extend(absent.iter().map(|absent| absent.node_id.clone()));
        known.sort_by_key(|node| number(node).unwrap_or(u64::MAX));
        Err(Failure::unknown(Reason::NodeUnknown, name, &known))
    }

    /// Where all are asked.
    ///
    /// # Errors
    /// [`Failure`] naming one of which no address is known.
    pub(crate) fn all(&self) -> Result<&[Target], Failure> {
        match self.nodes.absent.first() {
            None => Ok(&self.nodes.targets),
            Some(absent) => {
                let message = format!("{}: {}; nothing was changed", absent.node_id, absent.error);
                Err(Failure::new(Reason::AgentUnreachable, message))
            }
        }
    }

    /// The machine of a node.
    ///
    /// # Errors
    /// [`Failure`] where it has none, or nobody tells.
    pub(crate) fn host(&self, node: &NodeId) -> Result<Host, Failure> {
        let hosts = self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        hosts.get(node).ok_or_else(|| {
            let message = format!(
                "{node} is not there, or does not run: morpheus grow {} --repair brings it back",
                self.plan.id
            );
            Failure::new(Reason::AgentUnreachable, message)
        })
    }

    /// Runs a command of a node's agent; its JSON. Progress is shown for the node `of`.
    ///
    /// # Errors
    /// [`Failure`] with the agent's own reason and words, or where it cannot be run.
    pub(crate) async fn exec(
        &self,
        node: &NodeId,
        words: &[&str],
        of: &NodeId,
        progress: &mut Progress,
    ) -> Result<Value, Failure> {
        let command = self.provider.agent(&self.plan, node, self.host(node)?, words)?;
        agent::run(command, words, None, of.as_str(), progress).await
    }

    /// The same, with something on its standard input.
    ///
    /// # Errors
    /// As [`Self::exec`].
    pub(crate) async fn tell(
        &self,
        node: &NodeId,
        words: &[&str],
        input: &Secret,
        progress: &mut Progress,
    ) -> Result<Value, Failure> {
        let command = self.provider.agent(&self.plan, node, self.host(node)?, words)?;
        agent::run(command, words, Some(input), node.as_str(), progress).await
    }
}
