//! Logs in to the machines that a command concerns, and plans what to do on each. It changes nothing, so a dry run and
//! the real command see the same plan.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::spec::MachineSpec;
use futures::future::{join_all, try_join_all};

use super::connection::SshConnection;
use super::departure::explain_failed_login;
use super::facts::{FoundStore, InstalledAgentConfig, MachineFacts, OwningNode};
use super::inventory::{SshMachine, not_in_inventory_error};
use super::paths::DEFAULT_DATA_DIR;
use super::peer_address::{
    DecidedMachine, MachineAddresses, PeerAddress, predict_auto_address, require_common_address_family,
    select_peer_addresses,
};
use super::plan::{identify_node, merge_peer_address, plan_member_store};
use super::{NodeRegistryAccessMethod, SshProvider};
use crate::binaries::elf::CpuArchitecture;
use crate::error::CliError;
use crate::machines::plant_preview::PlannedStoreUse;
use crate::record::{ForestRecord, node_number};
use crate::sanitize;
use crate::ui::pluralize;

/// A machine, and what installing or repairing its node does there.
#[derive(Debug, Clone)]
pub(super) struct MachinePlan {
    pub(super) connection: Arc<SshConnection>,
    pub(super) facts: MachineFacts,
    /// The machine's entry in the inventory afterwards.
    pub(super) machine: SshMachine,
    pub(super) store: PlannedStoreUse,
    /// Whether the node's agent responds, in which case nothing is installed.
    pub(super) is_running: bool,
}

/// The plans for all machines that a command concerns.
#[derive(Debug)]
pub(super) struct MachineSurvey {
    /// The machines of existing nodes, or why a node cannot be repaired.
    pub(super) members: BTreeMap<NodeId, Result<MachinePlan, CliError>>,
    /// The machines for new nodes.
    pub(super) unused: Vec<MachinePlan>,
}

/// The machines that a command concerns.
pub(super) struct SurveyScope<'a> {
    pub(super) record: Option<&'a ForestRecord>,
    /// Whether all members are inspected. Otherwise only those that are still being created are.
    pub(super) is_repair: bool,
    /// The number of nodes that need an unused machine.
    pub(super) new_nodes: usize,
    /// The machines that the command line names.
    pub(super) named: &'a [String],
    /// The nodes whose agents respond, with their registered addresses.
    pub(super) running: &'a BTreeMap<NodeId, Option<IpAddr>>,
}

impl SshProvider {
    /// Plans the work on the machines in `scope`.
    ///
    /// # Errors
    /// Fails if there are too few machines, or if a new or named machine cannot be used.
    pub(super) async fn survey(&self, scope: &SurveyScope<'_>) -> Result<MachineSurvey, CliError> {
        let inventory = scope.record.map(|record| self.load_inventory(record)).transpose()?;
        let machines = inventory.unwrap_or_default().machines;
        let mut named =
            scope.named.iter().map(|text| text.parse()).collect::<Result<Vec<MachineSpec>, _>>()?;
        let unused = self.survey_unused(scope.record, &named, scope.new_nodes).await?;
        let mut survey = MachineSurvey { members: BTreeMap::new(), unused };
        if let Some(record) = scope.record {
            named
                .retain(|spec| survey.unused.iter().all(|plan| plan.machine.destination != spec.destination));
            survey.members = self.survey_members(record, scope, &named, &machines).await?;
        }
        survey.reject_duplicates()?;
        survey.select_addresses(scope.running, &machines)?;
        survey.require_reachable_peers(scope.running, &machines)?;
        Ok(survey)
    }

