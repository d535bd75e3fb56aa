//! Tails one log file. The log thread calls [`LogTailer::poll`] at each poll. All blocking work on a log happens here,
//! and memory use is bounded however much the child writes.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::file::{LogFileReadCursor, LogReadPosition};
use super::lines::{LineSplitter, sanitize_line};
use super::rate_limit::{LineRateLimiter, LogFloodDetector, SuppressedLogCounts};
use super::{
    ChildLogFilter, ChildLogLineRetentionClass, ChildProcessLogSummary, LineSink, RetainedLogLine,
    RetainedRunLog,
};
use crate::log_repeats::RepeatedLogFilter;
use crate::supervisor::limits::ChildLogLimits;

/// Number of bytes that are read from the end of a flooded or newly opened log.
pub(super) const READ_CHUNK_BYTES: usize = 64 << 10;

/// Maximum attempts per rotation to copy a log file that keeps growing during the copy.
const MAX_COPY_ATTEMPTS: u32 = 3;

/// Maximum attempts to read to the end of a growing log file before it is truncated regardless.
const MAX_CATCH_UP_ATTEMPTS: u32 = 8;

/// Interval at which the log read position is saved. If the agent is killed, the next one forwards the lines since the
/// last save again.
const POSITION_SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct LogTailer {
    limits: ChildLogLimits,
    file: LogFileReadCursor,
    splitter: LineSplitter,
    outputs: LogLineDestinations,
    flood_detector: LogFloodDetector,
    /// Log file length at the last poll.
    last_len: u64,
    /// Bytes added to the log file since the last poll.
    new_bytes: u64,
    last_save: (Option<LogReadPosition>, Instant),
    state: watch::Sender<ChildProcessLogSummary>,
}

/// Destinations of a child process's log lines: the rate-limited sink, the tail and the retained lines.
struct LogLineDestinations {
    rate_limiter: LineRateLimiter,
    routine_lines: RepeatedLogFilter,
    sink: LineSink,
    filter: ChildLogFilter,
    run_log: RetainedRunLog,
    /// The latest line about each recurring problem of the current run, and the time at which it was read.
    recurring_lines: BTreeMap<&'static str, (RetainedLogLine, Instant)>,
    tail: VecDeque<String>,
    tail_lines: usize,
    tail_chars: usize,
    changed: bool,
}

impl LogLineDestinations {
    fn forward(&mut self, line: &[u8]) {
        let redacted = self.filter.redactor.redact(line);
        let redacted = redacted.as_ref().map_or(line, String::as_bytes);
        let retained = RetainedLogLine { raw: self.shorten(line), redacted: self.shorten(redacted) };
        self.push_to_tail(retained.redacted.clone());

        let routine_kind = (self.filter.routine_kind)(&retained.raw);
        let is_news = routine_kind.is_none_or(|kind| self.routine_lines.admits(kind, Instant::now()));
        match (self.filter.classify)(&retained.raw) {
            ChildLogLineRetentionClass::Recurring(problem) => {
                self.recurring_lines.insert(problem, (retained, Instant::now()));
            }
            class if self.run_log.accepts(class) => self.run_log.lines.push(retained),
            _ => {}
        }
        if is_news && self.rate_limiter.try_pass() {
            (self.sink)(&sanitize_line(redacted));
        }
    }

    fn restore_to_tail(&mut self, line: &[u8]) {
        let redacted = self.filter.redactor.redact(line);
        self.push_to_tail(self.shorten(redacted.as_ref().map_or(line, String::as_bytes)));
    }

    fn shorten(&self, line: &[u8]) -> String {
        // A character has at most four bytes. Decode no more than needed, to keep floods cheap.
        let start = &line[..line.len().min(4 * self.tail_chars)];
        sanitize_line(start).chars().take(self.tail_chars).collect()
    }

    fn push_to_tail(&mut self, text: String) {
        self.tail.push_back(text);
        while self.tail.len() > self.tail_lines {
            self.tail.pop_front();
        }
        self.changed = true;
    }

    fn report_suppressed(&mut self, now: Instant, path: &Path) {
        let Some(SuppressedLogCounts { lines, bytes }) = self.rate_limiter.advance_window(now) else {
            return;
        };
        let unread = match bytes {
            0 => String::new(),
            bytes => format!(" and {bytes} unread bytes"),
        };
        (self.sink)(&format!("log rate limit: suppressed {lines} lines{unread}; see {}", path.display()));
    }
}

