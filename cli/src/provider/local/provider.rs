//! The provider traits for local forests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use futures::future::join_all;
use jiff::Timestamp;
use tokio::process::Command;

use super::binaries::{self, LocalForestBinaries, SINGLE_NIMSFOREST_NODE_MESSAGE};
use super::{LocalForestProvider, LocalForestRecord, binary_cache, probe_target, process};
use crate::args;
use crate::atomic_file;
use crate::config::EngineKind;
use crate::error::CliError;
use crate::forest::agent_exec::IgnoredOutput;
use crate::forest::artifacts::ShareArtifactRef;
use crate::forest::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult, orphaned_entries};
use crate::forest::hosts::ProviderReportedAddress;
use crate::forest::launch_options::{EngineEnvAndFiles, StoredEngineLaunchOptions};
use crate::forest::logs::{LogLine, keep_newest};
use crate::forest::probe::NodeProbeHttpClient;
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, LogQuery, MachineProvisioning, MachineRemoval, MachineTeardownOptions,
    NodeAccess, NodeMachine, NodeSession, PreflightResult, ProviderExtras, UpgradeBinaryPaths,
    UpgradeRestartOptions,
};
use crate::forest::record::{self, NewForestSettings};
use crate::forest::report::OrphanedResource;
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::shutdown::ForestShutdown;
use crate::forest::teardown::{NodeOutcome, known_nodes};
use crate::forest::wait::NodeAwaitingReadiness;
use crate::forest::{agent_exec, engine_binary, upgrade_check};
use crate::registry_client::RegistryClient;
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

/// Number of past lines shown when following logs, as in `journalctl`.
const DEFAULT_TAIL_LINES: usize = 10;

impl ForestAccess for LocalForestProvider {
    type Binaries = LocalForestBinaries;

    const PROVISION_TIMEOUT: Duration = Duration::from_secs(60);

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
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

    async fn locate(&self, registry: &Registry, record: &LocalForestRecord) -> NodeDiscoveryResult {
        let entries = registry.entries(&record.id);
        let directories = self.nodes_with_directory(&record.id);
        let mut orphans = orphaned_entries(registry, record);
        let orphaned_directories = directories.iter().filter(|node| !record.members.contains(node));
        orphans.extend(
            orphaned_directories.map(|id| OrphanedResource { kind: "directory", id: id.to_string() }),
        );
        // A node that has left counts as gone even if its agent is still running.
        let has_left = |node: &NodeId| {
            registry.tombstone(&record.id, node).is_some()
                && entries.iter().all(|entry| entry.id != node.as_str())
        };
        let nodes: BTreeSet<&NodeId> = record.members.iter().chain(&directories).collect();
        let running =
            nodes.into_iter().filter(|node| !has_left(node) && self.is_agent_running(&record.id, node));
        NodeDiscoveryResult {
            targets: record.members.iter().filter_map(|node| probe_target(record, node).ok()).collect(),
            absent: Vec::new(),
            orphans,
            hosts: Ok(running
                .filter_map(|node| {
                    Some((node.clone(), ProviderReportedAddress::from_provider(record.address(node)?.into())))
                })
                .collect()),
        }
    }
}

impl NodeAccess for LocalForestProvider {
    /// Exceeds the 60 seconds that a planned stop of NimsForest may wait for its work to finish.
    const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
    const HAS_RAW_LOGS: bool = true;

    async fn agent_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        agent_args: &[&str],
    ) -> Result<Command, CliError> {
        let config = self.layout.node(&forest.record.id, node).config();
        let mut command = Command::new(&forest.record.binaries.agent);
        command.args(agent_args).args(["--json", "--config"]).arg(config);
        Ok(command)
    }

    /// Starts the session in the node's directory, with an environment in which `forest-agent` acts on that node.
    async fn session_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError> {
        let dir = self.layout.node(&forest.record.id, node);
        std::fs::metadata(dir.path()).map_err(|err| CliError::local_io("open", dir.path(), &err))?;
        let shell = self.env.get("SHELL").unwrap_or("sh");
        let mut command = Command::new(session.command.first().copied().unwrap_or(shell));
        let path = format!("{}:{}", dir.path().display(), self.env.get("PATH").unwrap_or("/usr/bin:/bin"));
        command.args(session.command.iter().skip(1)).current_dir(dir.path());
        command.env("PATH", path).env("FOREST_AGENT_CONFIG", dir.config());
        Ok(command)
    }

    async fn stream_logs(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: Vec<NodeId>,
        query: LogQuery,
        on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let mut logs = self.log_reader(&forest.record.id, nodes);
        let mut is_first = true;
        loop {
            let mut lines = logs.read_new_lines();
            lines.retain(|line| query.from.is_none() || line.time >= query.from);
            if std::mem::take(&mut is_first) {
                // When following, show only a few past lines as context.
                let default_tail = (query.follow && query.from.is_none()).then_some(DEFAULT_TAIL_LINES);
                lines = keep_newest(lines, query.tail.or(default_tail));
            }
            for line in lines {
                if !on_line(line)? {
                    return Ok(());
                }
            }
            if !query.follow {
                return Ok(());
            }
            logs.wait_poll_interval().await;
        }
    }
}

