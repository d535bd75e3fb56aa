//! Checks which connections the firewall allows, and that manual changes to its rules are reverted.

use std::fs;
use std::net::Ipv6Addr;

use forest_tests::netns::TcpConnectOutcome;
use forest_tests::statements;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::{FirewallFixture, disable_firewall_management, wait_for_peer, wait_for_rules};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn firewall_drops_untrusted_hosts_and_allows_a_peer_once_it_registers() {
    let fixture = FirewallFixture::new(3);
    let before = fixture.ruleset();
    let mut first = fixture.node(1).start();
    wait_for_rules(&first, 9);
    // The servers accept clients only on loopback, but another program could listen on the public address.
    let _clients = [4222, 4223].map(|port| fixture.network.listen(1, fixture.address(1, port)));
    for from in [2, 3] {
        for port in [4222, 4223, 6222, 6223] {
            assert_eq!(fixture.connect(from, port), TcpConnectOutcome::Dropped, "host {from}, port {port}");
        }
        for port in [8222, 8223] {
            fixture.wait_until_open(from, port);
        }
        assert_eq!(
            fixture.connect(from, 22),
            TcpConnectOutcome::Refused,
            "unrelated ports should not be filtered"
        );
    }

    let second = fixture.node(2).start();
    fixture.wait_until_registered(2);
    fixture.wait_until_open(2, 6222);
    fixture.wait_until_open(2, 6223);
    assert_eq!(fixture.connect(2, 4222), TcpConnectOutcome::Dropped);
    assert_eq!(
        [4222, 4223, 6222, 6223].map(|port| fixture.connect(3, port)),
        [TcpConnectOutcome::Dropped; 4]
    );
    wait_for_peer(&first);
    wait_for_peer(&second);

    disable_firewall_management(&mut first);
    assert_eq!(fixture.ruleset(), before, "the original firewall rules are restored");
    for port in [4222, 4223, 6222] {
        fixture.wait_until_open(3, port);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn manual_changes_to_the_agents_nftables_rules_are_reverted_and_other_tables_are_kept() {
    let fixture = FirewallFixture::new(1);
    fixture.network.run(1, &["nft", "add table inet foreign"]).unwrap();
    let node = fixture.node(1).start();
    wait_for_rules(&node, 9);
    let applied_rules = fixture.ruleset();
    let tag = applied_rules.lines().find_map(|line| line.strip_prefix("table inet forest_agent_")).unwrap();
    let agent_table = format!("inet forest_agent_{}", tag.trim_end_matches(" {"));
    for change in [
        format!("delete table {agent_table}"),
        format!("flush chain {agent_table} input"),
        format!("add element {agent_table} peers6 {{ fd5a::bad }}"),
        format!("insert rule {agent_table} input accept"),
        "flush ruleset; add table inet foreign".to_owned(),
    ] {
        fixture.network.run(1, &["nft", &change]).unwrap();
        wait_for_value(
            &format!("the rules are restored after `{change}`"),
            || fixture.ruleset(),
            |observed| *observed == applied_rules,
        );
    }
    wait_for_rules(&node, 9);
}

#[test]
#[ignore = "slow: make test-slow"]
fn third_party_nftables_chain_that_drops_needed_ports_is_reported_until_it_allows_them() {
    let fixture = FirewallFixture::new(1);
    let guard = "add table inet guard; add chain inet guard inbound { type filter hook input priority 10; policy drop; }; \
                 add rule inet guard inbound iif lo accept; add rule inet guard inbound ct state established,related accept; \
                 add rule inet guard inbound tcp dport 22 accept";
    fixture.network.run(1, &["nft", guard]).unwrap();
    let node = fixture.node(1).start();
    let check = node.wait_for_reason("firewall:rules", "firewall_blocked_by_other");
    assert_eq!((&check["status"], &check["observedValue"]), (&json!("warn"), &json!(9)));
    let output = check["output"].as_str().unwrap();
    assert!(output.starts_with("third-party chain inbound in table inet guard drops"), "{output}");
    assert!(output.contains("TCP 8222, 8223"), "a single node needs no route ports: {output}");
    // The agent lists the rules without the elements of named sets.
    let allow = "add set inet guard ports { type inet_service; elements = { 6222, 6223, 8222, 8223 }; }; \
                 add rule inet guard inbound tcp dport @ports accept";
    fixture.network.run(1, &["nft", allow]).unwrap();
    wait_for_rules(&node, 9);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn firewall_lets_only_root_reach_the_cloud_metadata_service() {
    let fixture = FirewallFixture::new(2);
    let addresses =
        [(1, "169.254.1.1/16"), (1, "fe80::1/64"), (2, "169.254.169.254/16"), (2, "fe80::a9fe:a9fe/64")];
    for (n, address) in addresses {
        fixture.network.run(n, &["ip", "address", "add", address, "dev", "eth0", "nodad"]).unwrap();
    }
    let _services = [80, 81].map(|port| fixture.network.listen(2, (Ipv6Addr::UNSPECIFIED, port)));
    let node = fixture.node(1).start();
    wait_for_rules(&node, 9);
    let connects = |metadata: &str, user: &str, port: u16| {
        let connect = format!("exec 3<>/dev/tcp/{metadata}/{port}");
        let as_user = ["setpriv", "--reuid", user, "--regid", user, "--clear-groups"];
        let command = [&as_user[..], &["timeout", "3", "bash", "-c", &connect]].concat();
        fixture.network.run(1, &command).is_ok()
    };
    for metadata in ["169.254.169.254", "fe80::a9fe:a9fe%eth0"] {
        assert_eq!([80, 81].map(|port| connects(metadata, "0", port)), [true, true], "{metadata}");
        assert_eq!([80, 81].map(|port| connects(metadata, "65534", port)), [false, true], "{metadata}");
    }
}

/// The firewall must also block containers from the cloud metadata service. Their packets are forwarded, and belong to
/// no user of the host.
#[test]
#[ignore = "slow: make test-slow"]
fn firewall_blocks_containers_from_the_cloud_metadata_service() {
    let fixture = FirewallFixture::new(3);
    let metadata = "169.254.169.254";
    let sh = |n: usize, line: &str| fixture.network.run(n, &["sh", "-c", line]).unwrap();
    sh(1, "ip address add 169.254.1.1/16 dev eth0; ip address add 10.77.0.1/24 dev eth0");
    sh(
        1,
        "echo 0 >/proc/sys/net/ipv4/conf/all/send_redirects; echo 0 >/proc/sys/net/ipv4/conf/eth0/send_redirects",
    );
    sh(1, "echo 1 >/proc/sys/net/ipv4/ip_forward");
    sh(2, &format!("ip address add {metadata}/16 dev eth0; ip route add 10.77.0.0/24 via 169.254.1.1"));
    sh(3, &format!("ip address add 10.77.0.3/24 dev eth0; ip route add {metadata} via 10.77.0.1"));
    let _services = [80, 81].map(|port| fixture.network.listen(2, ([169, 254, 169, 254], port)));
    let connects = |port: u16| {
        let connect = format!("exec 3<>/dev/tcp/{metadata}/{port}");
        fixture.network.run(3, &["timeout", "3", "bash", "-c", &connect]).is_ok()
    };
    assert_eq!(
        [80, 81].map(connects),
        [true, true],
        "the service should be reachable before the agent starts"
    );
    let node = fixture.node(1).start();
    wait_for_rules(&node, 9);
    assert_eq!([80, 81].map(connects), [false, true]);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_check_reports_pending_firewall_rule_changes_without_applying_them() {
    let fixture = FirewallFixture::new(1);
    let mut node = fixture.node(1).prepare();
    let step = |node: &forest_tests::node::Node| -> Value {
        let report: Value = serde_json::from_slice(&node.run(&["check", "--json"]).stdout).unwrap();
        let steps = report["steps"].as_array().unwrap();
        steps.iter().find(|step| step["name"] == "firewall").unwrap().clone()
    };
    let observed = step(&node);
    assert_eq!(
        (&observed["status"], &observed["reason"]),
        (&json!("would_change"), &json!("firewall_drifted"))
    );
    assert!(
        observed["detail"].as_str().unwrap().ends_with("is missing; would create it with 9 rules"),
        "{observed}"
    );
    assert_eq!(fixture.ruleset(), "");

    node.start();
    wait_for_rules(&node, 9);
    wait_until("the node's registry entry is written", || fs::read(fixture.registry()).ok());
    assert_eq!(node.stop(), Some(0));
    let applied_rules = fixture.ruleset();
    assert_eq!(step(&node)["status"], "ok", "the rules should persist after the agent stops");

    statements::add_member(&fixture.registry(), "grove-node-9", "fd5a::9");
    let observed = step(&node);
    assert_eq!(
        (&observed["status"], &observed["detail"]),
        (&json!("would_change"), &json!("the firewall would allow fd5a::9"))
    );
    assert_eq!(fixture.ruleset(), applied_rules);
    node.start();
    wait_until("the rules allow the new peer's address", || {
        fixture.ruleset().contains("fd5a::9").then_some(())
    });
}
