use std::net::IpAddr;
use std::time::{Duration, Instant};

use forest_basics::address::{IpAddressScope, NodeAddress};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::select::select_best;
use super::source_addresses::source_addresses;
use super::sticky::StickyAddressSelector;
use super::*;

/// Builds a fake host network from one line per interface: its name, its properties and its addresses. A `!` adds a
/// kernel flag to an address.
fn host_network(lines: &[&str]) -> HostNetwork {
    let mut network = HostNetwork::default();
    let names: Vec<_> = lines.iter().map(|line| line.split(' ').next().unwrap()).collect();
    let index_of =
        |name: &str| u32::try_from(names.iter().position(|other| *other == name).unwrap() + 1).unwrap();
    for line in lines {
        let mut link = NetworkInterface { up: true, carrier: true, ..NetworkInterface::default() };
        for (n, word) in line.split(' ').enumerate() {
            let (word, flags) = word.split_once('!').unwrap_or((word, ""));
            if n == 0 {
                (link.name, link.index) = (word.to_owned(), index_of(word));
            } else if let Ok(address) = word.parse::<NodeAddress>() {
                let created_at = u32::try_from(network.addresses.len()).unwrap();
                let has_flag = |flag| flags.contains(flag);
                network.addresses.push(InterfaceAddress {
                    address,
                    link: link.index,
                    created_at,
                    temporary: has_flag("temporary"),
                    deprecated: has_flag("deprecated"),
                    tentative: has_flag("tentative"),
                    duplicate: has_flag("duplicate"),
                });
            } else {
                match word.split_once('=') {
                    Some(("uplink", source)) => {
                        network.uplinks.push(KernelRouteLookupResult {
                            link: link.index,
                            source: source.parse().unwrap(),
                        });
                    }
                    Some(("master", name)) => link.master = Some(index_of(name)),
                    Some(("peer", name)) => link.peer = Some(index_of(name)),
                    Some(_) => panic!("{word}"),
                    None if word == "lo" => link.loopback = true,
                    None if word == "down" => link.up = false,
                    None if word == "unplugged" => link.carrier = false,
                    None => link.kind = Some(word.to_owned()),
                }
            }
        }
        network.links.push(link);
    }
    network
}

fn selected_address(lines: &[&str]) -> Option<String> {
    select_best(&host_network(lines)).ok().map(|choice| choice.address.to_string())
}

#[test]
fn best_ip_address_for_the_node_is_selected_on_typical_host_network_setups() {
    let lo = "lo lo 127.0.0.1 ::1";
    for (scenario, expected, lines) in [
        (
            "a cloud machine with containers",
            "203.0.113.7",
            &[
                lo,
                "eth0 uplink=203.0.113.7 203.0.113.7 fe80::1",
                "incusbr0 bridge 10.5.5.1 fd42::1",
                "nerdctl0 bridge 2001:db8:5::1",
                "cilium_net veth peer=cilium_host fe80::2",
                "cilium_host veth peer=cilium_net fd99::1",
                "tailscale0 tun fd7a:115c::1 100.64.0.9",
                "cali12 veth fd98::1",
            ][..],
        ),
        (
            "a bridge that is the uplink",
            "203.0.113.7",
            &["eno1 master=vmbr0", "vmbr0 bridge uplink=203.0.113.7 203.0.113.7", "vmbr1 bridge fd00::1"],
        ),
        (
            "a bridge with a physical port and no default route",
            "10.0.0.7",
            &["eno1 master=vmbr0", "vmbr0 bridge 10.0.0.7"],
        ),
        (
            "a private network only",
            "10.0.0.2",
            &[lo, "enp7s0 10.0.0.2", "docker0 bridge unplugged 172.17.0.1"],
        ),
        ("IPv6 only", "2001:db8::1", &["eth0 uplink=2001:db8::1 2001:db8::1", "enp7s0 10.0.0.2"]),
        ("both families", "2001:db8::1", &["eth0 uplink=192.0.2.1 uplink=2001:db8::1 192.0.2.1 2001:db8::1"]),
        (
            "IPv6 without a default route",
            "192.0.2.1",
            &["eth0 uplink=192.0.2.1 192.0.2.1", "eth1 2001:db8::1"],
        ),
        (
            "an emulator's user network",
            "10.0.2.15",
            &["eth0 uplink=fec0::15 uplink=10.0.2.15 fec0::15 10.0.2.15"],
        ),
        ("a container", "172.17.0.2", &[lo, "eth0 veth uplink=172.17.0.2 172.17.0.2"]),
        ("a container without a default route", "172.18.0.2", &[lo, "eth0 veth 172.18.0.2"]),
        ("a rootless container", "10.0.2.100", &[lo, "tap0 tun uplink=10.0.2.100 10.0.2.100"]),
        (
            "default route through a tunnel",
            "203.0.113.7",
            &["wg0 wireguard uplink=10.8.0.2 10.8.0.2", "eth0 203.0.113.7"],
        ),
        ("a PPP uplink", "203.0.113.7", &["ppp0 ppp uplink=203.0.113.7 203.0.113.7", "eth1 192.168.1.1"]),
        (
            "interfaces without addresses",
            "203.0.113.7",
            &["lo lo 203.0.113.7 ::1", "eth0 uplink=203.0.113.7"],
        ),
        ("an older address first", "2001:db8::9", &["eth0 uplink=2001:db8::1 2001:db8::9 2001:db8::1"]),
        (
            "unusable addresses are skipped",
            "10.0.0.7",
            &[
                "eth0 uplink=2001:db8::1 2001:db8::1!deprecated 2001:db8::2!temporary 2001:db8::3!tentative",
                "eth1 unplugged 203.0.113.1 2001:db8::4!duplicate",
                "eth2 down 203.0.113.2",
                "eth3 10.0.0.7",
            ],
        ),
        (
            "a deprecated address as a last resort",
            "2001:db8::1",
            &["eth0 2001:db8::1!deprecated 2001:db8::2!temporary"],
        ),
    ] {
        assert_eq!(selected_address(lines).as_deref(), Some(expected), "{scenario}");
    }
}