impl PreflightResult for LocalForestBinaries {
    fn local_engine_path(&self) -> Option<&Path> {
        self.binary.as_deref()
    }
}

impl MachineProvisioning for LocalForestProvider {
    type Preflight = LocalForestBinaries;

    fn interrupt_notice(forest: &ForestId) -> String {
        format!("the nodes already started for forest {forest} keep running")
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        record: Option<&LocalForestRecord>,
        new_nodes: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<LocalForestBinaries, CliError> {
        let Some(record) = record else {
            self.check_no_unrecorded_nodes(registry, forest)?;
            let mut binaries =
                binaries::find_binaries(binary_args, &self.engine, new_nodes, &self.env, downloader).await?;
            binary_cache::verify_binaries(&binaries).await?;
            let engine =
                binary_cache::load_engine(&binaries, downloader.dry_run, &mut downloader.ui.progress())
                    .await?;
            if binaries.engine == EngineKind::Nimsforest {
                binaries.standby = binaries::find_standby_server(binary_args, &engine, downloader).await?;
            }
            return Ok(binaries);
        };
        engine_binary::require_forest_engine(binary_args, forest, record.binaries.engine)?;
        let replacements =
            binary_cache::replace_missing_binaries(forest, &record.binaries, binary_args).await?;
        if let Some(new_binaries) = &replacements {
            // The replacement becomes the agent of the existing members too.
            self.check_state(record, new_binaries).await?;
        }
        let binaries = replacements.as_ref().unwrap_or(&record.binaries);
        if new_nodes > 0 && binaries.engine == EngineKind::Nimsforest {
            return Err(CliError::new(Reason::NotSupported, SINGLE_NIMSFOREST_NODE_MESSAGE));
        }
        if let Some(server) = binaries.binary.as_ref().filter(|_| new_nodes > 0) {
            upgrade_check::check_join_version(registry, forest, server).await?;
        }
        Ok(binaries.clone())
    }

    fn plant_request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        preflight: &LocalForestBinaries,
    ) -> Result<NewForestSettings<LocalForestBinaries>, CliError> {
        let network = Some(self.choose_network(registry, forest)?);
        let binaries = binary_cache::planned_paths(&self.layout, forest, preflight)?;
        let settings = NewForestSettings::new("local", "localhost", binaries);
        Ok(NewForestSettings { provisioning_id: String::new(), network, ..settings })
    }

    /// Deletes secrets left by a previous forest of this name, because its bootstrap cannot be resumed.
    fn prepare_share(&self, forest: &ForestId) -> Result<(), CliError> {
        if self.registry_client.read()?.forest(forest).is_none() {
            self.registry_client.delete_secrets(forest)?;
        }
        Ok(())
    }

    async fn check_available(&self, record: &LocalForestRecord, nodes: &[NodeId]) -> Result<(), CliError> {
        self.check_ports(record, nodes).await
    }

    async fn provision(
        &self,
        record: &mut LocalForestRecord,
        nodes: &[NodeId],
        preflight: &LocalForestBinaries,
        launch_inputs: &EngineEnvAndFiles,
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        // Store the files before any engine starts and needs them.
        self.store_engine_files(&record.id, launch_inputs)?;
        self.install_binaries(record, preflight)?;
        self.ensure_agents_started(record, nodes)
    }

