//! Creates a simulated Hetzner Cloud and checks which resources exist in it.

use std::collections::BTreeSet;
use std::fs;

use forest_tests::cloud::{Behind, Canned, Cloud, Laptop};
use serde_json::Value;

/// Returns a simulated cloud whose fake agents report healthy, and a CLI host for it.
pub(crate) fn well() -> (Cloud, Laptop) {
    behind(Behind::Canned(Canned::well()))
}

pub(crate) fn behind(behind: Behind) -> (Cloud, Laptop) {
    let cloud = Cloud::new(behind);
    let laptop = cloud.laptop();
    (cloud, laptop)
}

/// Asserts that the cloud project contains no resources.
#[track_caller]
pub(crate) fn nothing_costs(cloud: &Cloud) {
    let world = cloud.api.world();
    let left =
        ["servers", "firewalls", "placement_groups", "ssh_keys", "subaccounts"].map(|kind| world.names(kind));
    assert_eq!(left, [const { BTreeSet::new() }; 5]);
}

/// Asserts that no forest left a server, firewall, placement group, key, record, registry entry, secret or binary.
#[track_caller]
pub(crate) fn nothing_is_left(cloud: &Cloud) {
    nothing_costs(cloud);
    let registry = cloud.registry();
    for part in ["forests", "nodes"] {
        let left = registry[part].as_object().map(|all| all.keys().cloned().collect::<Vec<_>>());
        assert_eq!(left.unwrap_or_default(), [""; 0], "{registry:#}");
    }
    let mut files: Vec<String> = fs::read_dir(cloud.share())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    // These files belong to an empty registry or to Apache.
    let stay = ["registry.json", ".registry.last-good.json", ".registry.flock", ".DAV"];
    files.retain(|name| !stay.contains(&name.as_str()));
    assert_eq!(files, [""; 0]);
}

/// Asserts that exactly the resources for a forest of `nodes` nodes exist, without duplicates.
#[track_caller]
pub(crate) fn all_is_there_once(cloud: &Cloud, nodes: usize) {
    let world = cloud.api.world();
    let due: BTreeSet<String> = (1..=nodes).map(|n| format!("grove-node-{n}")).collect();
    assert_eq!(world.names("servers"), due);
    for server in world.all("servers") {
        assert_eq!(server["labels"]["node"], server["name"]);
        assert_eq!(server["labels"]["managed-by"], "morpheus");
        assert_eq!(server["labels"]["forest"], "grove");
    }
    let told: BTreeSet<_> =
        world.all("servers").iter().map(|server| server["labels"]["account"].to_string()).collect();
    let accounts: BTreeSet<_> =
        world.all("subaccounts").iter().map(|account| format!("\"{}\"", account["id"])).collect();
    // A killed command may leave an unused subaccount, which stays until the node is removed.
    assert!(
        told.len() == nodes && told.is_subset(&accounts),
        "each node must have its own sub-account: {told:?}, {accounts:?}"
    );
    let firewalls = world.all("firewalls");
    assert_eq!((firewalls.len(), &firewalls[0]["name"]), (1, &"morpheus-grove".into()));
    let rules = firewalls[0]["rules"].as_array().unwrap();
    let open: BTreeSet<&str> =
        rules.iter().map(|rule| rule["port"].as_str().or(rule["protocol"].as_str()).unwrap()).collect();
    assert_eq!(open, BTreeSet::from(["22", "4224", "6222", "6223", "6224", "8222", "8223", "icmp"]));
    assert_eq!(world.all("ssh_keys").len(), 1);
    let registry = cloud.registry();
    let record = &registry["forests"]["grove"];
    assert_eq!(record["members"].as_array().unwrap().len(), nodes);
    assert_eq!((&record["status"], &record["pending"]), (&"active".into(), &Value::Array(Vec::new())));
    let mut programs: Vec<_> =
        fs::read_dir(cloud.share().join("bin")).unwrap().map(|file| file.unwrap().file_name()).collect();
    programs.retain(|name| name != ".DAV");
    assert_eq!(programs.len(), 2, "expected only the agent and engine binaries: {programs:?}");
}

/// Returns the node ids in a report.
pub(crate) fn names(report: &Value) -> Vec<&str> {
    report["nodes"].as_array().unwrap().iter().map(|node| node["node_id"].as_str().unwrap()).collect()
}
