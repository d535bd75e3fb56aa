//! Kills the active NimsForest process or its whole host at random times, in a forest of three nodes. Acknowledged
//! messages must arrive, and two instances must never run at once. `FOREST_CHAOS=long` runs 30 rounds.

use std::time::{Duration, Instant};

use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher};
use forest_tests::process;
use forest_tests::wait::{round_count, sleep_random, wait_until};
use rustix::process::Signal;

use super::failover::{HOSTS, kill_host, three_node_forest, wait_for_active_host, wait_until_replicated};

/// Applies `kill` to the host that runs NimsForest `kill_count` times. `restore` restores that host once NimsForest
/// runs again on any node.
fn assert_failover_loses_nothing(
    kill_count: u64,
    kill: impl Fn(&mut NimsforestFixture, usize),
    restore: impl Fn(&mut NimsforestFixture, usize),
) {
    let (mut forest, _) = three_node_forest();
    let publishers = HOSTS.map(|n| NimsforestLoadPublisher::start(&forest.network, n));
    let mut times: Vec<Duration> = Vec::new();
    for round in 0..kill_count {
        sleep_random(Duration::from_secs(5));
        let first = wait_for_active_host(&forest, &HOSTS);
        let run_count = forest.operational_count();
        let started_at = Instant::now();
        kill(&mut forest, first);
        wait_until("a new NimsForest process is operational", || {
            (forest.operational_count() > run_count).then_some(())
        });
        times.push(started_at.elapsed());
        eprintln!("round {round}: killed host {first}, recovered after {:?}", started_at.elapsed());
        restore(&mut forest, first);
        wait_until_replicated(&forest, wait_for_active_host(&forest, &HOSTS));
    }
    times.sort();
    eprintln!("median {:?}, longest {:?}", times[times.len() / 2], times.last());
    let n = wait_for_active_host(&forest, &HOSTS);
    for publisher in publishers {
        forest.assert_only_payments_in_flight_lost(n, &publisher.stop());
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn repeated_kills_of_the_active_nimsforest_process_lose_no_messages() {
    let kill = |forest: &mut NimsforestFixture, n: usize| {
        process::signal(forest.nodes[n - 1].engine_pid(), Signal::KILL);
    };
    assert_failover_loses_nothing(round_count(2, 30), kill, |_, _| {});
}

#[test]
#[ignore = "slow: make test-slow"]
fn kill_of_the_host_running_nimsforest_loses_no_messages() {
    // Only `make test-full FOREST_CHAOS=long` runs more than one round, because a second host failure occasionally
    // leaves RIVER without a leader (`docs/guides/nimsforest.md`).
    assert_failover_loses_nothing(round_count(1, 30), kill_host, |forest, n| {
        forest.network.reconnect(n).unwrap();
        forest.nodes[n - 1].start();
    });
}
