//! The disks of all nodes fill up, and space is then freed on all of them at once.

use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::node::{Node, node_builder};
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_until;
use forest_tests::{http, nats};

use crate::common::cluster::TestForest;

#[test]
#[ignore = "slow: make test-slow"]
fn engines_restart_one_at_a_time_once_full_disks_have_space() {
    let server = nats::server();
    let mut forest = TestForest::new(&server);
    let mut disks = Vec::new();
    for number in 1..=3 {
        let id = format!("grove-node-{number}");
        let mut node = node_builder(&id, &server).registry(forest.registry()).prepare();
        disks.push(SizeLimitedTmpfs::for_node_dirs(&node, &["jetstream"]));
        node.start();
        forest.nodes.push(node);
    }
    forest.wait_until_healthy();
    BlockingJetStreamTestClient::connect(&forest.client_addresses()).run(|js| async move {
        let name = "orders".to_owned();
        let subjects = vec!["orders".to_owned()];
        let config = stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() };
        create_stream_with_retry(&js, config).await;
    });
    let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders");
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() >= 50).then_some(()));
    for disk in &disks {
        disk.fill();
    }
    for (disk, node) in disks.iter().zip(&forest.nodes) {
        disk.fill_until_reported(node);
    }
    let engines = forest.engine_pids();
    for disk in &disks {
        disk.free();
    }
    let before = publisher.acknowledged_count();
    // The engines restart one at a time, so each gets its own timeout.
    for healthy_count in 1..=3 {
        wait_until(&format!("messages are acknowledged again and {healthy_count} nodes are healthy"), || {
            let responds = |index: &usize| http::get((forest.nodes[*index].ip, 8222).into(), "/varz").is_ok();
            let unreachable: Vec<_> = (0..3).filter(|index| !responds(index)).collect();
            // Probe again, because the first server may have come back before the second was probed.
            assert!(
                unreachable.len() < 2 || unreachable.iter().any(responds),
                "several servers were down at once: {unreachable:?}"
            );
            let passes = |node: &&Node| node.health()["status"] == "pass";
            let are_healthy = forest.nodes.iter().filter(passes).count() >= healthy_count;
            (are_healthy && (healthy_count < 3 || publisher.acknowledged_count() >= before + 50))
                .then_some(())
        });
    }
    forest.wait_until_healthy();
    assert_ne!(forest.engine_pids(), engines);
    let published = publisher.stop();
    let stored = BlockingJetStreamTestClient::connect(&forest.client_addresses())
        .run(|js| async move { stored_numbers(&js, "orders").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    // If a log says "Resetting stream cluster state", see the paragraph on full disks in docs/design/data-safety.md.
    assert!(lost.is_empty(), "acknowledged messages are missing: {lost:?}");
    forest.stop();
}
