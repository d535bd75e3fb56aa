//! Installs and repairs nodes on existing machines, following the plans of a survey.

use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::node_files::agent_yaml::{AgentYaml, OperatorSection};
use forest_core::registry::Registry;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineSpec;
use futures::future::join_all;

use super::connection::is_refused_login;
use super::facts::InstalledAgentConfig;
use super::inventory::{SshMachine, SshMachineInventory};
use super::paths::REMOTE_ARTIFACT_DIR;
use super::peer_address::{PeerAddress, predict_auto_address};
use super::plan::with_address;
use super::survey::{MachinePlan, SurveyScope};
use super::{SshProvider, departure};
use crate::binaries::cache::ArtifactCache;
use crate::binaries::set::{NodeBinarySet, TargetPlatform};
use crate::error::CliError;
use crate::machines::binary_selection::{BinarySelection, SelectedBinaries};
use crate::machines::plant_preview::{PlannedMachineInstall, PlannedStoreUse, placeholder_operator_section};
use crate::machines::{
    MachineDrift, MachineOrder, MachineQuote, Machines, NodeAwaitingReadiness, OrderRequest,
    silent_machine_advice, unwiped_disk_note,
};
use crate::record::artifacts::NodeBinaries;
use crate::record::{ForestLifecycleStatus, ForestRecord, deployment};
use crate::share::registry_client::admit_machine;
use crate::transport::probe::NodeProbeAddress;
use crate::ui::progress::ProgressReporter;

/// Machines that have been surveyed for the nodes of an order.
pub(super) struct SshOrder<'a> {
    provider: &'a SshProvider,
    /// The plan for each node, or why its machine cannot be used.
    plans: Vec<(NodeId, Result<MachinePlan, CliError>)>,
    files: NodeBinarySet,
    quote: MachineQuote,
}

#[async_trait(?Send)]
impl MachineOrder for SshOrder<'_> {
    fn write_target(&self, document: &mut ForestDocument) -> Result<(), CliError> {
        let mut inventory: SshMachineInventory = deployment::section(document)?;
        let planned = self
            .plans
            .iter()
            .filter_map(|(node, plan)| Some((node.clone(), plan.as_ref().ok()?.machine.clone())));
        inventory.machines.extend(planned);
        deployment::set(document, &inventory);
        self.quote.write_binaries(document)
    }

    fn quote(&self) -> &MachineQuote {
        &self.quote
    }

    async fn create(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let provider = self.provider;
        let binaries = &self.files.binaries;
        let cache = ArtifactCache::of(record, &provider.env)?;
        self.files.store(&cache)?;

        let operator = provider.registry_client.documents().read_signed(&record.id)?.pins().to_section();
        let install = async |(node, plan): &(NodeId, Result<MachinePlan, CliError>)| -> Result<_, CliError> {
            let plan = plan.as_ref().map_err(Clone::clone)?;
            let config = provider.render_config(record, (node, plan), binaries, operator.clone())?;
            if plan.is_running {
                plan.write_config(&config).await?;
                return Ok(None);
            }
            provider.prepare_machine(record, plan, &cache).await?;
            Ok(Some((node.clone(), provider.install(plan, &config, &binaries.agent).await?)))
        };

        for node in nodes {
            progress.set_status(node.as_str(), "installing the agent");
        }
        // A machine that fails does not keep the others from being installed.
        let results = join_all(self.plans.iter().filter(|(node, _)| nodes.contains(node)).map(install)).await;
        let keys: Vec<_> = results.iter().flatten().flatten().cloned().collect();
        let admitted = self.plans.iter().filter(|(node, _)| keys.iter().any(|(other, _)| other == node));

        // One signature records both, because the next one must wait until this is committed.
        provider.registry_client.documents().update_signed(&record.id, |document| {
            deployment::require_same_forest(document, record)?;
            let mut inventory: SshMachineInventory = deployment::section(document)?;
            for (node, plan) in admitted.clone().filter_map(|(node, plan)| Some((node, plan.as_ref().ok()?)))
            {
                // This is recorded before the node can create a store, so that no later run moves that store aside.
                inventory
                    .machines
                    .insert(node.clone(), SshMachine { is_installed: true, ..plan.machine.clone() });
            }
            deployment::set(document, &inventory);

            // The disk that had a member's earlier key was not wiped by morpheus.
            for (node, key) in &keys {
                if document.key_of(node).is_some_and(|earlier| earlier != key) {
                    document.record_unwiped_disk(&record.hosts.label(node.as_str()));
                }
                admit_machine(document, node, key)?;
            }
            Ok(())
        })?;

        let started = join_all(admitted.flat_map(|(_, plan)| plan).map(MachinePlan::start_agent)).await;
        let mut errors: Vec<CliError> = results.into_iter().filter_map(Result::err).collect();
        errors.extend(started.into_iter().filter_map(Result::err));
        if let Some(first) = errors.first() {
            let messages: Vec<&str> = errors.iter().map(|error| error.message.as_str()).collect();
            return Err(CliError { message: messages.join("\n"), ..first.clone() });
        }

        let listed = provider.list(&provider.registry_client.read(&record.id)?, record).await;
        listed.hosts?;
        let targets = listed.targets.into_iter().filter(|target| nodes.contains(&target.node));
        Ok(targets.map(|target| NodeAwaitingReadiness { target, agent: None }).collect())
    }
}

