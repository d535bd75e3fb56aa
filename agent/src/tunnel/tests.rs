use forest_core::keys::ca::RootCa;
use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::registry::{NodePorts, RegisteredNode};
use forest_core::signed_document::ForestDocument;
use jiff::Timestamp;

use super::observed::{ObservedDevice, ObservedRouting};
use super::plan::{IpFamily, TunnelPlan};
use crate::firewall::policy::tests::settings;
use crate::node::{AcceptedDocument, NodeAddresses};

/// Returns the plan of `grove-node-1` at fd00::1. `peers` has the addresses of the nodes from 2 on, of which the document
/// admits all but node 3.
fn plan(peers: &[&[&str]]) -> TunnelPlan {
    let settings = settings("engine: { kind: nimsforest }\n");
    let operator = OperatorKey::generate().unwrap();
    let root = RootCa::generate(&settings.forest, Timestamp::now()).unwrap();
    let mut document =
        ForestDocument::new(settings.forest.clone(), "a".to_owned(), operator.public_key().clone(), root);

    let mut registered = Vec::new();
    for (addresses, number) in peers.iter().zip(2..) {
        let mut addresses: Vec<_> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let id = format!("grove-node-{number}").parse().unwrap();
        if number != 3 {
            document.admit(&id, NodeKey::generate().unwrap().public_key()).unwrap();
        }
        let address = addresses.remove(0);
        registered.push(RegisteredNode {
            id,
            address,
            source_addresses: addresses,
            ports: NodePorts::default(),
        });
    }

    let document =
        AcceptedDocument::new(&settings, NodeKey::generate().unwrap(), document.sign(&operator).unwrap());
    let own =
        NodeAddresses { address: "fd00::1".parse().unwrap(), is_assigned: true, source_addresses: [].into() };
    TunnelPlan::new(&settings, &own, &document, &registered).with_steering(&settings, &[IpFamily::V6])
}

#[test]
fn only_admitted_nodes_of_the_own_address_family_are_peers() {
    let plan = plan(&[&["fd00::2"], &["fd00::3"], &["192.0.2.4"]]);
    assert_eq!(Vec::from_iter(plan.peers.iter().map(|peer| peer.node.as_str())), ["grove-node-2"]);
}

#[test]
fn peer_cannot_claim_the_address_of_another_node() {
    let plan = plan(&[&["fd00::2", "fd00::22", "fd00::4", "fd00::1"], &["fd00::3"], &["fd00::4"]]);
    let addresses = Vec::from_iter(plan.peers.iter().map(|peer| format!("{:?}", peer.addresses)));
    assert_eq!(addresses, ["{fd00::2, fd00::22}", "{fd00::4}"]);
}

/// The listing has the form in which iproute2 6.1 prints it.
#[test]
fn routes_are_confined_only_with_every_rule_and_the_unreachable_route() {
    let plan = plan(&[]);
    let rule =
        |key, port| format!(r#"{{"priority":100,"src":"all","iif":"lo","{key}":{port},"table":"6222"}}"#);
    let rules: Vec<_> = (6222..=6224).flat_map(|port| [rule("sport", port), rule("dport", port)]).collect();
    let unreachable =
        r#"{"type":"7","dst":"default","dev":"lo","table":"6222","protocol":"2","metric":4000}"#;
    let device = r#"{"dst":"default","dev":"forest0","table":"6222","prefsrc":"fd00::1","metric":1}"#;
    let judge = |rules: &[String], routes: &[&str]| {
        let mut routing = ObservedRouting::default();
        routing
            .add_listing(IpFamily::V6, &format!("[{}]\n[{}]\n", rules.join(","), routes.join(",")))
            .unwrap();
        (routing.confines_routes(&plan), routing.matches(&plan))
    };

    assert_eq!(judge(&rules, &[device, unreachable]), (true, true));
    assert_eq!(judge(&rules, &[unreachable]), (true, false));
    assert_eq!(judge(&rules, &[device]), (false, false));
    assert_eq!(judge(&rules[1..], &[device, unreachable]), (false, false));
}

#[test]
fn device_with_a_former_peer_has_drifted_and_an_old_handshake_does_not_count() {
    let plan = plan(&[&["fd00::2"]]);
    let peer = |key: &str| format!("{key}\t(none)\t[fd00::9]:6222\tfd00::2/128\t1000\t0\t148\t25\n");
    let dump = format!("private\t{}\t6222\toff\n{}", plan.public_key, peer(&plan.peers[0].public_key));
    let device = ObservedDevice::parse(&dump).unwrap();
    let connected_at = |second| device.connected(&plan, Timestamp::from_second(second).unwrap()).len();

    assert!(device.matches(&plan));
    assert_eq!([connected_at(1179), connected_at(1180)], [1, 0]);
    assert!(!ObservedDevice::parse(&(dump + &peer("former"))).unwrap().matches(&plan));
}