    /// Replaces missing binaries and returns the members whose agent is not running. Running members keep their current
    /// server process, and report it if that differs from the new binary.
    async fn repair(
        &self,
        forest: &ForestId,
        binary_args: &args::NodeBinaryAndMachineArgs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        let mut record = LocalForestRecord::require_live(&self.registry_client.read()?, forest)?;
        engine_binary::require_forest_engine(binary_args, forest, record.binaries.engine)?;
        let (running, stopped): (Vec<NodeId>, Vec<NodeId>) =
            record.members.iter().cloned().partition(|node| self.is_agent_running(forest, node));
        self.check_ports(&record, &stopped).await?;
        let replacements =
            binary_cache::replace_missing_binaries(forest, &record.binaries, binary_args).await?;
        if let Some(new_binaries) = &replacements {
            self.check_state(&record, new_binaries).await?;
            self.install_binaries(&mut record, new_binaries)?;
        }
        let mut progress = ui.progress();
        let needs_binaries =
            |node: &&NodeId| replacements.is_some() || !self.layout.node(forest, node).agent().exists();
        for node in running.iter().filter(needs_binaries) {
            progress.set_status(node.as_str(), "restoring binaries");
            self.reconfigure_node(&record, node).await?;
            progress.finish(node.as_str(), "binaries restored");
        }
        Ok(stopped)
    }
}

impl MachineRemoval for LocalForestProvider {
    async fn destroy_node(&self, record: &LocalForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.remove_node(&record.id, node).await
    }

    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &LocalForestRecord,
        _: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let forest = &record.id;
        let mut nodes = known_nodes(registry, record);
        let orphans = self.nodes_with_directory(forest).into_iter().map(|node| (node, String::new()));
        let orphans: Vec<_> = orphans.filter(|(node, _)| nodes.iter().all(|(id, _)| id != node)).collect();
        nodes.extend(orphans);
        for (node, _) in &nodes {
            progress.set_status(node.as_str(), "stopping");
        }
        let results = join_all(nodes.iter().map(|(node, _)| self.remove_node(forest, node))).await;
        let outcomes: Vec<NodeOutcome> =
            nodes.into_iter().zip(results).map(|((node, ip), result)| (node, ip, result)).collect();
        for (node, _, result) in &outcomes {
            progress.finish(node.as_str(), if result.is_ok() { "removed" } else { "not removed" });
        }
        if outcomes.iter().all(|(_, _, result)| result.is_ok()) {
            atomic_file::remove_dir_if_exists(&self.layout.forest(forest))?;
        }
        Ok(outcomes)
    }

    async fn clean_up_after_teardown(&self, _: &LocalForestRecord) -> Result<(), CliError> {
        // This removes the directory only if it is empty.
        let _ = std::fs::remove_dir(self.layout.forests());
        Ok(())
    }
}

impl ProviderExtras for LocalForestProvider {
    const CAN_STOP_FORESTS: bool = true;

    async fn stop_all(&self, record: &LocalForestRecord) -> Vec<NodeOutcome> {
        let mut nodes = self.nodes_with_directory(&record.id);
        nodes.sort_by_key(|node| record::node_number(node.as_str()));
        let stop = |node: NodeId| async move {
            let result = self.stop_node(&record.id, &node).await;
            let address = record.address(&node).map(|ip| ip.to_string()).unwrap_or_default();
            (node, address, result)
        };
        join_all(nodes.into_iter().map(stop)).await
    }

    fn node_machines(&self, record: &LocalForestRecord) -> Result<BTreeMap<NodeId, NodeMachine>, CliError> {
        Ok(self.nodes_with_directory(&record.id).into_iter().map(|node| (node, NodeMachine::Local)).collect())
    }

    async fn nodes_without_store(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        _: &[String],
    ) -> Result<Vec<NodeId>, CliError> {
        let directories = self.nodes_with_directory(&forest.record.id);
        Ok(forest.record.members.iter().filter(|node| !directories.contains(node)).cloned().collect())
    }

    async fn set_env(
        &self,
        record: &LocalForestRecord,
        values: &[(String, Secret)],
        progress: &mut ProgressReporter,
    ) -> Result<String, CliError> {
        let forest = &record.id;
        let existing_names = &record.launch_options.secrets;
        let new_names = values.iter().map(|(name, _)| name);
        let names: BTreeSet<String> = existing_names.iter().chain(new_names).cloned().collect();
        let has_no_new_names = names.len() == existing_names.len();
        if !has_no_new_names {
            let launch_options = StoredEngineLaunchOptions {
                secrets: names.into_iter().collect(),
                ..record.launch_options.clone()
            };
            let record = LocalForestRecord { launch_options, ..record.clone() };
            self.registry_client.update(|registry| {
                Ok(record::set_launch_options::<LocalForestBinaries>(
                    registry,
                    forest,
                    &record.launch_options,
                    Timestamp::now(),
                ))
            })?;
            for node in record.members.iter().filter(|node| self.is_agent_running(forest, node)) {
                progress.set_status(node.as_str(), "adding environment variables");
                self.reconfigure_node(&record, node).await?;
                progress.finish(node.as_str(), "environment variables added");
            }
        }
        let change = if has_no_new_names { "the changed values" } else { "the new variables" };
        Ok(format!("run `morpheus restart {forest}` to apply {change}"))
    }
}

