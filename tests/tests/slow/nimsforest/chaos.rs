//! Kills the active NimsForest process or its whole host at random times, in a forest of three nodes. Acknowledged
//! messages must arrive, and two instances must never run at once. `FOREST_CHAOS=long` runs 30 rounds.

use std::time::{Duration, Instant};

use forest_tests::nimsforest::{Feed, Forest};
use forest_tests::process;
use forest_tests::wait::{random_moment, rounds, until};
use rustix::process::Signal;

use super::failover::{HOSTS, active, power_off, three, until_whole};

/// Applies `kill` to the active host `kill_count` times. `restore` restores that host once NimsForest runs again on any node.
fn loses_nothing(deaths: u64, kill: impl Fn(&mut Forest, usize), mend: impl Fn(&mut Forest, usize)) {
    let (mut forest, _) = three();
    let feeds = HOSTS.map(|n| Feed::start(&forest.lab, n));
    let mut times: Vec<Duration> = Vec::new();
    for round in 0..deaths {
        random_moment(Duration::from_secs(5));
        let (first, lives) = (active(&forest, &HOSTS), forest.operational());
        let begun = Instant::now();
        kill(&mut forest, first);
        until("a new NimsForest process is operational", || (forest.operational() > lives).then_some(()));
        times.push(begun.elapsed());
        eprintln!("round {round}: killed host {first}, recovered after {:?}", begun.elapsed());
        mend(&mut forest, first);
        until_whole(&forest, active(&forest, &HOSTS));
    }
    times.sort();
    eprintln!("median {:?}, longest {:?}", times[times.len() / 2], times.last());
    let n = active(&forest, &HOSTS);
    for feed in feeds {
        forest.nothing_is_lost(n, &feed.stop());
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn repeated_kills_of_the_active_process_lose_no_messages() {
    let kill =
        |forest: &mut Forest, n: usize| process::signal(forest.nodes[n - 1].engine_pid(), Signal::KILL);
    loses_nothing(rounds(2, 30), kill, |_, _| {});
}

#[test]
#[ignore = "slow: make test-full"]
fn power_loss_of_the_active_host_loses_no_messages() {
    // Only `make test-full FOREST_CHAOS=long` runs more than one round, because a second host failure occasionally
    // leaves RIVER without a leader (`docs/limits.md`).
    loses_nothing(rounds(1, 30), power_off, |forest, n| {
        forest.lab.connect(n).unwrap();
        forest.nodes[n - 1].start();
    });
}
