//! Failover from a host that drops all packets, which makes every probe of it wait for its timeout, and from a node
//! that shuts down.

use forest_tests::nimsforest::{NimsforestLoadPublisher, SilentHostFailoverForest};
use forest_tests::node::agent_binary;
use forest_tests::process;
use forest_tests::wait::{round_count, wait_until};

use super::failover::{HOSTS, three_node_forest, wait_for_active_host, wait_until_replicated};

#[test]
#[ignore = "slow: make test-slow"]
fn first_instance_on_the_successor_of_a_silent_host_keeps_running() {
    let mut forest = SilentHostFailoverForest::start(&agent_binary());
    // The host that dies in the third round returns with a stale Raft log of RIVER, and the fourth needs it to recover.
    for round in 1..=round_count(4, 10) {
        let outcome = forest.fail_over();
        eprintln!("failover {round}: {outcome:?}");
        assert_eq!(outcome.starts, 1, "failover {round}: {outcome:?}");
        forest.assert_only_payments_in_flight_lost();
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_that_shuts_down_releases_the_lease_after_nimsforest_has_exited() {
    let (mut forest, first) = three_node_forest();
    forest.wait_until_healthy(HOSTS.len());
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let publisher = NimsforestLoadPublisher::start(&forest.network, others[0]);
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() > 50).then_some(()));
    let node = &mut forest.nodes[first - 1];
    let pid = node.engine_pid();

    assert_eq!(node.stop(), Some(0));

    assert!(!process::is_running(pid) && node.processes().is_empty());
    let log = node.log();
    assert!(log.contains("released the leader lease"), "{log}");
    let second = wait_for_active_host(&forest, &others);
    forest.nodes[first - 1].start();
    wait_until_replicated(&forest, second);
    assert_eq!(wait_for_active_host(&forest, &HOSTS), second);
    forest.assert_no_messages_lost(second, &publisher.stop());
}
