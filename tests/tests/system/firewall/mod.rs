//! Tests the node's firewall in network namespaces, with real nft, ufw and connections. The rules of the machine that
//! runs the tests are never changed.

mod closed;
mod firewalld;
mod local_users;
mod notifications;
mod refusals;
mod rules;
mod source_addresses;
mod ufw;

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use forest_tests::nats;
use forest_tests::netns::{SimulatedHostsBridgeNetwork, TcpConnectOutcome};
use forest_tests::node::{Node, TestNodeBuilder, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;
use tempfile::TempDir;

/// Simulated hosts and their share, for firewall tests. Host n runs `grove-node-n`.
struct FirewallFixture {
    network: SimulatedHostsBridgeNetwork,
    share: TempDir,
}

impl FirewallFixture {
    fn new(hosts: usize) -> Self {
        Self {
            network: SimulatedHostsBridgeNetwork::new(hosts).unwrap(),
            share: tempfile::tempdir().unwrap(),
        }
    }

    fn registry(&self) -> PathBuf {
        self.share.path().join("registry.json")
    }

    /// Returns a builder for the node on host `n`, with a firewall that the agent manages.
    fn node(&self, n: usize) -> TestNodeBuilder {
        node_builder(&format!("grove-node-{n}"), &nats::server())
            .host(&self.network.namespace(n), self.network.address(n))
            .registry(self.registry())
            .firewall("{ manage: true, monitoring_from: [any] }")
    }

    fn address(&self, n: usize, port: u16) -> SocketAddr {
        (IpAddr::from(self.network.address(n)), port).into()
    }

    /// Connects from host `from` to a port of host 1.
    fn connect(&self, from: usize, port: u16) -> TcpConnectOutcome {
        self.network.try_connect(from, self.address(1, port))
    }

    #[track_caller]
    fn wait_until_open(&self, from: usize, port: u16) {
        let description = format!("host {from} can connect to {port}");
        wait_for_value(
            &description,
            || self.connect(from, port),
            |outcome| *outcome == TcpConnectOutcome::Open,
        );
    }

    /// Returns the ruleset of host 1 as nft prints it, without counters.
    fn ruleset(&self) -> String {
        self.network.run(1, &["nft", "-s", "list", "ruleset"]).unwrap()
    }

    /// Flushes the ruleset of host 1, and waits until the agent has restored its table.
    #[track_caller]
    fn flush_and_wait_for_table(&self) {
        self.network.run(1, &["nft", "flush ruleset"]).unwrap();
        wait_for_value("the table is restored", || self.ruleset(), |rules| rules.contains("forest_agent_"));
    }

    /// Waits until the node on simulated host `n` appears in the registry.
    #[track_caller]
    fn wait_until_registered(&self, n: usize) {
        wait_until(&format!("grove-node-{n} is registered"), || {
            let registry: Value = serde_json::from_slice(&fs::read(self.registry()).ok()?).ok()?;
            let id = format!("grove-node-{n}");
            registry["nodes"]["grove"].as_array()?.iter().find(|entry| entry["id"] == *id).map(drop)
        });
    }
}

/// Waits until the firewall check of `node` passes with exactly `rules` rules.
#[track_caller]
fn wait_for_rules(node: &Node, rules: usize) {
    let is_applied = |check: &Value| check["status"] == "pass" && check["observedValue"] == rules;
    wait_for_value(
        &format!("{rules} firewall rules are applied"),
        || node.check("firewall:rules"),
        is_applied,
    );
}

/// Waits until `node` can connect to its one peer.
#[track_caller]
fn wait_for_peer(node: &Node) {
    let reachable = |check: &Value| check["observedValue"] == 1;
    wait_for_value("the peer is reachable", || node.check("peers:reachable"), reachable);
}

/// Restarts `node` with an unmanaged firewall and waits until it reports that.
#[track_caller]
fn disable_firewall_management(node: &mut Node) {
    assert_eq!(node.stop(), Some(0));
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), config.replace("manage: true", "manage: false")).unwrap();
    node.start();
    let unmanaged = |check: &Value| {
        let says_unmanaged = check["output"].as_str().is_some_and(|text| text.starts_with("not managed"));
        check["status"] == "pass" && says_unmanaged
    };
    let check = wait_for_value("the firewall is not managed", || node.check("firewall:rules"), unmanaged);
    assert_eq!(check["observedValue"], Value::Null);
}
