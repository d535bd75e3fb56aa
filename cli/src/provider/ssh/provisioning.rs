//! Installs and repairs nodes on existing machines, following the plans of a survey.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use forest_core::agent_yaml::{AgentYaml, OperatorSection};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::future::join_all;

use super::facts::InstalledAgentConfig;
use super::install::REMOTE_ARTIFACT_DIR;
use super::inventory::SshMachine;
use super::peer_address::PeerAddress;
use super::plan::with_address;
use super::survey::{MachinePlan, MachineSurvey, SurveyScope};
use super::{PROVIDER_NAME, SshForestRecord, SshProvider, find_record};
use crate::args;
use crate::error::CliError;
use crate::forest::artifacts::NodeBinariesOnShare;
use crate::forest::deployment::{self, SignedBinaries};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::launch_options::{ArtifactContents, EngineEnvAndFiles, StoredEngineLaunchOptions};
use crate::forest::plant_preview::{PlannedMachineInstall, PlannedStoreUse, placeholder_operator_section};
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{MachineProvisioning, NodeMachine, PreflightResult, ProviderExtras};
use crate::forest::record::{ForestLifecycleStatus, NewForestSettings};
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::upgrade_check;
use crate::forest::wait::NodeAwaitingReadiness;
use crate::provider::remote::binaries::{NodeBinarySet, TargetPlatform};
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

/// Results of the checks that run before nodes are installed over SSH.
pub(crate) struct SshPreflightResult {
    /// The binaries to install. A repair that only rebinds running nodes needs none.
    binary_set: Option<NodeBinarySet>,
    /// Whether the operator named the engine binary, which then also replaces that of a repaired node.
    is_engine_named: bool,
    /// The forest's engine files, if a machine of an existing forest needs them.
    engine_files: Vec<ArtifactContents>,
    survey: MachineSurvey,
    notes: Vec<String>,
}

impl PreflightResult for SshPreflightResult {
    fn local_engine_path(&self) -> Option<&Path> {
        self.binary_set.as_ref()?.local_engine_path()
    }
}

impl MachineProvisioning for SshProvider {
    type Preflight = SshPreflightResult;

