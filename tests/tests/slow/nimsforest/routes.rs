//! NimsForest advertises its machine's first IPv6 address, but its routes must stay on the configured network, and
//! among the members.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use forest_tests::netns::TcpConnectOutcome;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher, engine_log};
use forest_tests::statements;
use forest_tests::wait::wait_until;

use super::failover::{HOSTS, wait_for_active_host, wait_until_replicated};
use crate::common::ufw::UfwFixture;

const OUTSIDE_HOST: usize = 4;

/// Returns the remote addresses of the routes that host `n` has accepted from other hosts on the public network.
fn public_routes(forest: &NimsforestFixture, n: usize) -> Vec<SocketAddr> {
    let public = forest.network.address(n);
    let listing = forest
        .network
        .run(n, &["ss", "-Htn", "state", "established", "src", &format!("[{public}]:6222")])
        .unwrap();
    let remote = listing.lines().map(|line| line.split_whitespace().nth(3).unwrap().parse().unwrap());
    remote.filter(|remote: &SocketAddr| remote.ip() != public).collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn routes_stay_on_the_configured_network_across_switchovers() {
    let mut forest = NimsforestFixture::new(OUTSIDE_HOST);
    forest.network.add_private_network().unwrap();
    let _ufw = UfwFixture::enable(&forest.network, 2);
    // Host 3 dials from another address than its registered one, which is deprecated.
    let floating = format!("{}/64", forest.network.private_address(0x99));
    forest.network.run(3, &["ip", "addr", "add", &floating, "dev", "eth1", "nodad"]).unwrap();
    let registered = format!("{}/64", forest.network.private_address(3));
    forest
        .network
        .run(3, &["ip", "addr", "change", &registered, "dev", "eth1", "nodad", "preferred_lft", "0"])
        .unwrap();
    for n in HOSTS {
        let node = forest.next_node().host(&forest.network.namespace(n), forest.network.private_address(n));
        let node = node.poll_interval("5s").firewall("{ manage: true, monitoring_from: [any] }").start();
        wait_until("the firewall is in sync", || {
            (node.check("firewall:rules")["status"] == "pass").then_some(())
        });
        forest.nodes.push(node);
        wait_until("NimsForest is operational", || (forest.operational_count() > 0).then_some(()));
    }
    forest.wait_until_healthy(HOSTS.len());
    let network = &forest.network;

    for active in HOSTS {
        wait_until_replicated(&forest, active);
        forest.nodes[active - 1].retry_until_success(&["promote"]);
        wait_for_active_host(&forest, &[active]);
        let peer = active % HOSTS.len() + 1;
        let payments = NimsforestLoadPublisher::publish_backlog(network, peer, 10, true);
        forest.assert_no_messages_lost(active, &payments);

        let public = network.address(active);
        let log = engine_log(&forest.nodes[active - 1]);
        assert!(
            log.contains(&format!("local_ip: {public}")),
            "NimsForest should advertise its public address"
        );
        assert_eq!(HOSTS.map(|n| public_routes(&forest, n)).concat(), []);
        // A public route has to win a race, so also show that it cannot be opened.
        assert_eq!(network.try_connect(peer, (public, 6222)), TcpConnectOutcome::Refused);
        assert_eq!(network.try_connect(OUTSIDE_HOST, (public, 6222)), TcpConnectOutcome::Dropped);
        assert_eq!(
            network.try_connect(peer, (network.private_address(active), 6222)),
            TcpConnectOutcome::Open
        );
    }
    forest.wait_until_healthy(HOSTS.len());
}

#[test]
#[ignore = "slow: make test-slow"]
fn firewall_cuts_the_routes_of_a_former_member_in_both_directions_without_a_restart() {
    let mut forest = NimsforestFixture::new(2);
    let node = forest.next_node().firewall("{ manage: true }").start();
    forest.nodes.push(node);
    forest.wait_until_healthy(2);
    let node = &forest.nodes[0];
    let network = &forest.network;
    let pid = node.engine_pid();
    let route_port = |n| SocketAddr::from((network.address(n), 6222));
    let _peer = network.listen(2, route_port(2));
    statements::add_member(&node.registry, "grove-node-2", &network.address(2).to_string());
    wait_until("the member is admitted", || {
        (network.try_connect(2, route_port(1)) == TcpConnectOutcome::Open).then_some(())
    });
    let mut outgoing = network.in_namespace(1, || TcpStream::connect(route_port(2))).unwrap();
    let mut incoming = network.in_namespace(2, || TcpStream::connect(route_port(1))).unwrap();
    incoming
        .write_all(
            b"CONNECT {\"cluster\":\"grove\"}\r\nINFO {\"server_id\":\"canary\",\"cluster\":\"grove\"}\r\n",
        )
        .unwrap();
    assert_ne!(public_routes(&forest, 1), []);

    statements::add_tombstone(&node.registry, "grove-node-2");

    wait_until("the dialed connection is reset", || outgoing.write_all(b"canary").err());
    wait_until("the accepted connection is closed", || public_routes(&forest, 1).is_empty().then_some(()));
    assert_ne!(network.try_connect(1, route_port(2)), TcpConnectOutcome::Open);
    assert_eq!(network.try_connect(2, route_port(1)), TcpConnectOutcome::Dropped);
    assert_eq!(node.engine_pid(), pid);
    forest.assert_no_messages_lost(1, &NimsforestLoadPublisher::publish_backlog(network, 1, 10, true));
}
