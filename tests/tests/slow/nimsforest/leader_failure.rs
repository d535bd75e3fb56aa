//! Failover and switchover of NimsForest among three nodes, including the loss of its process, host or network.

use std::time::{Duration, Instant};

use forest_agent::testing::nimsforest::lease::stream::LEASE_STREAM;
use forest_tests::client::publish_with_retry;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::failover::{HOSTS, kill_host, three_node_forest, wait_for_active_host, wait_until_replicated};
use crate::common::schema;

/// Time after which a leader lease that was not renewed passes to another node.
const LEASE_TTL: Duration = Duration::from_secs(15);

#[track_caller]
fn wait_until_standby(forest: &NimsforestFixture, n: usize) {
    wait_for_value(
        "the node is a standby",
        || forest.nodes[n - 1].health(),
        |health| health["role"] == "standby",
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_fails_over_from_a_dead_node_which_later_returns_as_a_passive_standby() {
    let (mut forest, first) = three_node_forest();
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let publisher = NimsforestLoadPublisher::start(&forest.network, others[0]);
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() > 50).then_some(()));

    // If only the process is killed, NimsForest restarts on the same node unless the lease expires first.
    let pid = forest.nodes[first - 1].engine_pid();
    let started_at = Instant::now();
    process::signal(pid, Signal::KILL);
    wait_until("the node runs a new engine process", || {
        (forest.nodes[first - 1].engine_pid() != pid).then_some(())
    });
    let active_host = wait_for_active_host(&forest, &HOSTS);
    let elapsed = started_at.elapsed();
    eprintln!("recovered on host {active_host} after {elapsed:?}");
    assert!(
        active_host == first || elapsed >= LEASE_TTL,
        "failed over from host {first} to {active_host} after only {elapsed:?}"
    );
    let first = active_host;
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    wait_until_replicated(&forest, first);

    let started_at = Instant::now();
    kill_host(&mut forest, first);
    let second = wait_for_active_host(&forest, &others);
    eprintln!("failed over after {:?}", started_at.elapsed());

    forest.network.reconnect(first).unwrap();
    forest.nodes[first - 1].start();
    wait_until_replicated(&forest, second);
    wait_until_standby(&forest, first);
    // A restarted agent on the founder must not take NimsForest back from the active node.
    let reload_count = || {
        forest.nodes[first - 1].log().matches("inherited the instance lock from the previous agent").count()
    };
    let before = reload_count();
    forest.nodes[first - 1].signal(Signal::HUP);
    wait_until("the agent has reloaded", || (reload_count() > before).then_some(()));
    wait_until_standby(&forest, first);
    assert_eq!(wait_for_active_host(&forest, &HOSTS), second);
    forest.assert_only_payments_in_flight_lost(second, &publisher.stop());
}

/// The network partition is healed after NimsForest's failover in one round of the test, and before it in the other.
#[test]
#[ignore = "slow: make test-slow"]
fn partitioned_node_stops_nimsforest_before_another_node_starts_it() {
    let (forest, mut first) = three_node_forest();
    for heals_late in [true, false] {
        let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
        let publisher = NimsforestLoadPublisher::start(&forest.network, others[0]);
        wait_until("messages are acknowledged", || (publisher.acknowledged_count() > 50).then_some(()));
        let pid = forest.nodes[first - 1].engine_pid();
        let started_at = Instant::now();
        forest.network.silence(first).unwrap();
        if heals_late {
            wait_for_active_host(&forest, &others);
            eprintln!("failed over after {:?}", started_at.elapsed());
        }
        wait_until("the partitioned node has stopped NimsForest", || {
            (!process::is_running(pid)).then_some(())
        });
        forest.network.reconnect(first).unwrap();
        let active_host = wait_for_active_host(&forest, &HOSTS);
        eprintln!("partition (heals late: {heals_late}): recovered after {:?}", started_at.elapsed());
        wait_until_replicated(&forest, active_host);
        HOSTS.into_iter().filter(|n| *n != active_host).for_each(|n| wait_until_standby(&forest, n));
        assert_eq!(wait_for_active_host(&forest, &HOSTS), active_host);
        forest.assert_only_payments_in_flight_lost(active_host, &publisher.stop());
        first = active_host;
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn promote_and_restart_commands_move_nimsforest_between_nodes_without_data_loss() {
    let (forest, first) = three_node_forest();
    let others: Vec<_> = (1..=3).filter(|n| *n != first).collect();
    let publisher = NimsforestLoadPublisher::start(&forest.network, others[1]);
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() > 50).then_some(()));
    let run = |n: usize, args: &[&str]| {
        let output = forest.nodes[n - 1].run(args);
        let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.success(), result, String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for to in [others[0], first] {
        let run_count = forest.operational_count();
        let (succeeded, result, stderr) = run(to, &["promote", "--json"]);
        assert!(succeeded, "{result} {stderr}");
        schema::assert_matches_schema("promote", &result);
        assert!(
            forest.operational_count() > run_count,
            "the command should wait until NimsForest is operational"
        );
        assert_eq!(wait_for_active_host(&forest, &HOSTS), to);
        eprintln!("switched over in {} s", result["seconds"]);
        wait_until_replicated(&forest, to);
    }
    let (succeeded, result, _) = run(first, &["promote", "--json"]);
    assert!(
        succeeded && result["seconds"].is_null(),
        "promoting the active node should do nothing: {result}"
    );

    // Retry, because NimsForest restarts on the same node if no other node takes over in time.
    let moved = (0..3).find_map(|_| {
        wait_until_replicated(&forest, first);
        let pid = forest.nodes[first - 1].engine_pid();
        let (succeeded, _, stderr) = run(first, &["restart"]);
        assert!(succeeded && forest.nodes[first - 1].engine_pid() != pid, "{stderr}");
        Some(wait_for_active_host(&forest, &HOSTS)).filter(|active_host| *active_host != first)
    });
    let active_host = moved.expect("restart should switch over to another node");
    // Simulate a promote request whose sender was killed. It must be withdrawn so that it cannot take effect later.
    let client = forest.client(active_host);
    client.run(async |jetstream| {
        publish_with_retry(&jetstream, &format!("{LEASE_STREAM}.promote"), "grove-node-9").await;
    });
    wait_until("the promote request is cleared", || {
        client.run(async |jetstream| {
            let stream = jetstream.get_stream_no_info(LEASE_STREAM).await.ok()?;
            let last =
                stream.get_last_raw_message_by_subject(&format!("{LEASE_STREAM}.promote")).await.ok()?;
            last.payload.is_empty().then_some(())
        })
    });
    forest.assert_no_messages_lost(active_host, &publisher.stop());
}
