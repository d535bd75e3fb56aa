//! Tests the plan against an in-memory project, with killed commands, concurrent commands, sold-out offers and lost
//! responses. Each desired resource must end up existing exactly once, and unrelated resources must be untouched.

use std::collections::BTreeMap;

use forest_hetzner::types::{
    CloudFirewall, HetznerPlacementGroup, HetznerServerType, NamedHetznerResource, ResourceLabels,
    ResourceProtection, ServerPublicAddresses,
};
use proptest::prelude::*;

use super::*;
use crate::machines::hetzner::destroy::plan::{self, CloudTeardownStep};

fn labels_for(instance_id: &str) -> ForestCloudLabels {
    ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: instance_id.to_owned() }
}

fn desired_servers(nodes: usize) -> DesiredCloudResources {
    DesiredCloudResources {
        forest_labels: labels_for("this-instance"),
        nodes: (1..=nodes).map(|n| format!("grove-node-{n}").parse().unwrap()).collect(),
        ssh_keys: vec![SshPublicKey {
            name: "workstation".to_owned(),
            text: "ssh-ed25519 AAAA me@workstation".to_owned(),
        }],
        firewall: CloudFirewallPolicy::default(),
    }
}

/// An in-memory Hetzner project.
#[derive(Debug, Clone, Default)]
struct InMemoryHetznerProject {
    inventory: CloudInventory,
    stock: Vec<usize>,
    /// Number of upcoming server creations, per server type and location, that start and then fail.
    failing_creations: BTreeMap<usize, usize>,
    next_id: u64,
    created_names: Vec<String>,
}

fn api_error(code: HetznerErrorCode) -> HetznerApiError {
    HetznerApiError::ActionFailed { command: "test".to_owned(), code, message: String::new() }
}

fn server(id: u64, name: &str, labels: ResourceLabels) -> CloudServer {
    CloudServer {
        protection: ResourceProtection::default(),
        id,
        name: name.to_owned(),
        status: CloudServerStatus::Running,
        public_net: ServerPublicAddresses::default(),
        private_net: Vec::new(),
        server_type: HetznerServerType::default(),
        location: NamedHetznerResource::default(),
        labels,
    }
}

impl InMemoryHetznerProject {
    fn with_stock(stock: Vec<usize>) -> Self {
        let mut project = Self { stock, ..Self::default() };
        // An unrelated key, which must survive.
        project.inventory.ssh_keys.push(HetznerSshPublicKey {
            id: 900,
            name: "unrelated".to_owned(),
            public_key: "ssh-rsa BBBB".to_owned(),
            labels: ResourceLabels::new(),
        });
        project
    }

    fn names(&self) -> Vec<String> {
        let servers = self.inventory.servers.iter().map(|server| &server.name);
        let firewalls = self.inventory.firewalls.iter().map(|firewall| &firewall.name);
        let groups = self.inventory.placement_groups.iter().map(|group| &group.name);
        let keys = self.inventory.ssh_keys.iter().map(|key| &key.name);
        servers.chain(firewalls).chain(groups).chain(keys).cloned().collect()
    }

    /// Executes a server creation step against the fake Hetzner project. Returns the server's ID if its creation
    /// started and then failed.
    fn apply_create_step(
        &mut self,
        desired: &DesiredCloudResources,
        step: &ServerCreationStep,
    ) -> Result<Option<u64>, HetznerApiError> {
        if let Some(name) = step.created_resource_name(desired) {
            if self.names().contains(&name) {
                return Err(api_error(HetznerErrorCode::Uniqueness));
            }
            self.created_names.push(name);
        }
        self.next_id += 1;
        let id = self.next_id;
        let labels = desired.forest_labels.labels();
        match step {
            ServerCreationStep::UploadSshKey(key) => {
                let key = key.clone();
                self.inventory.ssh_keys.push(HetznerSshPublicKey {
                    id,
                    name: key.name,
                    public_key: key.text,
                    labels,
                });
            }
            ServerCreationStep::CreateFirewall => self.inventory.firewalls.push(CloudFirewall {
                id,
                name: desired.forest_labels.firewall_name(),
                labels,
                rules: desired.firewall.rules(&self.inventory.servers),
                applied_to: vec![serde_json::json!({"type": "label_selector"})],
            }),
            ServerCreationStep::CreatePlacementGroup(name) => {
                self.inventory.placement_groups.push(HetznerPlacementGroup {
                    id,
                    name: name.clone(),
                    labels,
                    servers: Vec::new(),
                });
            }
            ServerCreationStep::CreateServer { node, offer, group, .. } => {
                let created = self.create_server(desired, id, node, *offer)?;
                let group =
                    self.inventory.placement_groups.iter_mut().find(|other| other.id == *group).unwrap();
                group.servers.push(id);
                return Ok(created);
            }
            ServerCreationStep::DeleteFailedServer(id) => {
                self.inventory
                    .placement_groups
                    .iter_mut()
                    .for_each(|group| group.servers.retain(|server| server != id));
                let count_before = self.inventory.servers.len();
                self.inventory
                    .servers
                    .retain(|server| server.id != *id || server.status == CloudServerStatus::Running);
                if self.inventory.servers.len() == count_before {
                    return Err(api_error(HetznerErrorCode::NotFound));
                }
            }
            ServerCreationStep::PowerOn(id) => {
                let server = self.inventory.servers.iter_mut().find(|server| server.id == *id);
                server.ok_or_else(|| api_error(HetznerErrorCode::NotFound))?.status =
                    CloudServerStatus::Running;
            }
            ServerCreationStep::SetFirewallRules(_) | ServerCreationStep::Wait => {}
        }
        Ok(None)
    }

