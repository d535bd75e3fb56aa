//! The local provider. Each node is a background agent on its own loopback address, and all nodes share one registry in
//! an ordinary directory.

pub mod launch;
pub mod layout;
pub mod node;
pub mod ports;
pub mod process;
mod provider;
mod stop;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_basics::id::{ForestId, NodeId};
use forest_basics::platform::{self, OperatingSystem};
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::registry::Registry;
use layout::LocalForestDirLayout;
use rustix::process::Signal;

use crate::binaries::cache::ArtifactCache;
use crate::config::{EngineBinarySelectionConfig, EngineKind};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::{NodeAwaitingReadiness, name_generator};
use crate::record::ForestRecord;
use crate::record::loopback::LoopbackNetwork;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};

/// How to get a first forest on a system that does not support local ones.
pub(crate) const REMOTE_FOREST_ADVICE: &str = "run `morpheus config init cloud` and `morpheus plant cloud`, or run \
    `morpheus plant ssh USER@HOST` to use your own Linux machines";

/// Poll interval while an agent reloads.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for an agent to reload. It may wait up to a minute for its binary to print its version.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(90);

/// The provider that runs forests on this host: its directory layout, registry and clients.
pub struct LocalForestProvider {
    /// Directory layout of local forests.
    pub layout: LocalForestDirLayout,
    pub registry_client: RegistryClient,
    http: NodeProbeHttpClient,
    env: EnvironmentVariables,
    /// Configured engine for new forests.
    engine: EngineBinarySelectionConfig,
}

impl LocalForestProvider {
    /// Opens the provider that runs forests on this host.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the OS is not Linux, no home directory is known, or the state directory cannot be
    /// created.
    pub fn open(config_path: Option<&std::path::Path>, env: &EnvironmentVariables) -> Result<Self, CliError> {
        if !platform::is_linux() {
            let message = format!(
                "local forests need Linux, because forest-agent does not run on {}",
                OperatingSystem::current()
            );
            return Err(CliError::new(Reason::NotSupported, message).with_next(REMOTE_FOREST_ADVICE));
        }
        let layout = layout(env)?;
        let registry_client = open_registry(&layout)?.with_operator(config_path, env);
        Ok(Self {
            layout,
            registry_client,
            http: NodeProbeHttpClient::new()?,
            env: env.clone(),
            engine: EngineBinarySelectionConfig::default(),
        })
    }

    /// Sets the engine for new forests, which is nats-server unless its kind is stated.
    pub fn with_engine(self, engine: EngineBinarySelectionConfig) -> Self {
        let kind = engine.kind.or(Some(EngineKind::NatsServer));
        Self { engine: EngineBinarySelectionConfig { kind, ..engine }, ..self }
    }