    async fn survey_members(
        &self,
        record: &ForestRecord,
        scope: &SurveyScope<'_>,
        specs: &[MachineSpec],
        machines: &BTreeMap<NodeId, SshMachine>,
    ) -> Result<BTreeMap<NodeId, Result<MachinePlan, CliError>>, CliError> {
        let mut named: BTreeMap<NodeId, &MachineSpec> = BTreeMap::new();
        if scope.is_repair {
            let nodes = try_join_all(specs.iter().map(|spec| self.identify(record, spec, machines))).await?;
            for (node, spec) in nodes.into_iter().zip(specs) {
                if let Some(other) = named.insert(node.clone(), spec) {
                    let first = &other.destination;
                    let second = &spec.destination;
                    let message = format!("{first} and {second} both belong to {node}");
                    return Err(CliError::usage(message).with_next("name only one"));
                }
            }
        } else {
            let find_spec =
                |machine: &SshMachine| specs.iter().find(|spec| spec.destination == machine.destination);
            named.extend(
                machines.iter().filter_map(|(node, machine)| Some((node.clone(), find_spec(machine)?))),
            );
        }

        let is_concerned = |node: &&NodeId| {
            if record.pending.contains(node) {
                machines.contains_key(*node) || named.contains_key(*node)
            } else {
                scope.is_repair
            }
        };
        let plan = async |node: &NodeId| {
            let is_running = scope.running.contains_key(node);
            let spec = named.get(node).copied();
            (node.clone(), self.plan_member(record, node, machines.get(node), spec, is_running).await)
        };
        let nodes = record.present_members().filter(is_concerned);
        let mut plans: BTreeMap<_, _> = join_all(nodes.map(plan)).await.into_iter().collect();
        if let Some(error) = named.keys().find_map(|node| plans.get(node)?.as_ref().err()) {
            return Err(error.clone());
        }

        // A node that has a machine must never be given an unused one.
        for node in machines.keys() {
            let message = format!("another command changed {node} in the meantime");
            plans.entry(node.clone()).or_insert_with(|| {
                Err(CliError::new(Reason::Busy, message).with_next("run this command again"))
            });
        }
        Ok(plans)
    }

