//! Restarts one engine many times, and follows the memory of its agent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Instant;

use super::SMALL_FOREST_NODES;
use super::forest::PlantedForest;
use super::results::{Metric, RESTARTS_PER_SAMPLE, ScaleResults, megabytes};
use crate::build::BenchmarkedBinaries;

/// The engine restarts of every build, which run at the same time and can be paused.
pub(super) struct EngineRestartSeries {
    /// Each build's forest, with the number of restarts that are done.
    forests: Vec<(PlantedForest, u16)>,
    total: u16,
}

impl EngineRestartSeries {
    pub(super) fn plant(builds: &[BenchmarkedBinaries], total: u16, results: &mut ScaleResults) -> Self {
        let forests = builds.iter().filter(|_| total > 0).filter_map(|build| {
            let forest = PlantedForest::plant(build, "restarts", SMALL_FOREST_NODES);
            Some((results.check(build.name, forest)?, 0))
        });
        Self { forests: forests.collect(), total }
    }

    /// Continues until `deadline`, or until the current build has finished. A slower baseline is not waited for.
    pub(super) fn run_until(&mut self, deadline: Option<Instant>, results: &mut ScaleResults) {
        let total = self.total;
        let is_finished = &AtomicBool::new(false);
        let may_continue = move || {
            !is_finished.load(Ordering::Relaxed) && deadline.is_none_or(|deadline| Instant::now() < deadline)
        };
        let (sender, samples) = mpsc::channel();
        std::thread::scope(|scope| {
            for (forest, done) in &mut self.forests {
                let sender = sender.clone();
                scope.spawn(move || {
                    while *done < total && may_continue() {
                        let memory = forest.restart_engine();
                        // A failure ends the series of this build.
                        *done = if memory.is_ok() { *done + 1 } else { total };
                        let _ = sender.send((forest.build, *done, memory));
                    }
                    is_finished.fetch_or(forest.build == "now", Ordering::Relaxed);
                });
            }
            drop(sender);
            for (build, done, memory) in samples {
                if let Some(bytes) = results.check(build, memory)
                    && (done == 1 || done == total || done.is_multiple_of(RESTARTS_PER_SAMPLE))
                {
                    results.record(Metric::MemoryAfterRestarts, build, done, megabytes(bytes));
                }
            }
        });
    }
}
