//! This machine: the nodes of a forest are background agents, each on a loopback address of its own, all sharing one
//! registry in a plain directory. One command at a time works on a forest ([`lock`]).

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

/// Between two looks at an agent that is replaced.
const LOOK: Duration = Duration::from_millis(200);
/// How long a newer agent may take to come: the one before it waits for a minute until it says its version.
const AGENT: Duration = Duration::from_secs(90);

/// What is wanted of a local forest.
pub type Plan = record::Plan<Programs>;

/// Everything that forests of this machine need.
pub struct Local {
    /// Where things lie.
    pub layout: Layout,
    pub store: Store,
    http: Http,
    env: Environment,
    /// What is configured of the engine of new forests.
    engine: Engine,
}

impl Local {
    /// The local mode of this machine.
    ///
    /// # Errors
    /// [`Failure`] where this is no Linux, no home directory is known, or the state cannot be made.
    pub fn open(env: &Environment) -> Result<Self, Failure> {
        if !cfg!(target_os = "linux") {
            let message = "local forests need Linux: its loopback has an address for every node";
            return Err(Failure::new(Reason::NotSupported, message));
        }
        let layout = layout(env)?;
        let store = store(&layout)?;
        Ok(Self { layout, store, http: Http::new()?, env: env.clone(), engine: Engine::default() })
    }

    /// The same, where new forests have this engine.
    pub fn with_engine(self, engine: Engine) -> Self {
        Self { engine, ..self }
    }

    /// The nodes that have a directory.
    pub fn directories(&self, forest: &ForestId) -> Vec<NodeId> {
        let Ok(entries) = std::fs::read_dir(self.layout.forest(forest)) else {
            return Vec::new();
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Does an agent of this node run?
    pub fn runs(&self, forest: &ForestId, node: &NodeId) -> bool {
        !process::agents(&self.layout.node(forest, node)).is_empty()
    }

    /// Has this node any process?
    fn lives(&self, forest: &ForestId, node: &NodeId) -> bool {
        self.runs(forest, node) || !process::children(&self.layout.node(forest, node)).is_empty()
    }

    /// Of a forest that the registry does not know nothing may run: its nodes would get other settings and lose their
    /// secrets.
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
            "nodes of a forest {forest} run here, and the registry has lost it: {}; their agents put it back within \
             seconds: look with `morpheus status {forest}`, or choose another --name",
            nodes.join(", ")
        );
        Err(Failure::new(Reason::NameTaken, message))
    }

    /// A network that nobody has. The search begins at a place that follows from the name and the home, so that a dry run
    /// tells it.
    fn network(&self, registry: &Registry, forest: &ForestId) -> Result<Network, Failure> {
        let taken: BTreeSet<Network> =
            Plan::all(registry).filter_map(|plan| plan.network).chain(ports::busy()).collect();
        Network::choose(names::seed(forest, self.layout.root()), &taken).ok_or_else(|| {
            Failure::new(Reason::NotSupported, "every network of the loopback is taken: tear a forest down")
        })
    }

    /// Keeps files and values for the engines of a forest that is being planted.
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

    /// Starts a node's agent, unless it runs.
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

    /// Gives a node the programs and settings of the plan: its agent goes over to them, its servers run on.
    async fn equip(&self, plan: &Plan, node: &NodeId) -> Result<(), Failure> {
        node::prepare(&self.layout, plan, node)?;
        self.replace_agent(plan, node, &self.layout.node(&plan.id, node)).await
    }

    /// The agent that runs reads its settings anew, by executing the newer file; one that was started by another path
    /// than the node's own is ended and started: its servers go on meanwhile.
    async fn replace_agent(&self, plan: &Plan, node: &NodeId, dir: &NodeDir) -> Result<(), Failure> {
        let programs = &plan.programs;
        let refused =
            |err: std::io::Error| Failure::new(Reason::AgentStart, format!("the agent of {node}: {err}"));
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
                    "the agent of {node} does not go on as {} in time; the one of before may say why: {}",
                    programs.agent.display(),
                    dir.agent_log().display()
                );
                return Err(Failure::new(Reason::AgentStart, message));
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    /// Does the agent execute that file, and has it begun after it was `asked` to? With the same file it is the older
    /// one for a moment, which knows no newer settings.
    async fn has_come(&self, programs: &Programs, target: &Target, dir: &NodeDir, asked: Instant) -> bool {
        let executes = process::agents(dir).first().is_some_and(|agent| agent.executes(&programs.agent));
        let health = self.http.health(target).await;
        executes && health.is_ok_and(|health| health.report.uptime_seconds <= asked.elapsed().as_secs())
    }

    /// Checks the ports of those of `nodes` that have no process yet.
    async fn check_ports(&self, plan: &Plan, nodes: &[NodeId]) -> Result<(), Failure> {
        let is_nimsforest = plan.programs.engine == EngineKind::Nimsforest;
        let dead = nodes.iter().filter(|node| !self.lives(&plan.id, node));
        for ip in dead.filter_map(|node| plan.address(node)) {
            ports::check_in_time(ip, is_nimsforest).await?;
        }
        Ok(())
    }
}

/// Where a node is asked.
fn target(plan: &Plan, node: &NodeId) -> Result<Target, Failure> {
    let ip = plan.address(node).ok_or_else(|| {
        Failure::new(Reason::LocalState, format!("{node} has no address in the record of forest {}", plan.id))
    })?;
    Ok(Target::at(node.clone(), ip.into()))
}

/// Their registry.
pub fn store(layout: &Layout) -> Result<Store, Failure> {
    Store::local(&layout.registry(), &layout.queue(), layout.kept_registries())
}

/// Where the local forests of this user lie, whether or not there are any.
///
/// # Errors
/// [`Failure`] where no home directory is known.
pub fn layout(env: &Environment) -> Result<Layout, Failure> {
    let state = env.xdg("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        Failure::new(Reason::LocalState, "neither HOME nor XDG_STATE_HOME is set: set one of them")
    })?;
    Ok(Layout::new(state.join("morpheus/local")))
}
