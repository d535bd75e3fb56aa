//! The thread that tails the logs of all children. One thread is enough, because the logs share a disk and would all
//! block if it hung. A log is polled while it grows. Once it is silent, the thread sleeps until the file changes.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::file::LogFileReadCursor;
use super::tailer::{LogTailer, READ_CHUNK_BYTES};
use super::{ChildLogFilter, ChildProcessLogSummary, LineSink, LogTailerHandle};
use crate::aligned_timer::{IDLE_RECHECK_INTERVAL, next_aligned_tick};
use crate::file_events::FileChangeSubscriber;
use crate::supervisor::limits::ChildLogLimits;

/// Bytes per poll above which a log is polled faster.
const FAST_POLL_BYTES_THRESHOLD: u64 = READ_CHUNK_BYTES as u64;
/// Time without output after which the thread waits for a change of the file. By then the read position has been saved
/// and suppressed lines have been reported.
const SUBSCRIBE_DELAY: Duration = Duration::from_secs(3);
/// Time after a child's exit for which its log is polled faster, because clients may be waiting for the line that shows
/// its replacement to be ready.
const REPLACEMENT_PERIOD: Duration = Duration::from_secs(3);
/// Time without output after which a log is polled less often, if it has to be polled.
const IDLE_DELAY: Duration = Duration::from_secs(30);

/// Handle of the thread that tails the children's logs. The thread exits when all handles and logs have been dropped.
#[derive(Debug, Clone)]
pub(in crate::supervisor) struct LogThread {
    commands: mpsc::Sender<LogTailerThreadCommand>,
}

pub(super) enum LogTailerThreadCommand {
    Tail(u64, Box<TailedLog>),
    /// A request to the log tailing thread that is acknowledged when it is done. A failure is only logged.
    Request(u64, LogSyncOrCloseRequest, oneshot::Sender<()>),
}

pub(super) enum LogSyncOrCloseRequest {
    /// Read everything in the log file into the published log state.
    Sync,
    /// Read everything in the log file into the published log state, including an unterminated last line, and end the run.
    ChildExited,
    /// Save the read position and stop tailing the log.
    Close,
}

impl LogThread {
    pub(in crate::supervisor) fn start() -> io::Result<Self> {
        let (commands, inbox) = mpsc::channel();
        std::thread::Builder::new().name("child-logs".to_owned()).spawn(move || run_log_thread(&inbox))?;
        Ok(Self { commands })
    }

    /// Starts tailing the log at `path` into `sink`.
    pub(in crate::supervisor) fn tail(
        &self,
        path: PathBuf,
        limits: ChildLogLimits,
        filter: ChildLogFilter,
        sink: LineSink,
    ) -> LogTailerHandle {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        let (sender, state) = watch::channel(ChildProcessLogSummary::default());
        let commands = self.commands.clone();
        let changes = FileChangeSubscriber::new(move || {
            let request =
                LogTailerThreadCommand::Request(id, LogSyncOrCloseRequest::Sync, oneshot::channel().0);
            // The thread may have exited in the meantime.
            let _ = commands.send(request);
        });
        let log = TailedLog {
            changes,
            path,
            limits,
            tailer_args: Some((filter, sink, sender)),
            tailer: None,
            error_logged: false,
            last_activity: Instant::now(),
            next_poll: Instant::now(),
            child_exited_at: None,
        };
        // The send cannot fail, because the thread runs as long as this handle exists.
        let _ = self.commands.send(LogTailerThreadCommand::Tail(id, Box::new(log)));
        LogTailerHandle { id, state, commands: self.commands.clone() }
    }
}