impl LogTailer {
    /// Creates a tailer for `file`. Lines before the file's current offset are not forwarded again.
    pub(super) fn new(
        file: LogFileReadCursor,
        limits: ChildLogLimits,
        filter: ChildLogFilter,
        sink: LineSink,
        state: watch::Sender<ChildProcessLogSummary>,
    ) -> Self {
        let now = Instant::now();
        let outputs = LogLineDestinations {
            rate_limiter: LineRateLimiter::new(limits.lines_per_second, now),
            routine_lines: RepeatedLogFilter::default(),
            sink,
            filter,
            run_log: RetainedRunLog::default(),
            recurring_lines: BTreeMap::new(),
            tail: VecDeque::new(),
            tail_lines: limits.tail_lines,
            tail_chars: limits.tail_chars,
            changed: true,
        };

        Self {
            splitter: LineSplitter::new(limits.max_line_bytes),
            outputs,
            flood_detector: LogFloodDetector::new(limits.flood_bytes_per_second, limits.flood_hold_time, now),
            last_len: file.offset,
            new_bytes: 0,
            last_save: (None, now),
            limits,
            file,
            state,
        }
    }

    /// Fills the buffer of recent log lines from the lines before the current offset, without forwarding them, and
    /// restores the significant lines that the previous agent saved.
    pub(super) fn refill_tail(&mut self) -> io::Result<()> {
        self.outputs.run_log = self.file.saved_lines.take().unwrap_or_default();
        let end = self.file.offset;
        let start = end.saturating_sub(READ_CHUNK_BYTES as u64);
        self.file.offset = start;
        if start > 0 {
            self.splitter.skip();
        }
        let mut earlier_bytes = vec![0; usize::try_from(end - start).unwrap_or(READ_CHUNK_BYTES)];
        let read = self.file.read(&mut earlier_bytes)?;
        self.splitter.feed(&earlier_bytes[..read], |line| self.outputs.restore_to_tail(line));
        self.splitter.finish(|line| self.outputs.restore_to_tail(line));
        self.file.offset = end;
        Ok(())
    }

    /// Reads and forwards new log output, and rotates the file if it is full. Returns the number of new bytes.
    pub(super) fn poll(&mut self) -> io::Result<u64> {
        let len = self.file.len()?;
        self.rewind_if_truncated(len);
        self.record_growth(len);
        self.skip_if_behind(len);
        self.read_new_output()?;
        if self.file.len()? > self.limits.max_file_bytes {
            self.rotate_unless_held()?;
        } else {
            self.outputs.filter.rotation.open();
            if self.file.reopen_if_replaced()? {
                self.splitter.finish(|line| self.outputs.forward(line));
                self.last_len = 0;
            }
        }
        let new_bytes = std::mem::take(&mut self.new_bytes);
        self.publish(new_bytes)?;
        Ok(new_bytes)
    }

    /// Returns whether everything has been read and no published state is waiting to expire.
    pub(super) fn is_settled(&self) -> bool {
        self.outputs.recurring_lines.is_empty()
            && !self.state.borrow().is_flooding
            && self.file.len().is_ok_and(|len| len == self.file.offset && len <= self.limits.max_file_bytes)
    }

    /// Reads the remaining output of a child process that has exited, including an unterminated last line, and
    /// discards its significant lines.
    pub(super) fn drain_after_exit(&mut self) -> io::Result<()> {
        let polled = self.poll();
        self.splitter.finish(|line| self.outputs.forward(line));

        self.outputs.run_log = RetainedRunLog { covers_start: true, ..RetainedRunLog::default() };
        self.outputs.recurring_lines.clear();
        self.outputs.changed = true;
        self.publish(0)?;
        // Otherwise the next agent could attribute the discarded lines to the next process.
        self.save_position()?;
        polled.map(drop)
    }

    /// Saves the log read position now, regardless of the save interval.
    pub(super) fn save_position(&mut self) -> io::Result<()> {
        let position = self.file.position(self.splitter.pending_bytes(), &self.outputs.run_log)?;
        if self.last_save.0.as_ref() != Some(&position) {
            position.save(&self.file.path).map_err(io::Error::other)?;
        }
        self.last_save = (Some(position), Instant::now());
        Ok(())
    }

