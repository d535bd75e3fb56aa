//! The agent gets NimsForest working again without an operator.

use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher, engine_log};
use forest_tests::process;
use forest_tests::wait::{round_count, wait_until};
use rustix::process::Signal;

use super::failover::{
    HOSTS, kill_and_wait_for_restart, other_hosts, wait_for_active_host,
    wait_for_meta_leadership_after_scale_up, wait_for_more_acks, wait_until_replicated,
};

#[test]
#[ignore = "slow: make test-slow"]
fn killed_nimsforest_restarts_in_a_forest_that_has_just_grown() {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    nimsforest_killed_soon_after_a_stream_replica_scale_up_loses_no_messages(&mut forest);
    // A round reaches the case only if the agent is ready before the first request for a copy.
    for _ in 0..round_count(4, 20) {
        nimsforest_starts_on_the_node_from_which_both_others_must_copy_a_stream(&mut forest);
    }
    restart_is_held_until_its_routes_come_up(&forest);
}

/// A server restarts from the stream assignments in its last meta snapshot. If it held the only replicas and restarts
/// soon after a scale-up, it would briefly lead those streams again and store new messages at the wrong position.
fn nimsforest_killed_soon_after_a_stream_replica_scale_up_loses_no_messages(forest: &mut NimsforestFixture) {
    // Use the default poll interval.
    let start_node = |forest: &mut NimsforestFixture| {
        let node = forest.next_node().poll_interval("5s").start();
        forest.nodes.push(node);
    };
    start_node(forest);
    let first = wait_for_active_host(forest, &[1]);
    HOSTS[1..].iter().for_each(|_| start_node(forest));
    wait_until_replicated(forest, first);
    let publisher =
        NimsforestLoadPublisher::start(&forest.network, HOSTS.into_iter().find(|n| *n != first).unwrap());
    wait_for_meta_leadership_after_scale_up(forest, first);
    wait_for_more_acks(&publisher);
    kill_and_wait_for_restart(forest, first);
    wait_for_more_acks(&publisher);
    forest.assert_only_unanswered_writes_lost(first, &publisher.stop());
}

/// The lease holder gives its leaderships away before a start, but only its replica can win an election here. The other
/// two get their copies only by chance if it steps down as soon as it is elected.
fn nimsforest_starts_on_the_node_from_which_both_others_must_copy_a_stream(forest: &mut NimsforestFixture) {
    let holder = wait_for_active_host(forest, &HOSTS);
    wait_until_replicated(forest, holder);

    // A server that stops replaces its Raft log with a snapshot, so only a leader can supply the deleted messages. The
    // holder stops last, which leaves it no successor.
    for n in other_hosts(holder) {
        let node = &mut forest.nodes[n - 1];
        assert_eq!(node.stop(), Some(0));
        std::fs::remove_dir_all(node.path("jetstream/jetstream/$G/streams/KV_SOIL/msgs")).unwrap();
    }
    assert_eq!(forest.nodes[holder - 1].stop(), Some(0));

    for node in &mut forest.nodes {
        node.start();
    }
    let transfers = || forest.nodes[holder - 1].log().matches(r#"TransferLeader(Stream("KV_SOIL")"#).count();
    let earlier_transfers = transfers();
    let active = wait_for_active_host(forest, &HOSTS);

    let attempts = transfers() - earlier_transfers;
    assert!(attempts <= 3, "the leader of KV_SOIL was asked to step down {attempts} times");
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 20, true);
    forest.assert_no_messages_lost(active, &payments);
}

fn restart_is_held_until_its_routes_come_up(forest: &NimsforestFixture) {
    let active = wait_for_active_host(forest, &HOSTS);
    wait_until_replicated(forest, active);
    let node = &forest.nodes[active - 1];
    // The next start first blocks its own routes.
    let block = "nft 'add table inet late; add chain inet late out { type filter hook output priority 0; }; \
                 add rule inet late out tcp dport 6222 reject with tcp reset; \
                 add rule inet late out tcp sport 6222 reject with tcp reset'";
    let script = std::fs::read_to_string(forest.path("forest")).unwrap();
    std::fs::write(forest.path("forest"), script.replace("exec ", &format!("{block}\nexec "))).unwrap();
    let connections = || engine_log(node).matches("Initializing core components").count();
    let earlier_connections = connections();
    let earlier_runs = forest.event_log().runs().len();
    let waits = || node.log().matches("Wait(MetaGroup)").count();
    let earlier_waits = waits();

    process::signal(node.engine_pid(), Signal::KILL);
    wait_until("the agent waits for the other servers", || (waits() > earlier_waits).then_some(()));
    assert_eq!(connections(), earlier_connections, "NimsForest was released without routes");
    forest.network.run(active, &["nft", "delete table inet late"]).unwrap();

    let active = wait_for_active_host(forest, &HOSTS);
    let payments = NimsforestLoadPublisher::publish_backlog(&forest.network, active, 20, true);
    forest.assert_no_messages_lost(active, &payments);
    assert_eq!(forest.event_log().runs().len(), earlier_runs + 1);
}
