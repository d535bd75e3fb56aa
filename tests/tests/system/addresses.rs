//! Address selection with `auto` on hosts that have many kinds of addresses. A registered address is kept.

use std::process::Output;

use forest_tests::lab::Lab;
use forest_tests::nats;
use forest_tests::node::{Node, node};
use serde_json::Value;

/// A host with a node that is configured but not started.
struct Scene {
    lab: Lab,
    node: Node,
}

impl Scene {
    fn new() -> Self {
        let lab = Lab::new(1).unwrap();
        let node = node("grove-node-1", &nats::server()).host(&lab.host(1), lab.address(1)).auto().prepare();
        Self { lab, node }
    }

    /// Runs `ip` on the host once for each line of arguments.
    fn ip(&self, lines: &[&str]) {
        for line in lines {
            let words: Vec<_> = ["ip"].into_iter().chain(line.split_whitespace()).collect();
            self.lab.run(1, &words).unwrap();
        }
    }

    fn set(&self, setting: &str) {
        self.lab.run(1, &["sysctl", "-qw", setting]).unwrap();
    }

    /// Returns the address that `register --dry-run` would write, and the explanation from `check`.
    fn taken(&self) -> (String, String) {
        let json = |output: Output| -> Value { serde_json::from_slice(&output.stdout).unwrap() };
        let planned = json(self.node.run(&["register", "--dry-run", "--json"]));
        let checked = json(self.node.run(&["check", "--json"]));
        let steps = checked["steps"].as_array().unwrap();
        let step = steps.iter().find(|step| step["name"] == "address").unwrap();
        (planned["entry"]["ip"].as_str().unwrap().to_owned(), step["detail"].as_str().unwrap().to_owned())
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn usable_address_is_preferred_over_unusable_and_host_internal_ones() {
    let scene = Scene::new();
    let own = scene.lab.address(1).to_string();
    assert_eq!(scene.taken().0, own);
    scene.set("net.ipv6.conf.eth0.use_tempaddr=2");
    scene.ip(&[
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
    scene.set("net.ipv6.conf.eth0.dad_transmits=600");
    scene.ip(&["-6 address add 2001:db8:5::1/64 dev eth0"]);

    let (ip, why) = scene.taken();
    assert_eq!(ip, own, "{why}");
    for told in [
        "2001:db8:1::5 of eth0 (deprecated)",
        "203.0.113.5 of eth0 (deprecated)",
        "2001:db8:2::1 of incusbr0 (a bridge within this host)",
        "2001:db8:3::1 of cilium_net (a pair of interfaces within this host)",
        "2001:db8:4::1 of cable0 (no carrier)",
        "2001:db8:5::1 of eth0 (tentative)",
        "of eth0 (temporary)",
    ] {
        assert!(why.contains(told), "{told}: {why}");
    }
    let shown = String::from_utf8(scene.node.run(&["register", "--dry-run"]).stdout).unwrap();
    assert!(shown.contains(&format!("address {own} of eth0: ")), "{shown}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn default_route_interface_is_preferred_even_if_it_is_a_bridge() {
    let scene = Scene::new();
    scene.ip(&[
        "address add 203.0.113.5/24 dev eth0",
        "route add default via 203.0.113.1",
        "link add tap0 type veth peer name tap1",
        "link add link tap0 eth1 type macvlan",
        "link set tap0 up",
        "link set tap1 up",
        "link set eth1 up",
        "-6 address add 2001:db8::1/64 dev eth1 nodad",
    ]);
    let (ip, why) = scene.taken();
    assert_eq!(ip, "203.0.113.5", "{why}");
    assert!(why.contains("of eth0: public IPv4 on the interface of the default route"), "{why}");

    scene.ip(&[
        "address flush dev eth0",
        "link add vmbr0 type bridge",
        "link set eth0 master vmbr0",
        "link set vmbr0 up",
        "address add 203.0.113.5/24 dev vmbr0",
        "route add default via 203.0.113.1",
    ]);
    let (ip, why) = scene.taken();
    assert_eq!(ip, "203.0.113.5", "{why}");
    assert!(why.contains("of vmbr0: "), "{why}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn registered_address_is_kept_while_it_exists() {
    let scene = Scene::new();
    let own = scene.lab.address(1).to_string();
    assert!(scene.node.run(&["register"]).status.success());
    scene.ip(&["-6 address add 2001:db8::9/64 dev eth0 nodad", "-6 route add default dev eth0"]);
    let (ip, why) = scene.taken();
    assert_eq!(ip, own, "{why}");
    scene.ip(&[&format!("-6 address del {own}/64 dev eth0")]);
    assert_eq!(scene.taken().0, "2001:db8::9", "a one-off command should not wait for a removed address");
}
