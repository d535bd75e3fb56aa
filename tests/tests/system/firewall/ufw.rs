//! An active ufw drops unknown traffic in its own chains, so the agent adds its rules to ufw as well.

use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use super::{FirewallFixture, disable_firewall_management, wait_for_peer, wait_for_rules};
use crate::common::ufw::UfwFixture;

#[test]
#[ignore = "slow: make test-slow"]
fn agent_mirrors_its_firewall_rules_into_ufw_and_removes_them_when_management_is_disabled() {
    let fixture = FirewallFixture::new(3);
    let ufw = UfwFixture::enable(&fixture.network, 1);
    let before = (fixture.ruleset(), ufw.rules());
    assert_eq!(
        fixture.connect(2, 22),
        TcpConnectOutcome::Refused,
        "ufw should allow port 22, which has no listener"
    );
    assert_eq!(fixture.connect(2, 6222), TcpConnectOutcome::Dropped, "ufw should drop other ports");

    let mut first = fixture.node(1).start();
    wait_for_rules(&first, 10);
    for port in [8222, 8223] {
        fixture.wait_until_open(3, port);
    }
    assert_eq!([6222, 6223].map(|port| fixture.connect(2, port)), [TcpConnectOutcome::Dropped; 2]);
    let second = fixture.node(2).start();
    fixture.wait_until_registered(2);
    fixture.wait_until_open(2, 6222);
    assert_eq!([4222, 6222, 6223].map(|port| fixture.connect(3, port)), [TcpConnectOutcome::Dropped; 3]);
    wait_for_rules(&first, 11);
    wait_for_peer(&first);
    wait_for_peer(&second);
    assert_ne!(ufw.rules(), before.1);

    // On an overloaded machine, a `ufw allow` that has timed out can finish after the removal, and its rule then stays.
    disable_firewall_management(&mut first);
    let remaining = || (fixture.ruleset(), ufw.rules());
    wait_for_value("the original firewall rules are restored", remaining, |remaining| *remaining == before);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn single_node_with_ufw_passes_and_keeps_its_route_ports_closed() {
    let fixture = FirewallFixture::new(2);
    let _ufw = UfwFixture::enable(&fixture.network, 1);

    let node = fixture.node(1).firewall("{ manage: true }").start();

    wait_for_rules(&node, 13);
    fixture.wait_until_open(2, 8223);
    assert_eq!([6222, 6223, 8222].map(|port| fixture.connect(2, port)), [TcpConnectOutcome::Dropped; 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn flushed_table_is_restored_while_the_agent_backs_off_from_a_failing_ufw() {
    let fixture = FirewallFixture::new(1);
    let _ufw = UfwFixture::enable(&fixture.network, 1);
    let bin = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/bin/false", bin.path().join("ufw")).unwrap();
    let path = format!("{}:/usr/sbin:/usr/bin", bin.path().display());
    let node = fixture.node(1).poll_interval("10m").env("PATH", &path).start();
    let has_only_table = |check: &Value| check["reason"] == "firewall_failed" && check["observedValue"] == 9;
    wait_for_value("only ufw's rules are missing", || node.check("firewall:rules"), has_only_table);

    fixture.flush_and_wait_for_table();
}
