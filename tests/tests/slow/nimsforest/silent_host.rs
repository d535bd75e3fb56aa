//! Failover from a host that drops all packets, which makes every probe of it wait for its timeout.

use forest_tests::nimsforest::SilentHostFailoverForest;
use forest_tests::node::agent_binary;
use forest_tests::wait::round_count;

#[test]
#[ignore = "slow: make test-slow"]
fn first_instance_on_the_successor_of_a_silent_host_keeps_running() {
    let mut forest = SilentHostFailoverForest::start(&agent_binary());
    // The host that dies in the third round returns with a stale Raft log of RIVER, and the fourth needs it to recover.
    for round in 1..=round_count(4, 10) {
        let outcome = forest.fail_over();
        eprintln!("failover {round}: {outcome:?}");
        assert_eq!(outcome.starts, 1, "failover {round}: {outcome:?}");
        forest.assert_no_messages_lost();
    }
}
