//! A store on a separate volume that is sometimes not mounted.

use std::fs;

use forest_tests::node::node_builder;
use forest_tests::volume::SimulatedVolume;
use forest_tests::wait::wait_until;
use forest_tests::{nats, process};
use rustix::process::Signal;

use crate::common::streams::{create_stream_with_one_message, message_count};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nats_server_is_not_started_while_its_jetstream_volume_is_unmounted() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).prepare();
    let data = grove.path("jetstream");
    let volume = SimulatedVolume::new(&data).unwrap();
    grove.start();
    grove.wait_until_healthy();
    create_stream_with_one_message(&grove, "ORDERS");
    assert_eq!(grove.stop(), Some(0));

    volume.unmount().unwrap();
    grove.start();
    let check = grove.wait_for_reason("engine:process", "store_missing");
    let output = check["output"].as_str().unwrap();
    assert!(output.contains(&data.display().to_string()) && output.contains("mounted"), "{output}");
    let report = String::from_utf8(grove.run(&["check", "--json"]).stdout).unwrap();
    assert!(report.contains("store_missing"), "{report}");
    assert_eq!(
        fs::read_dir(&data).unwrap().count(),
        0,
        "the agent should not create a store in the empty mountpoint"
    );
    volume.mount().unwrap();
    grove.wait_until_healthy();
    assert_eq!(message_count(&grove, "ORDERS"), 1);

    // The volume is unmounted under a running server. When that server exits, no new one is started.
    let engine = grove.engine_pid();
    volume.unmount().unwrap();
    process::signal(engine, Signal::KILL);
    grove.wait_for_reason("engine:process", "store_missing");
    wait_until("the engine process has exited", || (!process::is_running(engine)).then_some(()));
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
    volume.mount().unwrap();
    grove.wait_until_healthy();
    assert_eq!(message_count(&grove, "ORDERS"), 1);
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn jetstream_store_without_id_files_is_adopted_and_detected_as_missing_once_unmounted() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let volume = SimulatedVolume::new(&grove.path("jetstream")).unwrap();
    let files = ["jetstream/forest-store.json", "state/store.json"].map(|name| grove.path(name));
    grove.start();
    // The node becomes a member only after it is healthy, because it first bootstraps with its witness. Only members
    // are known to have had a store.
    let cluster = grove.path("state/cluster.json");
    let is_member = || fs::read_to_string(&cluster).is_ok_and(|text| text.contains("\"member\""));
    wait_until("the founder is a member", || is_member().then_some(()));
    // Simulate an older agent, which did not write these files. They are created even while the server runs.
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    wait_until("the store identity files are rewritten", || {
        files.iter().all(|file| file.exists()).then_some(())
    });
    assert_eq!(grove.stop(), Some(0));
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    volume.unmount().unwrap();
    grove.start();
    grove.wait_for_reason("engine:process", "store_missing");
    volume.mount().unwrap();
    grove.wait_until_healthy();
    assert!(files.iter().all(|file| file.exists()));
    assert_eq!(grove.stop(), Some(0));
}
