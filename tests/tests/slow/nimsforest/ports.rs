//! NimsForest listens on all addresses without a password, so its ports must be closed before it starts.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv6Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_tests::netns::{SimulatedHostsBridgeNetwork, TcpConnectOutcome};
use forest_tests::nimsforest::{self, NimsforestFixture};
use forest_tests::signed::{self, OPERATOR_KEY};
use forest_tests::wait::wait_until;
use forest_tests::{command, nats, process, statements};
use rustix::process::Signal;

use crate::common::cli_host::LocalForestCliFixture;

const NODE_HOST: usize = 1;
const OUTSIDE_HOST: usize = 2;
const HEALTH_PORT: u16 = 8223;
const FIREWALL: &str = "{ manage: true, monitoring_from: [peers] }";
const FIRST_EPHEMERAL_PORT: u16 = 32768;
const START_COUNT: usize = 2;

/// A connection attempt from the outside host.
#[derive(Debug)]
struct OutsideConnectionAttempt {
    port: u16,
    outcome: TcpConnectOutcome,
    /// Whether the newest NimsForest process was operational after the attempt.
    was_operational: bool,
}

/// Returns the ports on which something listens on all addresses, in the network namespace of the calling thread.
fn wildcard_listen_ports() -> BTreeSet<u16> {
    let tables =
        ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap());
    let port = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        let is_listening = fields.get(3) == Some(&"0A") && address.bytes().all(|digit| digit == b'0');
        u16::from_str_radix(port, 16).ok().filter(|_| is_listening)
    };
    tables.iter().flat_map(|table| table.lines()).filter_map(port).collect()
}

/// Starts a node with the lines `config`, and restarts NimsForest. Meanwhile, the outside host connects to
/// each port as soon as something listens on it.
fn probe_starts(forest: &mut NimsforestFixture, config: &str) -> Vec<OutsideConnectionAttempt> {
    let mut node = forest.next_node().firewall(FIREWALL).config(config).prepare();
    let attempts = Mutex::new(Vec::new());
    let is_done = AtomicBool::new(false);
    let fixture = &*forest;
    let attempt = |port: u16| {
        let outcome = fixture.network.try_connect(OUTSIDE_HOST, (fixture.network.address(NODE_HOST), port));
        let was_operational =
            fixture.event_log().runs().last().is_some_and(|run| run.operational_at.is_some());
        attempts.lock().unwrap().push(OutsideConnectionAttempt { port, outcome, was_operational });
    };
    let watch_ports = || {
        std::thread::scope(|scope| {
            let mut known = BTreeSet::new();
            while !is_done.load(Ordering::Relaxed) {
                let current = wildcard_listen_ports();
                for port in current.difference(&known).copied() {
                    scope.spawn(move || attempt(port));
                }
                known = current;
                std::thread::park_timeout(std::time::Duration::from_millis(2));
            }
        });
    };
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            node.start();
            for start in 1..=START_COUNT {
                wait_until("NimsForest is operational", || {
                    (fixture.operational_count() >= start).then_some(())
                });
                node.wait_until_healthy();
                if start < START_COUNT {
                    process::signal(node.engine_pid(), Signal::KILL);
                }
            }
        });
        scope.spawn(|| fixture.network.in_namespace(NODE_HOST, watch_ports));
        let result = restarts.join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    forest.nodes.push(node);
    attempts.into_inner().unwrap()
}

#[test]
#[ignore = "slow: make test-slow"]
fn no_nimsforest_port_is_reachable_from_another_host_at_any_moment_of_a_start() {
    let mut forest = NimsforestFixture::new(2);
    let other_program = forest.network.listen(NODE_HOST, (Ipv6Addr::UNSPECIFIED, 0));
    let other_port = other_program.local_addr().unwrap().port();
    let attempts = probe_starts(&mut forest, "");
    let ports = |filter: &dyn Fn(&OutsideConnectionAttempt) -> bool| -> BTreeSet<u16> {
        let matching = attempts.iter().filter(|attempt| filter(attempt)).map(|attempt| attempt.port);
        matching.filter(|port| ![HEALTH_PORT, other_port].contains(port)).collect()
    };
    assert_eq!(
        ports(&|attempt| attempt.outcome != TcpConnectOutcome::Dropped),
        BTreeSet::new(),
        "{attempts:?}"
    );
    let probed = ports(&|_| true);
    assert!(probed.range(FIRST_EPHEMERAL_PORT..).count() >= START_COUNT, "{probed:?}");
    assert!(probed.contains(&6222) && probed.contains(&8222), "{probed:?}");

    let network = &forest.network;
    let from_outside = |port: u16| network.try_connect(OUTSIDE_HOST, (network.address(NODE_HOST), port));
    let unused_port =
        (FIRST_EPHEMERAL_PORT..).find(|port| *port != other_port && !probed.contains(port)).unwrap();
    assert_eq!(from_outside(unused_port), TcpConnectOutcome::Dropped, "the port of the next start");
    assert_eq!(from_outside(other_port), TcpConnectOutcome::Open, "another program's port");
    let _remote = network.listen(OUTSIDE_HOST, (Ipv6Addr::UNSPECIFIED, 443));
    let outgoing = network.try_connect(NODE_HOST, (network.address(OUTSIDE_HOST), 443));
    assert_eq!(outgoing, TcpConnectOutcome::Open, "an outgoing connection");
}

