//! The machines of local forests, which are directories on this machine.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::rc::Rc;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::registry::Registry;
use forest_core::rpc::{self as messages, CheckState};
use forest_core::spec::MachineProviderKind;
use futures::future::join_all;
use tokio::process::Command;

use super::layout::LocalForestNodeDir;
use super::{LocalForestProvider, ports, probe_target, process};
use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::cache::ArtifactCache;
use crate::binaries::elf::CpuArchitecture;
use crate::binaries::set::{NodeBinarySet, TargetPlatform, resolve_file};
use crate::config::EngineKind;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::machines::binary_selection::{BinarySelection, SelectedBinaries};
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, OrphanedResource};
use crate::machines::services::{LocalProcesses, ProviderServices};
use crate::machines::shutdown::ForestShutdown;
use crate::machines::{
    MachineDrift, MachineOrder, MachineQuote, MachineTeardownOptions, Machines, NodeAwaitingReadiness,
    NodeMachine, NodeOutcome, NodeRevocation, OrderRequest, Provider,
};
use crate::record::artifacts::{NodeBinaries, NodeBinaryKind, ShareArtifactRef};
use crate::record::launch_options::StoredEngineLaunchOptions;
use crate::record::{self, ForestLifecycleStatus, ForestRecord, KnownNode, deployment, known_nodes};
use crate::transport::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::transport::log_files::NodeLogFiles;
use crate::transport::log_source::LogSource;
use crate::transport::logs::LogQuery;
use crate::transport::{NodeSession, StagingArea, Transport, TunnelUse, rpc};
use crate::ui::progress::ProgressReporter;

impl From<LocalForestProvider> for Provider {
    fn from(machines: LocalForestProvider) -> Self {
        let machines = Rc::new(machines);
        Self {
            kind: Some(MachineProviderKind::Local),
            env: machines.env.clone(),
            registry_client: machines.registry_client.clone(),
            http: machines.http.clone(),
            services: ProviderServices { processes: Some(machines.clone()), ..ProviderServices::default() },
            machines: Some(machines),
        }
    }
}

#[async_trait(?Send)]
impl Machines for LocalForestProvider {
    fn new_record(&self, registry: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError> {
        self.check_no_unrecorded_nodes(registry, forest)?;
        let network = Some(self.choose_network(registry, forest)?);
        Ok(ForestRecord { network, ..ForestRecord::new(forest, Some(MachineProviderKind::Local)) })
    }

    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let entries = registry.entries(&record.id);
        let directories = self.nodes_with_directory(&record.id);

        let orphaned_directories = directories.iter().filter(|node| !record.members.contains(node));
        let orphans = orphaned_directories
            .map(|id| OrphanedResource { kind: "directory", id: id.to_string() })
            .collect();

        // A node that has left counts as gone even if its agent is still running.
        let has_left = |node: &NodeId| {
            registry.tombstone(&record.id, node).is_some()
                && entries.iter().all(|entry| entry.id != node.as_str())
        };
        let nodes: BTreeSet<&NodeId> = record.members.iter().chain(&directories).collect();
        let running =
            nodes.into_iter().filter(|node| !has_left(node) && self.is_agent_running(&record.id, node));
        let hosts: ProviderReportedAddresses = running
            .filter_map(|node| {
                Some((node.clone(), ProviderReportedAddress::from_provider(record.address(node)?.into())))
            })
            .collect();

        let is_any_running = !hosts.is_empty();
        NodeDiscoveryResult {
            targets: record.members.iter().filter_map(|node| probe_target(record, node).ok()).collect(),
            orphans,
            hosts: Ok(hosts),
            machines: directories.into_iter().map(|node| (node, NodeMachine::Local)).collect(),
            shutdown: if is_any_running { None } else { self.detect_shutdown(&record.id) },
            ..NodeDiscoveryResult::default()
        }
    }

