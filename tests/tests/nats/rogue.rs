//! Rogue servers try to join a forest with the correct cluster name. They trust the forest, so any rejection is its own.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use forest_core::keys::NodeKey;
use forest_core::keys::ca::{DEFAULT_CERTIFICATE_TTL, ServerCertificate};
use forest_host::supervisor::ChildCommand;
use forest_tests::child_guard::ChildGuard;
use forest_tests::node::{Node, node_builder, reserve_address};
use forest_tests::rogue_server::{issue_certificate, tls_config};
use forest_tests::stolen_server::routed_servers;
use forest_tests::wait::wait_until;
use forest_tests::{nats, signed, statements};
use jiff::Timestamp;

/// Starts a server at `ip` that dials these `ports` of `grove`.
fn start_rogue_server(
    grove: &Node,
    ip: IpAddr,
    certificate: Option<&ServerCertificate>,
    ports: &[u16],
) -> ChildGuard {
    let ca_bundle = fs::read_to_string(grove.path("run/routes.ca.pem")).unwrap();
    let tls = certificate
        .map(|certificate| tls_config(certificate, &ca_bundle, grove.dir.path()))
        .unwrap_or_default();
    let routes: Vec<_> = ports.iter().map(|port| format!("nats://{}:{port}", grove.ip)).collect();
    let text = format!(
        "server_name: rogue\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\n\
         cluster {{ name: grove, listen: \"{ip}:6222\", routes: {routes:?}\n{tls} }}\n"
    );
    let config = grove.path("rogue.conf");
    fs::write(&config, text).unwrap();
    let command = ChildCommand::new(nats::server()).args(["-c".as_ref(), config.as_os_str()]);
    ChildGuard::start(&command, &grove.path("rogue.log")).unwrap()
}

/// Returns `key` with another route key. Its certificates have a valid chain, so only the pins can reject them.
fn with_unlisted_route_key(key: &NodeKey) -> NodeKey {
    let [own, other] = [key, &NodeKey::generate().unwrap()].map(NodeKey::to_secret);
    let [own_route, other_route] = [&own, &other].map(|text| text.expose().split('.').nth(1).unwrap());
    own.expose().replace(own_route, other_route).parse().unwrap()
}

#[track_caller]
fn assert_rejected(grove: &Node, servers: &[&str], cause: &str) {
    for server in servers {
        wait_until(&format!("the {server} logs {cause:?}"), || {
            fs::read_to_string(grove.path(&format!("state/log/{server}.log")))
                .ok()?
                .contains(cause)
                .then_some(())
        });
    }
    assert!(!routed_servers(grove.ip.into()).unwrap().contains(&"rogue".to_owned()), "{cause}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn server_needs_a_valid_certificate_for_a_listed_route_key_to_join() {
    let grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let (ip, _reservation) = reserve_address();
    let member = signed::read_node_key(&grove.path("state"));
    let issue = |key: &NodeKey, age: Duration| {
        Some(issue_certificate(key, &grove.id, ip.into(), Timestamp::now() - age))
    };
    for (certificate, cause) in [
        (None, "does not look like a TLS handshake"),
        (issue(&NodeKey::generate().unwrap(), Duration::ZERO), "signed by unknown authority"),
        (issue(&member, DEFAULT_CERTIFICATE_TTL * 2), "certificate has expired"),
        (issue(&with_unlisted_route_key(&member), Duration::ZERO), "certificate not pinned"),
    ] {
        let _rogue = start_rogue_server(&grove, ip.into(), certificate.as_ref(), &[6222, 6223]);
        assert_rejected(&grove, &["engine", "witness"], cause);
    }
    grove.wait_until_healthy();

    let _accepted =
        start_rogue_server(&grove, ip.into(), issue(&member, Duration::ZERO).as_ref(), &[6222, 6223]);
    wait_until("the same server has both routes with a member's key", || {
        routed_servers(ip.into()).filter(|servers| servers.len() == 2)
    });
}

#[test]
#[ignore = "needs nats-server: make test"]
fn no_route_is_opened_to_a_server_with_an_unlisted_key_or_another_address_in_its_certificate() {
    let grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let (ip, _reservation) = reserve_address();
    let member = statements::add_member(&grove.registry, "grove-node-2", &ip.to_string());
    for (key, certified_ip, cause) in [
        (with_unlisted_route_key(&member), ip, "certificate not pinned"),
        (member, [192, 0, 2, 1].into(), "certificate is valid for 192.0.2.1, not"),
    ] {
        let certificate = issue_certificate(&key, "grove-node-2", certified_ip.into(), Timestamp::now());
        let _rogue = start_rogue_server(&grove, ip.into(), Some(&certificate), &[]);
        assert_rejected(&grove, &["engine"], cause);
        grove.wait_for_reason("peers:reachable", "peer_no_route");
    }
}
