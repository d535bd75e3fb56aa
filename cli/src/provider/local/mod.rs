//! The local provider. Each node is a background agent on its own loopback address, and all nodes share one registry in
//! an ordinary directory. Only one command works on a forest at a time ([`lock`]).

pub mod copies;
pub mod end;
pub mod launch;
pub mod layout;
pub mod lock;
pub mod logs;
pub mod node;
pub mod ports;
pub mod process;
pub mod programs;
mod provider;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::config::{Engine, EngineKind};
use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::forest::gifts::Brought;
use crate::forest::network::Network;
use crate::forest::probe::{Http, Target};
use crate::forest::ready::Awaited;
use crate::forest::record;
use crate::names;
use crate::store::Store;
use layout::{Layout, NodeDir};
use programs::Programs;

/// Poll interval while an agent is being replaced.
const LOOK: Duration = Duration::from_millis(200);
/// Timeout for a new agent to come up. The old agent may wait up to a minute for the new binary to print its version.
const AGENT: Duration = Duration::from_secs(90);

/// Desired state of a local forest.
pub type Plan = record::Plan<Programs>;

/// The local provider: its directory layout, registry and clients.
pub struct Local {
    /// Directory layout of local forests.
    pub layout: Layout,
    pub store: Store,
    http: Http,
    env: Environment,
    /// Configured engine for new forests.
    engine: Engine,
}

impl Local {
    /// Opens the local provider.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the OS is not Linux, no home directory is known, or the state directory cannot be
    /// created.
    pub fn open(env: &Environment) -> Result<Self, Failure> {
        if !cfg!(target_os = "linux") {
            let message = "local forests require Linux, because each node needs its own loopback address";
            return Err(Failure::new(Reason::NotSupported, message));
        }
        let layout = layout(env)?;
        let store = store(&layout)?;
        Ok(Self { layout, store, http: Http::new()?, env: env.clone(), engine: Engine::default() })
    }

    /// Sets the engine for new forests.
    pub fn with_engine(self, engine: Engine) -> Self {
        Self { engine, ..self }
    }