    async fn inspect(
        &self,
        forest: &LocatedForest<'_>,
        _: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError> {
        let record = &forest.record;
        let mut drift = MachineDrift::default();
        for node in record.present_members() {
            let dir = self.layout.node(&record.id, node);
            let mut roles = record.binaries.iter().flat_map(NodeBinaries::with_roles);
            if !dir.path().exists() || self.has_lost_store(&record.id, node) {
                drift.without_store.push(node.clone());
            } else if !self.is_agent_running(&record.id, node)
                || roles.any(|(role, _)| !dir.binary(role).exists())
            {
                drift.stopped.push(node.clone());
            }
        }

        for orphan in forest.nodes.orphans.iter().filter(|orphan| !record.is_signed_member(&orphan.id)) {
            if orphan.node().is_some_and(|node| !self.has_running_process(&record.id, &node)) {
                drift.leftovers.push(orphan.clone());
            }
        }
        Ok(drift)
    }

    async fn reconcile(&self, record: &ForestRecord, leftovers: &[OrphanedResource]) -> Result<(), CliError> {
        for node in leftovers.iter().filter_map(OrphanedResource::node) {
            self.remove_node(&record.id, &node).await?;
        }
        Ok(())
    }

    async fn order<'a>(&'a self, request: OrderRequest<'_>) -> Result<Box<dyn MachineOrder + 'a>, CliError> {
        let OrderRequest { registry, record, nodes, args, downloader } = request;
        let architecture = CpuArchitecture::from_target_name(ARCH).ok_or_else(|| {
            CliError::new(
                Reason::NotSupported,
                format!("forest-agent does not support the architecture {ARCH}"),
            )
        })?;
        let selection = BinarySelection {
            machines: self,
            record,
            args,
            config: &self.engine,
            platform: TargetPlatform {
                architecture,
                image: String::new(),
                is_local: true,
                may_run_servers: !args.has_unconfirmed_servers,
            },
            prefers_named: record.status == ForestLifecycleStatus::Provisioning,
            downloader,
        };
        let SelectedBinaries { files, local_engine } = selection.select(registry).await?;

        let is_nimsforest = files.binaries.engine_kind == EngineKind::Nimsforest;
        if is_nimsforest && record.members.len() > 1 {
            let message = "a local NimsForest forest can have only one node, because NimsForest binds \
                           monitoring port 8222 on all addresses";
            let next = "plant `small`, or use nats-server with --engine-binary";
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let is_other_agent =
            record.binaries.as_ref().is_some_and(|signed| signed.agent != files.binaries.agent);
        for node in nodes {
            probe_target(record, node)?;
            if is_other_agent && let Some(agent) = &args.agent_binary {
                let mut command = Command::new(resolve_file(agent, NodeBinaryKind::Agent)?);
                command.arg(messages::SUBCOMMAND);
                let request = CheckState { state_dir: Some(self.layout.node(&record.id, node).state()) };
                let progress = &mut ProgressReporter::silent();
                rpc::call(command, node.as_str(), request, rpc::RpcFileAccess::None, progress).await?;
            }
        }

        let stopped = nodes.iter().filter(|node| !self.has_running_process(&record.id, node));
        for ip in stopped.filter_map(|node| record.address(node)) {
            ports::wait_until_free(ip, is_nimsforest).await?;
        }

        let quote = MachineQuote {
            binaries: files.binaries.clone(),
            location: "localhost".to_owned(),
            local_engine,
            installs: Vec::new(),
            cloud: None,
            notes: Vec::new(),
            routine_notes: Vec::new(),
        };
        Ok(Box::new(LocalOrder { provider: self, files, quote }))
    }

    async fn access<'a>(
        &'a self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError> {
        let dir = self.layout.node(&record.id, node);
        Ok(Box::new(LocalTransport { dir, cache: ArtifactCache::of(record, &self.env)?, env: &self.env }))
    }

    async fn find_artifact(
        &self,
        record: &ForestRecord,
        artifact: &ShareArtifactRef,
    ) -> Result<bool, CliError> {
        let roles = record.binaries.iter().flat_map(NodeBinaries::with_roles);
        let mut copies = roles.flat_map(|(role, _)| {
            record.members.iter().map(move |node| self.layout.node(&record.id, node).binary(role))
        });
        let Some(copy) = copies.find(|copy| artifact.matches_file(copy)) else { return Ok(false) };
        ArtifactCache::of(record, &self.env)?.insert_file(artifact, &copy).map(|()| true)
    }

    async fn destroy(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.remove_node(&record.id, node).await
    }

    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        _: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let forest = &record.id;
        let mut nodes = known_nodes(registry, record);
        for id in self.nodes_with_directory(forest) {
            if nodes.iter().all(|known| known.id != id) {
                nodes.push(KnownNode { id, address: None });
            }
        }

        for node in &nodes {
            progress.set_status(node.id.as_str(), "stopping");
        }
        let results = join_all(nodes.iter().map(|node| self.remove_node(forest, &node.id))).await;

        let mut outcomes = Vec::new();
        for (node, result) in nodes.into_iter().zip(results) {
            progress.finish(node.id.as_str(), if result.is_ok() { "removed" } else { "not removed" });
            outcomes.push(NodeOutcome { node: node.id, address: node.address, result });
        }

        if outcomes.iter().all(|outcome| outcome.result.is_ok()) {
            atomic_file::remove_dir_if_exists(&self.layout.forest(forest))?;
        }
        Ok(outcomes)
    }

    async fn forget_forest(&self, _: &ForestRecord) -> Result<(), CliError> {
        // This removes the directory only if it is empty.
        let _ = std::fs::remove_dir(self.layout.forests());
        Ok(())
    }
}

