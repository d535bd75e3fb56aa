//! Another program fills the disks of all nodes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry,
};
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::node::{Node, node_builder};
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, process};
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

/// Free space in MiB at which a server must stop, although its writes still succeed.
const ALMOST_FULL_MIB: u64 = 24;

fn create_stream(client: &BlockingJetStreamTestClient, name: &str) {
    client.run(async |js| create_stream_with_retry(&js, replicated_stream_config(name, 3)).await);
}

#[track_caller]
fn wait_for_more_acks(publisher: &BackgroundPublisher) {
    let target = publisher.acknowledged_count() + 50;
    wait_until("more messages are acknowledged", || (publisher.acknowledged_count() >= target).then_some(()));
}

/// Fills the disk of a store to the last byte, and checks that its server has stopped before that.
fn fill_store_disk(node: &Node, disk: &SizeLimitedTmpfs) {
    let engine = node.engine_pid();
    disk.fill_leaving(ALMOST_FULL_MIB);
    node.wait_for_reason("engine:process", "disk_full");
    wait_until("the server has exited", || (!process::is_running(engine)).then_some(()));
    disk.fill();
}

#[test]
#[ignore = "slow: make test-slow"]
fn disks_that_fill_in_turn_lose_no_acknowledged_message() {
    let server = nats::server();
    let mut forest = TestForest::new(&server);
    let mut store_disks = Vec::new();
    let mut state_disks = Vec::new();
    for number in 1..=3 {
        let id = format!("grove-node-{number}");
        let mut node = node_builder(&id, &server).registry(forest.registry()).prepare();
        store_disks.push(SizeLimitedTmpfs::for_node_dirs(&node, &["jetstream"]));
        state_disks.push(SizeLimitedTmpfs::at(&node.path("state")));
        fs::set_permissions(node.path("state"), Permissions::from_mode(0o700)).unwrap();
        node.start();
        forest.nodes.push(node);
    }
    forest.wait_until_healthy();
    create_stream(&BlockingJetStreamTestClient::connect(&forest.client_addresses()), "orders");
    let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders.new");
    wait_for_more_acks(&publisher);

    // The first node falls behind before the other disks fill.
    fill_store_disk(&forest.nodes[0], &store_disks[0]);
    wait_for_more_acks(&publisher);
    fill_store_disk(&forest.nodes[1], &store_disks[1]);
    fill_store_disk(&forest.nodes[2], &store_disks[2]);
    state_disks.iter().for_each(SizeLimitedTmpfs::fill);

    // If the second node had lost its Raft log, these two could elect the first.
    store_disks[0].free();
    store_disks[1].free();
    wait_for_more_acks(&publisher);

    let output = forest.nodes[2].run(&["restart", "--ignore-full-disk"]);
    assert!(output.status.success(), "{output:?}");
    store_disks[2].free();
    state_disks.iter().for_each(SizeLimitedTmpfs::free);
    forest.wait_until_healthy();
    wait_for_more_acks(&publisher);

    let published = publisher.stop();
    let stored = BlockingJetStreamTestClient::connect(&forest.client_addresses())
        .run(|js| async move { stored_numbers(&js, "orders").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    assert!(lost.is_empty(), "acknowledged messages are missing: {lost:?}");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn half_full_disks_refuse_jobs_before_their_servers_stop_and_let_the_worker_drain_them() {
    let server = nats::server();
    let mut forest = TestForest::new(&server);
    let mut disks = Vec::new();
    for number in 1..=3 {
        let mut node =
            node_builder(&format!("grove-node-{number}"), &server).registry(forest.registry()).prepare();
        let disk = SizeLimitedTmpfs::for_node_dirs(&node, &["jetstream"]);
        disk.resize(720);
        disk.fill_leaving(360);
        disks.push(disk);
        node.start();
        forest.nodes.push(node);
    }
    forest.wait_until_healthy();
    let engines: Vec<_> = forest.nodes.iter().map(Node::engine_pid).collect();
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    let retention = async_nats::jetstream::stream::RetentionPolicy::WorkQueue;
    let config = async_nats::jetstream::stream::Config { retention, ..replicated_stream_config("jobs", 3) };
    client.run(async |js| create_stream_with_retry(&js, config).await);
    let worker = serde_json::json!({"durable_name": "worker", "ack_policy": "explicit"});
    client.request(
        "CONSUMER.CREATE.jobs.worker",
        &serde_json::json!({"stream_name": "jobs", "config": worker}),
    );

    let acknowledged = client.run(async |js| {
        let mut count = 0_u64;
        while let Ok(ack) = js.publish("jobs.new", vec![b'x'; 500_000].into()).await
            && ack.await.is_ok()
        {
            count += 1;
        }
        count
    });

    assert!(acknowledged > 400, "only {acknowledged} jobs were acknowledged");
    assert!(engines.iter().all(|pid| process::is_running(*pid)), "a server was stopped");
    for _ in 0..acknowledged {
        let job = client.fetch_one("jobs", "worker");
        client.run(async |_| job.double_ack().await.unwrap());
    }
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn advised_command_starts_the_servers_on_a_full_disk_so_that_a_stream_can_be_purged() {
    // This disk holds the stores, the state and runtime directories, the share and the state of morpheus.
    let cli = LocalForestCliFixture::new();
    let disk = SizeLimitedTmpfs::at(cli.state.path());
    disk.resize(1024);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let addresses = cli.addresses("grove", 4222);
    let client = BlockingJetStreamTestClient::connect(&addresses);
    create_stream(&client, "bulk");
    client.run(async |js| {
        let payload = "x".repeat(500_000);
        for _ in 0..120 {
            publish_with_retry(&js, "bulk.new", &payload).await;
        }
    });

    disk.fill_leaving(ALMOST_FULL_MIB);
    wait_for_value(
        "all servers have exited",
        || cli.processes(),
        |processes| !processes.iter().any(|(_, line)| line.contains("nats-server.conf")),
    );
    disk.fill();

    let (code, doctor) = cli.run(&["doctor", "grove"]);
    let findings = doctor["findings"].as_array().unwrap();
    let reasons: Vec<_> = findings.iter().map(|finding| finding["reason"].as_str().unwrap()).collect();
    assert_eq!((code, reasons), (Some(4), vec!["disk_full"; 3]), "{doctor:#}");
    for finding in findings {
        assert!(finding["message"].as_str().unwrap().contains("largest streams: bulk"), "{finding:#}");
        let command = finding["next"].as_str().unwrap().split('`').nth(1).unwrap();
        let arguments: Vec<_> = command.split(' ').skip(1).collect();
        let output = cli.raw_command(&arguments).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }

    let client = BlockingJetStreamTestClient::connect(&addresses);
    client.request("STREAM.PURGE.bulk", &Value::Null);
    wait_until("the purge has freed the space of all replicas", || {
        let stat = rustix::fs::statvfs(cli.state.path()).unwrap();
        (stat.f_bavail * stat.f_frsize > 150 << 20).then_some(())
    });
    cli.wait_until_healthy("grove", 3);
    client.publish_numbered("bulk.new", 10);
}

#[test]
#[ignore = "slow: make test-slow"]
fn doctor_reports_servers_that_run_between_repeated_stops_until_the_disk_has_room() {
    let cli = LocalForestCliFixture::new();
    let disk = SizeLimitedTmpfs::at(cli.state.path());
    disk.resize(512);
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let addresses = cli.addresses("grove", 4222);
    create_stream(&BlockingJetStreamTestClient::connect(&addresses), "orders");
    let count_servers =
        || cli.processes().iter().filter(|(_, line)| line.contains("nats-server.conf")).count();

    for _ in 0..2 {
        disk.resize_leaving(ALMOST_FULL_MIB);
        wait_for_value("all servers have exited", count_servers, |count| *count == 0);
        disk.resize_leaving(160);
        wait_for_value("all servers have started", count_servers, |count| *count == 3);
    }

    let finding = cli.wait_for_finding("disk_full_repeatedly");
    assert!(finding["next"].as_str().unwrap().contains("enlarge the disk"), "{finding:#}");

    disk.resize_leaving(512);
    cli.wait_until_doctor_is_clean();
    BlockingJetStreamTestClient::connect(&addresses).publish_numbered("orders.new", 10);
}