    fn rewind_if_truncated(&mut self, len: u64) {
        if len < self.file.offset {
            // Another process truncated the file, so all of its contents are new.
            self.file.offset = 0;
            self.splitter.finish(|line| self.outputs.forward(line));
            self.last_len = 0;
        }
    }

    fn record_growth(&mut self, len: u64) {
        self.new_bytes += len.saturating_sub(self.last_len);
        self.last_len = len;
    }

    fn skip_if_behind(&mut self, len: u64) {
        if len.saturating_sub(self.file.offset) > self.limits.max_backlog_bytes {
            self.skip_to(len - READ_CHUNK_BYTES as u64);
        }
    }

    fn skip_to(&mut self, offset: u64) {
        let skipped = offset.saturating_sub(self.file.offset);
        if skipped > 0 {
            self.outputs.rate_limiter.record_skipped(skipped);
            self.splitter.skip();
            self.file.offset = offset;
        }
    }

    /// Reads to the end of the log file, up to the backlog limit. The next poll reads the rest.
    fn read_new_output(&mut self) -> io::Result<()> {
        let limit = self.file.offset + self.limits.max_backlog_bytes;
        // On the stack, one buffer serves the logs of all children.
        let mut buffer = [0; 16 << 10];
        while self.file.offset < limit {
            let read = self.file.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            self.splitter.feed(&buffer[..read], |line| self.outputs.forward(line));
        }
        Ok(())
    }

    fn rotate_unless_held(&mut self) -> io::Result<()> {
        if !self.outputs.filter.rotation.close() && self.file.len()? < 2 * self.limits.max_file_bytes {
            return Ok(());
        }
        let result = self.rotate();
        self.outputs.filter.rotation.open();
        result
    }

    /// Rotates a full log file. While the child process writes faster than the file can be read and copied, the file
    /// may grow to twice its limit, so that nothing is lost if the child pauses.
    fn rotate(&mut self) -> io::Result<()> {
        let mut copied = Ok(0);
        for _ in 0..MAX_COPY_ATTEMPTS {
            copied = self.file.copy_for_rotation(self.limits.max_file_bytes);
            self.catch_up()?;
            if !copied.as_ref().is_ok_and(|end| *end < self.file.offset) {
                break;
            }
        }

        let is_copy_incomplete = copied.as_ref().is_ok_and(|end| *end < self.file.offset);
        if is_copy_incomplete && self.file.len()? < 2 * self.limits.max_file_bytes {
            return Ok(());
        }

        let result = copied.and_then(|_| self.file.shift_rotated_files(self.limits.max_files));
        self.catch_up()?;
        let len = self.file.len()?;
        self.skip_to(len);

        // Truncate even if the copy failed, so that the log stops growing on a full disk.
        self.file.truncate()?;
        self.record_growth(len);
        self.last_len = 0;
        self.save_position()?;
        result
    }

    /// Reads to the end of the log file, with a limited number of attempts.
    fn catch_up(&mut self) -> io::Result<()> {
        for _ in 0..MAX_CATCH_UP_ATTEMPTS {
            let len = self.file.len()?;
            if len == self.file.offset {
                break;
            }
            self.skip_if_behind(len);
            self.read_new_output()?;
        }
        Ok(())
    }

    fn publish(&mut self, new_bytes: u64) -> io::Result<()> {
        let now = Instant::now();
        self.outputs.report_suppressed(now, &self.file.path);
        let flood = self.flood_detector.record(new_bytes, now);

        let hold_time = self.limits.flood_hold_time;
        let count = self.outputs.recurring_lines.len();
        self.outputs.recurring_lines.retain(|_, (_, read_at)| now.duration_since(*read_at) < hold_time);
        let changed = std::mem::take(&mut self.outputs.changed) || self.outputs.recurring_lines.len() < count;

        self.state.send_if_modified(|state| {
            if changed {
                state.tail = self.outputs.tail.iter().cloned().collect();
                state.run_log.clone_from(&self.outputs.run_log);
                let recurring = self.outputs.recurring_lines.values();
                state.run_log.lines.extend(recurring.map(|(line, _)| line.clone()));
            }
            let was_flooding = std::mem::replace(&mut state.is_flooding, flood);
            changed || was_flooding != flood
        });

        if now.duration_since(self.last_save.1) >= POSITION_SAVE_INTERVAL {
            self.save_position()?;
        }
        Ok(())
    }
}