    fn create_server(
        &mut self,
        desired: &DesiredCloudResources,
        id: u64,
        node: &NodeId,
        offer: usize,
    ) -> Result<Option<u64>, HetznerApiError> {
        if self.stock[offer] == 0 {
            self.created_names.pop();
            return Err(api_error(HetznerErrorCode::Unavailable));
        }
        self.stock[offer] -= 1;
        let mut new_server = server(id, node.as_str(), desired.forest_labels.node_labels(node));
        let failure_count = self.failing_creations.get_mut(&offer).filter(|remaining| **remaining > 0);
        let failed = failure_count.map(|remaining| {
            *remaining -= 1;
            new_server.status = CloudServerStatus::Initializing;
            id
        });
        self.inventory.servers.push(new_server);
        Ok(failed)
    }

    fn apply_destroy_step(&mut self, step: CloudTeardownStep) {
        match step {
            CloudTeardownStep::DeleteServer(id) => self.inventory.servers.retain(|server| server.id != id),
            CloudTeardownStep::DetachFirewall(id) => {
                self.inventory.firewalls.iter_mut().filter(|f| f.id == id).for_each(|f| f.applied_to.clear());
            }
            CloudTeardownStep::DeleteFirewall(id) => {
                assert!(self.inventory.servers.is_empty(), "the firewall must be deleted after the servers");
                self.inventory.firewalls.retain(|firewall| firewall.id != id);
            }
            CloudTeardownStep::DeletePlacementGroup(id) => {
                self.inventory.placement_groups.retain(|group| group.id != id);
            }
            CloudTeardownStep::Wait => {}
        }
    }
}

/// One simulated CLI command that creates servers, with its recorded failures and the remaining steps of its current
/// round.
#[derive(Debug, Default)]
struct SimulatedPlantCommand {
    failed_attempts: SoldOutOffersAndTakenNames,
    todo: Vec<ServerCreationStep>,
    outcome: Option<Result<(), ServerCreationBlocker>>,
}

impl SimulatedPlantCommand {
    /// Executes one server creation step of a simulated command, or plans the next round if none is left.
    fn advance(
        &mut self,
        project: &mut InMemoryHetznerProject,
        desired: &DesiredCloudResources,
        is_response_lost: bool,
    ) {
        if self.outcome.is_some() {
            return;
        }
        let Some(step) = self.todo.pop() else {
            match next_steps(desired, project.stock.len(), &project.inventory, &self.failed_attempts) {
                Ok(steps) if steps.is_empty() => self.outcome = Some(Ok(())),
                Ok(steps) => self.todo = steps,
                Err(blocked) => self.outcome = Some(Err(blocked)),
            }
            return;
        };
        let mut result = project.apply_create_step(desired, &step);
        if is_response_lost && result.is_ok() && step.created_resource_name(desired).is_some() {
            // The client retries and finds the name already taken.
            result = project.apply_create_step(desired, &step);
        }
        match result {
            Ok(failed) => self.failed_attempts.failed_servers.extend(failed),
            Err(err) => assert!(self.failed_attempts.record_failure(desired, &step, &err), "{step:?}: {err}"),
        }
    }
}

