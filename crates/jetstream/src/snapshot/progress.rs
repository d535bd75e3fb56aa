//! Reports the progress of a transfer at a limited rate.

use std::time::{Duration, Instant};

use forest_core::streams::restore::{TransferProgress, TransferStage};

const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Receives an event at the start of each stage, and then at most five per second.
pub type ProgressCallback<'a> = &'a (dyn Fn(&TransferProgress) + Sync);

/// The progress of one stage of the work on one stream.
pub(crate) struct TransferMeter<'a> {
    callback: ProgressCallback<'a>,
    progress: TransferProgress,
    reported_at: Instant,
}

impl<'a> TransferMeter<'a> {
    /// Reports the start of `stage`.
    pub(crate) fn start(
        callback: ProgressCallback<'a>,
        stream: &str,
        stage: TransferStage,
        total_bytes: u64,
    ) -> Self {
        let progress = TransferProgress { stream: stream.to_owned(), stage, done_bytes: 0, total_bytes };
        callback(&progress);
        Self { callback, progress, reported_at: Instant::now() }
    }

    pub(crate) fn advance(&mut self, bytes: usize) {
        self.set(self.progress.done_bytes + bytes as u64);
    }

    pub(crate) fn set(&mut self, done_bytes: u64) {
        self.progress.done_bytes = done_bytes.min(self.progress.total_bytes);
        if self.reported_at.elapsed() >= MIN_REPORT_INTERVAL {
            (self.callback)(&self.progress);
            self.reported_at = Instant::now();
        }
    }
}