#[async_trait(?Send)]
impl NodeRevocation for LocalForestProvider {
    /// Stops the node. Its processes run as the operator, so this rehearses a revocation and protects nothing.
    async fn end_share_access(
        &self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Option<String>, CliError> {
        self.stop_node(&record.id, node).await.map(|()| None)
    }

    async fn discard_machine(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.destroy(record, node).await
    }
}

#[async_trait(?Send)]
impl LocalProcesses for LocalForestProvider {
    async fn stop_all(&self, record: &ForestRecord) -> Vec<NodeOutcome> {
        let mut nodes = self.nodes_with_directory(&record.id);
        nodes.sort_by_key(|node| record::node_number(node.as_str()));
        let stop = |node: NodeId| async move {
            let result = self.stop_node(&record.id, &node).await;
            let address = record.address(&node).map(|ip| ip.to_string());
            NodeOutcome { node, address, result }
        };
        join_all(nodes.into_iter().map(stop)).await
    }

    fn detect_shutdown(&self, forest: &ForestId) -> Option<ForestShutdown> {
        let nodes = self.nodes_with_directory(forest);
        if nodes.iter().any(|node| self.has_running_process(forest, node)) {
            return None;
        }
        let has_crashed =
            nodes.iter().any(|node| process::has_recorded_child(&self.layout.node(forest, node)));
        Some(if has_crashed { ForestShutdown::Crashed } else { ForestShutdown::Stopped })
    }

    async fn set_env(
        &self,
        record: &ForestRecord,
        values: &[(String, Secret)],
        progress: &mut ProgressReporter,
    ) -> Result<String, CliError> {
        let forest = &record.id;
        let existing_names = &record.launch_options.secrets;
        let new_names = values.iter().map(|(name, _)| name);
        let names: BTreeSet<String> = existing_names.iter().chain(new_names).cloned().collect();
        let has_new_names = names.len() != existing_names.len();

        if has_new_names {
            let launch_options = StoredEngineLaunchOptions { secrets: names.into_iter().collect() };
            let record = ForestRecord { launch_options, ..record.clone() };
            deployment::update(&self.registry_client, &record, |document| {
                deployment::set(document, &record.launch_options);
                Ok(())
            })?;
            for node in record.members.iter().filter(|node| self.is_agent_running(forest, node)) {
                progress.set_status(node.as_str(), "adding environment variables");
                self.reconfigure_node(&record, node).await?;
                progress.finish(node.as_str(), "environment variables added");
            }
        }

        let change = if has_new_names { "the new variables" } else { "the changed values" };
        Ok(format!("run `morpheus node restart {forest}` to apply {change}"))
    }
}

/// Local nodes whose binaries and ports have been checked.
struct LocalOrder<'a> {
    provider: &'a LocalForestProvider,
    files: NodeBinarySet,
    quote: MachineQuote,
}

#[async_trait(?Send)]
impl MachineOrder for LocalOrder<'_> {
    fn quote(&self) -> &MachineQuote {
        &self.quote
    }

    async fn create(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let cache = ArtifactCache::of(record, &self.provider.env)?;
        self.files.store(&cache)?;
        self.provider.ensure_agents_started(record, nodes)
    }
}

/// Runs programs for a node on this machine.
struct LocalTransport<'a> {
    dir: LocalForestNodeDir,
    cache: ArtifactCache,
    env: &'a EnvironmentVariables,
}

#[async_trait(?Send)]
impl Transport for LocalTransport<'_> {
    async fn send(
        &self,
        label: &str,
        request: messages::AnyAgentRequest,
        files: rpc::RpcFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<u8>, CliError> {
        let mut command = Command::new(self.dir.agent());
        command.args([messages::SUBCOMMAND, "--config"]).arg(self.dir.config());
        rpc::run_agent(command, label, request, files, progress).await
    }

    /// Starts the session in the node's directory, with an environment in which `forest-agent` acts on that node.
    fn session_command(&self, session: NodeSession<'_>) -> Command {
        let dir = self.dir.path();
        let shell = self.env.get("SHELL").unwrap_or("sh");
        let mut command = Command::new(session.command.first().copied().unwrap_or(shell));
        let path = format!("{}:{}", dir.display(), self.env.get("PATH").unwrap_or("/usr/bin:/bin"));
        command.args(session.command.iter().skip(1)).current_dir(dir);
        command.env("PATH", path).env("FOREST_AGENT_CONFIG", self.dir.config());
        command
    }

    fn tunnel_command(&self, _: &str, _: TunnelUse) -> Option<Command> {
        None
    }

    fn log_source(&self, _: &LogQuery) -> LogSource {
        LogSource::Files(NodeLogFiles { agent_log: self.dir.agent_log(), child_logs: self.dir.child_logs() })
    }

    fn staging_area(&self) -> &dyn StagingArea {
        &self.cache
    }
}
