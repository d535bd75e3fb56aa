//! Nodes whose source address, as chosen by the kernel, differs from their registered address. Peers must allow it.

use std::fs;
use std::net::Ipv6Addr;

use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use super::{FirewallFixture, wait_for_peer};

impl FirewallFixture {
    /// Returns the registry entry of the node on host `n`.
    fn entry(&self, n: usize) -> Value {
        let registry: Value = serde_json::from_slice(&fs::read(self.registry()).unwrap()).unwrap();
        let id = format!("grove-node-{n}");
        let entries = registry["nodes"]["grove"].as_array().unwrap();
        entries.iter().find(|entry| entry["id"] == *id).unwrap().clone()
    }

    /// Adds an address to host `n` that becomes its source address, and returns it.
    fn add_floating_address(&self, n: usize, last: u16) -> String {
        let mut segments = self.network.address(n).segments();
        segments[7] = last;
        self.network.add_address(n, segments.into(), 64).unwrap();
        let to = self.network.address(n % 2 + 1).to_string();
        let floating = Ipv6Addr::from(segments).to_string();
        let route = self.network.run(n, &["ip", "-6", "route", "get", &to]).unwrap();
        assert!(
            route.contains(&format!("src {floating} ")),
            "the kernel should use the newest address as the source: {route}"
        );
        floating
    }

    /// Applies source NAT to the TCP traffic of host `n`. Returns the translated address, which neither host has.
    fn enable_source_nat(&self, n: usize) -> String {
        let mut segments = self.network.address(n).segments();
        segments[7] += 0x70;
        let translated = Ipv6Addr::from(segments).to_string();
        let mac = self.network.run(n, &["cat", "/sys/class/net/eth0/address"]).unwrap();
        let add_neighbour =
            ["ip", "-6", "neighbour", "replace", &translated, "lladdr", mac.trim(), "dev", "eth0"];
        self.network.run(n % 2 + 1, &add_neighbour).unwrap();
        let rules = format!(
            "add table ip6 source_nat; add chain ip6 source_nat outbound {{ type nat hook postrouting priority 100; }}; \
             add rule ip6 source_nat outbound oifname eth0 meta l4proto tcp snat to {translated}"
        );
        self.network.run(n, &["nft", &rules]).unwrap();
        translated
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn firewall_allows_a_peers_floating_source_ip_and_its_registered_address_is_unchanged() {
    let fixture = FirewallFixture::new(3);
    let floating = [fixture.add_floating_address(1, 0x99), fixture.add_floating_address(2, 0x98)];
    let nodes = [1, 2].map(|n| fixture.node(n).auto_address().start());
    for node in &nodes {
        wait_for_peer(node);
        node.wait_until_healthy();
    }
    for (n, floating) in [1, 2].into_iter().zip(floating) {
        let entry = fixture.entry(n);
        let own = fixture.network.address(n).to_string();
        assert_eq!(entry["ip"], own);
        assert_eq!(entry["metadata"]["addresses"], format!("{own},{floating}"));
    }
    assert_eq!(fixture.connect(3, 6222), TcpConnectOutcome::Dropped, "other hosts should still be dropped");

    // Add another address while the nodes are running.
    let newest = fixture.add_floating_address(2, 0x97);
    let listed =
        |entry: &Value| entry["metadata"]["addresses"].as_str().is_some_and(|all| all.contains(&newest));
    let entry = wait_for_value("the registry entry lists the new address", || fixture.entry(2), listed);
    assert_eq!(entry["ip"], fixture.network.address(2).to_string());
    fixture.wait_until_open(2, 6222);
    assert_eq!(nodes[1].wait_until_healthy()["address"], fixture.network.address(2).to_string());
}

#[test]
#[ignore = "slow: make test-slow"]
fn source_nat_between_firewalled_peers_is_reported_with_the_translated_address() {
    let fixture = FirewallFixture::new(2);
    // Translate in both directions, because one working route would serve both nodes.
    let translated = [1, 2].map(|n| fixture.enable_source_nat(n));
    let nodes = [1, 2].map(|n| fixture.node(n).auto_address().start());
    for (n, node) in nodes.iter().enumerate() {
        let check = node.wait_for_reason("peers:reachable", "peer_source_mismatch");
        let peer = 2 - n;
        let translated = &translated[n];
        let expected = format!(
            "this node is blocked by grove-node-{peer}: its source address {translated} is not in its \
                 registry entry"
        );
        assert!(check["output"].as_str().unwrap().starts_with(&expected), "{check:#}");
    }
    for n in [1, 2] {
        fixture.network.run(n, &["nft", "delete table ip6 source_nat"]).unwrap();
    }
    nodes.iter().for_each(wait_for_peer);
}