impl SshProvider {
    /// Surveys the machines of `nodes`, and selects their binaries.
    pub(super) async fn plan_order(&self, request: OrderRequest<'_>) -> Result<SshOrder<'_>, CliError> {
        let OrderRequest { registry, record, nodes, args, downloader } = request;
        let exists = record.binaries.is_some() || registry.forest(&record.id).is_some();
        let existing = if exists { Some(record) } else { None };
        let names_node = |item: &String| item.parse::<MachineSpec>().is_ok_and(|spec| spec.node.is_some());
        let is_repair =
            nodes.iter().any(|node| !record.is_pending(node)) || args.machines.iter().any(names_node);
        let (machines, running) = match existing {
            Some(record) => (
                self.load_inventory(record)?.machines,
                self.find_running_nodes(registry, record, is_repair).await?,
            ),
            None => (BTreeMap::new(), BTreeMap::new()),
        };

        let new_nodes =
            nodes.iter().filter(|node| record.is_pending(node) && !machines.contains_key(*node)).count();
        let scope =
            SurveyScope { record: existing, is_repair, new_nodes, named: &args.machines, running: &running };
        self.require_no_revoked_machine(record, args).await?;
        let survey = self.survey(&scope).await?;
        // With `StrictHostKeyChecking accept-new`, a host key is known only after the first login.
        self.require_no_revoked_machine(record, args).await?;

        let architecture =
            survey.architecture(record.binaries.as_ref().map(|signed| signed.architecture.as_str()))?;
        let selection = BinarySelection {
            machines: self,
            record,
            args,
            config: &self.engine,
            platform: TargetPlatform::remote(architecture, String::new()),
            // An upgrade cannot reach a node whose agent does not start.
            prefers_named: is_repair || record.status == ForestLifecycleStatus::Provisioning,
            downloader,
        };
        let SelectedBinaries { files, local_engine } = selection.select(registry).await?;

        let plans = survey.assign(nodes);
        let usable = plans.iter().filter_map(|(node, plan)| Some((node, plan.as_ref().ok()?)));
        let installs = usable.map(|planned| self.describe_install(record, planned, &files.binaries));
        let departures =
            survey.unused.iter().filter_map(|plan| departure::note(record, &plan.machine.destination));
        let quote = MachineQuote {
            binaries: files.binaries.clone(),
            location: "self-hosted".to_owned(),
            local_engine,
            installs: installs.collect::<Result<_, _>>()?,
            cloud: None,
            notes: survey.plans().flat_map(|plan| plan.notes(&record.id)).chain(departures).collect(),
            routine_notes: survey.plans().filter_map(MachinePlan::describe_selected_address).collect(),
        };
        Ok(SshOrder { provider: self, plans, files, quote })
    }

    /// Finds the members that are not running, or whose machine differs from the inventory. `named` are the machines on
    /// the command line.
    pub(super) async fn find_drift(
        &self,
        record: &ForestRecord,
        named: &[String],
    ) -> Result<MachineDrift, CliError> {
        let running = self.find_running_nodes(&self.registry_client.read(&record.id)?, record, true).await?;
        let scope =
            SurveyScope { record: Some(record), is_repair: true, new_nodes: 0, named, running: &running };
        let survey = self.survey(&scope).await?;
        let machines = self.load_inventory(record)?.machines;

        let mut drift = MachineDrift::default();
        for (node, plan) in record.present_members().filter_map(|node| survey.members.get_key_value(node)) {
            match plan {
                Ok(plan) if plan.is_running && plan.matches(machines.get(node)) => {}
                Ok(plan) if plan.store == PlannedStoreUse::Reuse => drift.stopped.push(node.clone()),
                Ok(_) => drift.without_store.push(node.clone()),
                Err(error) if running.contains_key(node) => {
                    drift.notes.push(format!("{node} is running, but was not inspected: {error}"));
                }
                Err(error) if error.reason == Reason::SshFailed && !is_refused_login(error) => {
                    drift.notes.push(format!(
                        "{node} does not answer ({}); {}",
                        error.message,
                        silent_machine_advice(&record.id, node)
                    ));
                }
                Err(error) => {
                    drift.notes.push(format!("{node} cannot be repaired: {error}"));
                    drift.unrepairable.push((node.clone(), error.clone()));
                }
            }
        }
        Ok(drift)
    }

    fn describe_install(
        &self,
        record: &ForestRecord,
        (node, plan): (&NodeId, &MachinePlan),
        binaries: &NodeBinaries,
    ) -> Result<PlannedMachineInstall, CliError> {
        // A forest that has not been planted has no signed document.
        let document = self.registry_client.documents().read_signed(&record.id);
        let operator =
            document.map_or_else(|_| placeholder_operator_section(), |document| document.pins().to_section());

        // An installed agent.yaml is not shown, because the operator may have put secrets into it.
        let agent_yaml = if plan.facts.config.is_none() {
            Some(self.render_config(record, (node, plan), binaries, operator)?)
        } else {
            None
        };

        Ok(PlannedMachineInstall {
            node_id: node.clone(),
            destination: plan.machine.destination.clone(),
            architecture: plan.facts.architecture.clone(),
            address: plan
                .machine
                .peer_address
                .ip()
                .or_else(|| predict_auto_address(&plan.facts.addresses))
                .map(|ip| ip.to_string()),
            store: plan.store,
            agent_yaml,
            tunnel_obstacle: plan.facts.tunnel_obstacle(plan.machine.peer_address.ip()),
        })
    }

    /// Returns the nodes whose agents respond, with their registered addresses. With `should_retry`, a node that does
    /// not respond at once is given a few seconds.
    async fn find_running_nodes(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        should_retry: bool,
    ) -> Result<BTreeMap<NodeId, Option<IpAddr>>, CliError> {
        self.http.trust_forest(&self.registry_client, &record.id);
        let nodes = self.list(registry, record).await;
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
        record: &ForestRecord,
        (node, plan): (&NodeId, &MachinePlan),
        binaries: &NodeBinaries,
        operator: OperatorSection,
    ) -> Result<String, CliError> {
        let Some(installed) = &plan.facts.config else {
            let config = self.agent_config(record, (node, &plan.machine), binaries)?;
            let config = AgentYaml { operator: Some(operator), ..config };
            return config.to_yaml().map_err(|err| CliError::new(Reason::ConfigInvalid, err.to_string()));
        };
        let text = with_address(installed, plan.machine.peer_address.ip());
        match (installed.value("engine.download.url"), installed.value("engine.download.sha256")) {
            // A download from elsewhere is the operator's own choice.
            (Some(url), Some(sha256)) if !plan.is_running && url.contains(REMOTE_ARTIFACT_DIR) => {
                let download = binaries.engine.to_download(REMOTE_ARTIFACT_DIR)?;
                Ok(text.replace(&url, download.url.as_str()).replace(&sha256, &download.sha256.to_string()))
            }
            _ => Ok(text),
        }
    }
}

impl MachinePlan {
    /// Returns whether the inventory's entry needs no update. Its list of addresses is only a hint, and operators may define
    /// an alias differently or know different keys of the same host.
    fn matches(&self, recorded: Option<&SshMachine>) -> bool {
        recorded.is_some_and(|recorded| {
            let mut observed = self.machine.clone();
            observed.addresses.clone_from(&recorded.addresses);
            observed.reached_at = recorded.reached_at;
            observed.alias_target.clone_from(&recorded.alias_target);
            if observed.host_keys.is_subset(&recorded.host_keys) {
                observed.host_keys.clone_from(&recorded.host_keys);
            }
            observed == *recorded
        })
    }

