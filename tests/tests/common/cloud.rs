//! Creates a simulated Hetzner Cloud and checks which resources exist in it.

use std::collections::BTreeSet;
use std::fs;

use forest_tests::cloud::{
    CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture, SimulatedCloud,
};
use serde_json::Value;

/// Returns a simulated cloud whose fake agents report healthy, and a simulated operator's machine that runs the CLI
/// against it.
pub(crate) fn healthy_cloud() -> (SimulatedCloud, OperatorMachineFixture) {
    cloud_with_backing(CloudServerSimulationMode::FakeAgent(FakeAgentResponses::healthy()))
}

pub(crate) fn cloud_with_backing(
    backing: CloudServerSimulationMode,
) -> (SimulatedCloud, OperatorMachineFixture) {
    let cloud = SimulatedCloud::new(backing);
    let cli = cloud.cli_host();
    (cloud, cli)
}

/// Asserts that the cloud project contains no resources.
#[track_caller]
pub(crate) fn assert_no_cloud_resources(cloud: &SimulatedCloud) {
    let project = cloud.api.project();
    let remaining = ["servers", "firewalls", "placement_groups", "ssh_keys", "subaccounts", "load_balancers"]
        .map(|kind| project.names(kind));
    assert_eq!(remaining, [const { BTreeSet::new() }; 6]);
}

/// Asserts that no forest left a server, firewall, placement group, SSH key, forest record, registry entry, secret or
/// binary.
#[track_caller]
pub(crate) fn assert_no_leftovers(cloud: &SimulatedCloud) {
    assert_no_cloud_resources(cloud);
    let registry = cloud.registry();
    for part in ["forests", "nodes"] {
        let remaining = registry[part].as_object().map(|entries| entries.keys().cloned().collect::<Vec<_>>());
        assert_eq!(remaining.unwrap_or_default(), [""; 0], "{registry:#}");
    }
    let mut files: Vec<String> = fs::read_dir(cloud.share_dir())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    // Backups outlive their forest. The other files belong to an empty registry or to Apache.
    let permanent_files = ["backups", "registry.json", ".registry.last-good.json", ".registry.flock", ".DAV"];
    files.retain(|name| !permanent_files.contains(&name.as_str()));
    assert_eq!(files, [""; 0]);
}

/// Asserts that exactly the cloud resources for a forest of `nodes` nodes exist, without duplicates.
#[track_caller]
pub(crate) fn assert_exact_resources(cloud: &SimulatedCloud, nodes: usize) {
    let project = cloud.api.project();
    let expected: BTreeSet<String> = (1..=nodes).map(|n| format!("grove-node-{n}")).collect();
    assert_eq!(project.names("servers"), expected);
    for server in project.resources("servers") {
        assert_eq!(server["labels"]["node"], server["name"]);
        assert_eq!(server["labels"]["managed-by"], "morpheus");
        assert_eq!(server["labels"]["forest"], "grove");
    }
    let labelled_accounts: BTreeSet<_> =
        project.resources("servers").iter().map(|server| server["labels"]["account"].to_string()).collect();
    let accounts: BTreeSet<_> =
        project.resources("subaccounts").iter().map(|account| format!("\"{}\"", account["id"])).collect();
    // A killed command may leave an unused subaccount, which stays until the node is removed.
    assert!(
        labelled_accounts.len() == nodes && labelled_accounts.is_subset(&accounts),
        "each node must have its own sub-account: {labelled_accounts:?}, {accounts:?}"
    );
    let firewalls = project.resources("firewalls");
    assert_eq!((firewalls.len(), &firewalls[0]["name"]), (1, &"morpheus-grove".into()));
    let rules = firewalls[0]["rules"].as_array().unwrap();
    let open_ports: BTreeSet<&str> =
        rules.iter().map(|rule| rule["port"].as_str().or(rule["protocol"].as_str()).unwrap()).collect();
    assert_eq!(open_ports, BTreeSet::from(["22", "4224", "6222", "6223", "6224", "8222", "8223", "icmp"]));
    assert_eq!(project.resources("ssh_keys").len(), 1);
    let registry = cloud.registry();
    let record = &registry["forests"]["grove"];
    assert_eq!(record["members"].as_array().unwrap().len(), nodes);
    assert_eq!((&record["status"], &record["pending"]), (&"active".into(), &Value::Array(Vec::new())));
    let mut binaries: Vec<_> =
        fs::read_dir(cloud.share_dir().join("bin")).unwrap().map(|file| file.unwrap().file_name()).collect();
    binaries.retain(|name| name != ".DAV");
    assert_eq!(binaries.len(), 2, "expected only the agent and engine binaries: {binaries:?}");
}

/// Returns the node ids in a JSON report of the CLI.
pub(crate) fn reported_node_ids(report: &Value) -> Vec<&str> {
    report["nodes"].as_array().unwrap().iter().map(|node| node["node_id"].as_str().unwrap()).collect()
}
