//! Has the replicas of an interest stream compared when their counts differ, to tell a gap from unwanted messages.
//!
//! The comparison is that of `verify`, which records a replica with a gap in the stream's metadata. Every agent then reports
//! it. It runs beside the monitor, on one node, and never during a command, because it changes the stream's leader.

use std::sync::Arc;
use std::time::Instant;

use forest_core::streams::verification::VerificationOutcome;
use forest_core::streams::{SequenceComparisonSchedule, StreamInventory, StreamServerResponses};
use forest_jetstream::verify::{VerificationOptions, verify_streams};
use tokio::task::JoinSet;

use super::StreamInventoryGatherer;

/// Starts the comparisons that are due. Dropping it cancels them.
#[derive(Debug, Default)]
pub(super) struct SequenceComparer {
    schedule: SequenceComparisonSchedule,
    /// The running task, if any. It returns the streams that it could not compare.
    task: JoinSet<Vec<String>>,
    /// The streams of that task.
    streams: Vec<String>,
}

impl SequenceComparer {
    /// Starts what `inventory` calls for. Returns whether a comparison may still reveal a gap that it does not show.
    pub(super) fn advance(
        &mut self,
        gatherer: &StreamInventoryGatherer,
        inventory: &StreamInventory,
        responses: &StreamServerResponses,
    ) -> bool {
        // The comparison's own elections are no reason to repeat it, and its result is only in the next inventory.
        if !self.task.is_empty() {
            let failed = self.task.try_join_next().and_then(Result::ok).unwrap_or_default();
            for stream in &failed {
                self.schedule.record_failure(stream);
            }
            return true;
        }

        self.schedule.observe(inventory);
        self.streams = self.schedule.start_due(inventory, responses, Instant::now());
        if self.streams.is_empty() {
            return false;
        }
        self.task.spawn(compare(gatherer.clone(), self.streams.clone()));
        true
    }

    /// Cancels a running comparison and starts none, but notes the absent replicas in `inventory`.
    pub(super) fn pause(&mut self, inventory: &StreamInventory) {
        if !std::mem::take(&mut self.task).is_empty() {
            for stream in &self.streams {
                self.schedule.record_cancellation(stream);
            }
        }
        self.schedule.observe(inventory);
    }
}

/// Compares the replicas of `streams`, and returns those for which that failed.
async fn compare(gatherer: StreamInventoryGatherer, streams: Vec<String>) -> Vec<String> {
    let options = VerificationOptions {
        streams: &streams,
        repair: false,
        accept_data_loss: false,
        is_throttled: false,
    };
    let Ok(nats) = gatherer.context.connect().await else { return streams };
    let Ok(report) = verify_streams(nats, Arc::new(gatherer), options, |_| {}).await else { return streams };

    let mut failed = Vec::new();
    for result in report.streams {
        let detail = result.detail.as_deref();
        tracing::info!(stream = ?result.name, outcome = %result.outcome, detail, "compared replicas whose counts differ");
        if result.outcome == VerificationOutcome::Failed {
            failed.push(result.name);
        }
    }
    failed
}