    /// Returns the member that a machine belongs to.
    async fn identify(
        &self,
        record: &ForestRecord,
        spec: &MachineSpec,
        machines: &BTreeMap<NodeId, SshMachine>,
    ) -> Result<NodeId, CliError> {
        let connection = self.ssh.connect(&spec.destination).await?;
        let data_dir = spec.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR));
        let config = self.gather_facts(&connection).await?.config;
        let owner = match (config, connection.read_store(data_dir).await?) {
            (Some(InstalledAgentConfig { owner, .. }), _) | (None, FoundStore::Owned(owner)) => Some(owner),
            (None, _) => None,
        };
        let machine_id = &connection.identity.machine_id;
        identify_node(spec, machine_id, owner.as_ref(), (&record.id, &record.members), machines)
    }

    /// Plans the repair of `node` on the machine `spec`, or else on its `recorded` machine.
    async fn plan_member(
        &self,
        record: &ForestRecord,
        node: &NodeId,
        recorded: Option<&SshMachine>,
        spec: Option<&MachineSpec>,
        is_running: bool,
    ) -> Result<MachinePlan, CliError> {
        let (destination, connection) = match (spec, recorded) {
            (Some(spec), Some(recorded)) if spec.destination == recorded.destination => {
                (&spec.destination, self.ssh.connect_with_any_account(&spec.destination, None).await?)
            }
            (Some(spec), _) => (&spec.destination, self.ssh.connect(&spec.destination).await?),
            (None, Some(recorded)) => {
                (&recorded.destination, self.ssh.connect_to_machine(node, recorded).await?)
            }
            (None, None) => return Err(not_in_inventory_error(node)),
        };

        let facts = self.gather_facts(&connection).await?;
        let config = facts.config.as_ref();
        if let Some(other) = config.filter(|config| !config.owner.is(&record.id, node)) {
            let message = format!("{destination} hosts {}, not {node}", other.owner);
            let next = format!(
                "if addresses have changed, name each machine with `morpheus node repair {} --machine \
                 USER@HOST`",
                record.id
            );
            return Err(CliError::new(Reason::IdConflict, message).with_next(next));
        }

        let is_other_machine =
            recorded.is_none_or(|recorded| recorded.machine_id != connection.identity.machine_id);
        let is_other_destination = recorded.is_some_and(|recorded| recorded.destination != *destination);
        if is_running && is_other_machine && (config.is_none() || is_other_destination) {
            let message = format!("{node} is still running on a machine other than {destination}");
            let next =
                format!("to move it, use `morpheus node replace FOREST {node} --machine {destination}`");
            return Err(CliError::new(Reason::IdConflict, message).with_next(next));
        }
        // Health was queried at the recorded destination, which says nothing about an agent at a new one.
        let is_running =
            is_running || is_other_destination && config.is_some() && connection.is_agent_active().await?;

        let requested_dir = spec.and_then(|spec| spec.data_dir.clone());
        let data_dir = match config.map(InstalledAgentConfig::data_dir) {
            Some(installed) if requested_dir.is_some() && requested_dir != installed => {
                let message = format!("{destination} has an agent.yaml, which is kept");
                let next = "set engine.data_dir in that file";
                return Err(CliError::usage(message).with_next(next));
            }
            Some(installed) => installed,
            None => requested_dir.or_else(|| recorded?.data_dir.clone()),
        };

        let recorded_address = recorded.map(|recorded| recorded.peer_address).unwrap_or_default();
        let machine = SshMachine {
            destination: destination.clone(),
            peer_address: merge_peer_address(spec.and_then(|spec| spec.address), config, recorded_address),
            data_dir,
            is_installed: recorded.is_none_or(|recorded| recorded.is_installed),
            ..describe_machine(&connection, &facts).await
        };

        let store = match (is_running, machine.is_installed) {
            (true, _) => PlannedStoreUse::Reuse,
            (false, true) => {
                check_member_machine(record, node, &connection, &machine, config.is_some()).await?
            }
            (false, false) => check_new_machine(Some(record), &connection, &machine).await?,
        };
        let is_running = is_running && config.is_some();
        Ok(MachinePlan { connection, facts, machine, store, is_running })
    }

    /// Plans the installation on the first `count` of `specs` that are not nodes yet.
    async fn survey_unused(
        &self,
        record: Option<&ForestRecord>,
        specs: &[MachineSpec],
        count: usize,
    ) -> Result<Vec<MachinePlan>, CliError> {
        let used = self.load_all_machines();
        let (in_use, available): (Vec<&MachineSpec>, Vec<&MachineSpec>) =
            specs.iter().partition(|spec| used.iter().any(|machine| machine.destination == spec.destination));
        if available.len() < count {
            let in_use: String =
                in_use.into_iter().map(|spec| format!("; {} is already a node", spec.destination)).collect();
            let hint = if record.is_none() && !in_use.is_empty() {
                "; if you meant an existing forest, compare its name with `morpheus list`"
            } else {
                ""
            };
            let message = format!(
                "{} needed but only {} available{in_use}",
                pluralize(count, "machine"),
                available.len()
            );
            let next =
                format!("list machines as user@host with --machine or under `machines` in the spec{hint}");
            return Err(CliError::usage(message).with_next(next));
        }
        try_join_all(available.into_iter().take(count).map(|spec| self.plan_unused(record, spec))).await
    }

    /// Checks that a machine is not a node yet, and plans the installation on it.
    async fn plan_unused(
        &self,
        record: Option<&ForestRecord>,
        spec: &MachineSpec,
    ) -> Result<MachinePlan, CliError> {
        if spec.node.is_some() {
            return Err(CliError::usage(format!(
                "{}: node= applies only to an existing node",
                spec.destination
            )));
        }

        let login = self.ssh.connect(&spec.destination).await;
        let connection = login.map_err(|error| explain_failed_login(record, &spec.destination, error))?;
        let facts = self.gather_facts(&connection).await?;

        if let Some(config) = &facts.config {
            return Err(installed_node_error(record, &spec.destination, &config.owner));
        }
        if self.registry_client.storage.is_built_in() && facts.has_mounted_share {
            let message = format!(
                "{} has a file system mounted at /mnt/forest, where the node would write its copy of the \
                 registry",
                spec.destination
            );
            let next = "unmount it, or use it as the share by setting registry.type and registry.path in \
                        the configuration";
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let machine = SshMachine {
            peer_address: spec.address.map_or(PeerAddress::Auto, PeerAddress::Configured),
            data_dir: spec.data_dir.clone(),
            ..describe_machine(&connection, &facts).await
        };
        let store = check_new_machine(record, &connection, &machine).await?;
        Ok(MachinePlan { connection, facts, machine, store, is_running: false })
    }

    async fn gather_facts(&self, connection: &SshConnection) -> Result<MachineFacts, CliError> {
        let registry_dir = match &self.node_access {
            NodeRegistryAccessMethod::SmbShare(_) | NodeRegistryAccessMethod::BuiltIn => None,
            NodeRegistryAccessMethod::MountedPath(registry) => registry.parent(),
        };
        connection.gather_facts(registry_dir.unwrap_or(Path::new("/"))).await
    }
}

/// Explains why a machine on which `owner` is installed cannot become a new node of `record`, or of a new forest.
///
/// Only a node that this forest has removed is known to be dispensable. Any other may be serving clients.
fn installed_node_error(record: Option<&ForestRecord>, destination: &str, owner: &OwningNode) -> CliError {
    let forest = sanitize::line(&owner.forest_id);
    let next = match record.filter(|record| record.id.as_str() == forest) {
        Some(record) if record.members.iter().any(|member| owner.is(&record.id, member)) => format!(
            "a new node needs another machine; to reach the existing one under this name, run \
             `morpheus node repair {forest} --machine {destination}`"
        ),
        Some(record) if node_number(&owner.node_id).is_some_and(|number| number < record.next_node) => {
            "that node is no longer a member, so run as root on that machine: forest-agent uninstall && rm \
                    /etc/morpheus/agent.yaml"
                .to_owned()
        }
        _ => format!(
            "to manage that forest, use a spec file with `name: {forest}` and its machines; otherwise, choose another \
             machine, or see \"Reuse a machine\" in docs/guides/machines.md"
        ),
    };

    let node = sanitize::line(&owner.node_id);
    let message = format!("{destination} already hosts {node} of forest {forest}; nothing was changed");
    CliError::new(Reason::NotSupported, message).with_next(next)
}