fn run_log_thread(inbox: &mpsc::Receiver<LogTailerThreadCommand>) {
    let mut logs = BTreeMap::new();
    loop {
        let next_poll = logs.values().map(|log: &TailedLog| log.next_poll).min();
        let timeout = next_poll.map_or(Duration::MAX, |time| time.saturating_duration_since(Instant::now()));
        match inbox.recv_timeout(timeout) {
            Ok(LogTailerThreadCommand::Tail(id, log)) => {
                logs.insert(id, *log);
            }
            Ok(LogTailerThreadCommand::Request(id, request, done_tx)) => {
                if let Some(log) = logs.get_mut(&id) {
                    log.handle_request(&request);
                }
                if matches!(request, LogSyncOrCloseRequest::Close) {
                    logs.remove(&id);
                }
                // The requester may no longer be waiting.
                let _ = done_tx.send(());
            }
            Err(RecvTimeoutError::Timeout) => {}
            // Each log holds a sender, so all of them have been closed.
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let now = Instant::now();
        for log in logs.values_mut().filter(|log| log.next_poll <= now) {
            log.poll();
        }
    }
}

/// The tailing thread's state for one log.
pub(super) struct TailedLog {
    path: PathBuf,
    limits: ChildLogLimits,
    /// Arguments for the log tailer, held until the file has been opened.
    tailer_args: Option<(ChildLogFilter, LineSink, watch::Sender<ChildProcessLogSummary>)>,
    tailer: Option<LogTailer>,
    /// Whether the current failure to tail the log has been logged. Reset by the next success.
    error_logged: bool,
    /// Time of the last output in the log, or the last request about it.
    last_activity: Instant,
    next_poll: Instant,
    child_exited_at: Option<Instant>,
    changes: FileChangeSubscriber,
}

impl TailedLog {
    fn poll(&mut self) {
        let is_subscribed =
            self.last_activity.elapsed() >= SUBSCRIBE_DELAY && self.changes.subscribe_once(&self.path);
        let new_bytes = self.with_tailer(LogTailer::poll).unwrap_or_default();
        let now = Instant::now();
        if new_bytes > 0 {
            self.last_activity = now;
        }

        let is_silent =
            new_bytes == 0 && !self.error_logged && self.tailer.as_ref().is_some_and(LogTailer::is_settled);
        let interval = if is_subscribed && is_silent {
            IDLE_RECHECK_INTERVAL
        } else if self.child_exited_at.is_some_and(|time| now < time + REPLACEMENT_PERIOD) {
            self.limits.poll_interval / 10
        } else {
            poll_interval(
                self.limits.poll_interval,
                new_bytes,
                now.saturating_duration_since(self.last_activity),
            )
        };
        self.next_poll = next_aligned_tick(interval, now);
    }

    fn handle_request(&mut self, request: &LogSyncOrCloseRequest) {
        match request {
            LogSyncOrCloseRequest::ChildExited => {
                self.child_exited_at = Some(Instant::now());
                self.with_tailer(LogTailer::drain_after_exit)
            }
            LogSyncOrCloseRequest::Sync => self.with_tailer(LogTailer::poll).map(drop),
            LogSyncOrCloseRequest::Close => {
                self.with_tailer(LogTailer::poll);
                self.with_tailer(LogTailer::save_position)
            }
        };
        // Output is likely soon, from this child or its replacement.
        self.last_activity = Instant::now();
        self.next_poll = self.last_activity + self.limits.poll_interval;
    }

    /// Runs `work` on the tailer, opening the log first if necessary. A panic is caught, so that it affects only this
    /// log.
    fn with_tailer<T>(&mut self, work: impl FnOnce(&mut LogTailer) -> io::Result<T>) -> Option<T> {
        let result = catch_unwind(AssertUnwindSafe(|| match &mut self.tailer {
            Some(tailer) => work(tailer),
            None => self.open().and_then(|tailer| work(self.tailer.insert(tailer))),
        }));
        let result = result.unwrap_or_else(|_| Err(io::Error::other("the log tailer panicked")));
        match &result {
            Ok(_) => self.error_logged = false,
            Err(err) => log_error_once(&self.path, err, &mut self.error_logged),
        }
        result.ok()
    }

    fn open(&mut self) -> io::Result<LogTailer> {
        let file = LogFileReadCursor::open(&self.path)?;
        let (filter, sink, state) = self
            .tailer_args
            .take()
            .ok_or_else(|| io::Error::other("the child's log file was already opened for tailing"))?;
        let mut tailer = LogTailer::new(file, self.limits.clone(), filter, sink, state);
        if let Err(err) = tailer.refill_tail() {
            log_error_once(&self.path, &err, &mut self.error_logged);
        }
        Ok(tailer)
    }
}

/// Returns the delay until the next poll, given the number of new bytes at this poll and how long the log has been
/// idle.
fn poll_interval(normal_interval: Duration, new_bytes: u64, idle_time: Duration) -> Duration {
    match new_bytes {
        0 if idle_time >= IDLE_DELAY => normal_interval * 5,
        ..=FAST_POLL_BYTES_THRESHOLD => normal_interval,
        _ => normal_interval / 10,
    }
}

fn log_error_once(path: &Path, err: &io::Error, error_logged: &mut bool) {
    if !std::mem::replace(error_logged, true) {
        tracing::warn!(path = %path.display(), %err, "failed to tail child log");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tailer_poll_interval_adapts_to_the_output_rate() {
        let normal_interval = Duration::from_millis(200);
        assert_eq!(
            poll_interval(normal_interval, FAST_POLL_BYTES_THRESHOLD + 1, Duration::ZERO),
            normal_interval / 10
        );
        assert_eq!(poll_interval(normal_interval, 1, Duration::ZERO), normal_interval);
        assert_eq!(poll_interval(normal_interval, 0, Duration::from_secs(29)), normal_interval);
        assert_eq!(poll_interval(normal_interval, 0, IDLE_DELAY), Duration::from_secs(1));
    }
}
