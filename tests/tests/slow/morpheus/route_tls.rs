//! Route TLS: captured traffic between servers reveals nothing, and the CA can be rotated.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::SharedClusterRecord;
use forest_core::secret::Secret;
use forest_tests::capture::PacketCapture;
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
    publish_with_retry,
};
use forest_tests::process::signal;
use forest_tests::wait::{round_count, sleep_random, wait_until};
use forest_tests::{nats, rogue_server};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a single-replica stream on each of nodes 2 and 3.
fn create_streams(cli: &LocalForestCliFixture) {
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)).run(|js| async move {
        for node in [2, 3] {
            let config = stream::Config {
                name: format!("on{node}"),
                subjects: vec![format!("on{node}.>")],
                placement: Some(stream::Placement {
                    tags: vec![format!("node:grove-node-{node}")],
                    ..stream::Placement::default()
                }),
                ..stream::Config::default()
            };
            create_stream_with_retry(&js, config).await;
        }
    });
}

/// Publishes random strings through node 1 to the streams on the other nodes, and returns the strings.
fn publish_canaries(cli: &LocalForestCliFixture) -> Vec<String> {
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[..1]);
    let canaries: Vec<String> = (0..20).map(|_| Secret::generate().expose().to_owned()).collect();
    let sent = canaries.clone();
    client.run(|js| async move {
        for (canary, node) in sent.iter().flat_map(|canary| [(canary, 2), (canary, 3)]) {
            publish_with_retry(&js, &format!("on{node}.x"), canary).await;
        }
    });
    canaries
}

/// Returns the message count of the streams on nodes 2 and 3.
fn stored_counts(cli: &LocalForestCliFixture) -> Vec<u64> {
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)).run(|js| async move {
        let mut stored = Vec::new();
        for name in ["on2", "on3"] {
            stored.push(get_stream_with_retry(&js, name).await.cached_info().state.messages);
        }
        stored
    })
}

/// Publishes a random string on node 1 to subscribers on the other nodes, and returns it. Returns `None` if a server
/// does not accept the connection.
fn publish_core_canary(cli: &LocalForestCliFixture) -> Option<String> {
    let addresses = cli.addresses("grove", 4222);
    let join = |address: &SocketAddr, command: &str| {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT)).ok()?;
        stream.write_all(format!("CONNECT {{\"verbose\":false}}\r\n{command}PING\r\n").as_bytes()).ok()?;
        let mut lines = BufReader::new(stream.try_clone().ok()?).lines().map_while(Result::ok);
        lines.any(|line| line == "PONG").then_some(stream)
    };
    let subscribers: Option<Vec<_>> =
        addresses[1..].iter().map(|address| join(address, "SUB canary 1\r\n")).collect();
    let canary = Secret::generate().expose().to_owned();
    let publisher = join(&addresses[0], &format!("PUB canary {}\r\n{canary}\r\n", canary.len()));
    subscribers.and(publisher).map(|_| canary)
}

fn passwords(record: &SharedClusterRecord) -> [String; 2] {
    [&record.credentials.route, &record.credentials.sys]
        .map(|credentials| credentials.password.expose().to_owned())
}