/// Returns the inventory entry of a machine that has no node and no settings yet.
async fn describe_machine(connection: &SshConnection, facts: &MachineFacts) -> SshMachine {
    SshMachine {
        destination: connection.target.destination.clone(),
        alias_target: connection.settings.alias_target.clone(),
        host_keys: connection.settings.host_keys().await,
        moved_to: connection.target.moved_to,
        reached_at: connection.reached_at,
        machine_id: connection.identity.machine_id.clone(),
        addresses: facts.addresses.iter().map(|assigned| assigned.address.addr()).collect(),
        ..SshMachine::default()
    }
}

/// Checks the directories of a new node. A store there is from an earlier forest, even one with the same names, unless
/// it names a member that has been created.
async fn check_new_machine(
    record: Option<&ForestRecord>,
    connection: &SshConnection,
    machine: &SshMachine,
) -> Result<PlannedStoreUse, CliError> {
    connection.check_install_dirs(Some(machine.data_dir())).await?;
    let found = connection.read_store(machine.data_dir()).await?;
    if let (Some(record), FoundStore::Owned(owner)) = (record, &found)
        && let Some(member) = record.members.iter().find(|member| owner.is(&record.id, member))
        && !record.is_pending(member)
    {
        let destination = &machine.destination;
        let message = format!("{destination} holds the store of the member {member}; nothing was changed");
        let next = format!(
            "to bring that node back, run `morpheus node repair {} --machine {destination}`; if the store \
             is from an earlier forest of the same name, move the contents of {} away",
            record.id,
            machine.data_dir().display()
        );
        return Err(CliError::new(Reason::StoreMismatch, message).with_next(next));
    }
    let is_ours = machine.data_dir() == Path::new(DEFAULT_DATA_DIR) || matches!(found, FoundStore::Owned(_));
    connection.check_new_data_dir(machine.data_dir(), is_ours).await?;
    Ok(if found == FoundStore::Missing { PlannedStoreUse::Create } else { PlannedStoreUse::MoveAside })
}

/// Checks the directories of a node that has been installed before, and looks for its store.
async fn check_member_machine(
    record: &ForestRecord,
    node: &NodeId,
    connection: &SshConnection,
    machine: &SshMachine,
    has_config: bool,
) -> Result<PlannedStoreUse, CliError> {
    let destination = &machine.destination;
    let data_dir = machine.data_dir();
    connection.check_install_dirs(Some(data_dir)).await?;
    let store = plan_member_store(
        (&record.id, node),
        destination,
        data_dir,
        &connection.read_store(data_dir).await?,
    )?;

    // A reinstall loses a custom `engine.data_dir` with agent.yaml, and may mount the volume elsewhere.
    if store == PlannedStoreUse::Create
        && !has_config
        && let Some(found) = connection.find_store(&record.id, node).await?
    {
        let message = format!(
            "{destination}: the store of {node} is in {found}, not in {}; nothing was changed",
            data_dir.display()
        );
        let next = format!(
            "to use it there, run `morpheus node repair {} --machine {destination},data_dir={found}`",
            record.id
        );
        return Err(CliError::new(Reason::StoreMissing, message).with_next(next));
    }
    Ok(store)
}

impl MachineSurvey {
    pub(super) fn plans(&self) -> impl Iterator<Item = &MachinePlan> {
        self.members.values().flatten().chain(&self.unused)
    }

    /// Returns the plan for each of `nodes`. New nodes get the unused machines in order.
    pub(super) fn assign(&self, nodes: &[NodeId]) -> Vec<(NodeId, Result<MachinePlan, CliError>)> {
        let mut unused = self.unused.iter().cloned();
        let mut plan_for = |node: &NodeId| match self.members.get(node) {
            Some(plan) => plan.clone(),
            None => unused.next().ok_or_else(|| not_in_inventory_error(node)),
        };
        nodes.iter().map(|node| (node.clone(), plan_for(node))).collect()
    }

