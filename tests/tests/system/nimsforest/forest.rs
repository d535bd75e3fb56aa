//! Growth of a forest whose engine is the fake NimsForest.

use std::fs;
use std::path::Path;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nimsforest::{NimsforestFixture, skip_unless_fake};
use forest_tests::node::Node;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{executables, process};
use rustix::process::Signal;
use serde_json::Value;

fn engine_pids(forest: &NimsforestFixture) -> Vec<u32> {
    forest.nodes.iter().map(Node::engine_pid).collect()
}

/// Returns the pid of the first node's process whose command line contains `part`.
fn find_process(forest: &NimsforestFixture, part: &str) -> Option<u32> {
    let process = forest.nodes[0].processes().into_iter().find(|(_, line)| line.contains(part));
    process.map(|(pid, _)| pid)
}

/// Returns the forest's cluster record as JSON, or null if it cannot be read yet.
fn cluster_record(forest: &NimsforestFixture) -> Value {
    let path = forest.path("share/secrets/grove.json");
    fs::read(path).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap())
}

/// Returns the number of route connections in the first engine's log.
fn routes_created(forest: &NimsforestFixture) -> usize {
    let log = fs::read_to_string(forest.nodes[0].path("state/log/engine.log")).unwrap();
    log.matches("Route connection created").count()
}

#[track_caller]
fn stop(mut forest: NimsforestFixture) {
    for node in &mut forest.nodes {
        assert_eq!(node.health()["engine"]["restarts"], 0);
        assert_eq!(node.stop(), Some(0));
        assert_eq!(node.processes(), []);
        assert!(!node.log().contains("action=Kill"), "{}", node.log());
    }
}

/// Creates a stream with two replicas and one message.
fn create_stream(client: &BlockingJetStreamTestClient, name: &str) {
    client.run(async |jetstream| {
        let subjects = vec![format!("{name}.>")];
        let config = Config { name: name.to_owned(), subjects, num_replicas: 2, ..Config::default() };
        create_stream_with_retry(&jetstream, config).await;
        publish_with_retry(&jetstream, &format!("{name}.1"), "payload").await;
    });
}

/// Returns the servers that hold a replica of the stream, leader first, and its message count.
fn replicas(client: &BlockingJetStreamTestClient, name: &str) -> Option<(Vec<String>, u64)> {
    client.run(async |jetstream| {
        let mut stream = jetstream.get_stream(name).await.ok()?;
        let info = stream.info().await.ok()?;
        let cluster = info.cluster.as_ref()?;
        let others = cluster.replicas.iter().map(|peer| peer.name.clone());
        Some((cluster.leader.iter().cloned().chain(others).collect(), info.state.messages))
    })
}

fn wait_until_off_witness(client: &BlockingJetStreamTestClient, name: &str, count: usize) {
    wait_for_value(
        "the stream has no replica on the witness",
        || replicas(client, name),
        |observed| {
            observed.as_ref().is_some_and(|(servers, messages)| {
                servers.len() == count && servers.iter().all(|name| !name.starts_with("w-")) && *messages == 1
            })
        },
    );
}

/// Asserts that `/forest` on host `n` reports all nodes as healthy.
fn assert_reports_all_nodes(forest: &NimsforestFixture, n: usize) {
    let report = wait_for_value(
        "/forest reports healthy nodes",
        || forest.get_json(n, 8223, "/forest"),
        // The forest as a whole is not healthy if NimsForest runs only its server, and so has no consumers.
        |all| {
            all["nodes"]
                .as_array()
                .is_some_and(|nodes| nodes.iter().all(|node| node["health"]["status"] == "pass"))
        },
    );
    crate::common::schema::assert_matches_schema("forest", &report);
    assert_eq!(report["unreachable"].as_array().map(Vec::len), Some(0), "{report:#}");
    assert_eq!(report["nodes"].as_array().map(Vec::len), Some(forest.nodes.len()), "{report:#}");
}

