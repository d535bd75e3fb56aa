//! Decides from the CPU's idle time when another system or slow test may start, much as `make --load-average` does.
//!
//! No fixed number of jobs suits these tests, because some wait for minutes and others keep a core busy. On two cores,
//! three jobs left the CPU 40 % idle, and six made servers miss their deadlines.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use procfs::{CurrentSI as _, KernelStats};

/// This many tests run whatever the load, so that other work on the machine cannot stall the run.
const MIN_JOBS: usize = 3;
/// The time over which the load is measured. The kernel's load average would show a new test only after a minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The idle CPU time, in cores, that leaves room for another test.
const MIN_IDLE_CORES: f64 = 0.5;

/// Admits at most one additional test in each interval, and none after a busy interval.
pub(super) struct LoadLimiter {
    previous: IdleSample,
}

impl LoadLimiter {
    pub(super) fn new(first: IdleSample) -> Self {
        Self { previous: first }
    }

    /// Returns whether a test may start beside `running` others. The caller must then start one.
    pub(super) fn admits(&mut self, running: usize, sample: IdleSample) -> bool {
        let elapsed = sample.taken_at - self.previous.taken_at;
        if running >= MIN_JOBS && elapsed < SAMPLE_INTERVAL {
            return false;
        }
        let idle = sample.idle.saturating_sub(self.previous.idle);
        self.previous = sample;
        running < MIN_JOBS || idle >= elapsed.mul_f64(MIN_IDLE_CORES)
    }
}

/// The idle time of all cores together since the machine booted.
#[derive(Clone, Copy)]
pub(super) struct IdleSample {
    taken_at: Instant,
    idle: Duration,
}

impl IdleSample {
    /// Reads the current value. A core counts as idle while it waits for the disk or runs a process under `nice`.
    ///
    /// # Errors
    /// Fails if `/proc/stat` cannot be read.
    pub(super) fn read() -> anyhow::Result<Self> {
        let cpu = KernelStats::current().context("failed to read /proc/stat")?.total;
        let idle = cpu.idle_duration() + cpu.nice_duration() + cpu.iowait_duration().unwrap_or_default();
        Ok(Self { taken_at: Instant::now(), idle })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_beyond_the_minimum_start_one_at_a_time_and_only_after_an_idle_interval() {
        let start = Instant::now();
        let sample = |intervals, idle_intervals| IdleSample {
            taken_at: start + SAMPLE_INTERVAL * intervals,
            idle: SAMPLE_INTERVAL * idle_intervals,
        };
        let mut limiter = LoadLimiter::new(sample(0, 0));

        assert!(limiter.admits(MIN_JOBS - 1, sample(1, 0)), "the minimum runs on a busy machine");
        assert!(limiter.admits(MIN_JOBS, sample(2, 2)), "two cores were idle");
        assert!(!limiter.admits(MIN_JOBS + 1, sample(2, 2)), "the load of the last test is not known yet");
        assert!(!limiter.admits(MIN_JOBS + 1, sample(3, 2)), "no core was idle in the last interval");
    }
}