fn assert_fully_created(project: &InMemoryHetznerProject, desired: &DesiredCloudResources) {
    let mut names: Vec<&str> = project.inventory.servers.iter().map(|server| server.name.as_str()).collect();
    names.sort_unstable();
    let mut expected: Vec<&str> = desired.nodes.iter().map(NodeId::as_str).collect();
    expected.sort_unstable();
    assert_eq!(names, expected);
    assert!(project.inventory.servers.iter().all(|server| server.status == CloudServerStatus::Running));
    assert_eq!((project.inventory.firewalls.len(), project.inventory.ssh_keys.len()), (1, 2));
    assert_eq!(project.inventory.placement_groups.len(), desired.nodes.len().div_ceil(10));
}

#[derive(Debug, Clone, Copy)]
enum ServerCreationTestEvent {
    Advance(usize),
    LoseResponse(usize),
    Kill(usize),
}

fn events() -> impl Strategy<Value = Vec<ServerCreationTestEvent>> {
    let event = prop_oneof![
        6 => (0usize..2).prop_map(ServerCreationTestEvent::Advance),
        2 => (0usize..2).prop_map(ServerCreationTestEvent::LoseResponse),
        1 => (0usize..2).prop_map(ServerCreationTestEvent::Kill),
    ];
    prop::collection::vec(event, 0..120)
}

/// Drives two simulated CLI commands that create servers through the given events, then runs both to completion.
fn run(
    project: &mut InMemoryHetznerProject,
    desired: &DesiredCloudResources,
    events: &[ServerCreationTestEvent],
) -> [SimulatedPlantCommand; 2] {
    let mut commands = [SimulatedPlantCommand::default(), SimulatedPlantCommand::default()];
    for event in events {
        match *event {
            ServerCreationTestEvent::Advance(index) => commands[index].advance(project, desired, false),
            ServerCreationTestEvent::LoseResponse(index) => commands[index].advance(project, desired, true),
            ServerCreationTestEvent::Kill(index) => {
                commands[index] = SimulatedPlantCommand::default();
            }
        }
    }
    for _ in 0..1000 {
        commands.iter_mut().for_each(|command| command.advance(project, desired, false));
        if commands.iter().all(|command| command.outcome.is_some()) {
            return commands;
        }
    }
    panic!("the commands did not finish: {commands:?}");
}

proptest! {
    #[test]
    fn each_hetzner_resource_is_created_once_despite_killed_or_racing_commands_and_lost_replies(
        nodes in 1usize..24, stock in prop::collection::vec(0usize..6, 0..4), events in events(),
    ) {
        let desired = desired_servers(nodes);
        // The last offer has enough stock for all nodes.
        let mut project = InMemoryHetznerProject::with_stock(stock.into_iter().chain([nodes]).collect());
        let commands = run(&mut project, &desired, &events);
        prop_assert!(commands.iter().all(|command| command.outcome == Some(Ok(()))), "{:?}", commands);
        assert_fully_created(&project, &desired);
        let mut created = project.created_names.clone();
        created.sort();
        created.dedup();
        prop_assert_eq!(created.len(), project.created_names.len(), "a resource was created twice");
    }

    #[test]
    fn hetzner_server_whose_creation_failed_is_replaced(nodes in 1usize..8, failing_creations in 0usize..4) {
        let desired = desired_servers(nodes);
        let mut project = InMemoryHetznerProject::with_stock(vec![nodes + failing_creations]);
        project.failing_creations.insert(0, failing_creations);
        let mut command = SimulatedPlantCommand::default();
        while command.outcome.is_none() {
            command.advance(&mut project, &desired, false);
        }
        prop_assert_eq!(&command.outcome, &Some(Ok(())));
        assert_fully_created(&project, &desired);
    }

    #[test]
    fn interrupted_teardown_leaves_no_hetzner_resources_behind_when_resumed(
        nodes in 0usize..24, events in events(), cuts in prop::collection::vec(0usize..8, 0..20),
    ) {
        let desired = desired_servers(nodes);
        let mut project = InMemoryHetznerProject::with_stock(vec![nodes]);
        run(&mut project, &desired, &events);
        let foreign_server = server(77, "other", labels_for("other-instance").labels());
        for cut in cuts.into_iter().chain([usize::MAX; 4]) {
            // Simulate a command that is killed after `cut` steps.
            plan::next_steps(&desired.forest_labels, &project.inventory).into_iter().take(cut).for_each(|step| project.apply_destroy_step(step));
            prop_assert_eq!(project.inventory.owned_by(&labels_for("other-instance")), CloudInventory { ssh_keys: project.inventory.ssh_keys.clone(), ..CloudInventory::default() });
        }
        prop_assert!(project.inventory.is_empty(), "{:?}", project.inventory);
        project.inventory.servers.push(foreign_server);
        prop_assert_eq!(plan::next_steps(&desired.forest_labels, &project.inventory), []);
        prop_assert_eq!(plan::managed_key_ids(&project.inventory.ssh_keys).len(), usize::from(project.inventory.ssh_keys.len() > 1));
    }
}

