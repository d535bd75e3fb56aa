//! Route TLS: captured traffic between servers reveals nothing, and the root CA can be rotated.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_core::secret::Secret;
use forest_tests::capture::PacketCapture;
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
    publish_with_retry,
};
use forest_tests::{nats, signed};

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

#[test]
#[ignore = "slow: make test-slow"]
fn route_traffic_contains_no_plaintext_messages() {
    // The forest starts on the older version so that the capture includes an upgrade.
    let cli = LocalForestCliFixture::with_engine(&nats::oldest_supported());
    let path_of = |name: &str| cli.state.path().join(name);
    let routes = PacketCapture::start(&path_of("routes"), &[6222, 6223]);
    let clients = PacketCapture::start(&path_of("clients"), &[4222]);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    create_streams(&cli);
    let first = publish_canaries(&cli);
    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    cli.wait_until_healthy("grove", 4);
    let mut texts = [first.clone(), publish_canaries(&cli)].concat();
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

/// Returns whether OpenSSL accepts the chain that the route port `address` presents, given only the certificate `root`.
fn has_chain_to(address: SocketAddr, root: &str) -> bool {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, root).unwrap();
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-x509_strict", "-connect", &address.to_string(), "-CAfile"]).arg(file.path());
    let output = String::from_utf8_lossy(&openssl.output().unwrap().stdout).into_owned();
    assert!(output.contains("BEGIN CERTIFICATE"), "{output}");
    output.contains("Verification: OK")
}

#[test]
#[ignore = "slow: make test-slow"]
fn root_rotation_changes_the_chain_of_every_server_without_a_restart_or_a_failed_publish() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    create_streams(&cli);
    let root = || signed::read_document(&cli.share_dir(), "grove").root.certificate;
    let old_root = root();
    let pids = cli.engine_pids();
    let first_node = cli.addresses("grove", 4222)[..1].to_vec();
    let publisher = BackgroundPublisher::start_with_timeout(first_node, "on2.new", REQUEST_TIMEOUT);

    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);

    for address in cli.addresses("grove", 6222) {
        assert!(has_chain_to(address, &root()) && !has_chain_to(address, &old_root), "{address}");
    }
    cli.assert_engines_not_restarted(&pids);
    let published = publisher.stop();
    assert_eq!(published.sent, published.acknowledged.len());
    let canaries = publish_canaries(&cli).len();
    assert!(stored_counts(&cli)[0] >= u64::try_from(published.sent + canaries).unwrap());
}
