//! Decides what one progress line shows. This module reads no clock and does no I/O.
//!
//! A status has the form `phase` or `phase: detail`. A line never returns to a phase that it has left. The cause of a wait
//! replaces the status only after the wait has lasted longer than is normal for its kind.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Minimum time between two printed lines that only update a detail or the cause of a wait.
const UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a notice outlasts its cause, so that a crash loop does not make the line alternate.
const NOTICE_HOLD_TIME: Duration = Duration::from_secs(10);

/// How normal it is to wait for something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitKind {
    /// A remote agent has not responded yet.
    Boot,
    /// The state also occurs when all goes well.
    Normal,
    /// Slow work is making progress, so the wait does not time out.
    Progress,
    /// Something has gone wrong.
    Fault,
}

impl WaitKind {
    /// Returns the time after which the cause of a wait is shown.
    fn notice_delay(self) -> Duration {
        Duration::from_secs(match self {
            Self::Boot => 90,
            Self::Normal => 30,
            Self::Progress => 5,
            // A single probe can catch a node between two states.
            Self::Fault => 2,
        })
    }
}

/// The state of the progress line of one node or task.
#[derive(Debug, Default)]
pub(super) struct ProgressLine {
    status: String,
    visited_phases: BTreeSet<String>,
    waiting_since: Option<Instant>,
    fault_since: Option<Instant>,
    /// The cause of a wait that has lasted too long, and when it was last confirmed.
    notice: Option<(String, Instant)>,
    /// The last text that was printed in the current phase, and when.
    printed: Option<(String, Instant)>,
}

impl ProgressLine {
    /// Sets the status, unless the line has already left its phase. Returns whether it begins a new phase.
    pub(super) fn set_status(&mut self, status: &str) -> bool {
        let phase = phase_of(status);
        let is_new_phase = self.visited_phases.insert(phase.to_owned());
        if is_new_phase {
            self.end_wait();
            self.printed = None;
        }
        if is_new_phase || phase == phase_of(&self.status) {
            status.clone_into(&mut self.status);
        }
        is_new_phase
    }

    /// Records that the node waits because of `cause`. `last_advance` is the time at which any line last began a phase,
    /// because it is normal to wait while other nodes take their turns.
    pub(super) fn set_wait(&mut self, kind: WaitKind, cause: &str, last_advance: Instant, now: Instant) {
        let waiting_since = *self.waiting_since.get_or_insert(now);
        self.fault_since = if kind == WaitKind::Fault { Some(self.fault_since.unwrap_or(now)) } else { None };
        let since = self.fault_since.unwrap_or_else(|| waiting_since.max(last_advance));

        if let Some((_, confirmed_at)) = &self.notice
            && now.saturating_duration_since(*confirmed_at) >= NOTICE_HOLD_TIME
        {
            self.notice = None;
        }
        if now.saturating_duration_since(since) >= kind.notice_delay() {
            let waited = format_coarse_duration(now.saturating_duration_since(waiting_since));
            self.notice = Some((format!("{cause} (for {waited})"), now));
        }
    }

    pub(super) fn end_wait(&mut self) {
        self.waiting_since = None;
        self.fault_since = None;
        self.notice = None;
    }

    /// Returns the text for a terminal, which is empty if there is nothing to show.
    pub(super) fn text(&self) -> &str {
        self.notice.as_ref().map_or(self.status.as_str(), |(notice, _)| notice.as_str())
    }

    pub(super) fn was_last_printed(&self, text: &str) -> bool {
        self.printed.as_ref().is_some_and(|(printed, _)| printed == text)
    }

    /// Returns the text to append to piped output, if any is due.
    pub(super) fn take_printable(&mut self, now: Instant) -> Option<String> {
        let text = self.text().to_owned();
        let is_due = self.printed.as_ref().is_none_or(|(printed, printed_at)| {
            let is_first_notice = self.notice.is_some() && *printed == self.status;
            *printed != text
                && (is_first_notice || now.saturating_duration_since(*printed_at) >= UPDATE_INTERVAL)
        });
        if !is_due || text.is_empty() {
            return None;
        }

        self.printed = Some((text.clone(), now));
        Some(text)
    }
}

fn phase_of(status: &str) -> &str {
    status.split_once(": ").map_or(status, |(phase, _)| phase)
}

/// Formats a duration coarsely, because a line that changes every second is hard to read.
pub(crate) fn format_coarse_duration(time: Duration) -> String {
    match time.as_secs() / 30 {
        0 => "a few seconds".to_owned(),
        1 => "half a minute".to_owned(),
        2 | 3 => "a minute".to_owned(),
        half_minutes => format!("{} minutes", half_minutes / 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `update` once a second with the second and the time, and returns the piped output with its seconds.
    fn piped_output(seconds: u8, mut update: impl FnMut(&mut ProgressLine, u8, Instant)) -> Vec<String> {
        let start = Instant::now();
        let mut line = ProgressLine::default();
        let printed = (0..seconds).filter_map(|second| {
            let now = start + Duration::from_secs(second.into());
            update(&mut line, second, now);
            Some(format!("{second} {}", line.take_printable(now)?))
        });
        printed.collect()
    }

    #[test]
    fn line_never_returns_to_a_phase_that_it_has_left() {
        let output = piped_output(60, |line, second, _| {
            line.set_status(if second % 2 == 0 { "starting" } else { "joining" });
        });
        assert_eq!(output, ["0 starting", "1 joining"]);
    }

    #[test]
    fn changing_detail_is_printed_only_every_ten_seconds() {
        let output = piped_output(15, |line, second, _| {
            line.set_status(&format!("copying: {second} MB"));
            assert_eq!(line.text(), format!("copying: {second} MB"));
        });
        assert_eq!(output, ["0 copying: 0 MB", "10 copying: 10 MB"]);
    }

    #[test]
    fn cause_of_a_wait_appears_after_the_delay_of_its_kind() {
        let last_advance = Instant::now();
        for (kind, expected) in [
            (WaitKind::Fault, "2 cause (for a few seconds)"),
            (WaitKind::Normal, "30 cause (for half a minute)"),
            (WaitKind::Boot, "90 cause (for a minute)"),
        ] {
            let output = piped_output(130, |line, _, now| {
                line.set_status("starting");
                line.set_wait(kind, "cause", last_advance, now);
            });
            assert_eq!(output[..2], ["0 starting", expected]);
            assert_eq!(output.last().unwrap(), "120 cause (for 2 minutes)");
        }
    }

    #[test]
    fn notice_of_a_fault_disappears_after_the_fault() {
        let output = piped_output(60, |line, second, now| {
            line.set_status("starting");
            line.set_wait(if second <= 5 { WaitKind::Fault } else { WaitKind::Normal }, "cause", now, now);
        });
        assert_eq!(output, ["0 starting", "2 cause (for a few seconds)", "15 starting"]);
    }

    #[test]
    fn only_a_fault_is_shown_while_other_nodes_advance() {
        let output = |kind| piped_output(200, |line, _, now| line.set_wait(kind, "cause", now, now));
        assert!(output(WaitKind::Normal).is_empty());
        assert!(!output(WaitKind::Fault).is_empty());
    }
}
