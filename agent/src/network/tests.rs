use std::net::IpAddr;
use std::time::{Duration, Instant};

use forest_core::address::{Address, Class};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::choice::best;
use super::home::Home;
use super::senders::senders;
use super::*;

/// Builds a network from one line per interface: its name, its properties and its addresses. A `!` adds a kernel flag
/// to an address.
fn machine(lines: &[&str]) -> Network {
    let mut network = Network::default();
    let names: Vec<_> = lines.iter().map(|line| line.split(' ').next().unwrap()).collect();
    let number =
        |name: &str| u32::try_from(names.iter().position(|other| *other == name).unwrap() + 1).unwrap();
    for line in lines {
        let mut link = Link { up: true, carrier: true, ..Link::default() };
        for (n, word) in line.split(' ').enumerate() {
            let (word, flags) = word.split_once('!').unwrap_or((word, ""));
            if n == 0 {
                (link.name, link.index) = (word.to_owned(), number(word));
            } else if let Ok(address) = word.parse::<Address>() {
                let since = u32::try_from(network.addresses.len()).unwrap();
                let is = |flag| flags.contains(flag);
                network.addresses.push(Assigned {
                    address,
                    link: link.index,
                    since,
                    temporary: is("temporary"),
                    deprecated: is("deprecated"),
                    tentative: is("tentative"),
                    duplicate: is("duplicate"),
                });
            } else {
                match word.split_once('=') {
                    Some(("uplink", source)) => {
                        network.uplinks.push(Way { link: link.index, source: source.parse().unwrap() });
                    }
                    Some(("master", name)) => link.master = Some(number(name)),
                    Some(("peer", name)) => link.peer = Some(number(name)),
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

fn taken(lines: &[&str]) -> Option<String> {
    best(&machine(lines)).ok().map(|choice| choice.address.to_string())
}

#[test]
fn best_address_is_selected_on_typical_hosts() {
    let lo = "lo lo 127.0.0.1 ::1";
    for (what, due, lines) in [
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
        ("IPv6 without a default route", "192.0.2.1", &["eth0 uplink=192.0.2.1 192.0.2.1", "eth1 2001:db8::1"]),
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
        ("a deprecated address as a last resort", "2001:db8::1", &["eth0 2001:db8::1!deprecated 2001:db8::2!temporary"]),
    ] {
        assert_eq!(taken(lines).as_deref(), Some(due), "{what}");
    }
}

#[test]
fn error_lists_every_rejected_address_when_none_is_usable() {
    let network =
        machine(&["lo lo 127.0.0.1", "docker0 bridge 172.17.0.1", "eth0 fe80::1 2001:db8::1!tentative"]);
    let unfit = best(&network).unwrap_err().to_string();
    assert_eq!(
        unfit,
        "127.0.0.1 on lo (loopback), 172.17.0.1 on docker0 (host-internal bridge), \
         fe80::1 on eth0 (link-local), 2001:db8::1 on eth0 (tentative)"
    );
    assert_eq!(best(&Network::default()).unwrap_err().to_string(), "none (the host has no addresses)");
}

#[test]
fn choice_explains_the_selected_and_rejected_addresses() {
    let lines = ["eth0 uplink=192.0.2.1 192.0.2.1 192.0.2.9!deprecated", "br0 bridge fd00::1"];
    assert_eq!(
        best(&machine(&lines)).unwrap().why,
        "192.0.2.1 on eth0: public IPv4 on the default route's interface; not selected: 192.0.2.9 on eth0 \
         (deprecated), fd00::1 on br0 (host-internal bridge)"
    );
}

const MAIN: &str = "eth0 uplink=192.0.2.1 192.0.2.1";

/// Returns the node's address after each step. A step is a time in seconds and the host's interfaces at that time.
fn moves(home: &mut Home, steps: &[(u64, &[&str])]) -> Vec<String> {
    let begun = Instant::now();
    let at = |(seconds, lines): &(u64, &[&str])| {
        let choice = home.settle(&machine(lines), begun + Duration::from_secs(*seconds), false);
        choice.map_or_else(|unfit| unfit.to_string(), |choice| choice.address.to_string())
    };
    steps.iter().map(at).collect()
}

#[test]
fn better_addresses_that_come_later_do_not_move_the_node() {
    let more = "eth0 uplink=192.0.2.9 uplink=2001:db8::1 192.0.2.9 2001:db8::1 192.0.2.1";
    let mut home = Home::at(None);
    assert_eq!(moves(&mut home, &[(0, &[MAIN]), (5, &[more]), (9000, &[more])]), ["192.0.2.1"; 3]);
    let mut home = Home::at("192.0.2.1".parse().ok());
    assert_eq!(moves(&mut home, &[(0, &[more])]), ["192.0.2.1"], "the address is kept across a restart");
}

#[test]
fn missing_address_is_awaited_then_replaced_and_restored_within_an_hour() {
    let private = "eth1 10.0.0.7";
    let later = ["eth0", private, "eth2 10.0.0.5"];
    let mut home = Home::at("192.0.2.1".parse().ok());
    let unplugged = "eth0 unplugged 192.0.2.1";
    let steps: [(u64, &[&str]); 7] = [
        (0, &["eth0", private]),
        (14, &[unplugged, private]),
        (15, &["eth0", private]),
        (20, &later),
        (99, &[MAIN, private]),
        (100, &["eth0", private]),
        (114, &["eth0 192.0.2.1!tentative", private]),
    ];
    let (here, stand_in) = ("192.0.2.1", "10.0.0.7");
    assert_eq!(moves(&mut home, &steps), [here, here, stand_in, stand_in, here, here, here]);
    let forgotten: [(u64, &[&str]); 4] =
        [(0, &later), (20, &later), (3600, &later), (3601, &[MAIN, private])];
    assert_eq!(moves(&mut home, &forgotten), [here, stand_in, stand_in, stand_in]);
}

#[test]
fn tunnel_address_in_use_is_kept() {
    let mut home = Home::at("fd7a:115c::1".parse().ok());
    let tunnel = "tailscale0 tun fd7a:115c::1";
    assert_eq!(moves(&mut home, &[(0, &[MAIN, tunnel]), (99, &[MAIN, tunnel])]), ["fd7a:115c::1"; 2]);
}

#[test]
fn deprecated_address_is_kept_until_another_supersedes_it() {
    let mut home = Home::at("2001:db8::1".parse().ok());
    let old = "eth0 uplink=192.0.2.1 192.0.2.1 2001:db8::1!deprecated";
    let new = "eth0 uplink=2001:db8:1::1 uplink=192.0.2.1 192.0.2.1 2001:db8::1!deprecated 2001:db8:1::1";
    let steps: [(u64, &[&str]); 4] = [(0, &[old]), (99, &[old]), (100, &[new]), (115, &[new])];
    assert_eq!(moves(&mut home, &steps), ["2001:db8::1", "2001:db8::1", "2001:db8::1", "2001:db8:1::1"]);
}

#[test]
fn unsuitable_previous_address_is_replaced_immediately() {
    for wrong in
        ["incusbr0 bridge 10.5.5.1", "eth1 2001:db8::5!temporary", "eth1 fec0::15", "lo lo 127.0.0.1"]
    {
        let address = wrong.split(' ').next_back().unwrap().split('!').next().unwrap();
        let mut home = Home::at(address.parse().ok());
        assert_eq!(moves(&mut home, &[(0, &[MAIN, wrong])]), ["192.0.2.1"], "{wrong}");
    }
}

#[test]
fn one_shot_selection_does_not_wait_and_selection_during_boot_is_provisional() {
    let mut once = Home::seen_once("192.0.2.1".parse().ok());
    assert_eq!(moves(&mut once, &[(0, &["eth1 10.0.0.7"])]), ["10.0.0.7"]);
    let mut home = Home::at(None);
    let both = machine(&["eth0 uplink=192.0.2.1 uplink=2001:db8::1 192.0.2.1 2001:db8::1"]);
    let settled = |home: &mut Home, network: &Network, starting| {
        home.settle(network, Instant::now(), starting).unwrap().address.to_string()
    };
    assert_eq!(settled(&mut home, &machine(&[MAIN]), true), "192.0.2.1");
    assert_eq!(settled(&mut home, &both, true), "2001:db8::1");
    assert_eq!(settled(&mut home, &both, false), "2001:db8::1");
}

#[test]
fn source_addresses_include_all_outward_addresses_and_the_kernels_choice() {
    let mut network = machine(&[
        "lo lo 127.0.0.1",
        "eth0 uplink=192.0.2.1 192.0.2.1 2001:db8::1 2001:db8::2!temporary 2001:db8::3!temporary!deprecated fe80::1",
        "docker0 bridge 172.17.0.1",
        "tailscale0 tun 100.64.0.9 100.64.0.10",
    ]);
    network.towards_peers.insert("100.64.0.9".parse().unwrap());
    let sent = |own: &str| {
        senders(&network, own.parse().unwrap()).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let due = ["100.64.0.9", "2001:db8::2", "2001:db8::1", "192.0.2.1", "2001:db8::3"];
    assert_eq!(sent("192.0.2.1"), due);
    assert_eq!(sent("127.0.0.1"), [""; 0], "a local forest has no other source addresses");
}

prop_compose! {
    fn assigned()(
        ip in select(vec!["2001:db8::1", "2001:db8::2", "fd00::1", "fe80::1", "203.0.113.1", "203.0.113.2", "10.0.0.1", "::1"]),
        link in 1u32..5, since in 0u32..3, flaws in subsequence(vec![0, 1, 2, 3], 0..3),
    ) -> Assigned {
        let has = |flaw| flaws.contains(&flaw);
        let (temporary, deprecated, tentative, duplicate) = (has(0), has(1), has(2), has(3));
        Assigned { address: ip.parse().unwrap(), link, since, temporary, deprecated, tentative, duplicate }
    }
}

prop_compose! {
    fn any_network()(
        kinds in prop::collection::vec(select(vec!["", "bridge", "veth", "wireguard", "bond", "dummy", "new"]), 4),
        wires in prop::collection::vec((any::<bool>(), any::<bool>(), prop::option::of(1u32..5), prop::option::of(1u32..5)), 4),
        addresses in prop::collection::vec(assigned(), 0..8),
        uplinks in prop::collection::vec((1u32..5, select(vec!["2001:db8::1", "203.0.113.2"])), 0..3),
    ) -> Network {
        let link = |((index, kind), (up, carrier, master, peer)): ((u32, &str), _)| {
            let kind = Some(kind.to_owned()).filter(|kind| !kind.is_empty());
            Link { index, name: format!("if{index}"), kind, loopback: false, up, carrier, master, peer }
        };
        let mut known: Vec<Address> = Vec::new();
        let fresh = |assigned: &Assigned| {
            let new = !known.contains(&assigned.address);
            known.push(assigned.address);
            new
        };
        Network {
            links: (1..).zip(kinds).zip(wires).map(link).collect(),
            addresses: addresses.into_iter().filter(fresh).collect(),
            uplinks: uplinks.into_iter().map(|(link, source)| Way { link, source: source.parse().unwrap() }).collect(),
            ..Network::default()
        }
    }
}

proptest! {
    #[test]
    fn selected_address_is_usable_and_independent_of_listing_order(network in any_network(), turn in 0usize..8) {
        let taken = best(&network).ok().map(|choice| choice.address);
        let mut turned = network.clone();
        let by = turn.min(turned.addresses.len());
        turned.addresses.rotate_left(by);
        turned.links.reverse();
        prop_assert_eq!(best(&turned).ok().map(|choice| choice.address), taken);
        if let Some(taken) = taken {
            let found = network.assigned(taken).unwrap();
            prop_assert!(!found.temporary && !found.tentative && !found.duplicate);
            prop_assert!(taken.class() < Class::LinkLocal && network.link(found.link).unwrap().up);
        }
    }

    #[test]
    fn valid_address_in_use_is_kept_when_addresses_are_added(
        network in any_network(), more in prop::collection::vec(assigned(), 0..5), passed in 0u64..9000,
    ) {
        let mut home = Home::at(None);
        let now = Instant::now();
        let Ok(first) = home.settle(&network, now, false) else { return Ok(()) };
        let mut grown = network.clone();
        for one in more {
            if !grown.has(one.address) {
                grown.addresses.insert(0, one);
            }
        }
        let sound = |assigned: &Assigned| !assigned.deprecated && network.link(assigned.link).unwrap().carrier;
        if sound(network.assigned(first.address).unwrap()) {
            let then = home.settle(&grown, now + Duration::from_secs(passed), false).unwrap();
            prop_assert_eq!(then.address, first.address);
        }
    }

    #[test]
    fn source_addresses_are_assigned_and_never_link_local(network in any_network(), own in assigned()) {
        for address in senders(&network, own.address) {
            prop_assert!(address.class() < Class::LinkLocal && network.has(address));
            prop_assert!(!matches!(address.ip(), IpAddr::V4(ip) if ip.is_unspecified()));
        }
    }
}
