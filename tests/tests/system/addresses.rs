//! Address selection with `auto` on hosts that have many kinds of addresses. A registered address is kept.

use std::process::Output;

use forest_tests::nats;
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::node::{Node, node_builder};
use serde_json::Value;

/// A host with a node that is configured but not started.
struct AddressSelectionFixture {
    network: SimulatedHostsBridgeNetwork,
    node: Node,
}

impl AddressSelectionFixture {
    fn new() -> Self {
        let network = SimulatedHostsBridgeNetwork::new(1).unwrap();
        let node = node_builder("grove-node-1", &nats::server())
            .host(&network.namespace(1), network.address(1))
            .auto_address()
            .prepare();
        Self { network, node }
    }

    /// Runs `ip` on the simulated host once for each line of arguments.
    fn run_ip(&self, lines: &[&str]) {
        for line in lines {
            let args: Vec<_> = ["ip"].into_iter().chain(line.split_whitespace()).collect();
            self.network.run(1, &args).unwrap();
        }
    }

    fn sysctl(&self, setting: &str) {
        self.network.run(1, &["sysctl", "-qw", setting]).unwrap();
    }

    /// Returns the node's IP address that `register --dry-run` would write to the registry, and the `check` command's
    /// explanation of that choice.
    fn selected_address(&self) -> (String, String) {
        let json = |output: Output| -> Value { serde_json::from_slice(&output.stdout).unwrap() };
        let plan = json(self.node.run(&["register", "--dry-run", "--json"]));
        let report = json(self.node.run(&["check", "--json"]));
        let steps = report["steps"].as_array().unwrap();
        let step = steps.iter().find(|step| step["name"] == "address").unwrap();
        (plan["entry"]["ip"].as_str().unwrap().to_owned(), step["detail"].as_str().unwrap().to_owned())
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_ip_selection_prefers_a_usable_address_over_unusable_and_host_internal_ones() {
    let fixture = AddressSelectionFixture::new();
    let own = fixture.network.address(1).to_string();
    assert_eq!(fixture.selected_address().0, own);
    fixture.sysctl("net.ipv6.conf.eth0.use_tempaddr=2");
    fixture.run_ip(&[
        "-6 address add 2001:db8:1::5/64 dev eth0 nodad preferred_lft 0",
        "address add 203.0.113.5/24 dev eth0 preferred_lft 0",
        "-6 address add fd5a:f0e5:8::1/64 dev eth0 nodad mngtmpaddr",
        // A container bridge and a veth pair, both internal to the host.
        "link add incusbr0 type bridge",
        "link add cilium_net type veth peer name cilium_host",
        "link set cilium_net up",
        "link set cilium_host master incusbr0 up",
        "link set incusbr0 up",
        "-6 address add 2001:db8:2::1/64 dev incusbr0 nodad",
        "-6 address add 2001:db8:3::1/64 dev cilium_net nodad",
        // An interface of an eligible kind that has no carrier.
        "link add dead0 type veth peer name dead1",
        "link add link dead0 cable0 type macvlan",
        "link set dead0 up",
        "link set cable0 up",
        "-6 address add 2001:db8:4::1/64 dev cable0 nodad",
        "-6 address add fec0::15/64 dev eth0 nodad",
    ]);
    // Duplicate address detection now takes minutes, so the next address stays tentative.
    fixture.sysctl("net.ipv6.conf.eth0.dad_transmits=600");
    fixture.run_ip(&["-6 address add 2001:db8:5::1/64 dev eth0"]);

    let (ip, explanation) = fixture.selected_address();
    assert_eq!(ip, own, "{explanation}");
    for expected in [
        "2001:db8:1::5 on eth0 (deprecated)",
        "203.0.113.5 on eth0 (deprecated)",
        "2001:db8:2::1 on incusbr0 (host-internal bridge)",
        "2001:db8:3::1 on cilium_net (host-internal veth pair)",
        "2001:db8:4::1 on cable0 (no carrier)",
        "2001:db8:5::1 on eth0 (tentative)",
        "on eth0 (temporary)",
    ] {
        assert!(explanation.contains(expected), "{expected}: {explanation}");
    }
    let stdout = String::from_utf8(fixture.node.run(&["register", "--dry-run"]).stdout).unwrap();
    assert!(stdout.contains(&format!("address {own} on eth0: ")), "{stdout}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_ip_selection_prefers_the_default_route_interface_even_if_it_is_a_bridge() {
    let fixture = AddressSelectionFixture::new();
    fixture.run_ip(&[
        "address add 203.0.113.5/24 dev eth0",
        "route add default via 203.0.113.1",
        "link add tap0 type veth peer name tap1",
        "link add link tap0 eth1 type macvlan",
        "link set tap0 up",
        "link set tap1 up",
        "link set eth1 up",
        "-6 address add 2001:db8::1/64 dev eth1 nodad",
    ]);
    let (ip, explanation) = fixture.selected_address();
    assert_eq!(ip, "203.0.113.5", "{explanation}");
    assert!(explanation.contains("on eth0: public IPv4 on the default route's interface"), "{explanation}");

    fixture.run_ip(&[
        "address flush dev eth0",
        "link add vmbr0 type bridge",
        "link set eth0 master vmbr0",
        "link set vmbr0 up",
        "address add 203.0.113.5/24 dev vmbr0",
        "route add default via 203.0.113.1",
    ]);
    let (ip, explanation) = fixture.selected_address();
    assert_eq!(ip, "203.0.113.5", "{explanation}");
    assert!(explanation.contains("on vmbr0: "), "{explanation}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_ip_selection_keeps_the_registered_address_while_the_host_still_has_it() {
    let fixture = AddressSelectionFixture::new();
    let own = fixture.network.address(1).to_string();
    assert!(fixture.node.run(&["register"]).status.success());
    fixture.run_ip(&["-6 address add 2001:db8::9/64 dev eth0 nodad", "-6 route add default dev eth0"]);
    let (ip, explanation) = fixture.selected_address();
    assert_eq!(ip, own, "{explanation}");
    fixture.run_ip(&[&format!("-6 address del {own}/64 dev eth0")]);
    assert_eq!(
        fixture.selected_address().0,
        "2001:db8::9",
        "a one-off command should not wait for a removed address"
    );
}