#[test]
fn error_lists_every_rejected_address_when_none_is_usable() {
    let network =
        host_network(&["lo lo 127.0.0.1", "docker0 bridge 172.17.0.1", "eth0 fe80::1 2001:db8::1!tentative"]);
    let error = select_best(&network).unwrap_err().to_string();
    assert_eq!(
        error,
        "127.0.0.1 on lo (loopback), 172.17.0.1 on docker0 (host-internal bridge), \
         fe80::1 on eth0 (link-local), 2001:db8::1 on eth0 (tentative)"
    );
    assert_eq!(
        select_best(&HostNetwork::default()).unwrap_err().to_string(),
        "none (the host has no addresses)"
    );
}

#[test]
fn node_ip_selection_explains_the_selected_and_the_rejected_addresses() {
    let lines = ["eth0 uplink=192.0.2.1 192.0.2.1 192.0.2.9!deprecated", "br0 bridge fd00::1"];
    assert_eq!(
        select_best(&host_network(&lines)).unwrap().explanation,
        "192.0.2.1 on eth0: public IPv4 on the default route's interface; not selected: 192.0.2.9 on eth0 \
         (deprecated), fd00::1 on br0 (host-internal bridge)"
    );
}

const MAIN_INTERFACE: &str = "eth0 uplink=192.0.2.1 192.0.2.1";

/// Returns the node's address after each step. A step is a time in seconds and the host's interfaces at that time.
fn addresses_over_time(selector: &mut StickyAddressSelector, steps: &[(u64, &[&str])]) -> Vec<String> {
    let start = Instant::now();
    let select_at = |(seconds, lines): &(u64, &[&str])| {
        let choice = selector.select(&host_network(lines), start + Duration::from_secs(*seconds), false);
        choice.map_or_else(|error| error.to_string(), |choice| choice.address.to_string())
    };
    steps.iter().map(select_at).collect()
}

#[test]
fn node_keeps_its_ip_address_when_better_ones_appear_later() {
    let extra = "eth0 uplink=192.0.2.9 uplink=2001:db8::1 192.0.2.9 2001:db8::1 192.0.2.1";
    let mut selector = StickyAddressSelector::new(None);
    assert_eq!(
        addresses_over_time(&mut selector, &[(0, &[MAIN_INTERFACE]), (5, &[extra]), (9000, &[extra])]),
        ["192.0.2.1"; 3]
    );
    let mut selector = StickyAddressSelector::new("192.0.2.1".parse().ok());
    assert_eq!(
        addresses_over_time(&mut selector, &[(0, &[extra])]),
        ["192.0.2.1"],
        "the address is kept across a restart"
    );
}