    /// Lists a local forest's nodes that have a directory on this host.
    pub fn nodes_with_directory(&self, forest: &ForestId) -> Vec<NodeId> {
        let Ok(entries) = std::fs::read_dir(self.layout.forest(forest)) else {
            return Vec::new();
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns whether the node's agent is running.
    pub fn is_agent_running(&self, forest: &ForestId, node: &NodeId) -> bool {
        !process::find_agents(&self.layout.node(forest, node)).is_empty()
    }

    /// Returns whether the node's agent or any of its children is running.
    fn has_running_process(&self, forest: &ForestId, node: &NodeId) -> bool {
        self.is_agent_running(forest, node)
            || !process::find_children(&self.layout.node(forest, node)).is_empty()
    }

    /// Returns whether `node` is dead, and its agent would wait for a store that has been deleted.
    fn has_lost_store(&self, forest: &ForestId, node: &NodeId) -> bool {
        let dir = self.layout.node(forest, node);
        matches!(dir.data().try_exists(), Ok(false))
            && dir.store_records().iter().any(|path| path.exists())
            && !self.has_running_process(forest, node)
    }

    /// Fails if nodes are running for a forest that is missing from the registry. Planting it again would overwrite
    /// their configuration and delete their secrets.
    fn check_no_unrecorded_nodes(&self, registry: &Registry, forest: &ForestId) -> Result<(), CliError> {
        if registry.forest(forest).is_some() {
            return Ok(());
        }

        let nodes = self
            .nodes_with_directory(forest)
            .into_iter()
            .filter(|node| self.has_running_process(forest, node));
        let nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
        if nodes.is_empty() {
            return Ok(());
        }

        let message = format!(
            "forest {forest} is missing from the registry but has nodes running on this machine: {}",
            nodes.join(", ")
        );
        let next = format!(
            "their agents restore the record within seconds, so check with `morpheus status {forest}`, or \
             choose another --name"
        );
        Err(CliError::new(Reason::NameTaken, message).with_next(next))
    }

    /// Picks an unused loopback network for a local forest. The search is seeded from the forest's name and the state
    /// directory, so a dry run predicts the result.
    fn choose_network(&self, registry: &Registry, forest: &ForestId) -> Result<LoopbackNetwork, CliError> {
        let taken: BTreeSet<LoopbackNetwork> = ForestRecord::all(registry)
            .filter_map(|record| record.network)
            .chain(ports::networks_in_use())
            .collect();
        LoopbackNetwork::choose(name_generator::seed(forest, self.layout.root()), &taken).ok_or_else(|| {
            let message = "no free loopback network is left";
            CliError::new(Reason::NotSupported, message).with_next("tear down a local forest first")
        })
    }

    /// Starts the agents of those `nodes` that have none running. All configurations are written first, because starting
    /// agents compete for the CPU and the disk, and each late registration makes the running servers reload.
    fn ensure_agents_started(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let stopped: Vec<&NodeId> =
            nodes.iter().filter(|node| !self.is_agent_running(&record.id, node)).collect();

        let cache = ArtifactCache::of(record, &self.env)?;
        for node in nodes {
            let is_running = !stopped.contains(&node);
            node::link_binaries(record, &self.layout.node(&record.id, node), &cache, is_running)?;
        }

        let mut keys = Vec::new();
        for node in stopped.iter().copied() {
            let dir = self.layout.node(&record.id, node);
            // The plan has said that this node starts with an empty store.
            if self.has_lost_store(&record.id, node) {
                for path in dir.store_records().iter().filter(|path| path.exists()) {
                    std::fs::remove_file(path).map_err(|err| CliError::local_io("delete", path, &err))?;
                }
            }
            keys.push((node.clone(), node::ensure_key(&dir)?));
        }

        let document = self.registry_client.documents().admit(&record.id, &keys)?;
        for node in &stopped {
            node::write_node_config(&self.layout, record, node, &document.pins(), &cache)?;
        }

        // A sealed document has only the names in the launch options.
        let variables: Vec<String> =
            document.env.keys().chain(&record.launch_options.secrets).cloned().collect();
        let mut awaited = Vec::new();
        for node in nodes {
            let dir = self.layout.node(&record.id, node);
            let agent = if stopped.contains(&node) {
                Some((launch::spawn_agent(&variables, &dir, &self.env)?, dir.agent_log()))
            } else {
                None
            };
            awaited.push(NodeAwaitingReadiness { target: probe_target(record, node)?, agent });
        }
        Ok(awaited)
    }

    /// Rewrites the configuration of a running node and waits until its agent has reloaded it. Its servers keep running.
    async fn reconfigure_node(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        let pins = self.registry_client.documents().read_signed(&record.id)?.pins();
        node::write_node_config(&self.layout, record, node, &pins, &ArtifactCache::of(record, &self.env)?)?;

        let dir = self.layout.node(&record.id, node);
        let target = probe_target(record, node)?;
        let responds = self.http.health(&target).await.is_ok();
        let requested_at = Instant::now();
        for agent in process::find_agents(&dir) {
            agent.send_signal(Signal::HUP).map_err(|err| {
                CliError::new(Reason::AgentStart, format!("failed to signal the agent of {node}: {err}"))
            })?;
        }

        // An agent that hangs handles the signal when it continues.
        if !responds {
            return Ok(());
        }

        // A reload resets the agent's uptime.
        let has_reloaded = || async {
            let health = self.http.health(&target).await;
            health.is_ok_and(|health| health.report.uptime_seconds <= requested_at.elapsed().as_secs())
        };
        if Poller::new(AGENT_RESTART_TIMEOUT, POLL_INTERVAL).until_true(has_reloaded).await {
            return Ok(());
        }

        let message = format!("the agent of {node} did not reload in time");
        let next = format!("see {}", dir.agent_log().display());
        Err(CliError::new(Reason::AgentStart, message).with_next(next))
    }
}

/// Returns the address at which a local node's health is queried.
fn probe_target(record: &ForestRecord, node: &NodeId) -> Result<NodeProbeAddress, CliError> {
    let ip = record.address(node).ok_or_else(|| {
        let message = format!("forest {} has run out of addresses in its network", record.id);
        CliError::new(Reason::NotSupported, message).with_next("plant a new forest")
    })?;
    Ok(NodeProbeAddress::with_default_ports(node.clone(), ip.into()))
}

/// Opens the registry of the local forests.
pub fn open_registry(layout: &LocalForestDirLayout) -> Result<RegistryClient, CliError> {
    RegistryClient::open_local(&layout.registry(), &layout.registry_queue_lock(), layout.cached_registries())
}

/// Returns the directory layout of this user's local forests, whether or not any exist.
///
/// # Errors
/// Returns a [`CliError`] if no home directory is known.
pub fn layout(env: &EnvironmentVariables) -> Result<LocalForestDirLayout, CliError> {
    Ok(LocalForestDirLayout::new(env.state_dir()?.join("local")))
}