    fn interrupt_notice(forest: &ForestId) -> String {
        format!("the nodes already installed for {forest} keep running")
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        record: Option<&SshForestRecord>,
        new_nodes: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<SshPreflightResult, CliError> {
        let is_repair = record.is_some() && new_nodes == 0;
        // An interrupted `plant` resumes with the machines that it already has.
        let interrupted = if record.is_none() { find_record(registry, forest) } else { None };
        let new_nodes = if interrupted.is_some() { 0 } else { new_nodes };
        let known = record.or(interrupted.as_ref());
        if let Some(record) = record {
            // The binaries must not be selected from a replayed document.
            ForestWithNodeAddresses::locate(self, registry, record.clone())
                .await
                .import_signed_documents()
                .await?;
        }
        let running = match known {
            Some(record) => self.find_running_nodes(registry, record, is_repair).await?,
            None => BTreeMap::new(),
        };
        let scope = SurveyScope {
            record: known,
            is_repair,
            new_nodes,
            named: &binary_args.machines,
            running: &running,
        };
        let survey = self.survey(&scope).await?;
        let notes = survey.plans().flat_map(MachinePlan::notes).collect();
        let is_engine_named = binary_args.named_engine().is_some();
        let mut preflight =
            SshPreflightResult { binary_set: None, is_engine_named, engine_files: Vec::new(), survey, notes };
        if is_repair && preflight.survey.plans().all(|plan| plan.is_running) {
            return Ok(preflight);
        }
        let recorded = known.and_then(|known| known.binaries.as_ref());
        let platform = TargetPlatform {
            architecture: preflight
                .survey
                .architecture(recorded.map(|recorded| recorded.architecture.as_str()))?,
            image: String::new(),
        };
        let has_new_machine = preflight.survey.plans().any(|plan| plan.facts.config.is_none());
        let binary_set = match known {
            Some(known) => {
                self.select_binaries(known, binary_args, platform, has_new_machine, downloader).await?
            }
            None => NodeBinarySet::find(binary_args, &self.engine, platform, &self.env, downloader).await?,
        };
        if let Some(record) = record.filter(|_| has_new_machine) {
            preflight.engine_files = self.load_engine_files(record).await?;
            let is_other_engine =
                recorded.is_some_and(|recorded| recorded.engine != binary_set.to_record().engine);
            if let Some(server) = binary_args.engine_binary.as_ref().filter(|_| is_other_engine) {
                upgrade_check::check_join_version(registry, forest, server).await?;
            }
        }
        Ok(SshPreflightResult { binary_set: Some(binary_set), ..preflight })
    }

    fn plant_request(
        &self,
        _: &Registry,
        _: &ForestId,
        preflight: &SshPreflightResult,
    ) -> Result<NewForestSettings<Option<NodeBinariesOnShare>>, CliError> {
        Ok(NewForestSettings::new(PROVIDER_NAME, "self-hosted", preflight.binaries()))
    }

    fn prepare_share(&self, _: &ForestId) -> Result<(), CliError> {
        self.registry_client.create_directories(&[])
    }

    fn notes<'a>(&self, preflight: &'a SshPreflightResult) -> &'a [String] {
        &preflight.notes
    }

    /// Installs the nodes concurrently. A machine that fails does not keep the others from being installed.
    async fn provision(
        &self,
        record: &mut SshForestRecord,
        nodes: &[NodeId],
        preflight: &SshPreflightResult,
        launch_inputs: &EngineEnvAndFiles,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let record = &*record;
        let mut files = preflight.engine_files.clone();
        if !launch_inputs.launch_options.is_empty() {
            deployment::replace(&self.registry_client, record, &launch_inputs.launch_options)?;
            files = launch_inputs.contents.clone();
        } else if record.status == ForestLifecycleStatus::Provisioning {
            // The plant is being resumed without its options.
            files = self.load_engine_files(record).await?;
        }
        let launch_options: StoredEngineLaunchOptions = deployment::read(&self.registry_client, record)?;
        let mut errors = Vec::new();
        let mut installs = Vec::new();
        for (node, plan) in preflight.survey.assign(nodes) {
            match plan {
                Ok(plan) => {
                    let operator = || Ok(self.registry_client.read_signed(&record.id)?.pins().to_section());
                    let config =
                        self.render_config(record, (node, plan), preflight, &launch_options, operator)?;
                    installs.push((node, plan, config));
                }
                Err(error) => errors.push(error),
            }
        }
        let binaries = preflight.binaries();
        if let Some((binary_set, binaries)) = preflight.binary_set.as_ref().zip(binaries.as_ref()) {
            for binary in binaries.all() {
                files.push((binary.clone(), binary_set.load_contents(binary, progress).await?));
            }
            // Binaries that the operator named for these nodes only do not become the forest's.
            if record.binaries.as_ref() == Some(binaries) {
                deployment::update(&self.registry_client, record, |signed: &mut SignedBinaries| {
                    signed.get_or_insert_with(|| binaries.clone());
                })?;
            }
        }
        self.update_artifact_cache(record, &files)?;
        // Sign the inventory before changing any machine.
        self.update_inventory(record, |machines| {
            machines.extend(installs.iter().map(|(node, plan, _)| ((*node).clone(), plan.machine.clone())));
        })?;
        let install = async |(node, plan, config): &(&NodeId, &MachinePlan, String)| {
            let Some(binaries) = binaries.as_ref().filter(|_| !plan.is_running) else {
                return plan.write_config(config).await;
            };
            self.prepare_machine(record, plan, &files).await?;
            // This is recorded before the node can create a store, so that no later run moves that store aside.
            self.update_inventory(record, |machines| {
                machines.insert((*node).clone(), SshMachine { is_installed: true, ..plan.machine.clone() });
            })?;
            self.install(plan, config, &binaries.agent).await
        };
        for node in nodes {
            progress.set_status(node.as_str(), "installing the agent");
        }
        errors.extend(join_all(installs.iter().map(install)).await.into_iter().filter_map(Result::err));
        if let Some(error) = combine_errors(&errors) {
            return Err(error);
        }
        let forest =
            ForestWithNodeAddresses::locate(self, &self.registry_client.read()?, record.clone()).await;
        let awaited =
            |node: &NodeId| Ok(NodeAwaitingReadiness { target: forest.target(node.as_str())?, agent: None });
        nodes.iter().map(awaited).collect()
    }

    /// Returns the nodes that are unreachable or unfinished, or whose machine differs from the inventory. It changes
    /// nothing: [`Self::provision`] then reinstalls or rebinds them.
    async fn repair(
        &self,
        forest: &ForestId,
        binary_args: &args::NodeBinaryAndMachineArgs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        let registry = self.registry_client.read()?;
        let record = SshForestRecord::require_live(&registry, forest)?;
        let running = self.find_running_nodes(&registry, &record, true).await?;
        let named = &binary_args.machines;
        let scope =
            SurveyScope { record: Some(&record), is_repair: true, new_nodes: 0, named, running: &running };
        let survey = self.survey(&scope).await?;
        let machines = self.load_inventory(&record)?.machines;
        let mut nodes = Vec::new();
        let mut errors = Vec::new();
        for (node, plan) in survey.members.iter().filter(|(node, _)| record.members.contains(node)) {
            let is_pending = record.pending.contains(node);
            match plan {
                Ok(plan) if plan.is_running && !is_pending && plan.matches(machines.get(node)) => {}
                Ok(_) => nodes.push(node.clone()),
                Err(error) if running.contains_key(node) => {
                    ui.print_info(&format!("note: {node} is running, but was not inspected: {error}"));
                }
                Err(error) => {
                    nodes.push(node.clone());
                    errors.push(error.clone());
                }
            }
        }
        match combine_errors(&errors) {
            Some(error) if errors.len() == nodes.len() => Err(error),
            _ => Ok(nodes),
        }
    }

    fn describe_machines(
        &self,
        record: &SshForestRecord,
        nodes: &[NodeId],
        preflight: &SshPreflightResult,
    ) -> Result<Vec<PlannedMachineInstall>, CliError> {
        let mut installs = Vec::new();
        for (node, plan) in preflight.survey.assign(nodes) {
            let Ok(plan) = plan else { continue };
            // A forest that has not been planted has no signed document.
            let operator = || {
                let document = self.registry_client.read_signed(&record.id);
                Ok(document
                    .map_or_else(|_| placeholder_operator_section(), |document| document.pins().to_section()))
            };
            // An installed agent.yaml is not shown, because the operator may have put secrets into it.
            let agent_yaml = match plan.facts.config {
                Some(_) => None,
                None => Some(self.render_config(
                    record,
                    (node, plan),
                    preflight,
                    &record.launch_options,
                    operator,
                )?),
            };
            installs.push(PlannedMachineInstall {
                node_id: node.clone(),
                destination: plan.machine.destination.clone(),
                architecture: plan.facts.architecture.clone(),
                address: plan.machine.peer_address.ip().map(|ip| ip.to_string()),
                store: plan.store,
                agent_yaml,
            });
        }
        Ok(installs)
    }
}