#[test]
fn vanished_node_ip_is_awaited_then_replaced_and_reused_if_it_returns_within_an_hour() {
    let private = "eth1 10.0.0.7";
    let later = ["eth0", private, "eth2 10.0.0.5"];
    let mut selector = StickyAddressSelector::new("192.0.2.1".parse().ok());
    let unplugged = "eth0 unplugged 192.0.2.1";
    let steps: [(u64, &[&str]); 7] = [
        (0, &["eth0", private]),
        (14, &[unplugged, private]),
        (15, &["eth0", private]),
        (20, &later),
        (99, &[MAIN_INTERFACE, private]),
        (100, &["eth0", private]),
        (114, &["eth0 192.0.2.1!tentative", private]),
    ];
    let original = "192.0.2.1";
    let fallback = "10.0.0.7";
    assert_eq!(
        addresses_over_time(&mut selector, &steps),
        [original, original, fallback, fallback, original, original, original]
    );
    let expired: [(u64, &[&str]); 4] =
        [(0, &later), (20, &later), (3600, &later), (3601, &[MAIN_INTERFACE, private])];
    assert_eq!(addresses_over_time(&mut selector, &expired), [original, fallback, fallback, fallback]);
}

#[test]
fn node_ip_selection_keeps_a_vpn_tunnel_address_that_is_already_in_use() {
    let mut selector = StickyAddressSelector::new("fd7a:115c::1".parse().ok());
    let tunnel = "tailscale0 tun fd7a:115c::1";
    assert_eq!(
        addresses_over_time(
            &mut selector,
            &[(0, &[MAIN_INTERFACE, tunnel]), (99, &[MAIN_INTERFACE, tunnel])]
        ),
        ["fd7a:115c::1"; 2]
    );
}

#[test]
fn node_keeps_its_deprecated_ipv6_address_until_another_supersedes_it() {
    let mut selector = StickyAddressSelector::new("2001:db8::1".parse().ok());
    let old = "eth0 uplink=192.0.2.1 192.0.2.1 2001:db8::1!deprecated";
    let new = "eth0 uplink=2001:db8:1::1 uplink=192.0.2.1 192.0.2.1 2001:db8::1!deprecated 2001:db8:1::1";
    let steps: [(u64, &[&str]); 4] = [(0, &[old]), (99, &[old]), (100, &[new]), (115, &[new])];
    assert_eq!(
        addresses_over_time(&mut selector, &steps),
        ["2001:db8::1", "2001:db8::1", "2001:db8::1", "2001:db8:1::1"]
    );
}

#[test]
fn unsuitable_previous_node_ip_such_as_loopback_or_temporary_is_replaced_immediately() {
    for unsuitable in
        ["incusbr0 bridge 10.5.5.1", "eth1 2001:db8::5!temporary", "eth1 fec0::15", "lo lo 127.0.0.1"]
    {
        let address = unsuitable.split(' ').next_back().unwrap().split('!').next().unwrap();
        let mut selector = StickyAddressSelector::new(address.parse().ok());
        assert_eq!(
            addresses_over_time(&mut selector, &[(0, &[MAIN_INTERFACE, unsuitable])]),
            ["192.0.2.1"],
            "{unsuitable}"
        );
    }
}

#[test]
fn one_shot_node_ip_selection_does_not_wait_and_an_ip_chosen_during_boot_is_provisional() {
    let mut once = StickyAddressSelector::one_shot("192.0.2.1".parse().ok());
    assert_eq!(addresses_over_time(&mut once, &[(0, &["eth1 10.0.0.7"])]), ["10.0.0.7"]);
    let mut selector = StickyAddressSelector::new(None);
    let both = host_network(&["eth0 uplink=192.0.2.1 uplink=2001:db8::1 192.0.2.1 2001:db8::1"]);
    let select_on = |selector: &mut StickyAddressSelector, network: &HostNetwork, is_booting| {
        selector.select(network, Instant::now(), is_booting).unwrap().address.to_string()
    };
    assert_eq!(select_on(&mut selector, &host_network(&[MAIN_INTERFACE]), true), "192.0.2.1");
    assert_eq!(select_on(&mut selector, &both, true), "2001:db8::1");
    assert_eq!(select_on(&mut selector, &both, false), "2001:db8::1");
}