    /// Returns the decisions that the operator may not expect.
    fn notes(&self, forest: &ForestId) -> Vec<String> {
        let destination = &self.machine.destination;
        let data_dir = self.machine.data_dir().display();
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

        let mut notes: Vec<String> = store.into_iter().chain(moved).collect();
        if self.machine.is_installed && self.facts.config.is_none() {
            notes.push(unwiped_disk_note(forest, &format!("the earlier disk of the node on {destination}")));
        }
        notes
    }

    fn describe_selected_address(&self) -> Option<String> {
        let destination = &self.machine.destination;
        let installed_address = self.facts.config.as_ref().and_then(InstalledAgentConfig::address);
        match self.machine.peer_address {
            PeerAddress::Selected(ip) if installed_address != Some(ip) => Some(format!(
                "the other nodes will reach {destination} at {ip}, on the network that they share"
            )),
            _ => None,
        }
    }
}

/// Returns the item of the spec's `machines` that describes `machine`, with the options that the operator chose.
pub(super) fn spec_item(machine: &SshMachine) -> String {
    let mut item = machine.destination.clone();
    if let PeerAddress::Configured(address) = machine.peer_address {
        item.push_str(&format!(",address={address}"));
    }
    if let Some(data_dir) = &machine.data_dir {
        item.push_str(&format!(",data_dir={}", data_dir.display()));
    }
    item
}
