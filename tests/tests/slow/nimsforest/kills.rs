//! Kills the active NimsForest process or its whole host at random times, in a forest of three nodes. Acknowledged
//! messages must arrive, and two instances must never run at once. `FOREST_ROUNDS=long` runs 30 rounds.

use std::time::{Duration, Instant};

use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::wait::{round_count, sleep_random};

use super::failover::{
    HOSTS, kill_and_wait_for_restart, kill_host, other_hosts, start_publisher, three_node_forest,
    wait_for_active_host, wait_until_replicated, wait_until_standby,
};
use super::health::reload;

/// Time after which a leader lease that was not renewed passes to another node.
const LEASE_TTL: Duration = Duration::from_secs(15);

#[test]
#[ignore = "slow: make test-slow"]
fn kills_of_the_active_process_and_of_its_host_lose_no_messages() {
    let (mut forest, _) = three_node_forest();
    let publishers = HOSTS.map(|n| start_publisher(&forest, n));
    let rounds = round_count(1, 30);
    for _ in 0..rounds {
        killed_process_restarts_on_its_node_unless_the_lease_expires(&forest);
    }
    // A second host failure occasionally leaves RIVER without a leader (`docs/design/nimsforest.md`).
    for _ in 0..rounds {
        nimsforest_fails_over_from_a_dead_node_which_later_returns_as_a_passive_standby(&mut forest);
    }
    let active = wait_for_active_host(&forest, &HOSTS);

    // All publishers stop first, or a busy machine could not work off the backlog of the outages in time.
    for payments in publishers.map(NimsforestLoadPublisher::stop) {
        forest.assert_no_messages_lost(active, &payments);
    }
}

fn active_host_at_a_random_moment(forest: &NimsforestFixture) -> usize {
    sleep_random(Duration::from_secs(5));
    wait_for_active_host(forest, &HOSTS)
}

fn killed_process_restarts_on_its_node_unless_the_lease_expires(forest: &NimsforestFixture) {
    let first = active_host_at_a_random_moment(forest);
    let started_at = Instant::now();

    kill_and_wait_for_restart(forest, first);

    let active = wait_for_active_host(forest, &HOSTS);
    let elapsed = started_at.elapsed();
    eprintln!("killed the process on host {first}, and recovered on host {active} after {elapsed:?}");
    assert!(active == first || elapsed >= LEASE_TTL, "NimsForest has moved before its lease expired");
    wait_until_replicated(forest, active);
}

fn nimsforest_fails_over_from_a_dead_node_which_later_returns_as_a_passive_standby(
    forest: &mut NimsforestFixture,
) {
    let first = active_host_at_a_random_moment(forest);
    let started_at = Instant::now();
    kill_host(forest, first);
    let second = wait_for_active_host(forest, &other_hosts(first));
    eprintln!("killed host {first}, and failed over after {:?}", started_at.elapsed());

    forest.network.reconnect(first).unwrap();
    forest.nodes[first - 1].start();
    wait_until_replicated(forest, second);
    wait_until_standby(forest, first);
    // A restarted agent on the founder must not take NimsForest back from the active node.
    reload(&forest.nodes[first - 1]);
    wait_until_standby(forest, first);
    assert_eq!(wait_for_active_host(forest, &HOSTS), second);
}
