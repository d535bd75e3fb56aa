//! The interface between forest logic and the providers of machines.
//!
//! Provisioning, upgrading, shrinking and teardown are generic over it. Only `crate::provider` knows which provider a
//! forest uses.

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

/// An edit of the registry. It may be applied more than once, and returns `None` if it changes nothing.
pub type Edit<'a> = &'a mut dyn FnMut(&Registry) -> Result<Option<Registry>, Failure>;

/// Access to the registry and the forests' secrets, independent of the storage backend.
pub trait Ledger {
    /// Reads the current registry.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the registry cannot be read.
    fn read(&self) -> Result<Registry, Failure>;

    /// Applies an edit to the registry.
    ///
    /// # Errors
    /// Returns the edit's own error, or a [`Failure`] that explains what blocked the update.
    fn update(&self, change: Edit<'_>) -> Result<(), Failure>;

    /// Deletes the secrets of a forest. Missing secrets are not an error.
    ///
    /// # Errors
    /// Returns a [`Failure`] if a file cannot be deleted.
    fn forget_secrets(&self, forest: &ForestId) -> Result<(), Failure>;

    /// Deletes those of the forest's artifacts (`files`) from the share that no forest in `registry` uses.
    ///
    /// It is called under the lease, so a forest that is being recorded concurrently is either seen here or finds the
    /// artifacts already gone.
    fn sweep(&self, registry: &Registry, forest: &ForestId, files: &[Shelved]);
}

/// Applies a change to a forest record, and returns the new record and the nodes to provision.
///
/// # Errors
/// Returns the change's own error, or an error of [`Ledger::update`].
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
    done.ok_or_else(|| Failure::new(Reason::RegistryWrite, "internal error: the registry update finished without applying the change"))
}

/// The selection of log lines to show.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    /// The time of the oldest line to include.
    pub(crate) from: Option<Timestamp>,
    /// Whether to keep streaming new lines.
    pub(crate) follow: bool,
    /// Number of newest lines per node. `None` selects the provider's default.
    pub(crate) tail: Option<usize>,
}

/// The paths of the binaries for an upgrade.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Files<'a> {
    /// The new forest-agent binary.
    pub(crate) agent: Option<&'a Path>,
    /// The new engine binary.
    pub(crate) engine: Option<&'a Path>,
}

/// A source of machines for a forest's nodes.
pub(crate) trait Provider: Ledger {
    /// The record of the binaries that the nodes run.
    type Programs: Programs;
    /// The result of the preflight checks that run before nodes are created.
    type Prepared;
    /// The inspected binaries for an upgrade.
    type Newer;

    /// Default wait for new nodes to become healthy.
    const PLANTING: Duration;
    /// Default wait for a restarted node to become healthy.
    const RESTART: Duration;
    /// Whether a teardown keeps the nodes' data by default.
    const KEEPS_DATA: bool = false;

    /// Returns the HTTP client for probing nodes.
    fn http(&self) -> &Http;

    /// Returns the client for the registry and the secrets.
    fn store(&self) -> &Store;

    /// Returns troubleshooting advice for a new machine that does not respond.
    fn hint(ip: IpAddr) -> String;

    /// Describes what remains of the forest if the command is interrupted.
    fn rest(forest: &ForestId) -> String;

    /// Returns the command that resumes a plant: either the original command line (`command_line`), or one built from the
    /// minimal arguments (`args`).
    fn resume(typed: String, words: &str) -> String;

    /// Locks the forest for this command, if the provider needs a lock. `is_new` means that the forest is not recorded
    /// yet.
    fn hold(&self, forest: &ForestId, is_new: bool) -> Result<Option<InstanceLock>, Failure>;

    /// Finds the nodes of a forest, and any missing or leftover resources.
    async fn locate(&self, registry: &Registry, plan: &Plan<Self::Programs>) -> Located;

    /// Builds the command that runs forest-agent on a node with the given arguments.
    fn agent(
        &self,
        plan: &Plan<Self::Programs>,
        node: &NodeId,
        host: Host,
        words: &[&str],
    ) -> Result<Command, Failure>;

