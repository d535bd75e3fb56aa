//! Checks which connections the firewall allows, and that manual changes to its rules are reverted.

use std::fs;

use forest_tests::lab::Reach;
use forest_tests::wait::{until, until_value};
use serde_json::{Value, json};

use super::{Scene, unmanage, until_peer, until_rules};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn untrusted_hosts_are_dropped_and_a_peer_is_allowed_once_it_registers() {
    let scene = Scene::new(3);
    let before = scene.ruleset();
    let mut first = scene.node(1).start();
    until_rules(&first, 7);
    // The servers accept clients only on loopback, but another program could listen on the public address.
    let _clients = [4222, 4223].map(|port| scene.lab.listen(1, scene.at(1, port)));
    for from in [2, 3] {
        for port in [4222, 4223, 6222, 6223] {
            assert_eq!(scene.reach(from, port), Reach::Dropped, "host {from}, port {port}");
        }
        for port in [8222, 8223] {
            scene.until_open(from, port);
        }
        assert_eq!(scene.reach(from, 22), Reach::Refused, "unrelated ports should not be filtered");
    }

    let second = scene.node(2).start();
    scene.until_registered(2);
    scene.until_open(2, 6222);
    scene.until_open(2, 6223);
    assert_eq!(scene.reach(2, 4222), Reach::Dropped);
    assert_eq!([4222, 4223, 6222, 6223].map(|port| scene.reach(3, port)), [Reach::Dropped; 4]);
    until_peer(&first);
    until_peer(&second);

    unmanage(&mut first);
    assert_eq!(scene.ruleset(), before, "the original firewall rules are restored");
    for port in [4222, 4223, 6222] {
        scene.until_open(3, port);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn manual_changes_to_the_rules_are_reverted_and_other_tables_are_kept() {
    let scene = Scene::new(1);
    scene.lab.run(1, &["nft", "add table inet theirs"]).unwrap();
    let node = scene.node(1).start();
    until_rules(&node, 7);
    let stands = scene.ruleset();
    let tag = stands.lines().find_map(|line| line.strip_prefix("table inet forest_agent_")).unwrap();
    let ours = format!("inet forest_agent_{}", tag.trim_end_matches(" {"));
    for change in [
        format!("delete table {ours}"),
        format!("flush chain {ours} input"),
        format!("add element {ours} peers6 {{ fd5a::bad }}"),
        format!("insert rule {ours} input accept"),
        "flush ruleset; add table inet theirs".to_owned(),
    ] {
        scene.lab.run(1, &["nft", &change]).unwrap();
        until_value(&format!("the rules are restored after `{change}`"), || scene.ruleset(), |found| *found == stands);
    }
    until_rules(&node, 7);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn foreign_chain_that_drops_forest_ports_is_reported_until_it_allows_them() {
    let scene = Scene::new(1);
    let guard = "add table inet guard; add chain inet guard in { type filter hook input priority 10; policy drop; }; \
                 add rule inet guard in iif lo accept; add rule inet guard in ct state established,related accept; \
                 add rule inet guard in tcp dport 22 accept";
    scene.lab.run(1, &["nft", guard]).unwrap();
    let node = scene.node(1).start();
    let check = node.until_reason("firewall:rules", "firewall_blocked_by_other");
    assert_eq!((&check["status"], &check["observedValue"]), (&json!("warn"), &json!(7)));
    let output = check["output"].as_str().unwrap();
    assert!(output.starts_with("chain in of table inet guard, which is not ours, drops"), "{output}");
    assert!(output.contains("TCP 6222, 6223, 8222, 8223"), "{output}");
    scene.lab.run(1, &["nft", "add rule inet guard in tcp dport { 6222-6223, 8222-8223 } accept"]).unwrap();
    until_rules(&node, 7);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn only_root_can_reach_the_metadata_service() {
    let scene = Scene::new(2);
    let metadata = "169.254.169.254";
    for (n, address) in [(1, "169.254.1.1/16"), (2, "169.254.169.254/16")] {
        scene.lab.run(n, &["ip", "address", "add", address, "dev", "eth0"]).unwrap();
    }
    let _services = [80, 81].map(|port| scene.lab.listen(2, ([169, 254, 169, 254], port)));
    let node = scene.node(1).start();
    until_rules(&node, 7);
    let connects = |user: &str, port: u16| {
        let connect = format!("exec 3<>/dev/tcp/{metadata}/{port}");
        let as_user = ["setpriv", "--reuid", user, "--regid", user, "--clear-groups"];
        let command = [&as_user[..], &["timeout", "3", "bash", "-c", &connect]].concat();
        scene.lab.run(1, &command).is_ok()
    };
    assert_eq!([connects("0", 80), connects("0", 81)], [true, true]);
    assert_eq!([connects("65534", 80), connects("65534", 81)], [false, true]);
}

/// A container's packets are forwarded, and belong to no user of the host.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn containers_cannot_reach_the_metadata_service() {
    let scene = Scene::new(3);
    let metadata = "169.254.169.254";
    let sh = |n: usize, line: &str| scene.lab.run(n, &["sh", "-c", line]).unwrap();
    sh(1, "ip address add 169.254.1.1/16 dev eth0; ip address add 10.77.0.1/24 dev eth0");
    sh(
        1,
        "echo 0 >/proc/sys/net/ipv4/conf/all/send_redirects; echo 0 >/proc/sys/net/ipv4/conf/eth0/send_redirects",
    );
    sh(1, "echo 1 >/proc/sys/net/ipv4/ip_forward");
    sh(2, &format!("ip address add {metadata}/16 dev eth0; ip route add 10.77.0.0/24 via 169.254.1.1"));
    sh(3, &format!("ip address add 10.77.0.3/24 dev eth0; ip route add {metadata} via 10.77.0.1"));
    let _services = [80, 81].map(|port| scene.lab.listen(2, ([169, 254, 169, 254], port)));
    let connects = |port: u16| {
        let connect = format!("exec 3<>/dev/tcp/{metadata}/{port}");
        scene.lab.run(3, &["timeout", "3", "bash", "-c", &connect]).is_ok()
    };
    assert_eq!([80, 81].map(connects), [true, true], "the service should be reachable before the agent starts");
    let node = scene.node(1).start();
    until_rules(&node, 7);
    assert_eq!([80, 81].map(connects), [false, true]);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn check_reports_pending_rule_changes_without_applying_them() {
    let scene = Scene::new(1);
    let mut node = scene.node(1).prepare();
    let step = |node: &forest_tests::node::Node| -> Value {
        let answer: Value = serde_json::from_slice(&node.run(&["check", "--json"]).stdout).unwrap();
        let steps = answer["steps"].as_array().unwrap();
        steps.iter().find(|step| step["name"] == "firewall").unwrap().clone()
    };
    let found = step(&node);
    assert_eq!((&found["status"], &found["reason"]), (&json!("would_change"), &json!("firewall_differs")));
    assert!(found["detail"].as_str().unwrap().ends_with("is not there; it would get 7 rules"), "{found}");
    assert_eq!(scene.ruleset(), "");

    node.start();
    until_rules(&node, 7);
    until("the node's registry entry is written", || fs::read(scene.registry()).ok());
    assert_eq!(node.stop(), Some(0));
    let stands = scene.ruleset();
    assert_eq!(step(&node)["status"], "ok", "the rules should persist after the agent stops");

    let mut registry: Value = serde_json::from_slice(&fs::read(scene.registry()).unwrap()).unwrap();
    let entry = json!({"id": "grove-node-9", "ip": "fd5a::9", "forest_id": "grove"});
    registry["nodes"]["grove"].as_array_mut().unwrap().push(entry);
    fs::write(scene.registry(), registry.to_string()).unwrap();
    let found = step(&node);
    assert_eq!(
        (&found["status"], &found["detail"]),
        (&json!("would_change"), &json!("would let in fd5a::9"))
    );
    assert_eq!(scene.ruleset(), stands);
    node.start();
    until("the rules allow the new peer's address", || scene.ruleset().contains("fd5a::9").then_some(()));
}
