//! Follows the remedy that a node prints for a real firewalld.

use std::fs;
use std::process::Command;

use forest_tests::command::{RunningCommand, run_with_timeout};
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::{wait_for_value, wait_until};

use super::FirewallFixture;

/// Runs firewalld with a message bus and a copy of its settings that only its own mount namespace has. It is the first
/// process of a PID namespace, so the bus ends with it.
const START_SCRIPT: &str = "mount -t tmpfs run /run && mkdir /run/dbus && cp -a /etc/firewalld /run/settings && \
    mount --bind /run/settings /etc/firewalld && dbus-daemon --system --nopidfile && \
    exec /usr/sbin/firewalld --nofork --nopid --log-target console";

#[test]
#[ignore = "slow: make test-slow"]
fn node_behind_firewalld_prints_the_line_after_which_its_peer_reaches_it() {
    let fixture = FirewallFixture::new(2);
    let mut start = Command::new("unshare");
    start.args(["--mount", "--pid", "--kill-child", "sh", "-c", START_SCRIPT]);
    let firewalld = fixture.network.in_namespace(1, || RunningCommand::new(&mut start));
    wait_until("firewalld has its rules", || {
        fixture.ruleset().contains("filter_IN_public_allow").then_some(())
    });
    let nodes = [1, 2].map(|n| fixture.node(n).start());

    let names_routes = |check: &serde_json::Value| {
        check["output"]
            .as_str()
            .is_some_and(|it| it.starts_with("firewalld drops inbound traffic to TCP 6222"))
    };
    let check = wait_for_value("firewalld is named", || nodes[0].check("firewall:rules"), names_routes);
    assert_ne!(fixture.connect(2, 8223), TcpConnectOutcome::Open);

    let line = check["remedy"].as_str().unwrap().split('`').nth(1).unwrap().replace("sudo ", "");
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", firewalld.id())).unwrap();
    let mut remedy = Command::new("nsenter");
    let output = run_with_timeout(remedy.args(["--all", "--target", children.trim(), "sh", "-c", &line]));
    assert!(output.status.success(), "{line}: {output:?}");

    for port in [6222, 8222, 8223] {
        fixture.wait_until_open(2, port);
    }
    wait_for_value(
        "the check passes",
        || nodes[0].check("firewall:rules"),
        |check| check["status"] == "pass",
    );
}