impl ProviderExtras for SshProvider {
    fn node_machines(&self, record: &SshForestRecord) -> Result<BTreeMap<NodeId, NodeMachine>, CliError> {
        let machines = self.load_inventory(record)?.machines.into_iter();
        Ok(machines.map(|(node, machine)| (node, NodeMachine::Ssh(spec_item(&machine)))).collect())
    }

    async fn nodes_without_store(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        named: &[String],
    ) -> Result<Vec<NodeId>, CliError> {
        let record = &forest.record;
        let running = self.find_running_nodes(&self.registry_client.read()?, record, false).await?;
        if record.members.iter().all(|node| running.contains_key(node)) {
            return Ok(Vec::new());
        }
        let scope =
            SurveyScope { record: Some(record), is_repair: true, new_nodes: 0, named, running: &running };
        let survey = self.survey(&scope).await?;
        // A machine that cannot be inspected is not repaired either.
        let starts_empty = |node: &&NodeId| {
            let plan = survey.members.get(*node).and_then(|plan| plan.as_ref().ok());
            plan.is_some_and(|plan| !plan.is_running && plan.store != PlannedStoreUse::Reuse)
        };
        Ok(record.members.iter().filter(starts_empty).cloned().collect())
    }
}

impl SshProvider {
    /// Returns the nodes whose agents respond, with their registered addresses. With `should_retry`, a node that does
    /// not respond at once is given a few seconds.
    async fn find_running_nodes(
        &self,
        registry: &Registry,
        record: &SshForestRecord,
        should_retry: bool,
    ) -> Result<BTreeMap<NodeId, Option<IpAddr>>, CliError> {
        let nodes = ForestWithNodeAddresses::locate(self, registry, record.clone()).await.nodes;
        nodes.hosts?;
        let probes = self.http.probe_all(&nodes.targets).await.into_iter();
        let mut unreachable: Vec<_> =
            probes.filter(|probe| probe.health.is_err()).map(|probe| probe.target).collect();
        if should_retry {
            unreachable = self.http.filter_unreachable(unreachable).await;
        }
        let entries = registry.entries(&record.id);
        let running = nodes.targets.into_iter().filter(|target| !unreachable.contains(target));
        let registered =
            |node: &NodeId| NodeProbeAddress::from_entries(&entries, node).map(|target| target.ip);
        Ok(running.map(|target| (target.node.clone(), registered(&target.node))).collect())
    }

