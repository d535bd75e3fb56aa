//! Nodes whose source address, as chosen by the kernel, differs from their registered address. Peers must allow it.

use std::fs;
use std::net::Ipv6Addr;

use forest_tests::lab::Reach;
use forest_tests::wait::until_value;
use serde_json::Value;

use super::{Scene, until_peer};

impl Scene {
    /// Returns the registry entry of the node on host `n`.
    fn entry(&self, n: usize) -> Value {
        let registry: Value = serde_json::from_slice(&fs::read(self.registry()).unwrap()).unwrap();
        let id = format!("grove-node-{n}");
        let entries = registry["nodes"]["grove"].as_array().unwrap();
        entries.iter().find(|entry| entry["id"] == *id).unwrap().clone()
    }

    /// Adds an address to host `n` that becomes its source address, and returns it.
    fn float(&self, n: usize, last: u16) -> String {
        let mut segments = self.lab.address(n).segments();
        segments[7] = last;
        self.lab.address_more(n, segments.into(), 64).unwrap();
        let (to, floating) = (self.lab.address(n % 2 + 1).to_string(), Ipv6Addr::from(segments).to_string());
        let way = self.lab.run(n, &["ip", "-6", "route", "get", &to]).unwrap();
        assert!(way.contains(&format!("src {floating} ")), "the kernel should use the newest address as the source: {way}");
        floating
    }

    /// Applies source NAT to the TCP traffic of host `n`. Returns the translated address, which neither host has.
    fn translate(&self, n: usize) -> String {
        let mut segments = self.lab.address(n).segments();
        segments[7] += 0x70;
        let changed = Ipv6Addr::from(segments).to_string();
        let port = self.lab.run(n, &["cat", "/sys/class/net/eth0/address"]).unwrap();
        let there = ["ip", "-6", "neighbour", "replace", &changed, "lladdr", port.trim(), "dev", "eth0"];
        self.lab.run(n % 2 + 1, &there).unwrap();
        let rules = format!(
            "add table ip6 way; add chain ip6 way out {{ type nat hook postrouting priority 100; }}; \
             add rule ip6 way out oifname eth0 meta l4proto tcp snat to {changed}"
        );
        self.lab.run(n, &["nft", &rules]).unwrap();
        changed
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn floating_source_addresses_are_allowed_and_the_node_address_is_unchanged() {
    let scene = Scene::new(3);
    let floating = [scene.float(1, 0x99), scene.float(2, 0x98)];
    let nodes = [1, 2].map(|n| scene.node(n).auto().start());
    for node in &nodes {
        until_peer(node);
        node.until_pass();
    }
    for (n, floating) in [1, 2].into_iter().zip(floating) {
        let (entry, own) = (scene.entry(n), scene.lab.address(n).to_string());
        assert_eq!(entry["ip"], own);
        assert_eq!(entry["metadata"]["addresses"], format!("{own},{floating}"));
    }
    assert_eq!(scene.reach(3, 6222), Reach::Dropped, "other hosts should still be dropped");

    // Add another address while the nodes are running.
    let newest = scene.float(2, 0x97);
    let listed =
        |entry: &Value| entry["metadata"]["addresses"].as_str().is_some_and(|all| all.contains(&newest));
    let entry = until_value("the registry entry lists the new address", || scene.entry(2), listed);
    assert_eq!(entry["ip"], scene.lab.address(2).to_string());
    scene.until_open(2, 6222);
    assert_eq!(nodes[1].until_pass()["address"], scene.lab.address(2).to_string());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn source_nat_is_reported_with_the_translated_address() {
    let scene = Scene::new(2);
    // Translate in both directions, because one working route would serve both nodes.
    let changed = [1, 2].map(|n| scene.translate(n));
    let nodes = [1, 2].map(|n| scene.node(n).auto().start());
    for (n, node) in nodes.iter().enumerate() {
        let check = node.until_reason("peers:reachable", "peer_sees_other_address");
        let (peer, changed) = (2 - n, &changed[n]);
        let told =
            format!("this node comes to grove-node-{peer} from {changed}, which its entry does not name");
        assert!(check["output"].as_str().unwrap().starts_with(&told), "{check:#}");
    }
    for n in [1, 2] {
        scene.lab.run(n, &["nft", "delete table ip6 way"]).unwrap();
    }
    nodes.iter().for_each(until_peer);
}
