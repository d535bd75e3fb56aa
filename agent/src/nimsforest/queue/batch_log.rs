//! Reads the part of NimsForest's log that belongs to a batch.

use std::time::Duration;

use forest_host::supervisor::LogRotationHold;
use tokio::time::Instant;

use super::feeder::FedProcess;
use crate::host::state_file::StateFileKind;
use crate::nimsforest::internals::trail::Trail;
use crate::node::nimsforest::queue::BatchProgress;
use crate::servers::engine::log_cursor::LogCursor;

/// Time for which a batch postpones the rotation of the log. A longer one logs too seldom to lose a line in it.
const ROTATION_DELAY: Duration = Duration::from_secs(2);

/// The part of NimsForest's log that begins with a batch.
pub(super) struct BatchLog<'a> {
    process: &'a FedProcess<'a>,
    tree: &'a str,
    cursor: LogCursor,
    opened_at: Instant,
    rotation_hold: Option<LogRotationHold>,
}

impl<'a> BatchLog<'a> {
    pub(super) async fn open(process: &'a FedProcess<'a>, tree: &'a str) -> Self {
        let rotation_hold = Some(process.log_filter.rotation.hold().await);
        let path = StateFileKind::Logs.path(&process.context.settings).join("engine.log");
        let cursor = LogCursor::at_end(process.pid, &path).await;
        Self { process, tree, cursor, opened_at: Instant::now(), rotation_hold }
    }

    pub(super) fn record_progress(&self, trail: &Trail<'_>) {
        let progress = if trail.is_complete() { BatchProgress::Logged } else { BatchProgress::Incomplete };
        self.process.queue.record_progress(self.tree, progress);
    }

    /// Adds the new lines to `trail`, and records the progress that they show. No line is lost if this is cancelled.
    pub(super) async fn read_into(&mut self, trail: &mut Trail<'_>) {
        self.rotation_hold.take_if(|_| self.opened_at.elapsed() >= ROTATION_DELAY);
        loop {
            let lines = self.cursor.take_lines().await;
            let mut has_advanced = false;
            for line in lines.lines() {
                has_advanced |= trail.read(line, &self.process.log_filter.redactor);
            }
            if has_advanced {
                self.record_progress(trail);
            }
            if lines.is_empty() {
                return;
            }
        }
    }
}