    /// Returns the text of a node's agent.yaml. Of one that is installed, only the address and the engine's download
    /// change, and only if necessary.
    fn render_config(
        &self,
        record: &SshForestRecord,
        (node, plan): (&NodeId, &MachinePlan),
        preflight: &SshPreflightResult,
        launch_options: &StoredEngineLaunchOptions,
        operator: impl FnOnce() -> Result<OperatorSection, CliError>,
    ) -> Result<String, CliError> {
        let binaries = preflight.binaries();
        let Some(installed) = &plan.facts.config else {
            let message = format!("internal error: no binaries were selected for {node}");
            let binaries = binaries.ok_or_else(|| CliError::new(Reason::BinaryMissing, message))?;
            let config = self.agent_config(record, (node, &plan.machine), &binaries, launch_options)?;
            let config = AgentYaml { operator: Some(operator()?), ..config };
            return config.to_yaml().map_err(|err| CliError::new(Reason::ConfigInvalid, err.to_string()));
        };
        let text = with_address(installed, plan.machine.peer_address.ip());
        let named = binaries.filter(|_| preflight.is_engine_named && !plan.is_running);
        match (named, installed.value("engine.download.url"), installed.value("engine.download.sha256")) {
            (Some(binaries), Some(url), Some(sha256)) => {
                let download = binaries.engine.to_download(REMOTE_ARTIFACT_DIR)?;
                Ok(text.replace(&url, download.url.as_str()).replace(&sha256, &download.sha256.to_string()))
            }
            _ => Ok(text),
        }
    }
}

impl SshPreflightResult {
    fn binaries(&self) -> Option<NodeBinariesOnShare> {
        self.binary_set.as_ref().map(NodeBinarySet::to_record)
    }
}

impl MachinePlan {
    /// Returns whether the inventory's entry needs no update. Its list of addresses is only a hint, and operators may define
    /// an alias differently or know different keys of the same host.
    fn matches(&self, recorded: Option<&SshMachine>) -> bool {
        recorded.is_some_and(|recorded| {
            let mut observed = self.machine.clone();
            observed.addresses.clone_from(&recorded.addresses);
            observed.alias_target.clone_from(&recorded.alias_target);
            if observed.host_keys.is_subset(&recorded.host_keys) {
                observed.host_keys.clone_from(&recorded.host_keys);
            }
            observed == *recorded
        })
    }

    /// Returns the decisions that the operator may not expect.
    fn notes(&self) -> Vec<String> {
        let destination = &self.machine.destination;
        let data_dir = self.machine.data_dir().display();
        let installed_address = self.facts.config.as_ref().and_then(InstalledAgentConfig::address);
        let address = match self.machine.peer_address {
            PeerAddress::Selected(ip) if installed_address != Some(ip) => Some(format!(
                "the other nodes will reach {destination} at {ip}, on the network that they share"
            )),
            _ => None,
        };
        let store = match self.store {
            PlannedStoreUse::MoveAside => Some(format!(
                "{destination} has the store of an earlier forest in {data_dir}, which will be renamed"
            )),
            PlannedStoreUse::Reuse if self.facts.config.is_none() => Some(format!(
                "{destination} has no agent, but still has its store in {data_dir}, which will be used"
            )),
            _ => None,
        };
        let moved = self.machine.moved_to.map(|ip| format!("{destination} has moved to {ip}"));
        address.into_iter().chain(store).chain(moved).collect()
    }
}

/// Returns one error with the reason of the first of `errors` and the messages of all.
fn combine_errors(errors: &[CliError]) -> Option<CliError> {
    let messages: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
    Some(CliError::new(errors.first()?.reason, messages.join("\n")))
}

/// Returns the item of the spec's `machines` that describes `machine`, with the options that the operator chose.
fn spec_item(machine: &SshMachine) -> String {
    let mut item = machine.destination.clone();
    if let PeerAddress::Configured(address) = machine.peer_address {
        item.push_str(&format!(",address={address}"));
    }
    if let Some(data_dir) = &machine.data_dir {
        item.push_str(&format!(",data_dir={}", data_dir.display()));
    }
    item
}
