//! The forest-agent package with the real agent, on a node with a broken configuration and on one that it does not own.

use std::fs;

use crate::common::debian_package::{CONFIG, DebianPackageInstallFixture, STORE, UNIT, VALID_CONFIG};

const PURGE_WITH_DATA: &str =
    "echo forest-agent forest-agent/delete-data boolean true | debconf-set-selections
dpkg --purge forest-agent";

#[test]
#[ignore = "slow: make test-slow"]
fn debian_package_is_upgraded_removed_and_purged_without_a_valid_config() {
    for config in [Some(format!("{VALID_CONFIG}colour: green\n")), Some("forest_id: [".to_owned()), None] {
        let node = DebianPackageInstallFixture::new();
        match &config {
            Some(text) => node.write(CONFIG, text),
            None => fs::remove_file(node.path(CONFIG)).unwrap(),
        }
        node.install_real(1);

        let stderr = node.install_real(2);
        assert!(stderr.contains("agent.yaml"), "{stderr}");
        assert!(!node.read("run/systemctl.log").contains("reload"), "the new agent would not start");
        let refused = node.sh("/usr/sbin/forest-agent uninstall --data");
        assert_eq!(refused.status.code(), Some(78), "{refused:?}");

        node.run("dpkg --remove forest-agent");
        assert!(node.read("run/systemctl.log").contains("disable --now --quiet forest-agent.service"));
        assert!(!node.path(UNIT).exists() && node.path(STORE).exists(), "{config:?}");

        node.run(PURGE_WITH_DATA);
        assert!(!node.path(STORE).exists(), "{config:?}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn debian_package_leaves_a_node_with_its_own_agent_alone_until_the_operator_hands_it_over() {
    let node = DebianPackageInstallFixture::new();
    let own_unit = include_str!("../../../systemd/forest-agent.service");
    node.write(UNIT, own_unit);

    let stderr = node.install_real(1);
    node.install_real(2);
    node.run(PURGE_WITH_DATA);

    assert!(stderr.contains("/usr/sbin/forest-agent install"), "{stderr}");
    assert_eq!(node.read("run/systemctl.log"), "");
    assert_eq!([node.read(UNIT), node.read(CONFIG)], [own_unit, VALID_CONFIG]);
    assert!(node.path(STORE).exists());

    node.install_real(2);
    node.run("/usr/sbin/forest-agent install");
    node.install_real(3);
    assert!(node.read("run/systemctl.log").contains("reload forest-agent.service"));
    node.run("dpkg --remove forest-agent");
    assert!(!node.path(UNIT).exists());
}