impl ArtifactDelivery for LocalForestProvider {
    type UpgradeBinaries = LocalForestBinaries;

    fn delete_unused_artifacts(&self, registry: &Registry, forest: &ForestId, _: &[ShareArtifactRef]) {
        if let Some(record) = LocalForestRecord::find(registry, forest) {
            binary_cache::remove_unused(&self.layout, forest, &record.binaries);
        }
    }

    async fn inspect_upgrade(
        &self,
        record: &LocalForestRecord,
        paths: UpgradeBinaryPaths<'_>,
        _: &Ui,
    ) -> Result<LocalForestBinaries, CliError> {
        let agent =
            paths.agent.map(|path| binaries::resolve_executable(path, "--agent-binary")).transpose()?;
        let engine =
            paths.engine.map(|path| binaries::resolve_executable(path, "--engine-binary")).transpose()?;
        let current = record.binaries.clone();
        let new_binaries = LocalForestBinaries {
            agent: agent.unwrap_or(current.agent),
            download: current.download.filter(|_| engine.is_none()),
            binary: engine.or(current.binary),
            ..current
        };
        binary_cache::verify_binaries(&new_binaries).await?;
        self.check_state(record, &new_binaries).await?;
        Ok(new_binaries)
    }

    async fn upload(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        _: &[&NodeId],
        upgrade: &LocalForestBinaries,
        _: UpgradeRestartOptions,
        _: &mut ProgressReporter,
    ) -> Result<LocalForestBinaries, CliError> {
        binary_cache::cache_binaries(&self.layout, &forest.record.id, upgrade)
    }

    /// Upgrades a node. The agent executes its new binary without affecting its servers, and the engine drains its
    /// clients before it restarts. The executables of the running processes show whether the engine needs a restart.
    async fn upgrade_node(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        _: &LocalForestBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let record = &forest.record;
        progress.set_status(node.as_str(), "switching to the new binaries");
        self.reconfigure_node(record, node).await?;
        let servers = process::find_children(&self.layout.node(&record.id, node));
        let is_outdated = |binary: &PathBuf| match record.binaries.engine {
            EngineKind::NatsServer => servers.iter().any(|server| !server.is_running_binary(binary)),
            // The witness of NimsForest runs another binary.
            EngineKind::Nimsforest => !servers.iter().any(|server| server.is_running_binary(binary)),
        };
        if record.binaries.binary.as_ref().is_some_and(is_outdated) {
            let seconds = format!("{}s", restart.timeout.as_secs());
            let mut agent_args = vec!["restart", "--wait", &seconds];
            agent_args.extend(restart.allow_downgrade.then_some("--downgrade"));
            agent_args.extend(restart.safety.agent_flag());
            let command = self.agent_command(forest, node, &agent_args).await?;
            agent_exec::run::<IgnoredOutput>(command, &agent_args, None, node.as_str(), progress).await?;
        }
        Ok(())
    }
}

impl LocalForestProvider {
    /// Checks that the agent in `new_binaries` can read the state of every member, before any node is changed.
    async fn check_state(
        &self,
        record: &LocalForestRecord,
        new_binaries: &LocalForestBinaries,
    ) -> Result<(), CliError> {
        for node in &record.members {
            agent_exec::check_state(
                &new_binaries.agent,
                node.as_str(),
                &self.layout.node(&record.id, node).state(),
            )
            .await?;
        }
        Ok(())
    }

    /// Copies the given binaries into the forest's directory and records the copies as its binaries.
    fn install_binaries(
        &self,
        record: &mut LocalForestRecord,
        new_binaries: &LocalForestBinaries,
    ) -> Result<(), CliError> {
        let cached = binary_cache::cache_binaries(&self.layout, &record.id, new_binaries)?;
        if cached != record.binaries {
            record.binaries = cached;
            self.registry_client.update(|registry| {
                let upgrading = record.upgrading.as_ref();
                Ok(record::set_binaries(registry, &record.id, &record.binaries, upgrading, Timestamp::now()))
            })?;
        }
        Ok(())
    }
}
