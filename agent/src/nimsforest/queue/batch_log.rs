//! Reads the part of NimsForest's log that belongs to a batch.

use std::time::Duration;

use forest_host::supervisor::LogRotationHold;
use tokio::time::Instant;

use super::fed_process::FedProcess;
use crate::host::state_file::StateFileKind;
use crate::nimsforest::internals::trail::Trail;
use crate::node::nimsforest::ledger::EventId;
use crate::node::nimsforest::queue::BatchProgress;
use crate::servers::engine::log_cursor::LogCursor;

/// Time for which a batch postpones the rotation of the log, which can lose a line that is written at that moment. A batch
/// that takes longer is waiting for something and logs little, so the log need not grow on its account.
const ROTATION_DELAY: Duration = Duration::from_secs(2);

/// The part of NimsForest's log that begins with a batch.
pub(super) struct BatchLog<'a> {
    process: &'a FedProcess<'a>,
    cursor: LogCursor,
    opened_at: Instant,
    rotation_hold: Option<LogRotationHold>,
}

impl<'a> BatchLog<'a> {
    pub(super) async fn open(process: &'a FedProcess<'a>) -> Self {
        let rotation_hold = Some(process.log_filter.rotation.hold().await);
        let path = StateFileKind::Logs.path(&process.context.settings).join("engine.log");
        let cursor = LogCursor::at_end(process.pid, &path).await;
        Self { process, cursor, opened_at: Instant::now(), rotation_hold }
    }

    /// Calls `on_line` with each new line. No line is lost if this is cancelled.
    pub(super) async fn read(&mut self, mut on_line: impl FnMut(&str)) {
        if self.opened_at.elapsed() >= ROTATION_DELAY {
            self.rotation_hold = None;
        }

        loop {
            let text = self.cursor.take_lines().await;
            if text.is_empty() {
                return;
            }
            text.lines().for_each(&mut on_line);
        }
    }

    /// Adds the new lines to `trail`, and records the progress that they show for the batch that begins with `first`.
    pub(super) async fn read_into(&mut self, trail: &mut Trail<'_>, first: EventId) {
        let redactor = &self.process.log_filter.redactor;
        let mut has_advanced = false;
        self.read(|line| has_advanced |= trail.read(line, redactor)).await;
        if has_advanced {
            self.record_progress(trail, first);
        }
    }

    pub(super) fn record_progress(&self, trail: &Trail<'_>, first: EventId) {
        let progress = if trail.is_complete() { BatchProgress::Logged } else { BatchProgress::Incomplete };
        self.process.queue.record_progress(first, progress);
    }
}