#[test]
#[ignore = "slow: make test-slow"]
fn random_port_of_a_node_that_admits_remote_clients_opens_only_once_nimsforest_is_operational() {
    let mut forest = NimsforestFixture::new(2);
    let attempts = probe_starts(&mut forest, "listen: { client: \"[::]:4222\" }");
    let mut random = attempts.iter().filter(|attempt| attempt.port >= FIRST_EPHEMERAL_PORT);
    assert!(random.clone().count() >= START_COUNT, "{attempts:?}");
    assert!(
        random.all(|attempt| attempt.outcome == TcpConnectOutcome::Dropped || attempt.was_operational),
        "{attempts:?}"
    );
    let network = &forest.network;
    wait_until("NimsForest's port is open", || {
        let port = network.in_namespace(NODE_HOST, wildcard_listen_ports).pop_last()?;
        let outcome = network.try_connect(OUTSIDE_HOST, (network.address(NODE_HOST), port));
        (port >= FIRST_EPHEMERAL_PORT && outcome == TcpConnectOutcome::Open).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn unlisted_local_user_reaches_neither_nimsforests_client_ports_nor_a_route_port() {
    let forest = NimsforestFixture::new(2);
    let network = &forest.network;
    let other_program = network.listen(NODE_HOST, (Ipv6Addr::LOCALHOST, 0));
    let _remote_route = network.listen(OUTSIDE_HOST, (Ipv6Addr::UNSPECIFIED, 6222));
    let config =
        format!("operator: {{ keys: [{}] }}\ningress: {{ user: nobody }}", OPERATOR_KEY.public_key());
    let mut node = forest.next_node().firewall(FIREWALL).config(&config).prepare();
    let mut document = signed::new_document("grove");
    document.spec.clients.local_users = Some(vec!["daemon".to_owned()]);
    signed::admit(&mut document, "grove-node-1", &node.path("state"));
    signed::write_document(node.registry.parent().unwrap(), &document, &OPERATOR_KEY);

    node.start();

    let access = |host: &str, port: u16| {
        ["4711", "nobody", "daemon"].map(|user| network.can_connect_as(NODE_HOST, user, host, port))
    };
    let random_port = wait_until("NimsForest listens", || {
        network
            .in_namespace(NODE_HOST, wildcard_listen_ports)
            .pop_last()
            .filter(|port| *port >= FIRST_EPHEMERAL_PORT)
    });
    assert_eq!(access("127.0.0.1", random_port), [false, false, true], "during the start");
    wait_until("NimsForest is operational", || (forest.operational_count() > 0).then_some(()));
    node.wait_until_healthy();
    for port in [4222, random_port] {
        assert_eq!(access("127.0.0.1", port), [false, false, true], "{port}");
    }
    let peer = network.address(OUTSIDE_HOST).to_string();
    statements::add_member(&node.registry, "grove-node-2", &peer);
    wait_until("root reaches the peer", || {
        network.can_connect_as(NODE_HOST, "root", &peer, 6222).then_some(())
    });
    for host in [NODE_HOST, OUTSIDE_HOST] {
        assert_eq!(access(&network.address(host).to_string(), 6222), [false, true, true], "host {host}");
    }
    assert_eq!(access("::1", other_program.local_addr().unwrap().port()), [true; 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn plant_local_refuses_nimsforest_unless_its_exposure_is_accepted() {
    let cli = LocalForestCliFixture::new();
    // The command checks that NimsForest's fixed ports are free, and other tests use them on this host.
    let network = SimulatedHostsBridgeNetwork::new(1).unwrap();
    let plant = |extra: &[&str]| {
        let mut plant = cli.raw_command(&["plant", "local", "--dry-run", "--forest-binary"]);
        plant.arg(nimsforest::binary()).arg("--standby-binary").arg(nats::oldest_supported()).args(extra);
        let output = network.in_namespace(1, || command::run_with_timeout(&mut plant));
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, stderr) = plant(&[]);
    assert!(code == Some(2) && stderr.contains("--accept-exposure"), "{code:?}: {stderr}");
    let (code, stderr) = plant(&["--accept-exposure"]);
    assert_eq!(code, Some(0), "{stderr}");
}
