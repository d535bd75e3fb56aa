//! Measures how soon `morpheus status` describes a forest correctly after one of its three ssh machines has gone silent,
//! and how long the command takes from then on. It needs root and sshd.

use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_tests::silent_machine::SilentMachineForest;
use forest_tests::wait::{sleep_before_fault, sleep_poll_interval};

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::print_latency_row;

const ROUNDS: usize = 3;
const STATUS_RUNS: usize = 5;
/// Time after which the agents are idle.
const WARM_UP_DELAY: Duration = Duration::from_secs(40);
const HEADLINE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default, Clone)]
struct SilentMachineTimes {
    headline: Vec<Duration>,
    status: Vec<Duration>,
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== one of three ssh machines goes silent ({ROUNDS} alternating rounds)");
    if !rustix::process::geteuid().is_root() {
        println!("  skipped: the simulated machines need root");
        return Ok(());
    }
    let builds = builds_to_compare();
    let mut results = vec![SilentMachineTimes::default(); builds.len()];
    for _ in 0..ROUNDS {
        builds.iter().zip(&mut results).try_for_each(|(build, times)| measure(build, times))?;
    }
    for (build, times) in builds.iter().zip(&mut results) {
        print_latency_row(&format!("{}: until the headline is correct", build.name), &mut times.headline);
        print_latency_row(&format!("{}: morpheus status from then on", build.name), &mut times.status);
    }
    if let [now, before] = &results[..] {
        let median = |sorted: &[Duration]| sorted[(sorted.len() - 1) / 2];
        let ratio = median(&now.headline).div_duration_f64(median(&before.headline));
        println!("  median time to the headline, now / before: {ratio:.2} (goal: at most 0.3)");
        let ratio = median(&now.status).div_duration_f64(median(&before.status));
        println!("  median duration of status, now / before: {ratio:.2} (goal: at most 0.25)");
    }
    Ok(())
}

fn measure(build: &BenchmarkedBinaries, times: &mut SilentMachineTimes) -> anyhow::Result<()> {
    let forest = SilentMachineForest::plant(&build.morpheus_binary(), &build.agent_binary());
    sleep_before_fault(WARM_UP_DELAY);
    forest.silence();
    let silenced_at = Instant::now();
    while !forest.has_correct_headline() {
        ensure!(
            silenced_at.elapsed() < HEADLINE_TIMEOUT,
            "{}: the headline is still wrong: {}",
            build.name,
            forest.run("status grove").stdout
        );
        sleep_poll_interval();
    }
    let elapsed = silenced_at.elapsed();
    times.headline.push(elapsed);
    let mut correct_runs = 0;
    for _ in 0..STATUS_RUNS {
        let started_at = Instant::now();
        correct_runs += usize::from(forest.has_correct_headline());
        times.status.push(started_at.elapsed());
    }
    println!(
        "  {}: correct after {elapsed:.1?}, and in {correct_runs} of {STATUS_RUNS} later runs",
        build.name
    );
    Ok(())
}
