//! Changes the ssh keys of a forest from devices that have different ones. The default device is the laptop.

use forest_basics::reason::Reason;
use forest_core::testing::ssh_key_of;

use super::simulation::{Device, SimulatedForest};
use crate::machines::ssh_keys::AuthorizedKeysFile;
use crate::plan::tests::model::{Power, apply, node};

fn phone() -> Device {
    let mut device = Device::new();
    device.ssh_key = ssh_key_of("phone");
    device
}

fn forest_with_both_keys() -> SimulatedForest {
    Device::new().apply_ssh_keys(&SimulatedForest::of(3), &["laptop", "phone"]).unwrap()
}

/// Returns the owners of the keys on each server.
fn owners(forest: &SimulatedForest) -> Vec<Vec<&str>> {
    let mut servers = Vec::new();
    for server in forest.nodes.values() {
        let lines = server.authorized_keys.0.lines();
        let mut owners: Vec<_> = lines.map(|line| line.rsplit(' ').next().unwrap()).collect();
        owners.sort_unstable();
        servers.push(owners);
    }
    servers
}

#[test]
fn new_servers_get_the_listed_keys_whichever_device_orders_them() {
    let grown = phone().change(&SimulatedForest::of(1), &apply("nodes: 2")).unwrap();
    assert_eq!(owners(&grown), [["laptop"]; 2]);

    let grown = phone().change(&forest_with_both_keys(), &apply("nodes: 4")).unwrap();
    assert_eq!(owners(&grown), [["laptop", "phone"]; 4]);
}

#[test]
fn ssh_key_that_only_the_signed_document_has_reaches_no_server() {
    // This is what the thief of an operator key can sign: the list, and an unfinished update.
    let run = Device::new().apply_ssh_keys(&SimulatedForest::of(1), &["laptop", "thief"]);
    let is_signed = |stage: &SimulatedForest| stage.document().unfinished_operations().next().is_some();
    let mut forged = run.stages.into_iter().find(is_signed).unwrap();
    forged.project_keys = vec![ssh_key_of("laptop")];

    let forest = Device::new().repair(&forged, "").unwrap().after(&apply("nodes: 2"));

    assert_eq!(owners(&forest), [["laptop"]; 2]);
    assert_eq!(forest.project_keys, forged.project_keys);
}

#[test]
fn device_without_a_login_cannot_add_its_own_key() {
    let run = phone().apply_ssh_keys(&SimulatedForest::of(1), &["laptop", "phone"]);

    assert_eq!(run.result.unwrap_err().reason, Reason::SshFailed);
    assert!(run.stages.is_empty());
}

#[test]
fn removal_spares_the_key_in_use() {
    let forest = phone().apply_ssh_keys(&forest_with_both_keys(), &["tablet"]).unwrap();

    assert_eq!(owners(&forest), [["phone", "tablet"]; 3]);
}

#[test]
fn removal_reaches_the_running_nodes_at_once_and_a_dead_one_later() {
    let run = Device::new().apply_ssh_keys(&forest_with_both_keys().with_power(1, Power::Dead), &["laptop"]);
    assert_eq!(run.result.unwrap_err().reason, Reason::SshFailed);
    assert_eq!(owners(&run.forest)[1..], [["laptop"]; 2]);

    let unfinished = run.forest.with_power(1, Power::Running);
    assert_eq!(phone().repair(&unfinished, "").result.unwrap_err().reason, Reason::SshNoKey);

    let cancelled = Device::new().repair(&unfinished, "--cancel").unwrap();
    for forest in [unfinished, cancelled] {
        let finished = Device::new().apply_ssh_keys(&forest, &["laptop"]).unwrap();
        assert_eq!(owners(&finished), [["laptop"]; 3]);
        assert_eq!(finished.document().unfinished_operations().count(), 0);
    }
}

#[test]
fn two_devices_heal_a_forest_in_which_neither_reaches_all_nodes() {
    let mut forest = SimulatedForest::of(3);
    forest.node_mut(&node(3)).authorized_keys = AuthorizedKeysFile(ssh_key_of("phone").to_string());

    let partial = Device::new().apply_ssh_keys(&forest, &["laptop", "phone"]).forest;
    let healed = phone().apply_ssh_keys(&partial, &["laptop", "phone"]).unwrap();

    assert_eq!(owners(&healed), [["laptop", "phone"]; 3]);
}
