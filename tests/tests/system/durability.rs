//! What a forest keeps when all of its disks lose power, and how the store limit follows the disk.

use std::fs;

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::loop_disk::Ext4LoopDisk;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats, process};
use rustix::process::Signal;

use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

const STREAMS: [(&str, usize); 2] = [("R1", 1), ("R3", 3)];
/// The number of acknowledged messages in each stream.
const MESSAGES: u64 = 100;

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn power_loss_on_all_nodes_loses_no_acknowledged_message_by_default() {
    let forest = PowerLossFixture::after_power_loss("");
    for (stream, replicas) in STREAMS {
        wait_for_value(
            &format!("every replica of {stream} has all messages"),
            || forest.replica_message_counts(stream),
            |counts| *counts == vec![MESSAGES; replicas],
        );
    }
}

/// This shows that the simulation discards unsynced data, and therefore that the test above can fail.
#[test]
#[ignore = "slow: make test-slow"]
fn power_loss_on_all_nodes_loses_acknowledged_messages_with_a_sync_interval() {
    let forest = PowerLossFixture::after_power_loss("jetstream: { sync: 2m }");
    for (stream, _) in STREAMS {
        // A stream that is only seconds old usually disappears entirely, and then has no replicas.
        let counts = forest.replica_message_counts(stream);
        assert!(counts.iter().all(|count| *count < MESSAGES), "{stream} lost nothing: {counts:?}");
    }
}

/// A three-node forest with each store on its own disk.
struct PowerLossFixture {
    /// Declared first, so that the disks are unmounted before the nodes' directories are deleted.
    disks: Vec<Ext4LoopDisk>,
    forest: TestForest,
}

impl PowerLossFixture {
    /// Starts a forest with the agent.yaml lines `config`, fills its streams, cuts the power of all nodes, and waits
    /// until the forest is healthy again.
    fn after_power_loss(config: &str) -> Self {
        let mut fixture = Self { disks: Vec::new(), forest: TestForest::new(&nats::server()) };
        for n in 1..=3 {
            let builder = node_builder(&format!("grove-node-{n}"), &fixture.forest.server);
            let node = builder.registry(fixture.forest.registry()).config(config).prepare();
            fixture.disks.push(Ext4LoopDisk::new(&node.path("jetstream")));
            fixture.forest.nodes.push(node);
        }
        fixture.start();
        fixture.publish();
        fixture.disks.iter().for_each(Ext4LoopDisk::cut_power);
        fixture.forest.nodes.iter_mut().for_each(kill_node);
        fixture.disks.iter().for_each(Ext4LoopDisk::restore_power);
        fixture.start();
        fixture
    }

    fn start(&mut self) {
        self.forest.nodes.iter_mut().for_each(Node::start);
        self.forest.wait_until_healthy();
    }

    /// Fills the streams, and freezes all processes right after the last acknowledgement. They then cannot react to
    /// the failure of one disk before the next.
    fn publish(&self) {
        let processes: Vec<_> = self.forest.nodes.iter().flat_map(Node::processes).collect();
        BlockingJetStreamTestClient::connect(&self.forest.client_addresses()).run(async |jetstream| {
            for (stream, replicas) in STREAMS {
                create_stream_with_retry(&jetstream, replicated_stream_config(stream, replicas)).await;
            }
            for number in 0..MESSAGES {
                for (stream, _) in STREAMS {
                    publish_with_retry(&jetstream, &format!("{stream}.new"), &number.to_string()).await;
                }
            }
        });
        processes.iter().for_each(|(pid, _)| process::signal(*pid, Signal::STOP));
    }

    /// Returns the number of messages in each replica of `stream`, as its own server counts them.
    fn replica_message_counts(&self, stream: &str) -> Vec<u64> {
        let count = |node: &Node| {
            let jsz = wait_until("the server responds", || {
                http::get((node.ip, 8222).into(), "/jsz?streams=true").ok()
            });
            let jsz = jsz.json();
            let streams = jsz["account_details"]
                .as_array()?
                .iter()
                .filter_map(|account| account["stream_detail"].as_array());
            streams.flatten().find(|detail| detail["name"] == stream)?["state"]["messages"].as_u64()
        };
        self.forest.nodes.iter().filter_map(count).collect()
    }
}

/// Kills the node's processes, and deletes the files that do not survive a reboot.
fn kill_node(node: &mut Node) {
    node.signal(Signal::KILL);
    node.wait_for_exit();
    wait_until("all processes of the node have exited", || {
        let processes = node.processes();
        processes.iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
        processes.is_empty().then_some(())
    });
    fs::remove_dir_all(node.path("run")).unwrap();
}

#[test]
#[ignore = "slow: make test-slow"]
fn larger_disk_raises_the_store_limit_without_a_restart() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let disk = SizeLimitedTmpfs::for_node_dirs(&grove, &["jetstream"]);
    disk.resize(100);
    grove.start();
    let wait_for_limit = |mib: u64| {
        wait_for_value(
            &format!("the node is healthy with a limit of about {mib} MiB"),
            || grove.health(),
            |health| {
                // The agent's reserve of 16 MiB is not free.
                let limit = health["jetstream"]["storage_limit_bytes"].as_u64().unwrap_or(0) >> 20;
                health["status"] == "pass" && (mib - 14..=mib).contains(&limit)
            },
        )
    };
    wait_for_limit(75);
    let engine = grove.engine_pid();

    disk.resize(400);

    wait_for_limit(300);
    assert_eq!(grove.engine_pid(), engine);
}
