//! The local provider. Each node is a background agent on its own loopback address, and all nodes share one registry in
//! an ordinary directory.

pub mod binaries;
pub mod binary_cache;
pub mod launch;
pub mod layout;
pub mod logs;
pub mod node;
pub mod ports;
pub mod process;
mod provider;
pub mod revocation;
mod stop;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_core::id::{ForestId, NodeId};
use forest_core::platform::{self, OperatingSystem};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::wait::Poller;

use crate::atomic_file;
use crate::config::{EngineBinarySelectionConfig, EngineKind};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::loopback::LoopbackNetwork;
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::forest::record;
use crate::forest::wait::NodeAwaitingReadiness;
use crate::name_generator;
use crate::registry_client::RegistryClient;
use binaries::LocalForestBinaries;
use layout::{LocalForestDirLayout, LocalForestNodeDir};

/// How to get a first forest on a system that does not support local ones.
pub(crate) const REMOTE_FOREST_ADVICE: &str = "run `morpheus init cloud` and `morpheus plant cloud`, or configure a \
    registry and run `morpheus plant ssh USER@HOST` to use your own Linux machines";

/// Poll interval while an agent is being replaced.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a new agent to come up. The old agent may wait up to a minute for the new binary to print its version.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(90);

/// Desired state of a local forest.
pub type LocalForestRecord = record::ForestRegistryRecord<LocalForestBinaries>;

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
                "local forests need Linux, because forest-agent does not run on {}\nnext: {REMOTE_FOREST_ADVICE}",
                OperatingSystem::current()
            );
            return Err(CliError::new(Reason::NotSupported, message));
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

    /// Sets the engine for new forests.
    pub fn with_engine(self, engine: EngineBinarySelectionConfig) -> Self {
        Self { engine, ..self }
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
            "forest {forest} is missing from the registry but has nodes running on this machine: {}; their \
             agents restore the record within seconds, so check with `morpheus status {forest}`, or choose \
             another --name",
            nodes.join(", ")
        );
        Err(CliError::new(Reason::NameTaken, message))
    }

    /// Picks an unused loopback network for a local forest. The search is seeded from the forest's name and the state
    /// directory, so a dry run predicts the result.
    fn choose_network(&self, registry: &Registry, forest: &ForestId) -> Result<LoopbackNetwork, CliError> {
        let taken: BTreeSet<LoopbackNetwork> = LocalForestRecord::all(registry)
            .filter_map(|record| record.network)
            .chain(ports::networks_in_use())
            .collect();
        LoopbackNetwork::choose(name_generator::seed(forest, self.layout.root()), &taken).ok_or_else(|| {
            CliError::new(
                Reason::NotSupported,
                "no free loopback network is left; tear down a local forest first",
            )
        })
    }

    /// Stores the engines' files for a forest that is being planted.
    fn store_engine_files(
        &self,
        forest: &ForestId,
        launch_inputs: &EngineEnvAndFiles,
    ) -> Result<(), CliError> {
        let dir = self.layout.engine_files_dir(forest);
        for (artifact, bytes) in &launch_inputs.contents {
            atomic_file::create_private_dir(&dir)?;
            atomic_file::replace_bytes(&dir.join(&artifact.file), bytes)?;
        }
        Ok(())
    }

    fn write_node_config(&self, record: &LocalForestRecord, node: &NodeId) -> Result<(), CliError> {
        node::write_node_config(
            &self.layout,
            record,
            node,
            &self.registry_client.read_signed(&record.id)?.pins(),
        )
    }

    /// Starts the agents of those `nodes` that have none running. All configurations are written first, because starting
    /// agents compete for the CPU and the disk, and each late registration makes the running servers reload.
    fn ensure_agents_started(
        &self,
        record: &LocalForestRecord,
        nodes: &[NodeId],
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let stopped: Vec<&NodeId> =
            nodes.iter().filter(|node| !self.is_agent_running(&record.id, node)).collect();
        for node in &stopped {
            self.write_node_config(record, node)?;
        }
        let mut awaited = Vec::new();
        for node in nodes {
            let dir = self.layout.node(&record.id, node);
            let agent = if stopped.contains(&node) {
                Some((
                    launch::spawn_agent(&record.binaries, &record.launch_options, &dir, &self.env)?,
                    dir.agent_log(),
                ))
            } else {
                None
            };
            awaited.push(NodeAwaitingReadiness { target: probe_target(record, node)?, agent });
        }
        Ok(awaited)
    }

    /// Applies the recorded binaries and configuration to a node. The agent is replaced while its servers keep running.
    async fn reconfigure_node(&self, record: &LocalForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.write_node_config(record, node)?;
        self.replace_agent(record, node, &self.layout.node(&record.id, node)).await
    }

    /// Makes the running agent execute the new binary, which also reloads its configuration. An agent that was not
    /// started through the node's symlink is killed and restarted instead. Its servers keep running in both cases.
    async fn replace_agent(
        &self,
        record: &LocalForestRecord,
        node: &NodeId,
        dir: &LocalForestNodeDir,
    ) -> Result<(), CliError> {
        let binaries = &record.binaries;
        let signal_error = |err: std::io::Error| {
            CliError::new(Reason::AgentStart, format!("failed to signal the agent of {node}: {err}"))
        };
        let running = process::find_agents(dir);
        launch::link_agent_binary(&binaries.agent, dir)?;
        let requested_at = Instant::now();
        match running.first() {
            Some(agent) if agent.is_started_as(&dir.agent()) => agent.send_sighup().map_err(signal_error)?,
            Some(agent) => {
                agent.kill().map_err(signal_error)?;
                agent.wait_for_exit(AGENT_RESTART_TIMEOUT).await;
                launch::spawn_agent(binaries, &record.launch_options, dir, &self.env)?;
            }
            None => _ = launch::spawn_agent(binaries, &record.launch_options, dir, &self.env)?,
        }
        let target = probe_target(record, node)?;
        let poller = Poller::with_deadline(requested_at + AGENT_RESTART_TIMEOUT, POLL_INTERVAL);
        while !self.is_new_agent_running(binaries, &target, dir, requested_at).await {
            if !poller.pause().await {
                let message = format!(
                    "timed out waiting for the agent of {node} to restart as {}; see its log for the cause: \
                     {}",
                    binaries.agent.display(),
                    dir.agent_log().display()
                );
                return Err(CliError::new(Reason::AgentStart, message));
            }
        }
        Ok(())
    }

    /// Returns whether the agent runs the recorded binary and has started since `requested_at`. If the binary is
    /// unchanged, only the uptime distinguishes it from the old agent, which has the old configuration.
    async fn is_new_agent_running(
        &self,
        binaries: &LocalForestBinaries,
        target: &NodeProbeAddress,
        dir: &LocalForestNodeDir,
        requested_at: Instant,
    ) -> bool {
        let runs_new_binary =
            process::find_agents(dir).first().is_some_and(|agent| agent.is_running_binary(&binaries.agent));
        let health = self.http.health(target).await;
        runs_new_binary
            && health.is_ok_and(|health| health.report.uptime_seconds <= requested_at.elapsed().as_secs())
    }

    /// Checks that the ports are free for those `nodes` that have no process yet.
    async fn check_ports(&self, record: &LocalForestRecord, nodes: &[NodeId]) -> Result<(), CliError> {
        let is_nimsforest = record.binaries.engine == EngineKind::Nimsforest;
        let stopped = nodes.iter().filter(|node| !self.has_running_process(&record.id, node));
        for ip in stopped.filter_map(|node| record.address(node)) {
            ports::wait_until_free(ip, is_nimsforest).await?;
        }
        Ok(())
    }
}

/// Returns the address at which a local node's health is queried.
fn probe_target(record: &LocalForestRecord, node: &NodeId) -> Result<NodeProbeAddress, CliError> {
    let ip = record.address(node).ok_or_else(|| {
        CliError::new(
            Reason::LocalState,
            format!("{node} has no address in the record of forest {}", record.id),
        )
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
