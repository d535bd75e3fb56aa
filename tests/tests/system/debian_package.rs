//! The scripts of the forest-agent package protect a node from an agent that cannot read its state or configuration.

use crate::common::debian_package::DebianPackageInstallFixture;

#[test]
#[ignore = "slow: make test-slow"]
fn debian_package_upgrade_is_rolled_back_if_only_the_new_agent_cannot_read_the_state_or_config() {
    let node = DebianPackageInstallFixture::new();
    let agent = || node.read("usr/sbin/forest-agent");
    node.assert_installed(1, &node.install_fake(1, 1, ""));
    let first_agent = agent();

    for (format, prelude) in [(2, ""), (1, "[ \"$2\" != --config ] || exit 78")] {
        let refused = node.install_fake(2, format, prelude);
        assert!(!refused.status.success(), "{refused:?}");
        node.assert_installed(1, &refused);
        assert_eq!(agent(), first_agent);
    }

    node.assert_installed(3, &node.install_fake(3, 1, "# version 3"));
    assert!(agent().contains("# version 3"));
}

#[test]
#[ignore = "slow: make test-slow"]
fn debian_package_removal_succeeds_but_runs_uninstall_only_if_the_node_state_is_readable() {
    for format in [1, 2] {
        let node = DebianPackageInstallFixture::new();
        node.assert_installed(1, &node.install_fake(1, format, ""));

        node.run("dpkg --remove forest-agent");

        assert!(!node.path("usr/sbin/forest-agent").exists());
        assert_eq!(node.path("etc/uninstalled").exists(), format == 1);
    }
}
