//! Tails one log file. The log thread calls [`Follower::look`] at each poll. All blocking work on a log happens here,
//! and memory use is bounded however much the child writes.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::file::{LogFile, Place};
use super::lines::{Splitter, printable};
use super::meter::{FloodMeter, Gate, Hidden};
use super::{Ears, LogState, Sink};
use crate::child::limits::LogLimits;

/// Size of one read in bytes, and the amount that is read from the end of a flood.
pub(super) const CHUNK: usize = 64 << 10;

/// Maximum attempts per rotation to copy a file that keeps growing during the copy.
const COPIES: u32 = 3;

/// Maximum attempts to read to the end of a growing file before it is truncated regardless.
const CATCH_UPS: u32 = 8;

/// Interval at which the position is saved. If the agent is killed, the next one forwards the lines since the last save
/// again.
const KEEP_EVERY: Duration = Duration::from_secs(1);

pub(super) struct Follower {
    limits: LogLimits,
    file: LogFile,
    splitter: Splitter,
    shown: Shown,
    flood: FloodMeter,
    /// File length at the last poll. The next field counts the bytes added since.
    seen: u64,
    arrived: u64,
    kept: (Option<Place>, Instant),
    buffer: Vec<u8>,
    state: watch::Sender<LogState>,
}

/// Destinations of the lines: the rate-limited sink, the tail and the retained lines.
struct Shown {
    gate: Gate,
    sink: Sink,
    ears: Ears,
    telling: Vec<String>,
    tail: VecDeque<String>,
    tail_lines: usize,
    tail_chars: usize,
    changed: bool,
}

impl Shown {
    fn line(&mut self, line: &[u8]) {
        let hidden = self.ears.masks.over(line);
        let line = hidden.as_ref().map_or(line, String::as_bytes);
        self.keep(line);
        if self.gate.pass() {
            (self.sink)(&printable(line));
        }
    }

    fn remember(&mut self, line: &[u8]) {
        let hidden = self.ears.masks.over(line);
        self.keep(hidden.as_ref().map_or(line, String::as_bytes));
    }

    fn keep(&mut self, line: &[u8]) {
        // A character has at most four bytes. Decode no more than needed, to keep floods cheap.
        let start = &line[..line.len().min(4 * self.tail_chars)];
        let text: String = printable(start).chars().take(self.tail_chars).collect();
        self.ears.keep(&mut self.telling, &text);
        self.tail.push_back(text);
        while self.tail.len() > self.tail_lines {
            self.tail.pop_front();
        }
        self.changed = true;
    }

    fn say_hidden(&mut self, now: Instant, path: &Path) {
        let Some(Hidden { lines, bytes }) = self.gate.turn(now) else {
            return;
        };
        let unread = match bytes {
            0 => String::new(),
            bytes => format!(" and {bytes} unread bytes"),
        };
        (self.sink)(&format!("log rate limit: suppressed {lines} lines{unread}; see {}", path.display()));
    }
}

impl Follower {
    /// Creates a tailer for `file`. Lines before the file's current offset are not forwarded again.
    pub(super) fn new(
        file: LogFile,
        limits: LogLimits,
        ears: Ears,
        sink: Sink,
        state: watch::Sender<LogState>,
    ) -> Self {
        let now = Instant::now();
        let shown = Shown {
            gate: Gate::new(limits.lines_per_second, now),
            sink,
            ears,
            telling: Vec::new(),
            tail: VecDeque::new(),
            tail_lines: limits.tail_lines,
            tail_chars: limits.tail_chars,
            changed: true,
        };
        Self {
            splitter: Splitter::new(limits.line_bytes),
            shown,
            flood: FloodMeter::new(limits.flood_bytes, limits.flood_hold, now),
            seen: file.offset(),
            arrived: 0,
            kept: (None, now),
            buffer: vec![0; CHUNK],
            limits,
            file,
            state,
        }
    }

    /// Fills the tail from the lines before the current offset, without forwarding them.
    pub(super) fn refill_tail(&mut self) -> io::Result<()> {
        let end = self.file.offset();
        let start = end.saturating_sub(CHUNK as u64);
        self.file.go_to(start);
        if start > 0 {
            self.splitter.skip();
        }
        let mut before = vec![0; usize::try_from(end - start).unwrap_or(CHUNK)];
        let read = self.file.read(&mut before)?;
        self.splitter.feed(&before[..read], |line| self.shown.remember(line));
        self.splitter.finish(|line| self.shown.remember(line));
        self.file.go_to(end);
        Ok(())
    }

