//! Measures NimsForest's recovery from `kill -9` on three busy nodes, and counts the first starts that succeed.
//!
//! Each build has its own forest, and they run at the same time under the same load. It needs root.
//! `FOREST_TEST_NIMSFOREST` selects a real NimsForest binary instead of the fake.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use forest_tests::nimsforest::{self, SilentHostFailoverForest};

use crate::build::{BenchmarkedBinaries, builds_to_compare};

const KILLS: u32 = 20;
const BUSY_THREADS: usize = 4;

pub(crate) fn run() -> anyhow::Result<()> {
    let binary = nimsforest::binary();
    println!(
        "== recovery from kill -9, {KILLS} per build, with {BUSY_THREADS} busy threads and {}",
        binary.display()
    );
    if !rustix::process::geteuid().is_root() {
        println!("  skipped: the simulated hosts need root");
        return Ok(());
    }
    let builds = builds_to_compare();
    let is_done = AtomicBool::new(false);
    let results: Vec<_> = std::thread::scope(|scope| {
        for _ in 0..BUSY_THREADS {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let threads: Vec<_> = builds.iter().map(|build| scope.spawn(move || measure(build))).collect();
        let results = threads.into_iter().map(|thread| thread.join().ok()).collect();
        is_done.store(true, Ordering::Relaxed);
        results
    });
    let means: Option<Vec<Duration>> = results.into_iter().collect();
    if let [now, before] = means.ok_or_else(|| anyhow!("a forest did not recover"))?[..] {
        println!("  mean recovery, now / before: {:.2} (goal: at most 0.6)", now.div_duration_f64(before));
    }
    Ok(())
}

/// Prints the results of one build, and returns its mean time to recover.
fn measure(build: &BenchmarkedBinaries) -> Duration {
    let mut forest = SilentHostFailoverForest::start(&build.agent_binary());
    let mut first_attempts = 0;
    let mut total = Duration::ZERO;
    for _ in 0..KILLS {
        let (starts, elapsed) = forest.kill_process();
        println!("  {}: start {starts} was operational after {elapsed:.1?}", build.name);
        first_attempts += u32::from(starts == 1);
        total += elapsed;
    }
    let mean = total / KILLS;
    println!(
        "  {}: {first_attempts} of {KILLS} first starts succeeded; mean recovery {mean:.1?}",
        build.name
    );
    mean
}