/// Wraps the forest's nats-server so that it fails to start as a witness once the file `broken` exists.
fn make_witness_breakable(forest: &mut NimsforestFixture, broken: &Path) {
    let server = forest.path("server");
    let text = format!(
        "#!/bin/sh\ncase \"$*\" in -c*witness.conf) [ ! -e {} ] || exit 1;; esac\nexec {} \"$@\"\n",
        broken.display(),
        forest.server.display()
    );
    executables::write_script(&server, &text);
    forest.server = server;
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nodes_join_a_single_node_without_restarting_any_engine() {
    if skip_unless_fake() {
        return;
    }
    // Without the application, no stream makes NimsForest restart when the forest grows.
    let mut forest = NimsforestFixture::with_env(3, &[("FAKE_NIMSFOREST_FAULT", "server_only")]);
    let broken = forest.path("broken");
    make_witness_breakable(&mut forest, &broken);
    forest.start_node();
    // The node is clustered from the start, with the witness as the second member.
    forest.wait_until_healthy(2);
    let engines = engine_pids(&forest);
    let witness = find_process(&forest, "witness.conf");
    let client = forest.client(1);
    // NimsForest's server places the second replica on the witness, because there is no other server yet.
    create_stream(&client, "SINGLE");
    wait_until_off_witness(&client, "SINGLE", 1);
    let events = wait_for_value(
        "the events report stream_on_witness",
        || forest.get_json(1, 8223, "/events").to_string(),
        |events| events.contains("stream_on_witness"),
    );
    assert!(events.contains("SINGLE"), "{events}");

    forest.start_node();
    forest.wait_until_healthy(3);
    assert_eq!(engine_pids(&forest)[..1], engines[..], "the founder's engine was restarted");
    assert_eq!(find_process(&forest, "witness.conf"), witness, "the witness was restarted");
    // A replica is eventually placed on the witness even though there is a second node.
    let on_witness = |name: &str| {
        create_stream(&client, name);
        replicas(&client, name).is_some_and(|(servers, _)| servers.iter().any(|name| name.starts_with("w-")))
    };
    let names: Vec<_> = (0..20).map(|n| format!("PAIR{n}")).collect();
    let placed = names
        .iter()
        .find(|name| on_witness(name))
        .expect("one of 20 streams should be placed on the witness");
    wait_until_off_witness(&client, placed, 2);
    forest.wait_until_healthy(3);
    assert_reports_all_nodes(&forest, 1);
    assert_reports_all_nodes(&forest, 2);
    // Probing healthy peers must not add lines to their logs.
    let routes = routes_created(&forest);
    let uptime = |node: &Node| node.health()["uptime_seconds"].as_u64().unwrap_or_default();
    let before = uptime(&forest.nodes[1]);
    wait_until("the agent has run for three more seconds", || {
        (uptime(&forest.nodes[1]) >= before + 3).then_some(())
    });
    assert_eq!(routes_created(&forest), routes);

    // A witness that is down cannot relay its own peer-remove request, so the agent sends it on a route.
    let engines = engine_pids(&forest);
    fs::write(&broken, "").unwrap();
    process::signal(find_process(&forest, "witness.conf").unwrap(), Signal::KILL);
    // The witness may have been the meta leader. The agent stops a joining server with an empty store during an election,
    // which would count as a restart.
    for node in &forest.nodes {
        let is_node = |leader: &Value| leader.as_str().is_some_and(|name| name.starts_with("grove-node-"));
        wait_for_value("a node is the meta leader", || node.health()["leader"].clone(), is_node);
    }
    forest.start_node();
    wait_for_value(
        "the cluster record has no witness",
        || cluster_record(&forest),
        |record| record["witness"].is_null(),
    );
    forest.wait_until_healthy(3);
    assert_eq!(engine_pids(&forest)[..2], engines[..]);
    assert_eq!(find_process(&forest, "witness.conf"), None);
    let size = || forest.get_json(1, 8222, "/jsz")["meta_cluster"]["cluster_size"].clone();
    wait_for_value("the first server reports a meta group of three", size, |size| *size == 3);
    let messages = || replicas(&client, "SINGLE").map(|(_, messages)| messages);
    wait_for_value("the stream still has its message", messages, |messages| *messages == Some(1));
    stop(forest);
}