    /// Builds the command that forwards a port from a machine. Returns `None` if local clients can reach it directly.
    fn tunnel(
        &self,
        plan: &Plan<Self::Programs>,
        host: Host,
        forward: &str,
    ) -> Result<Option<Command>, Failure>;

    /// Passes the log lines of agents and engines to the callback, until it returns `false`.
    async fn logs(
        &self,
        forest: &Forest<'_, Self>,
        nodes: Vec<NodeId>,
        span: Span,
        tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
    ) -> Result<(), Failure>
    where
        Self: Sized;

    /// Checks that `additional_nodes` nodes can be created, without changing the forest. `record` is set if the forest is already
    /// recorded.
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

    /// Returns the notes to show the operator before nodes are created.
    fn notes<'a>(&self, prepared: &'a Self::Prepared) -> &'a [String];

    /// Returns the settings to record for a new forest.
    fn request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        prepared: &Self::Prepared,
    ) -> Result<Request<Self::Programs>, Failure>;

    /// Checks that the names and ports of these nodes are available.
    async fn is_free(&self, plan: &Plan<Self::Programs>, nodes: &[NodeId]) -> Result<(), Failure>;

    /// Describes everything that [`Self::provision`] would do, as JSON and as text.
    fn preview(
        &self,
        plan: &Plan<Self::Programs>,
        prepared: &Self::Prepared,
    ) -> Result<Option<(Value, String)>, Failure>;

    /// Creates whatever is missing of these nodes' machines, and starts their agents.
    async fn provision(
        &self,
        plan: &mut Plan<Self::Programs>,
        nodes: &[NodeId],
        prepared: &Self::Prepared,
        brought: &Brought,
        progress: &mut Progress,
    ) -> Result<Vec<Awaited>, Failure>;

    /// Repairs drift, and returns the members whose machines must be recreated or restarted.
    async fn repair(
        &self,
        forest: &ForestId,
        named: &args::Programs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, Failure>;

    /// Destroys the machine of a node that has left the forest.
    async fn destroy(&self, plan: &Plan<Self::Programs>, node: &NodeId) -> Result<(), Failure>;

    /// Destroys all machines of a forest, and returns the result for each node.
    async fn fell(
        &self,
        registry: &Registry,
        plan: &Plan<Self::Programs>,
        how: Taking,
        progress: &mut Progress,
    ) -> Result<Vec<Fate>, Failure>;

    /// Cleans up after a forest has been torn down. Fails if resources with its name remain that have another owner.
    async fn forget(&self, plan: &Plan<Self::Programs>) -> Result<(), Failure>;

    /// Sets environment variables for the forest's engines, and returns a message that explains when they take effect.
    async fn endow(
        &self,
        plan: &Plan<Self::Programs>,
        values: &[(String, Secret)],
        progress: &mut Progress,
    ) -> Result<String, Failure>;

    /// Inspects and validates the binaries for an upgrade.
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

    /// Upgrades one node to the new binaries, which the forest's record already lists.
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

    /// Returns the current cost of the provider's resources, or `None` if there is no cost or it is unknown.
    async fn bill(&self) -> Option<Bill> {
        None
    }

    /// Gives a node a new account for the share, and revokes the old one.
    ///
    /// # Errors
    /// Fails with `not_supported` if the provider does not manage share accounts. After any failure the node still has
    /// a working account.
    async fn renew_account(
        &self,
        forest: &Forest<'_, Self>,
        _: &NodeId,
        _: &mut Progress,
    ) -> Result<(), Failure>
    where
        Self: Sized,
    {
        let message = format!("morpheus does not manage the share accounts of forest {}, so it cannot rotate them", forest.plan.id);
        Err(Failure::new(Reason::NotSupported, message))
    }
}

/// Teardown options for machines that the operator owns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Taking {
    /// Whether to delete the nodes' data too.
    pub(crate) data: bool,
    /// Whether to abandon machines that are unreachable.
    pub(crate) force: bool,
}