    /// Fails if two destinations lead to one machine. Clones share a machine-id, and containers a boot ID.
    fn reject_duplicates(&self) -> Result<(), CliError> {
        let plans: Vec<&MachinePlan> = self.plans().collect();
        for (index, plan) in plans.iter().enumerate() {
            let is_same = |other: &&&MachinePlan| {
                other.machine.machine_id == plan.machine.machine_id
                    && other.facts.boot_id == plan.facts.boot_id
                    && other.facts.addresses == plan.facts.addresses
            };
            if let Some(other) = plans[..index].iter().find(is_same) {
                return Err(CliError::usage(format!(
                    "{} and {} are the same machine, which can host only one node",
                    other.machine.destination, plan.machine.destination
                )));
            }
        }
        Ok(())
    }

    /// Decides the peer addresses. A running node whose agent selects its own address is left alone.
    fn select_addresses(
        &mut self,
        running: &BTreeMap<NodeId, Option<IpAddr>>,
        recorded: &BTreeMap<NodeId, SshMachine>,
    ) -> Result<(), CliError> {
        let is_undecided =
            |plan: &MachinePlan| !plan.is_running || plan.machine.peer_address != PeerAddress::Auto;
        let is_settled =
            |node: &NodeId| !matches!(self.members.get(node), Some(Ok(plan)) if is_undecided(plan));
        let settled = running.iter().filter(|(node, _)| is_settled(node));
        let settled: Vec<IpAddr> = settled.filter_map(|(_, ip)| *ip).collect();
        let is_any_pinned = recorded.values().any(|machine| machine.peer_address != PeerAddress::Auto);

        let plans = self.members.values_mut().flatten().chain(&mut self.unused);
        let plans: Vec<&mut MachinePlan> = plans.filter(|plan| is_undecided(plan)).collect();
        let machines: Vec<MachineAddresses<'_>> = plans
            .iter()
            .map(|plan| MachineAddresses {
                destination: &plan.machine.destination,
                assigned: &plan.facts.addresses,
                current: plan.machine.peer_address,
            })
            .collect();

        let addresses = select_peer_addresses(&machines, &settled, is_any_pinned)?;
        for (plan, address) in plans.into_iter().zip(addresses) {
            // An agent that has run with `auto` here keeps doing so.
            if plan.facts.config.is_none() || plan.machine.peer_address != PeerAddress::Auto {
                plan.machine.peer_address = address;
            }
        }
        Ok(())
    }

    /// Checks that the new machines and the `running` nodes have the address families to reach each other.
    fn require_reachable_peers(
        &self,
        running: &BTreeMap<NodeId, Option<IpAddr>>,
        recorded: &BTreeMap<NodeId, SshMachine>,
    ) -> Result<(), CliError> {
        let existing = running.iter().filter_map(|(node, address)| {
            let machine = recorded.get(node)?;
            let addresses = machine.addresses.clone();
            Some(DecidedMachine {
                destination: &machine.destination,
                peer_address: (*address)?,
                addresses,
                is_new: false,
            })
        });
        let new = self.unused.iter().filter_map(|MachinePlan { machine, facts, .. }| {
            let peer_address =
                machine.peer_address.ip().or_else(|| predict_auto_address(&facts.addresses))?;
            let addresses = facts.addresses.iter().map(|assigned| assigned.address.addr()).collect();
            Some(DecidedMachine { destination: &machine.destination, peer_address, addresses, is_new: true })
        });
        require_common_address_family(&existing.chain(new).collect::<Vec<_>>())
    }

    /// Returns the architecture of the machines. `recorded` is that of the forest's existing nodes.
    ///
    /// # Errors
    /// Fails with `binary_architecture` if the architectures differ or are not supported.
    pub(super) fn architecture(&self, recorded: Option<&str>) -> Result<CpuArchitecture, CliError> {
        let surveyed =
            self.plans().map(|plan| (plan.machine.destination.as_str(), plan.facts.architecture.as_str()));
        let mut all = recorded.map(|name| ("the forest", name)).into_iter().chain(surveyed);
        let (first, name) = all.next().unwrap_or_default();
        let architecture = CpuArchitecture::from_target_name(name);
        let message = match (
            all.find(|(_, other)| CpuArchitecture::from_target_name(other) != architecture),
            architecture,
        ) {
            (None, Some(architecture)) => return Ok(architecture),
            (None, None) => format!("forest-agent does not support the architecture {name:?}"),
            (Some((machine, other)), _) => format!(
                "{machine} is {other} but {first} is {name}; all nodes of a forest must have the same architecture"
            ),
        };
        Err(CliError::new(Reason::BinaryArchitecture, message))
    }
}