/// Backdates the node's TLS certificate and waits until the agent has renewed it.
fn force_certificate_renewal(cli: &LocalForestCliFixture, node: &str) {
    let nodes = cli.state.path().join("morpheus/local/forests/grove");
    let file = nodes.join(node).join("state/certificate.json");
    let read = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();
    // Kill the node first, because a running agent would restore the file from memory.
    cli.node_pids(node).iter().for_each(|pid| signal(*pid, Signal::KILL));
    wait_until("the node's processes have exited", || cli.node_pids(node).is_empty().then_some(()));
    let mut previous = read();
    previous["issued_at"] = "2020-01-01T00:00:00Z".into();
    fs::write(&file, previous.to_string()).unwrap();
    cli.run_ok(&["repair", "grove"]);
    wait_until("the node has a new certificate", || {
        (read()["certificate"] != previous["certificate"]).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn route_traffic_contains_no_plaintext_messages_or_passwords() {
    // The forest starts on the older version so that the capture includes an upgrade.
    let cli = LocalForestCliFixture::with_engine(&nats::oldest_supported());
    let path_of = |name: &str| cli.state.path().join(name);
    let routes = PacketCapture::start(&path_of("routes"), &[6222, 6223]);
    let clients = PacketCapture::start(&path_of("clients"), &[4222]);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let mut secrets = passwords(&cli.record()).to_vec();
    create_streams(&cli);
    let first = publish_canaries(&cli);
    force_certificate_renewal(&cli, "grove-node-2");
    cli.wait_for_members("grove");
    cli.run_ok(&["rotate-secrets", "grove"]);
    secrets.extend(passwords(&cli.record()));
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    cli.wait_until_healthy("grove", 4);
    let mut texts = [secrets, first.clone(), publish_canaries(&cli)].concat();
    // During an upgrade, the servers run two different versions.
    let newest = nats::server();
    let mut upgrade = cli.start(&["upgrade", "grove", "--engine-binary", newest.to_str().unwrap()]);
    while upgrade.try_wait().is_none() {
        texts.extend(publish_core_canary(&cli));
    }
    assert!(upgrade.wait_with_output().status.success());
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(routes.stop_and_search(&texts), [""; 0]);
    // Local client traffic is unencrypted, which proves that the capture can find the strings.
    assert!(!clients.stop_and_search(&first).is_empty());
}

fn routes_encrypted(cli: &LocalForestCliFixture) -> Vec<bool> {
    let (_, status) = cli.run(&["status", "grove"]);
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["health"]["routes_encrypted"].as_bool().unwrap()).collect()
}

/// Returns whether the server at `address` (its route port) accepts a certificate signed by `ca`.
fn accepts_ca(address: SocketAddr, record: &SharedClusterRecord, ca: CertificateAuthority) -> bool {
    let mut record = record.clone();
    record.credentials.ca = Some(ca);
    let mut stream = rogue_server::connect_to_cluster_port(address, &record, REQUEST_TIMEOUT).unwrap();
    stream.write_all(b"PING\r\n").is_ok() && stream.read(&mut [0; 64]).is_ok_and(|read| read > 0)
}

#[test]
#[ignore = "slow: make test-slow"]
fn ca_rotation_replaces_the_ca_without_restarting_servers_and_resumes_after_a_kill() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    create_streams(&cli);
    let old = cli.record();
    let pids = cli.engine_pids();
    // An interrupted rotation without `--ca` is completed first.
    let mut command = cli.start(&["rotate-secrets", "grove"]);
    wait_until("the rotation has started", || cli.record().credentials.is_rotating.then_some(()));
    let _ = command.kill();
    cli.run_ok(&["rotate-secrets", "grove", "--ca"]);
    cli.assert_engines_not_restarted(&pids);
    let new = cli.record();
    let old_ca = old.credentials.ca.unwrap();
    let new_ca = new.credentials.ca.clone().unwrap();
    for address in cli.addresses("grove", 6222) {
        wait_until(&format!("{address} accepts the new CA"), || {
            accepts_ca(address, &new, new_ca.clone()).then_some(())
        });
        let stolen = CertificateAuthority { key: old_ca.key.clone(), ..new_ca.clone() };
        assert!(!accepts_ca(address, &new, stolen), "{address} accepts a certificate signed by the old CA");
    }

    let mut acknowledged = 0;
    for round in 1..=round_count(3, 30) {
        let publisher =
            BackgroundPublisher::start_with_timeout(cli.addresses("grove", 4222), "on2.new", REQUEST_TIMEOUT);
        let mut command = cli.start(&["rotate-secrets", "grove", "--ca"]);
        sleep_random(Duration::from_secs(4));
        let _ = command.kill();
        println!("round {round}: killed at {:?}", cli.record().rotation_progress());
        cli.run_ok(&["rotate-secrets", "grove", "--ca"]);
        let published = publisher.stop();
        acknowledged += u64::try_from(published.acknowledged.len()).unwrap();
        assert!(
            stored_counts(&cli)[0] >= acknowledged,
            "round {round}: fewer than the {acknowledged} acknowledged messages are stored"
        );
        assert_eq!(routes_encrypted(&cli), [true; 3], "round {round}");
    }
    cli.run_ok(&["teardown", "grove"]);
}
