//! The rotation of the root CA in a running forest, whose routes carry no plaintext before or after it.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_basics::secret::Secret;
use forest_tests::capture::PacketCapture;
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, PublishStats, create_stream_with_retry,
    publish_with_retry,
};
use forest_tests::wait::wait_until;
use forest_tests::{http, signed};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;

/// The usual acknowledgement timeout of NATS clients.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalForestCliFixture {
    /// Returns the fingerprint of the signed root CA, if all nodes present certificates under it.
    fn presented_root(&self) -> Option<String> {
        let root = signed::read_document(&self.share_dir(), "grove").root.fingerprint();
        let nodes = self.run(&["status", "grove"]).1["nodes"].take();
        nodes
            .as_array()?
            .iter()
            .all(|node| node["health"]["certificate"]["ca_fingerprint"] == root)
            .then_some(root)
    }
}

/// Returns the ids of each server's open routes.
fn routes(monitors: &[SocketAddr]) -> BTreeMap<SocketAddr, Vec<u64>> {
    let routes_of = |address: &SocketAddr| {
        let routez = http::get(*address, "/routez").unwrap().json();
        let mut rids: Vec<u64> =
            routez["routes"].as_array().unwrap().iter().map(|route| route["rid"].as_u64().unwrap()).collect();
        rids.sort_unstable();
        (*address, rids)
    };
    monitors.iter().map(routes_of).collect()
}

/// Creates one stream with three replicas, and a single-replica stream on each node.
fn create_streams(client: &BlockingJetStreamTestClient) {
    let stream = |name: &'static str, replicas, tag: Option<String>| stream::Config {
        name: name.to_owned(),
        subjects: vec![format!("{name}.>")],
        num_replicas: replicas,
        placement: tag.map(|tag| stream::Placement { tags: vec![tag], ..stream::Placement::default() }),
        ..stream::Config::default()
    };
    client.run(|js| async move {
        create_stream_with_retry(&js, stream("all", 3, None)).await;
        for (n, name) in (1..).zip(["one", "two", "three"]) {
            create_stream_with_retry(&js, stream(name, 1, Some(format!("node:grove-node-{n}")))).await;
        }
    });
}

/// Publishes random strings through `first_node` to the streams on the other nodes, and returns the strings.
fn publish_canaries(first_node: SocketAddr) -> Vec<String> {
    let canaries: Vec<String> = (0..20).map(|_| Secret::generate().expose().to_owned()).collect();
    BlockingJetStreamTestClient::connect(&[first_node]).run(async |js| {
        for canary in &canaries {
            for subject in ["two.canary", "three.canary"] {
                publish_with_retry(&js, subject, canary).await;
            }
        }
    });
    canaries
}

/// Starts a publisher for each combination of server and stream.
fn start_publishers(clients: &[SocketAddr]) -> Vec<BackgroundPublisher> {
    let subjects = ["all.new", "one.new", "two.new", "three.new"];
    let all = clients.iter().flat_map(|address| subjects.map(|subject| (*address, subject)));
    all.map(|(address, subject)| {
        BackgroundPublisher::start_with_timeout(vec![address], subject, REQUEST_TIMEOUT)
    })
    .collect()
}

/// Asserts that every message was acknowledged at the first attempt.
#[track_caller]
fn assert_no_publish_failed(publishers: Vec<BackgroundPublisher>, label: &str) {
    let published: Vec<_> = publishers.into_iter().map(BackgroundPublisher::stop).collect();
    let sum = |metric: fn(&PublishStats) -> usize| published.iter().map(metric).sum::<usize>();
    let sent = sum(|it| it.sent);
    let lost = sum(|it| it.lost);
    let acknowledged = sum(|it| it.acknowledged.len());
    let gap = published.iter().map(|published| published.longest_gap).max().unwrap();
    println!(
        "{label}: {sent} published, {acknowledged} acknowledged, {lost} acks lost, longest gap {gap:.1?}"
    );
    assert_eq!(sent, acknowledged, "{label}: publishes failed");
    assert!(acknowledged > 10, "{label}: nothing was published");
    assert_eq!(lost, 0, "{label}: acknowledgements were lost");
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
fn root_rotation_fails_no_publish_closes_no_route_and_does_not_wait_for_a_node_that_is_off() {
    let cli = LocalForestCliFixture::new();
    let route_capture = PacketCapture::start(&cli.state.path().join("routes"), &[6222, 6223]);
    let client_capture = PacketCapture::start(&cli.state.path().join("clients"), &[4222]);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let [clients, monitors] = [4222, 8222].map(|port| cli.addresses("grove", port));
    create_streams(&BlockingJetStreamTestClient::connect(&clients));
    let first_canaries = publish_canaries(clients[0]);
    // Local client traffic is unencrypted, which proves that a capture can find the strings.
    assert!(!client_capture.stop_and_search(&first_canaries).is_empty());

    let first_root = cli.presented_root().unwrap();
    let certificate = || signed::read_document(&cli.share_dir(), "grove").root.certificate;
    let first_certificate = certificate();
    let engines = cli.engine_pids();
    let routes_before = routes(&monitors);

    let publishers = start_publishers(&clients);
    assert_matches_schema("change", &cli.run_ok(&["auth", "rotate", "grove", "--ca"]));
    let second_root = cli.presented_root().unwrap();
    assert_no_publish_failed(publishers, "during the rotation");
    assert_ne!(second_root, first_root);
    for address in cli.addresses("grove", 6222) {
        assert!(
            has_chain_to(address, &certificate()) && !has_chain_to(address, &first_certificate),
            "{address}"
        );
    }
    cli.assert_engines_not_restarted(&engines);
    // Only a subset must remain, because the routes to the witness are gone if it has left.
    for (address, rids) in routes(&monitors) {
        let are_kept = rids.len() >= 2 && rids.iter().all(|rid| routes_before[&address].contains(rid));
        assert!(are_kept, "{address}: {rids:?}, {routes_before:?}");
    }

    kill_matching(&cli, "/grove-node-3/");
    let off = cli.run_ok(&["auth", "rotate", "grove", "--ca"])["nodes"][2].take();
    assert_eq!([&off["node_id"], &off["status"]], ["grove-node-3", "unreachable"]);
    cli.run_ok(&["node", "repair", "grove"]);
    assert_ne!(wait_until("the node has switched too", || cli.presented_root()), second_root);
    let publisher = BackgroundPublisher::start_with_timeout(vec![clients[0]], "three.new", REQUEST_TIMEOUT);
    wait_until("the node stores new messages", || (publisher.acknowledged_count() > 0).then_some(()));

    // The repaired node has opened its routes after a rotation.
    let canaries = [first_canaries, publish_canaries(clients[0])].concat();
    assert_eq!(route_capture.stop_and_search(&canaries), [""; 0]);
}
