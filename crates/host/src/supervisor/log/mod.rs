//! Captures a child's output in `<state_dir>/log/<name>.log`. The file is bounded in size, its lines are forwarded to
//! the agent's log, and its tail is kept for `/health`. One thread does this for all children.
//!
//! Output goes to a file because a pipe breaks when its reader exits. A Go program then dies or hangs at its next
//! write.

mod file;
mod filter;
mod lines;
mod rate_limit;
mod rotation_gate;
mod tailer;
#[cfg(test)]
mod tests;
mod thread;

use std::path::{Path, PathBuf};
use std::sync::mpsc;

use tokio::sync::{oneshot, watch};
use tracing::Level;

pub(super) use self::file::open_or_create;
pub use self::filter::{ChildLogFilter, ChildLogLineRetentionClass, RetainedLogLine, RetainedRunLog};
pub use self::rotation_gate::{LogRotationGate, LogRotationHold};
pub(super) use self::thread::LogThread;

use self::thread::{LogSyncOrCloseRequest, LogTailerThreadCommand};

/// The name of the directory in `state_dir` that holds the children's logs.
pub const LOG_DIR: &str = "log";

/// The target of the events that forward a line of a child's log. Their only field is `child`.
pub const CHILD_OUTPUT_TARGET: &str = "engine";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ChildProcessLogSummary {
    /// The last lines of the child process's log, oldest first.
    pub(super) tail: Vec<String>,
    /// Significant log lines of the child process's current run.
    pub(super) run_log: RetainedRunLog,
    /// Whether the child process's output exceeds the flood threshold.
    pub(super) is_flooding: bool,
}

/// Callback that receives each line forwarded from a child process's log.
pub(super) type LineSink = Box<dyn FnMut(&str) + Send>;

/// Returns a sink that writes lines to the agent's log, each at the level that `level_of` finds.
pub(super) fn tracing_sink(child: &str, level_of: fn(&str) -> Level) -> LineSink {
    let child = child.to_owned();
    // The level of a tracing event must be a constant.
    Box::new(move |line| match level_of(line) {
        Level::ERROR => tracing::error!(target: CHILD_OUTPUT_TARGET, child, "{line}"),
        Level::WARN => tracing::warn!(target: CHILD_OUTPUT_TARGET, child, "{line}"),
        Level::INFO => tracing::info!(target: CHILD_OUTPUT_TARGET, child, "{line}"),
        _ => tracing::debug!(target: CHILD_OUTPUT_TARGET, child, "{line}"),
    })
}

pub(super) fn path(state_dir: &Path, name: &str) -> PathBuf {
    state_dir.join(LOG_DIR).join(format!("{name}.log"))
}

/// Handle of a tailed log. Dropping it polls the file once more, saves the position and stops tailing.
pub(super) struct LogTailerHandle {
    id: u64,
    state: watch::Receiver<ChildProcessLogSummary>,
    commands: mpsc::Sender<LogTailerThreadCommand>,
}

impl LogTailerHandle {
    /// Returns a receiver for the log's state, which changes as the child process writes.
    pub(super) fn state(&self) -> watch::Receiver<ChildProcessLogSummary> {
        self.state.clone()
    }

    /// Waits until the log file is being tailed or has failed to open. No output of a child process started afterwards
    /// is missed.
    pub(super) async fn sync(&self) {
        self.request(LogSyncOrCloseRequest::Sync).await;
    }

    /// Restores the log's normal poll interval, because a child process is about to write.
    pub(super) fn expect_output(&self) {
        // The response is not needed.
        self.notify(LogSyncOrCloseRequest::Sync);
    }

    /// Waits until all output of a child process that has exited is in the published log state, including an
    /// unterminated last line, and its significant lines are discarded. Later output belongs to the next process.
    pub(super) async fn drain_after_exit(&self) {
        self.request(LogSyncOrCloseRequest::ChildExited).await;
    }

    /// Stops tailing the log and waits until the read position is saved.
    pub(super) async fn close(self) {
        self.request(LogSyncOrCloseRequest::Close).await;
    }

    async fn request(&self, request: LogSyncOrCloseRequest) {
        let (done_tx, done_rx) = oneshot::channel();
        if self.commands.send(LogTailerThreadCommand::Request(self.id, request, done_tx)).is_ok() {
            // This fails only if the log thread has exited.
            let _ = done_rx.await;
        }
    }

    /// Sends `request` without waiting for it to be handled.
    fn notify(&self, request: LogSyncOrCloseRequest) {
        let _ = self.commands.send(LogTailerThreadCommand::Request(self.id, request, oneshot::channel().0));
    }
}

impl Drop for LogTailerHandle {
    fn drop(&mut self) {
        // This does nothing if the log is already closed.
        self.notify(LogSyncOrCloseRequest::Close);
    }
}
