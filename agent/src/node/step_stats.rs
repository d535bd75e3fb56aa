//! Statistics of the applies that the agent has run since it started.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Counts and durations of applied reconcile steps, by step name. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileStatsByStep(Arc<BTreeMap<&'static str, ReconcileStepStats>>);

/// How often and for how long one reconcile step was applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReconcileStepStats {
    pub succeeded: u64,
    pub failed: u64,
    /// Total time spent applying the reconcile step, including time spent waiting.
    pub total_duration: Duration,
}

impl ReconcileStatsByStep {
    /// Records the outcome and duration of applying a reconcile step.
    pub fn record(&mut self, step: &'static str, succeeded: bool, duration: Duration) {
        let entry = Arc::make_mut(&mut self.0).entry(step).or_default();
        entry.succeeded += u64::from(succeeded);
        entry.failed += u64::from(!succeeded);
        entry.total_duration += duration;
    }

    /// Returns the number of successful applies of `step`.
    pub fn succeeded(&self, step: &str) -> u64 {
        self.0.get(step).map_or(0, |stats| stats.succeeded)
    }

    /// Returns the statistics of every reconcile step that has been applied.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, ReconcileStepStats)> {
        self.0.iter().map(|(step, entry)| (*step, *entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconciler_statistics_count_each_success_and_failure_without_changing_earlier_clones() {
        let mut stats = ReconcileStatsByStep::default();
        stats.record("registry", true, Duration::from_secs(2));
        let before = stats.clone();
        stats.record("registry", false, Duration::from_secs(3));
        let entry = ReconcileStepStats { succeeded: 1, failed: 1, total_duration: Duration::from_secs(5) };
        assert_eq!(stats.iter().collect::<Vec<_>>(), [("registry", entry)]);
        assert_eq!(before.iter().next().map(|(_, entry)| entry.failed), Some(0));
    }
}
