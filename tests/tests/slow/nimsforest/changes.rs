//! A NimsForest cluster shrinks, grows and is upgraded under load without losing an acknowledged message.

use std::fs;
use std::path::Path;

use async_nats::jetstream::stream::{Config, StorageType};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::failover::{
    HOSTS, kill_host, wait_for_active_host, wait_for_meta_leadership_after_scale_up, wait_until_replicated,
};
use crate::common::consumer_positions::{
    consume, consumer_states, create_consumer, create_one_replica_consumers,
};
use crate::common::schema;

/// Runs `forest-agent` on host `n`. Returns whether it succeeded, and its JSON output.
fn run(forest: &NimsforestFixture, n: usize, args: &[&str]) -> (bool, Value) {
    let output = forest.nodes[n - 1].run(args);
    let result = serde_json::from_slice(&output.stdout).unwrap_or_default();
    eprintln!("{args:?} on host {n}: {result} {}", String::from_utf8_lossy(&output.stderr));
    (output.status.success(), result)
}

/// `(name, replicas)` of streams that belong to other applications. The servers choose their placement. `C` is in
/// memory.
const OTHER_STREAMS: [(&str, usize); 4] = [("A", 1), ("B", 1), ("C", 1), ("D", 3)];

fn create_other_streams(client: &BlockingJetStreamTestClient) {
    client.run(async |jetstream| {
        for (name, num_replicas) in OTHER_STREAMS {
            let subjects = vec![format!("{name}.>")];
            let storage = if name == "C" { StorageType::Memory } else { StorageType::File };
            let config =
                Config { name: name.to_owned(), subjects, storage, num_replicas, ..Config::default() };
            create_stream_with_retry(&jetstream, config).await;
            publish_with_retry(&jetstream, &format!("{name}.1"), "payload").await;
        }
    });
}

/// Returns the total message count of the other applications' streams, or `None` if one is unavailable.
fn other_streams_message_count(client: &BlockingJetStreamTestClient) -> Option<u64> {
    client.run(async |jetstream| {
        let mut count = 0;
        for (name, _) in OTHER_STREAMS {
            count += jetstream.get_stream(name).await.ok()?.cached_info().state.messages;
        }
        Some(count)
    })
}

