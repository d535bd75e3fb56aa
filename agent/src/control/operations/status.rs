//! `Status`: the node's health report, optionally once the node is healthy.

use std::time::Duration;

use forest_basics::reason::HealthStatus;
use forest_core::health::HealthReport;
use tokio::time::Instant;

use super::ControlOperation;

impl ControlOperation {
    /// Returns the first passing health report, or the latest one once there has been no improvement for `wait`. A slow
    /// node is waited for as long as it makes progress.
    pub(super) async fn wait_for_passing_report(&mut self, wait: Duration) -> HealthReport {
        let mut progress = HealthWaitProgressTracker { last_progress_at: Instant::now(), most_passing: 0 };
        loop {
            let report = self.report();
            if report.checks.iter().iter().all(|(_, check)| check.passes_or_is_advisory())
                || progress.has_stalled(count_passing_checks(&report), wait, Instant::now())
            {
                return report;
            }
            self.wait_for_next_status(progress.last_progress_at + wait).await;
        }
    }
}

/// Progress of `status --wait`: the highest number of passing health checks so far, and when it was reached.
struct HealthWaitProgressTracker {
    last_progress_at: Instant,
    most_passing: usize,
}

impl HealthWaitProgressTracker {
    /// Records the current number of passing health checks, and returns whether there has been no improvement for
    /// `wait`.
    fn has_stalled(&mut self, passing: usize, wait: Duration, now: Instant) -> bool {
        if passing > self.most_passing {
            *self = Self { last_progress_at: now, most_passing: passing };
        }
        now.duration_since(self.last_progress_at) >= wait
    }
}

/// Returns the number of passing health checks.
fn count_passing_checks(report: &HealthReport) -> usize {
    report.checks.iter().iter().filter(|(_, check)| check.status == HealthStatus::Pass).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_wait_continues_while_more_health_checks_pass_and_times_out_without_progress() {
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        let mut progress = HealthWaitProgressTracker { last_progress_at: start, most_passing: 0 };
        let mut has_stalled =
            |seconds, passing| progress.has_stalled(passing, minute, start + Duration::from_secs(seconds));
        assert!(!has_stalled(50, 3));
        assert!(!has_stalled(100, 5));
        assert!(!has_stalled(150, 4), "fewer passing checks should not count as progress");
        assert!(has_stalled(160, 5));
        assert!(
            HealthWaitProgressTracker { last_progress_at: start, most_passing: 0 }.has_stalled(
                0,
                Duration::ZERO,
                start
            ),
            "a zero wait should expire immediately"
        );
    }
}
