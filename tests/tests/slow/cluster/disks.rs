//! The disks of all nodes fill up, and space is then freed on all of them at once.

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::disk::Disk;
use forest_tests::node::{Node, node};
use forest_tests::stored::numbers;
use forest_tests::wait::until;
use forest_tests::{http, nats};

use crate::common::cluster::Forest;

#[test]
#[ignore = "slow: make test-full"]
fn engines_restart_one_at_a_time_once_full_disks_have_space() {
    let server = nats::server();
    let mut forest = Forest::new(&server);
    let mut disks = Vec::new();
    for number in 1..=3 {
        let id = format!("grove-node-{number}");
        let mut node = node(&id, &server).registry(forest.registry()).prepare();
        disks.push(Disk::holding(&node, &["jetstream"]));
        node.start();
        forest.nodes.push(node);
    }
    forest.until_well();
    Client::connect(&forest.clients()).run(|js| async move {
        let (name, subjects) = ("kept".to_owned(), vec!["kept".to_owned()]);
        let config = stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() };
        make(&js, config).await;
    });
    let publisher = Publisher::start(forest.clients(), "kept");
    until("messages are acknowledged", || (publisher.count() >= 50).then_some(()));
    for disk in &disks {
        disk.fill();
    }
    for (disk, node) in disks.iter().zip(&forest.nodes) {
        disk.fill_until_said(node);
    }
    let engines = forest.engine_pids();
    for disk in &disks {
        disk.free();
    }
    let before = publisher.count();
    // The engines restart one at a time, so each gets its own timeout.
    for well in 1..=3 {
        until(&format!("messages are acknowledged again and {well} nodes are healthy"), || {
            let answers = |at: &usize| http::get((forest.nodes[*at].ip, 8222).into(), "/varz").is_ok();
            let away: Vec<_> = (0..3).filter(|at| !answers(at)).collect();
            // Probe again, because the first server may have come back before the second was probed.
            assert!(away.len() < 2 || away.iter().any(answers), "several servers were down at once: {away:?}");
            let passes = |node: &&Node| node.health()["status"] == "pass";
            let are_well = forest.nodes.iter().filter(passes).count() >= well;
            (are_well && (well < 3 || publisher.count() >= before + 50)).then_some(())
        });
    }
    forest.until_well();
    assert_ne!(forest.engine_pids(), engines);
    let published = publisher.stop();
    let kept = Client::connect(&forest.clients()).run(|js| async move { numbers(&js, "kept").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    forest.stop();
}
