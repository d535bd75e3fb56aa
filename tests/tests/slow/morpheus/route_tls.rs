//! Route TLS: captured traffic between servers reveals nothing.

use async_nats::jetstream::stream;
use forest_basics::secret::Secret;
use forest_tests::capture::PacketCapture;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};

use crate::common::cli_host::LocalForestCliFixture;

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

#[test]
#[ignore = "slow: make test-slow"]
fn route_traffic_contains_no_plaintext_messages() {
    let cli = LocalForestCliFixture::new();
    let path_of = |name: &str| cli.state.path().join(name);
    let routes = PacketCapture::start(&path_of("routes"), &[6222, 6223]);
    let clients = PacketCapture::start(&path_of("clients"), &[4222]);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    create_streams(&cli);
    let first = publish_canaries(&cli);
    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    // The routes that this server opens next use certificates of the new CA.
    cli.run_ok(&["node", "restart", "grove", "grove-node-2"]);
    let texts = [first.clone(), publish_canaries(&cli)].concat();
    assert_eq!(routes.stop_and_search(&texts), [""; 0]);
    // Local client traffic is unencrypted, which proves that the capture can find the strings.
    assert!(!clients.stop_and_search(&first).is_empty());
}