    /// Reads and forwards new output, and rotates the file if it is full. Returns the number of new bytes.
    pub(super) fn look(&mut self) -> io::Result<u64> {
        let len = self.file.len()?;
        self.start_over_if_cut(len);
        self.note_growth(len);
        self.skip_if_behind(len);
        self.read_on()?;
        if self.file.len()? > self.limits.file_bytes {
            self.roll()?;
        } else if self.file.follow_replaced()? {
            self.splitter.finish(|line| self.shown.line(line));
            self.seen = 0;
        }
        let arrived = std::mem::take(&mut self.arrived);
        self.publish(arrived)?;
        Ok(arrived)
    }

    /// Reads the remaining output of a child that has exited, including an unterminated last line.
    pub(super) fn end_of_child(&mut self) -> io::Result<()> {
        self.look()?;
        self.splitter.finish(|line| self.shown.line(line));
        self.publish(0)
    }

    /// Saves the position now, regardless of the save interval.
    pub(super) fn keep(&mut self) -> io::Result<()> {
        let place = self.file.place(self.splitter.pending())?;
        if self.kept.0 != Some(place) {
            place.save(self.file.path()).map_err(io::Error::other)?;
        }
        self.kept = (Some(place), Instant::now());
        Ok(())
    }

    fn start_over_if_cut(&mut self, len: u64) {
        if len < self.file.offset() {
            // Another process truncated the file, so all of its contents are new.
            self.file.go_to(0);
            self.splitter.finish(|line| self.shown.line(line));
            self.seen = 0;
        }
    }

    fn note_growth(&mut self, len: u64) {
        self.arrived += len.saturating_sub(self.seen);
        self.seen = len;
    }

    fn skip_if_behind(&mut self, len: u64) {
        if len.saturating_sub(self.file.offset()) > self.limits.unread_max {
            self.skip_to(len - CHUNK as u64);
        }
    }

    fn skip_to(&mut self, offset: u64) {
        let skipped = offset.saturating_sub(self.file.offset());
        if skipped > 0 {
            self.shown.gate.skipped(skipped);
            self.splitter.skip();
            self.file.go_to(offset);
        }
    }

    /// Reads to the end of the file, up to the backlog limit. The next poll reads the rest.
    fn read_on(&mut self) -> io::Result<()> {
        let stop = self.file.offset() + self.limits.unread_max;
        while self.file.offset() < stop {
            let read = self.file.read(&mut self.buffer)?;
            if read == 0 {
                break;
            }
            self.splitter.feed(&self.buffer[..read], |line| self.shown.line(line));
        }
        Ok(())
    }

    /// Rotates a full file. While the child writes faster than the file can be read and copied, the file may grow to
    /// twice its limit, so that nothing is lost if the child pauses.
    fn roll(&mut self) -> io::Result<()> {
        let mut copied = Ok(0);
        for _ in 0..COPIES {
            copied = self.file.copy(self.limits.file_bytes);
            self.catch_up()?;
            if !copied.as_ref().is_ok_and(|end| *end < self.file.offset()) {
                break;
            }
        }
        let behind = copied.as_ref().is_ok_and(|end| *end < self.file.offset());
        if behind && self.file.len()? < 2 * self.limits.file_bytes {
            return Ok(());
        }
        let shifted = copied.and_then(|_| self.file.shift(self.limits.files));
        self.catch_up()?;
        let len = self.file.len()?;
        self.skip_to(len);
        // Truncate even if the copy failed, so that the log stops growing on a full disk.
        self.file.cut()?;
        self.note_growth(len);
        self.seen = 0;
        self.keep()?;
        shifted
    }

    /// Reads to the end of the file, with a limited number of attempts.
    fn catch_up(&mut self) -> io::Result<()> {
        for _ in 0..CATCH_UPS {
            let len = self.file.len()?;
            if len == self.file.offset() {
                break;
            }
            self.skip_if_behind(len);
            self.read_on()?;
        }
        Ok(())
    }

    fn publish(&mut self, arrived: u64) -> io::Result<()> {
        let now = Instant::now();
        self.shown.say_hidden(now, self.file.path());
        let flood = self.flood.note(arrived, now);
        let changed = std::mem::take(&mut self.shown.changed);
        self.state.send_if_modified(|state| {
            if changed {
                state.tail = self.shown.tail.iter().cloned().collect();
                state.telling.clone_from(&self.shown.telling);
            }
            let was = std::mem::replace(&mut state.flood, flood);
            changed || was != flood
        });
        if now.duration_since(self.kept.1) >= KEEP_EVERY {
            self.keep()?;
        }
        Ok(())
    }
}
