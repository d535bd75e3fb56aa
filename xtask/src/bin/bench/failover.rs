//! Measures NimsForest's failover from a host that has died silently, and counts how often the successor's first
//! instance keeps running.
//!
//! A failover mostly waits, so each build has its own forest and all of them run at the same time, under the same load.
//! It needs root. `FOREST_TEST_NIMSFOREST` selects a real NimsForest binary instead of the fake.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use forest_tests::nimsforest::{self, SilentHostFailoverForest, SilentHostFailoverOutcome};

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::print_latency_row;

const FAILOVERS: usize = 10;
/// Number of forests of one build that may fail to recover before the benchmark gives up.
const MAX_ABANDONED_FORESTS: usize = 3;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== failover from a silent host, {FAILOVERS} per build, with {}",
        nimsforest::binary().display()
    );
    if !rustix::process::geteuid().is_root() {
        println!("  skipped: the simulated hosts need root");
        return Ok(());
    }
    let builds = builds_to_compare();
    let results: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = builds.iter().map(|build| scope.spawn(move || measure(build))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a measurement panicked"))?)
            .collect::<anyhow::Result<_>>()
    })?;
    let mut medians = Vec::new();
    for (build, outcomes) in builds.iter().zip(&results) {
        let survivors = outcomes.iter().filter(|outcome| outcome.starts == 1).count();
        println!("  {}: the first instance kept running in {survivors} of {FAILOVERS} failovers", build.name);
        let report = |label: &str, time: fn(&SilentHostFailoverOutcome) -> Duration| {
            let mut times: Vec<_> = outcomes.iter().map(time).collect();
            print_latency_row(&format!("{}: {label}", build.name), &mut times);
            times[(FAILOVERS - 1) / 2]
        };
        report("first start", |outcome| outcome.first_started_after);
        medians.push(report("operational", |outcome| outcome.first_operational_after));
        report("operational, surviving instance", |outcome| outcome.survivor_operational_after);
    }
    if let [now, before] = medians[..] {
        let ratio = now.div_duration_f64(before);
        println!("  median time to operational, now / before: {ratio:.2} (goal: at most 0.75)");
    }
    Ok(())
}

/// Runs the failovers of one build. A forest that does not recover is reported and replaced.
fn measure(build: &BenchmarkedBinaries) -> anyhow::Result<Vec<SilentHostFailoverOutcome>> {
    let mut outcomes = Vec::new();
    let mut abandoned_forests = 0;
    loop {
        let run_failovers = || {
            let mut forest = SilentHostFailoverForest::start(&build.agent_binary());
            while outcomes.len() < FAILOVERS {
                let outcome = forest.fail_over();
                println!("  {}: {outcome:.1?}", build.name);
                outcomes.push(outcome);
            }
        };
        // The test kit panics when a wait times out.
        if std::thread::scope(|scope| scope.spawn(run_failovers).join().is_ok()) {
            return Ok(outcomes);
        }
        abandoned_forests += 1;
        println!("  {}: FAILED after {} failovers; continuing with a new forest", build.name, outcomes.len());
        ensure!(
            abandoned_forests <= MAX_ABANDONED_FORESTS,
            "the forests of build `{}` keep failing",
            build.name
        );
    }
}
