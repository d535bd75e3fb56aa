//! Damages a node's snapshot of the meta group and follows the reported remedy.

use std::fs;

use async_nats::jetstream::stream;
use forest_basics::reason::Reason;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;

use crate::common::cluster::TestForest;
use crate::common::standalone_server::{default_stream_config, durable_consumer_config};

const SNAPSHOT_DIR: &str = "jetstream/$SYS/_js_/_meta_/snapshots";

/// The witness has an intact snapshot, as the remedy requires.
#[test]
#[ignore = "needs nats-server: make test"]
fn damaged_meta_snapshot_of_the_only_node_is_repaired_from_the_witness() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 1);
    let client = BlockingJetStreamTestClient::connect(&[forest.nodes[0].client_address()]);
    client.run(|js| async move {
        let placement = Some(stream::Placement { cluster: None, tags: vec!["node:grove-node-1".to_owned()] });
        let orders =
            create_stream_with_retry(&js, stream::Config { placement, ..default_stream_config("orders") })
                .await;
        orders.create_consumer(durable_consumer_config("mail")).await.unwrap();
        js.publish("orders.1", "kept".into()).await.unwrap().await.unwrap();
    });
    drop(client);
    let node = &mut forest.nodes[0];
    // The server writes a snapshot when it stops.
    assert_eq!(node.stop(), Some(0));
    let snapshots = node.path("jetstream").join(SNAPSHOT_DIR);
    for entry in fs::read_dir(&snapshots).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, bytes).unwrap();
    }

    node.start();
    node.wait_for_reason("engine:process", "meta_snapshot_damaged");
    assert!(Reason::MetaSnapshotDamaged.remedy().contains(SNAPSHOT_DIR));
    fs::rename(&snapshots, node.path("snapshots.damaged")).unwrap();

    node.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    let pending_messages = || {
        client.run(|js| async move {
            let consumer = get_stream_with_retry(&js, "orders").await.consumer_info("mail").await;
            consumer.ok().map(|info| info.num_pending)
        })
    };
    wait_for_value("the consumer still has its message", pending_messages, |pending| *pending == Some(1));
    drop(client);
    forest.stop();
}
