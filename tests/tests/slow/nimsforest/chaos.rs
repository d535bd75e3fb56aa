//! Of three nodes the one that runs NimsForest is killed at random moments, its process or its whole host; FOREST_CHAOS=long:
//! thirty times. What was acknowledged arrives, and never do two live at one time.

use std::time::{Duration, Instant};

use forest_tests::nimsforest::{Feed, Forest};
use forest_tests::process;
use forest_tests::wait::{random_moment, rounds, until};
use rustix::process::Signal;

use super::failover::{HOSTS, active, power_off, three, until_whole};

/// Kills where NimsForest runs by `kill`, `deaths` times; `mend`: what is done there once it runs again somewhere.
fn loses_nothing(deaths: u64, kill: impl Fn(&mut Forest, usize), mend: impl Fn(&mut Forest, usize)) {
    let (mut forest, _) = three();
    let feeds = HOSTS.map(|n| Feed::start(&forest.lab, n));
    let mut times: Vec<Duration> = Vec::new();
    for round in 0..deaths {
        random_moment(Duration::from_secs(5));
        let (first, lives) = (active(&forest, &HOSTS), forest.operational());
        let begun = Instant::now();
        kill(&mut forest, first);
        until("another life is operational", || (forest.operational() > lives).then_some(()));
        times.push(begun.elapsed());
        eprintln!("round {round}: host {first}, back after {:?}", begun.elapsed());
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
fn its_process_is_killed_again_and_again() {
    let kill =
        |forest: &mut Forest, n: usize| process::signal(forest.nodes[n - 1].engine_pid(), Signal::KILL);
    loses_nothing(rounds(2, 30), kill, |_, _| {});
}

#[test]
#[ignore = "slow: make test-full"]
fn its_host_dies_again_and_again() {
    // A second death is left to `make test-full FOREST_CHAOS=long`: now and then it leaves RIVER without a leader (docs/limits.md).
    loses_nothing(rounds(1, 30), power_off, |forest, n| {
        forest.lab.connect(n).unwrap();
        forest.nodes[n - 1].start();
    });
}