#[test]
fn hetzner_server_creation_is_blocked_by_sold_out_server_types_and_name_conflicts() {
    let desired = desired_servers(2);
    let mut project = InMemoryHetznerProject::with_stock(vec![1, 0]);
    let [command, _] = run(&mut project, &desired, &[]);
    assert_eq!(command.outcome, Some(Err(ServerCreationBlocker::SoldOut)));
    assert_eq!(project.inventory.servers.len(), 1, "the server that was already created must remain");

    let mut project = InMemoryHetznerProject::with_stock(vec![9]);
    project.inventory.servers.push(server(5, "grove-node-1", labels_for("previous-instance").labels()));
    let [command, _] = run(&mut project, &desired, &[]);
    let names = vec!["grove-node-1".to_owned()];
    assert_eq!(
        command.outcome,
        Some(Err(ServerCreationBlocker::ForeignResources { forest: "grove".to_owned(), names }))
    );
    assert_eq!(project.created_names, [""; 0]);

    // An unlabelled resource is missing from the listing but still occupies the name.
    let mut failed_attempts = SoldOutOffersAndTakenNames::default();
    let project = InMemoryHetznerProject::with_stock(vec![9]);
    assert!(failed_attempts.record_failure(
        &desired,
        &ServerCreationStep::CreateFirewall,
        &api_error(HetznerErrorCode::Uniqueness)
    ));
    assert_eq!(
        next_steps(&desired, 1, &project.inventory, &failed_attempts),
        Err(ServerCreationBlocker::NameTaken("morpheus-grove".to_owned()))
    );
}

#[test]
fn hetzner_provisioning_powers_on_servers_awaits_deletions_and_repairs_firewall_rules() {
    let desired = desired_servers(1);
    let mut project = InMemoryHetznerProject::with_stock(vec![9]);
    run(&mut project, &desired, &[]);
    let next = |project: &InMemoryHetznerProject| {
        next_steps(&desired, 1, &project.inventory, &SoldOutOffersAndTakenNames::default()).unwrap()
    };
    project.inventory.servers[0].status = CloudServerStatus::Off;
    assert_eq!(next(&project), [ServerCreationStep::PowerOn(project.inventory.servers[0].id)]);
    project.inventory.servers[0].status = CloudServerStatus::Deleting;
    assert_eq!(next(&project), [ServerCreationStep::Wait]);
    project.inventory.servers[0].status = CloudServerStatus::Unknown;
    assert_eq!(next(&project), []);
    project.inventory.firewalls[0].rules.reverse();
    assert_eq!(next(&project), [], "the order of rules must not matter");
    project.inventory.firewalls[0].rules.pop();
    assert_eq!(next(&project), [ServerCreationStep::SetFirewallRules(project.inventory.firewalls[0].id)]);
}

#[test]
fn new_servers_join_the_fullest_placement_group_with_room_whatever_their_numbers_are() {
    let mut desired = desired_servers(14);
    desired.nodes.drain(..11);
    let assign = |sizes: &[usize]| -> Vec<String> {
        let groups = (1..).zip(sizes).map(|(id, size)| HetznerPlacementGroup {
            id,
            name: format!("morpheus-grove-{id}"),
            labels: ResourceLabels::new(),
            servers: vec![0; *size],
        });
        let inventory = CloudInventory { placement_groups: groups.collect(), ..CloudInventory::default() };
        assign_placement_groups(&desired, &inventory)
            .into_values()
            .map(|name| name.replace("morpheus-grove-", ""))
            .collect()
    };
    assert_eq!(assign(&[3]), ["1", "1", "1"]);
    assert_eq!(assign(&[1, 8]), ["2", "2", "1"]);
    assert_eq!(assign(&[9]), ["1", "2", "2"]);
}