fn wait_for_more_acks(publisher: &NimsforestLoadPublisher) {
    let count = publisher.acknowledged_count();
    wait_until("more messages are acknowledged", || {
        (publisher.acknowledged_count() > count + 20).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn growth_from_one_node_to_three_resets_no_consumer_of_humus() {
    let mut forest = NimsforestFixture::new(3);
    forest.start_node();
    let first = wait_for_active_host(&forest, &[1]);
    let publisher = NimsforestLoadPublisher::start(&forest.network, first);
    wait_for_more_acks(&publisher);
    forest.assert_no_messages_lost(first, &publisher.stop());
    let client = forest.client(first);
    for position in 1..=20 {
        let name = format!("reader-{position}");
        create_consumer(&client, "HUMUS", &name, &json!({"durable_name": name}));
        consume(&client, "HUMUS", &name, position, position - 1);
    }
    let before = consumer_states(&client, "HUMUS");

    HOSTS[1..].iter().for_each(|_| forest.start_node());
    wait_until_replicated(&forest, first);

    // A replica that is still starting answers with position 0. Nothing reads these consumers, so a reset would last.
    wait_for_value(
        "the consumers have their positions",
        || consumer_states(&client, "HUMUS"),
        |now| *now == before,
    );
    let last_seq =
        || client.run(async |js| get_stream_with_retry(&js, "HUMUS").await.cached_info().state.last_sequence);
    let seq_after_growth = last_seq();
    let publisher = NimsforestLoadPublisher::start(&forest.network, 3);
    wait_until("new payments become tasks", || (last_seq() > seq_after_growth).then_some(()));
    drop(publisher.stop());
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_shrinks_to_one_node_and_grows_again_without_data_loss() {
    let mut forest = NimsforestFixture::new(5);
    forest.start_node();
    let first = wait_for_active_host(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| forest.start_node());
    wait_until_replicated(&forest, first);
    // NimsForest was stopped for the scale-up, and its start moves memory streams.
    wait_for_active_host(&forest, &[first]);
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let leaving_host = others[0];
    let last = others[1];
    create_other_streams(&forest.client(last));
    for (name, replicas) in OTHER_STREAMS {
        // The server of the active node restarts during each leave.
        let node = (replicas == HOSTS.len()).then(|| forest.nodes[first - 1].id.as_str());
        create_one_replica_consumers(&forest.client(last), name, node, 1);
    }
    let all_consumer_states =
        |client: BlockingJetStreamTestClient| OTHER_STREAMS.map(|(name, _)| consumer_states(&client, name));
    let consumers_before = all_consumer_states(forest.client(last));
    let publisher = NimsforestLoadPublisher::start(&forest.network, last);
    wait_for_more_acks(&publisher);

    let (_, plan) = run(&forest, leaving_host, &["leave", "--dry-run", "--json"]);
    let is_announced = |effect: &Value| {
        effect["kind"] == "moved" && effect["stream"] == "D" && effect["consumer"] == "memory"
    };
    assert!(plan["effects"].as_array().unwrap().iter().any(is_announced), "{plan:#}");

    // A standby node leaves, and its agent re-executes itself during the leave.
    std::thread::scope(|scope| {
        let leave_thread = scope.spawn(|| run(&forest, leaving_host, &["leave", "--json"]));
        let record = forest.path("share/secrets/grove.json");
        wait_until("the leaving node starts to evacuate", || {
            fs::read_to_string(&record).unwrap().contains("\"moving\"").then_some(())
        });
        forest.nodes[leaving_host - 1].signal(Signal::HUP);
        let (succeeded, result) = leave_thread.join().unwrap();
        assert!(succeeded && result["status"] == "left", "{result:#}");
        schema::assert_matches_schema("leave", &result);
    });
    assert_eq!(wait_for_active_host(&forest, &[first, last]), first);
    wait_for_more_acks(&publisher);

    assert_eq!(all_consumer_states(forest.client(last)), consumers_before);

    // The active node leaves. NimsForest moves, which restarts both servers.
    let (succeeded, result) = run(&forest, first, &["leave", "--json"]);
    assert!(succeeded && result["status"] == "left", "{result:#}");
    assert_eq!(wait_for_active_host(&forest, &[last]), last);
    wait_for_more_acks(&publisher);
    wait_for_value(
        "the other streams have all their messages",
        || other_streams_message_count(&forest.client(last)),
        |count| *count == Some(4),
    );
    assert_eq!(all_consumer_states(forest.client(last)), consumers_before);

    HOSTS[..2].iter().for_each(|_| forest.start_node());
    wait_until_replicated(&forest, last);
    assert_eq!(wait_for_active_host(&forest, &[last, 4, 5]), last);
    forest.assert_no_messages_lost(last, &publisher.stop());
}

/// A server restarts from the stream assignments in its last meta snapshot. If it held the only replicas and restarts
/// soon after a scale-up, it would briefly lead those streams again and store new messages at the wrong position.
#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_killed_soon_after_a_stream_replica_scale_up_loses_no_messages() {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    // Use the default poll interval.
    let start_node = |forest: &mut NimsforestFixture| {
        let node = forest.next_node().poll_interval("5s").start();
        forest.nodes.push(node);
    };
    start_node(&mut forest);
    let first = wait_for_active_host(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| start_node(&mut forest));
    wait_until_replicated(&forest, first);
    let publisher =
        NimsforestLoadPublisher::start(&forest.network, HOSTS.into_iter().find(|n| *n != first).unwrap());
    wait_for_meta_leadership_after_scale_up(&forest, first);
    wait_for_more_acks(&publisher);
    let run_count = forest.operational_count();
    process::signal(forest.nodes[first - 1].engine_pid(), Signal::KILL);
    wait_until("NimsForest is operational again", || (forest.operational_count() > run_count).then_some(()));
    wait_for_more_acks(&publisher);
    forest.assert_only_payments_in_flight_lost(first, &publisher.stop());
}

#[test]
#[ignore = "slow: make test-slow"]
fn dead_node_that_ran_nimsforest_is_removed_from_the_cluster_and_replaced_without_data_loss() {
    let mut forest = NimsforestFixture::new(4);
    HOSTS.iter().for_each(|_| forest.start_node());
    let first = wait_for_active_host(&forest, &HOSTS);
    wait_until_replicated(&forest, first);
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let publisher = NimsforestLoadPublisher::start(&forest.network, others[0]);
    wait_for_more_acks(&publisher);
    kill_host(&mut forest, first);
    let active_host = wait_for_active_host(&forest, &others);
    let dead = forest.nodes[first - 1].id.clone();
    let (succeeded, result) = run(&forest, active_host, &["forget", &dead, "--json"]);
    assert!(succeeded, "{result:#}");
    schema::assert_matches_schema("forget", &result);
    let registry = fs::read_to_string(forest.path("share/registry.json")).unwrap();
    let registry: Value = serde_json::from_str(&registry).unwrap();
    let nodes = registry["nodes"]["grove"].as_array().unwrap();
    assert!(nodes.iter().all(|node| node["id"] != *dead), "{registry:#}");
    wait_for_more_acks(&publisher);

    forest.start_node();
    let hosts = [others[0], others[1], 4];
    let active_host = wait_for_active_host(&forest, &hosts);
    wait_until_replicated(&forest, active_host);
    wait_for_more_acks(&publisher);
    forest.assert_only_payments_in_flight_lost(active_host, &publisher.stop());
}

pub(super) fn url(path: &Path) -> String {
    format!("file://{}", path.display())
}

pub(super) fn sha256(path: &Path) -> String {
    Sha256::digest(fs::read(path).unwrap()).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts the next node, which downloads its NimsForest binary from `binary`.
pub(super) fn start_node_with_download(forest: &mut NimsforestFixture, binary: &Path) {
    let engine = forest.path(&format!("engine-{}/forest", forest.nodes.len() + 1));
    fs::create_dir(engine.parent().unwrap()).unwrap();
    let download = format!("download: {{ url: \"{}\", sha256: {} }}", url(binary), sha256(binary));
    let node = forest.next_node_with_engine(&engine).engine_config(&download).start();
    forest.nodes.push(node);
}

#[test]
#[ignore = "slow: make test-slow"]
fn rolling_upgrade_of_nimsforest_loses_no_messages() {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    let [old, new] = ["old", "new"].map(|name| forest.write_wrapper_script(name, &[("GENERATION", name)]));
    HOSTS.iter().for_each(|_| start_node_with_download(&mut forest, &old));
    let first = wait_for_active_host(&forest, &HOSTS);
    wait_until_replicated(&forest, first);
    let publisher =
        NimsforestLoadPublisher::start(&forest.network, HOSTS.into_iter().find(|n| *n != first).unwrap());
    wait_for_more_acks(&publisher);
    // Upgrade the active node first. NimsForest runs on a node that is not being restarted.
    let order = [first].into_iter().chain(HOSTS.into_iter().filter(|n| *n != first));
    for n in order {
        let url = url(&new);
        let sha256 = sha256(&new);
        let (succeeded, result) =
            run(&forest, n, &["upgrade", "--json", "--engine", &url, "--engine-sha256", &sha256]);
        assert!(succeeded, "{result:#}");
        wait_until_replicated(&forest, wait_for_active_host(&forest, &HOSTS));
        wait_for_more_acks(&publisher);
    }
    let active_host = wait_for_active_host(&forest, &HOSTS);
    let environment = format!("/proc/{}/environ", forest.nodes[active_host - 1].engine_pid());
    let environment = fs::read_to_string(environment).unwrap();
    assert!(environment.contains("GENERATION=new"), "{}", environment.replace('\0', "\n"));
    forest.assert_no_messages_lost(active_host, &publisher.stop());
}