#[test]
fn node_source_ips_include_all_external_addresses_and_those_the_kernel_uses_for_peers() {
    let mut network = host_network(&[
        "lo lo 127.0.0.1",
        "eth0 uplink=192.0.2.1 192.0.2.1 2001:db8::1 2001:db8::2!temporary 2001:db8::3!temporary!deprecated fe80::1",
        "docker0 bridge 172.17.0.1",
        "tailscale0 tun 100.64.0.9 100.64.0.10",
    ]);
    network.peer_sources.insert("100.64.0.9".parse().unwrap());
    let sources_for = |own: &str| {
        source_addresses(&network, own.parse().unwrap()).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let expected = ["100.64.0.9", "2001:db8::2", "2001:db8::1", "192.0.2.1", "2001:db8::3"];
    assert_eq!(sources_for("192.0.2.1"), expected);
    assert_eq!(sources_for("127.0.0.1"), [""; 0], "a local forest has no other source addresses");
}

prop_compose! {
    fn any_address()(
        ip in select(vec!["2001:db8::1", "2001:db8::2", "fd00::1", "fe80::1", "203.0.113.1", "203.0.113.2", "10.0.0.1", "::1"]),
        link in 1u32..5, created_at in 0u32..3, flags in subsequence(vec![0, 1, 2, 3], 0..3),
    ) -> InterfaceAddress {
        let has = |flag| flags.contains(&flag);
        let temporary = has(0);
        let deprecated = has(1);
        let tentative = has(2);
        let duplicate = has(3);
        InterfaceAddress { address: ip.parse().unwrap(), link, created_at, temporary, deprecated, tentative, duplicate }
    }
}

prop_compose! {
    fn any_network()(
        kinds in prop::collection::vec(select(vec!["", "bridge", "veth", "wireguard", "bond", "dummy", "new"]), 4),
        link_states in prop::collection::vec((any::<bool>(), any::<bool>(), prop::option::of(1u32..5), prop::option::of(1u32..5)), 4),
        addresses in prop::collection::vec(any_address(), 0..8),
        uplinks in prop::collection::vec((1u32..5, select(vec!["2001:db8::1", "203.0.113.2"])), 0..3),
    ) -> HostNetwork {
        let link = |((index, kind), (up, carrier, master, peer)): ((u32, &str), _)| {
            let kind = Some(kind.to_owned()).filter(|kind| !kind.is_empty());
            NetworkInterface { index, name: format!("if{index}"), kind, loopback: false, up, carrier, master, peer }
        };
        let mut used: Vec<NodeAddress> = Vec::new();
        let is_unique = |assigned: &InterfaceAddress| {
            let new = !used.contains(&assigned.address);
            used.push(assigned.address);
            new
        };
        HostNetwork {
            links: (1..).zip(kinds).zip(link_states).map(link).collect(),
            addresses: addresses.into_iter().filter(is_unique).collect(),
            uplinks: uplinks.into_iter().map(|(link, source)| KernelRouteLookupResult { link, source: source.parse().unwrap() }).collect(),
            ..HostNetwork::default()
        }
    }
}

proptest! {
    #[test]
    fn selected_node_ip_is_usable_and_independent_of_interface_and_address_order(network in any_network(), rotation in 0usize..8) {
        let selected = select_best(&network).ok().map(|choice| choice.address);
        let mut reordered = network.clone();
        let shift = rotation.min(reordered.addresses.len());
        reordered.addresses.rotate_left(shift);
        reordered.links.reverse();
        prop_assert_eq!(select_best(&reordered).ok().map(|choice| choice.address), selected);
        if let Some(selected) = selected {
            let entry = network.find_address(selected).unwrap();
            prop_assert!(!entry.temporary && !entry.tentative && !entry.duplicate);
            prop_assert!(selected.class() < IpAddressScope::LinkLocal && network.find_link(entry.link).unwrap().up);
        }
    }

    #[test]
    fn node_keeps_its_valid_ip_address_when_the_host_gains_more_addresses(
        network in any_network(), extra in prop::collection::vec(any_address(), 0..5), elapsed_secs in 0u64..9000,
    ) {
        let mut selector = StickyAddressSelector::new(None);
        let now = Instant::now();
        let Ok(first) = selector.select(&network, now, false) else { return Ok(()) };
        let mut grown = network.clone();
        for added in extra {
            if !grown.has_address(added.address) {
                grown.addresses.insert(0, added);
            }
        }
        let is_usable = |assigned: &InterfaceAddress| !assigned.deprecated && network.find_link(assigned.link).unwrap().carrier;
        if is_usable(network.find_address(first.address).unwrap()) {
            let later = selector.select(&grown, now + Duration::from_secs(elapsed_secs), false).unwrap();
            prop_assert_eq!(later.address, first.address);
        }
    }

    #[test]
    fn node_source_ips_are_assigned_to_the_host_and_never_link_local(network in any_network(), own in any_address()) {
        for address in source_addresses(&network, own.address) {
            prop_assert!(address.class() < IpAddressScope::LinkLocal && network.has_address(address));
            prop_assert!(!matches!(address.ip(), IpAddr::V4(ip) if ip.is_unspecified()));
        }
    }
}
