//! Statistics of the applies that the agent has run since it started.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Apply statistics by step name. Cloning is cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acts(Arc<BTreeMap<&'static str, Tally>>);

/// Apply statistics of one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub done: u64,
    pub failed: u64,
    /// Total duration of the applies, including time spent waiting.
    pub took: Duration,
}

impl Acts {
    /// Records a finished apply.
    pub fn count(&mut self, step: &'static str, is_done: bool, took: Duration) {
        let tally = Arc::make_mut(&mut self.0).entry(step).or_default();
        tally.done += u64::from(is_done);
        tally.failed += u64::from(!is_done);
        tally.took += took;
    }

    /// Returns the statistics of every step that has been applied.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, Tally)> {
        self.0.iter().map(|(step, tally)| (*step, *tally))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_apply_is_counted_once_and_clones_are_unaffected() {
        let mut acts = Acts::default();
        acts.count("registry", true, Duration::from_secs(2));
        let before = acts.clone();
        acts.count("registry", false, Duration::from_secs(3));
        let tally = Tally { done: 1, failed: 1, took: Duration::from_secs(5) };
        assert_eq!(acts.iter().collect::<Vec<_>>(), [("registry", tally)]);
        assert_eq!(before.iter().next().map(|(_, tally)| tally.failed), Some(0));
    }
}
