//! NimsForest moves among three nodes when its node is cut off, and in planned switchovers.

use std::fs;
use std::path::Path;
use std::time::Instant;

use forest_agent::testing::nimsforest::LEASE_STREAM;
use forest_tests::client::publish_with_retry;
use forest_tests::nimsforest::NimsforestFixture;
use forest_tests::process;
use forest_tests::wait::wait_until;
use sha2::{Digest, Sha256};

use super::failover::{
    HOSTS, other_hosts, run_ok, start_publisher, three_node_forest, three_node_forest_with,
    wait_for_active_host, wait_for_more_acks, wait_until_replicated, wait_until_standby,
};
use crate::common::schema;

/// The network partition is healed after NimsForest's failover in one round of the test, and before it in the other.
#[test]
#[ignore = "slow: make test-slow"]
fn partitioned_node_stops_nimsforest_before_another_node_starts_it() {
    let (forest, mut first) = three_node_forest();
    for heals_late in [true, false] {
        let others = other_hosts(first);
        let publisher = start_publisher(&forest, others[0]);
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
        forest.assert_only_unanswered_writes_lost(active_host, &publisher.stop());
        first = active_host;
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn planned_switchovers_lose_no_messages() {
    let (mut forest, first) = three_node_forest_with(start_node_with_download);
    let others = other_hosts(first);
    let publisher = start_publisher(&forest, others[1]);

    promote_waits_until_nimsforest_is_operational(&forest, others[0]);
    abandoned_promote_request_is_withdrawn(&forest);
    restart_moves_nimsforest_to_another_node(&forest);
    agent_that_shuts_down_releases_the_lease_after_nimsforest_has_exited(&mut forest);
    rolling_upgrade_starts_the_new_nimsforest(&forest);

    wait_for_more_acks(&publisher);
    forest.assert_no_messages_lost(wait_for_active_host(&forest, &HOSTS), &publisher.stop());
}

fn promote_waits_until_nimsforest_is_operational(forest: &NimsforestFixture, to: usize) {
    let run_count = forest.operational_count();
    schema::assert_matches_schema("promote", &run_ok(forest, to, &["promote", "--json"]));
    assert!(forest.operational_count() > run_count);
    assert_eq!(wait_for_active_host(forest, &HOSTS), to);
    wait_until_replicated(forest, to);

    let result = run_ok(forest, to, &["promote", "--json"]);
    assert!(result["seconds"].is_null(), "promoting the active node should do nothing: {result}");
}

/// A request whose sender was killed must not take effect later.
fn abandoned_promote_request_is_withdrawn(forest: &NimsforestFixture) {
    let client = forest.client(wait_for_active_host(forest, &HOSTS));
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
}

fn restart_moves_nimsforest_to_another_node(forest: &NimsforestFixture) {
    let first = wait_for_active_host(forest, &HOSTS);
    // Retry, because NimsForest restarts on the same node if no other node takes over in time.
    let has_moved = (0..3).any(|_| {
        let pid = forest.nodes[first - 1].engine_pid();
        run_ok(forest, first, &["restart"]);
        assert_ne!(forest.nodes[first - 1].engine_pid(), pid);
        let active = wait_for_active_host(forest, &HOSTS);
        wait_until_replicated(forest, active);
        active != first
    });
    assert!(has_moved, "restart should switch over to another node");
}

fn agent_that_shuts_down_releases_the_lease_after_nimsforest_has_exited(forest: &mut NimsforestFixture) {
    forest.wait_until_healthy(HOSTS.len());
    let first = wait_for_active_host(forest, &HOSTS);
    let node = &mut forest.nodes[first - 1];
    let pid = node.engine_pid();

    assert_eq!(node.stop(), Some(0));

    assert!(!process::is_running(pid) && node.processes().is_empty());
    let log = node.log();
    assert!(log.contains("released the leader lease"), "{log}");
    let second = wait_for_active_host(forest, &other_hosts(first));
    forest.nodes[first - 1].start();
    wait_until_replicated(forest, second);
    assert_eq!(wait_for_active_host(forest, &HOSTS), second);
}

fn rolling_upgrade_starts_the_new_nimsforest(forest: &NimsforestFixture) {
    let new = forest.write_wrapper_script("new", &[("GENERATION", "new")]);
    let first = wait_for_active_host(forest, &HOSTS);
    for n in other_hosts(first).into_iter().chain([first]) {
        run_ok(forest, n, &["upgrade", "--engine", &url(&new), "--engine-sha256", &sha256(&new)]);
        wait_until_replicated(forest, wait_for_active_host(forest, &HOSTS));
    }
    let pid = forest.nodes[wait_for_active_host(forest, &HOSTS) - 1].engine_pid();
    let environment = fs::read_to_string(format!("/proc/{pid}/environ")).unwrap();
    assert!(environment.contains("GENERATION=new"), "{environment:?}");
}

fn url(path: &Path) -> String {
    format!("file://{}", path.display())
}

fn sha256(path: &Path) -> String {
    Sha256::digest(fs::read(path).unwrap()).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts the next node, which downloads its NimsForest binary and can therefore upgrade it.
fn start_node_with_download(forest: &mut NimsforestFixture) {
    let binary = forest.path("forest");
    let engine = forest.path(&format!("engine-{}/forest", forest.nodes.len() + 1));
    fs::create_dir(engine.parent().unwrap()).unwrap();
    let download = format!("download: {{ url: \"{}\", sha256: {} }}", url(&binary), sha256(&binary));
    let node = forest.next_node_with_engine(&engine).engine_config(&download).start();
    forest.nodes.push(node);
}
