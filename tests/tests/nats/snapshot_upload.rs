//! A restore outlasts a slow source, and a meta leader that has not heard from a new server yet.

use std::time::Duration;

use forest_jetstream::client::NatsClient;
use forest_jetstream::snapshot::{ChunkSink as _, SnapshotUpload};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::plain_snapshot::take_plain_snapshot;
use forest_tests::wait::WAIT_TIMEOUT;
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::common::backup::{add_message, stored_message_count};
use crate::common::standalone_server::StandaloneNatsServer;
use crate::peer_remove::{TestNatsServer, connect};

/// This exceeds the five seconds after which a server abandons a restore that receives nothing.
const SOURCE_DELAY: Duration = Duration::from_secs(6);

#[test]
#[ignore = "slow: make test-slow"]
fn restore_succeeds_although_its_source_pauses_for_longer_than_the_server_waits() {
    for server in [nats::server(), nats::oldest_supported()] {
        let node = node_builder("grove-node-1", &server).prepare();
        let _server = StandaloneNatsServer::start(&node, &server);
        let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
        add_message(&client, "orders", 1, "before the snapshot");

        client.run(async |js| {
            let mut snapshot = Vec::new();
            let request = take_plain_snapshot(&js, "orders", &mut snapshot).await.unwrap();
            js.delete_stream("orders").await.unwrap();
            let nats = NatsClient::connect(node.client_address(), WAIT_TIMEOUT).await.unwrap();
            let mut chunks = nats.client().subscribe("$JS.SNAPSHOT.RESTORE.>").await.unwrap();
            let config = serde_json::from_value(request["config"].clone()).unwrap();
            let mut upload = SnapshotUpload::start(&nats, &config, &request["state"]).await.unwrap();
            let started_at = Instant::now();
            while started_at.elapsed() < SOURCE_DELAY {
                timeout(WAIT_TIMEOUT, chunks.next()).await.expect("the upload should stay active");
            }
            (&mut upload).write_chunk(snapshot.into()).await.unwrap();
            upload.finish().await.unwrap();
        });

        add_message(&client, "orders", 1, "after the restore");
        assert_eq!(stored_message_count(&client, "orders"), 2);
    }
}

/// A real leader refuses only after a race, so a client acts as the leader, with the errors of nats-server 2.12.8.
#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn restore_request_is_repeated_only_while_the_meta_leader_reports_a_peer_as_offline() {
    let server = TestNatsServer::start(10);
    let nats = connect(server.address).await;
    let leader = nats.client().clone();
    let mut requests = leader.subscribe("$JS.API.STREAM.RESTORE.orders").await.unwrap();
    tokio::spawn(async move {
        for cause in ["peer offline", "peer offline", "insufficient storage"] {
            let description = format!("no suitable peers for placement, {cause}");
            let response = json!({"error": {"code": 400, "err_code": 10005, "description": description}});
            let reply = requests.next().await.unwrap().reply.unwrap();
            leader.publish(reply, response.to_string().into()).await.unwrap();
        }
    });

    let config = serde_json::from_value(json!({"name": "orders"})).unwrap();
    let result = SnapshotUpload::start(&nats, &config, &json!({})).await;

    let error = result.err().unwrap().to_string();
    assert!(error.ends_with("insufficient storage"), "{error}");
}