/// Options for restarting a server during an upgrade.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Restart {
    /// Maximum wait for the restart.
    pub(crate) limit: Duration,
    /// Whether an older server version is allowed.
    pub(crate) downgrade: bool,
}

/// The located nodes of a forest, and any missing or leftover resources.
#[derive(Debug)]
pub(crate) struct Located {
    /// The nodes that can be probed.
    pub(crate) targets: Vec<Target>,
    /// Nodes without a known address.
    pub(crate) absent: Vec<Absent>,
    /// Leftover resources that belong to no node.
    pub(crate) orphans: Vec<Orphan>,
    /// The nodes' machines, or the reason that the provider could not list them.
    pub(crate) hosts: Result<Hosts, Failure>,
}

/// Sets the forest's CA on the non-loopback targets that serve HTTPS, because their traffic could be intercepted. If
/// the CA cannot be read, they are probed unencrypted.
fn know(store: &Store, registry: &Registry, forest: &ForestId, targets: &mut [Target]) {
    let entries = registry.entries(forest);
    let serves = |target: &Target| {
        !target.ip.is_loopback()
            && entries.iter().any(|entry| entry.id == target.node.as_str() && entry.serves_https())
    };
    if !targets.iter().any(serves) {
        return;
    }
    let secrets = store.secrets(forest).inspect_err(|err| {
        tracing::debug!(error = err.message.as_str(), "failed to read the CA; probing nodes unencrypted");
    });
    let trust = secrets.ok().and_then(|secrets| Some(secrets.record()?.trust()?.certificates()));
    let Some(authority) = trust.map(Arc::<str>::from) else { return };
    for target in targets.iter_mut().filter(|target| serves(target)) {
        target.authority = Some(Arc::clone(&authority));
    }
}

/// A forest together with its provider and its located nodes.
pub(crate) struct Forest<'a, P: Provider> {
    pub(crate) provider: &'a P,
    pub(crate) plan: Plan<P::Programs>,
    pub(crate) nodes: Located,
}

impl<'a, P: Provider> Forest<'a, P> {
    /// Locates the nodes of a forest.
    pub(crate) async fn locate(provider: &'a P, registry: &Registry, plan: Plan<P::Programs>) -> Self {
        let mut nodes = provider.locate(registry, &plan).await;
        know(provider.store(), registry, &plan.id, &mut nodes.targets);
        Self { provider, plan, nodes }
    }

    /// Returns a waiter for this forest's nodes with the given timeout.
    pub(crate) fn patience(&self, limit: Duration) -> Patience<'a> {
        Patience { http: self.provider.http(), limit, hint: P::hint }
    }

    /// Returns the probe target of one node.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the node does not exist or has no known address.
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

    /// Returns the probe targets of all nodes.
    ///
    /// # Errors
    /// Returns a [`Failure`] that names the first node without a known address.
    pub(crate) fn all(&self) -> Result<&[Target], Failure> {
        match self.nodes.absent.first() {
            None => Ok(&self.nodes.targets),
            Some(absent) => {
                let message = format!("{}: {}; nothing was changed", absent.node_id, absent.error);
                Err(Failure::new(Reason::AgentUnreachable, message))
            }
        }
    }

    /// Returns the machine of a node.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the node has no machine, or the provider could not list the machines.
    pub(crate) fn host(&self, node: &NodeId) -> Result<Host, Failure> {
        let hosts = self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        hosts.get(node).ok_or_else(|| {
            let message = format!(
                "{node} is missing or not running; run `morpheus repair {}` to restore it",
                self.plan.id
            );
            Failure::new(Reason::AgentUnreachable, message)
        })
    }

    /// Runs an agent command on `node` and returns its JSON result. Progress is shown under the node `progress_node`.
    ///
    /// # Errors
    /// Returns a [`Failure`] with the agent's own reason and message, or if the command cannot be run.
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

    /// Runs an agent command on `node` with a secret on its standard input, and returns its JSON result.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::exec`].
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