    /// Lists the forest's nodes that have a directory.
    pub fn directories(&self, forest: &ForestId) -> Vec<NodeId> {
        let Ok(entries) = std::fs::read_dir(self.layout.forest(forest)) else {
            return Vec::new();
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns whether the node's agent is running.
    pub fn runs(&self, forest: &ForestId, node: &NodeId) -> bool {
        !process::agents(&self.layout.node(forest, node)).is_empty()
    }

    /// Returns whether the node's agent or any of its children is running.
    fn lives(&self, forest: &ForestId, node: &NodeId) -> bool {
        self.runs(forest, node) || !process::children(&self.layout.node(forest, node)).is_empty()
    }

    /// Fails if nodes are running for a forest that is missing from the registry. Planting it again would overwrite
    /// their configuration and delete their secrets.
    fn nobody_lives(&self, registry: &Registry, forest: &ForestId) -> Result<(), Failure> {
        if registry.forest(forest).is_some() {
            return Ok(());
        }
        let nodes = self.directories(forest).into_iter().filter(|node| self.lives(forest, node));
        let nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
        if nodes.is_empty() {
            return Ok(());
        }
        let message = format!(
            "forest {forest} is missing from the registry but has nodes running on this machine: {}; their \
             agents restore the record within seconds, so check with `morpheus status {forest}`, or choose \
             another --name",
            nodes.join(", ")
        );
        Err(Failure::new(Reason::NameTaken, message))
    }

    /// Picks an unused loopback network. The search is seeded from the forest's name and the state directory, so a dry
    /// run predicts the result.
    fn network(&self, registry: &Registry, forest: &ForestId) -> Result<Network, Failure> {
        let taken: BTreeSet<Network> =
            Plan::all(registry).filter_map(|plan| plan.network).chain(ports::busy()).collect();
        Network::choose(names::seed(forest, self.layout.root()), &taken).ok_or_else(|| {
            Failure::new(Reason::NotSupported,
                "no free loopback network is left; tear down a local forest first")
        })
    }

    /// Stores the engines' files and variables for a forest that is being planted.
    fn keep_gifts(&self, forest: &ForestId, brought: &Brought) -> Result<(), Failure> {
        let dir = self.layout.gifts(forest);
        for (shelved, bytes) in &brought.contents {
            files::make_dir(&dir)?;
            files::replace_bytes(&dir.join(&shelved.file), bytes)?;
        }
        match brought.values.is_empty() {
            true => Ok(()),
            false => self.store.put_variables(forest, &brought.values),
        }
    }

    /// Starts a node's agent unless it is already running.
    fn start(&self, plan: &Plan, node: &NodeId) -> Result<Awaited, Failure> {
        let dir = self.layout.node(&plan.id, node);
        let agent = if self.runs(&plan.id, node) {
            None
        } else {
            node::prepare(&self.layout, plan, node)?;
            Some((launch::start(&plan.programs, &plan.gifts, &dir)?, dir.agent_log()))
        };
        Ok(Awaited { target: target(plan, node)?, agent })
    }

    /// Applies the plan's binaries and configuration to a node. The agent is replaced while its servers keep running.
    async fn equip(&self, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
        node::prepare(&self.layout, plan, node)?;
        self.replace_agent(plan, node, &self.layout.node(&plan.id, node)).await
    }

    /// Makes the running agent execute the new binary, which also reloads its configuration. An agent that was not
    /// started through the node's symlink is killed and restarted instead. Its servers keep running in both cases.
    async fn replace_agent(&self, plan: &Plan, node: &NodeId, dir: &NodeDir) -> Result<(), Failure> {
        let programs = &plan.programs;
        let refused =
            |err: std::io::Error| Failure::new(Reason::AgentStart, format!(
                "failed to signal the agent of {node}: {err}"));
        let running = process::agents(dir);
        launch::link(&programs.agent, dir)?;
        let asked = Instant::now();
        match running.first() {
            Some(agent) if agent.is_started_as(&dir.agent()) => agent.hup().map_err(refused)?,
            Some(agent) => {
                agent.kill().map_err(refused)?;
                agent.gone_within(AGENT).await;
                launch::start(programs, &plan.gifts, dir)?;
            }
            None => _ = launch::start(programs, &plan.gifts, dir)?,
        }
        let target = target(plan, node)?;
        while !self.has_come(programs, &target, dir, asked).await {
            if asked.elapsed() >= AGENT {
                let message = format!(
                    "timed out waiting for the agent of {node} to restart as {}; see its log for the cause: \
                     {}",
                    programs.agent.display(),
                    dir.agent_log().display()
                );
                return Err(Failure::new(Reason::AgentStart, message));
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Returns whether the agent runs the planned binary and has started since `requested_at`. If the binary is
    /// unchanged, only the uptime distinguishes it from the old agent, which has the old configuration.
    async fn has_come(&self, programs: &Programs, target: &Target, dir: &NodeDir, asked: Instant) -> bool {
        let executes = process::agents(dir).first().is_some_and(|agent| agent.executes(&programs.agent));
        let health = self.http.health(target).await;
        executes && health.is_ok_and(|health| health.report.uptime_seconds <= asked.elapsed().as_secs())
    }

    /// Checks that the ports are free for those `nodes` that have no process yet.
    async fn check_ports(&self, plan: &Plan, nodes: &[NodeId]) -> Result<(), Failure> {
        let is_nimsforest = plan.programs.engine == EngineKind::Nimsforest;
        let dead = nodes.iter().filter(|node| !self.lives(&plan.id, node));
        for ip in dead.filter_map(|node| plan.address(node)) {
            ports::check_in_time(ip, is_nimsforest).await?;
        }
        Ok(())
    }
}

/// Returns the address at which a node is queried.
fn target(plan: &Plan, node: &NodeId) -> Result<Target, Failure> {
    let ip = plan.address(node).ok_or_else(|| {
        Failure::new(Reason::LocalState, format!("{node} has no address in the record of forest {}", plan.id))
    })?;
    Ok(Target::at(node.clone(), ip.into()))
}

/// Opens the registry of the local forests.
pub fn store(layout: &Layout) -> Result<Store, Failure> {
    Store::local(&layout.registry(), &layout.queue(), layout.kept_registries())
}

/// Returns the directory layout of this user's local forests, whether or not any exist.
///
/// # Errors
/// Returns a [`Failure`] if no home directory is known.
pub fn layout(env: &Environment) -> Result<Layout, Failure> {
    let state = env.xdg("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        Failure::new(Reason::LocalState, "cannot locate the state directory: set HOME or XDG_STATE_HOME")
    })?;
    Ok(Layout::new(state.join("morpheus/local")))
}
