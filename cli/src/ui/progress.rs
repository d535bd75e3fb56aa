//! Per-node progress on stderr: spinners on a terminal, and one plain line for each phase elsewhere.

mod line;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::size;
use forest_core::streams::max_list_len;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use parking_lot::{Mutex, MutexGuard};

use self::line::ProgressLine;
pub use self::line::WaitKind;
pub(crate) use self::line::format_coarse_duration;
use crate::sanitize;
use crate::ui::interrupt::{CtrlCHandlerState, InterruptedCommandHint};
use crate::ui::wrap::wrap;
use crate::ui::{print_stderr, terminal};

/// A progress reporter with one line per node.
pub struct ProgressReporter {
    mode: ProgressDisplayMode,
    lines: BTreeMap<String, ProgressLine>,
    /// The time at which a line last began a phase or finished.
    last_advance: Instant,
    interrupt_state: CtrlCHandlerState,
}

pub(super) enum ProgressDisplayMode {
    Silent,
    Lines,
    Spinners(SharedSpinners),
}

/// The spinners on a terminal. They are shared with the signal listener, which clears them on an interruption.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedSpinners(Arc<Mutex<ProgressBars>>);

#[derive(Debug, Default)]
pub(crate) struct ProgressBars {
    multi_progress: MultiProgress,
    bars: BTreeMap<String, ProgressBar>,
}

impl ProgressReporter {
    /// Returns a progress reporter that prints nothing.
    pub fn silent() -> Self {
        Self::new(ProgressDisplayMode::Silent, CtrlCHandlerState::default())
    }

    pub(super) fn new(mode: ProgressDisplayMode, interrupt_state: CtrlCHandlerState) -> Self {
        Self { mode, lines: BTreeMap::new(), last_advance: Instant::now(), interrupt_state }
    }

    /// Sets the resume hint to print if the command is interrupted from now on.
    pub fn set_resume_hint(&self, hint: InterruptedCommandHint) {
        self.interrupt_state.set_resume_hint(hint);
    }

    /// Shows the current activity of `node`, in the form `phase` or `phase: detail`. A phase that the node has left is
    /// ignored until [`Self::finish`].
    pub fn set_status(&mut self, node: &str, message: &str) {
        if self.lines.entry(node.to_owned()).or_default().set_status(&sanitize::line(message)) {
            self.last_advance = Instant::now();
        }
        self.draw(node);
    }

    /// Records why `node` is not done. Call it at each poll: the cause is shown once the wait is too long for its kind.
    pub fn set_wait(&mut self, node: &str, kind: WaitKind, cause: &str) {
        let line = self.lines.entry(node.to_owned()).or_default();
        line.set_wait(kind, &sanitize::line(cause), self.last_advance, Instant::now());
        self.draw(node);
    }

    /// Records that `node` no longer waits.
    pub fn end_wait(&mut self, node: &str) {
        if let Some(line) = self.lines.get_mut(node) {
            line.end_wait();
        }
        self.draw(node);
    }

    fn draw(&mut self, node: &str) {
        let Some(line) = self.lines.get_mut(node) else { return };
        match &self.mode {
            ProgressDisplayMode::Silent => {}
            ProgressDisplayMode::Lines => {
                if let Some(text) = line.take_printable(Instant::now()) {
                    self.print_line(node, &text);
                }
            }
            ProgressDisplayMode::Spinners(spinners) if line.text().is_empty() => {
                spinners.0.lock().remove(node);
            }
            ProgressDisplayMode::Spinners(spinners) => {
                let text = spinner_message(node, line.text(), terminal::width_of(std::io::stderr()));
                spinners.0.lock().get_or_create(node, SPINNER_TEMPLATE).set_message(text);
            }
        }
    }

    /// Prints a line about `node` that no later status replaces.
    pub fn print_line(&self, node: &str, message: &str) {
        let print = || print_stderr(format!("{node}  {}", sanitize::line(message)), "\n");
        match &self.mode {
            ProgressDisplayMode::Silent => {}
            ProgressDisplayMode::Lines => print(),
            ProgressDisplayMode::Spinners(spinners) => spinners.0.lock().multi_progress.suspend(print),
        }
    }

    /// Shows the progress of a transfer, in bytes. A `total` of 0 means that the size is unknown.
    pub fn set_transfer_progress(&mut self, label: &str, transferred: u64, total: u64) {
        match &self.mode {
            ProgressDisplayMode::Silent => {}
            ProgressDisplayMode::Lines
                if total < SMALL_TRANSFER_BYTES && self.lines.len() >= max_list_len() => {}
            ProgressDisplayMode::Lines => {
                // Steps of 20 % limit the number of lines of a long transfer.
                let percent = (transferred * 5).checked_div(total).unwrap_or_default() * 20;
                self.set_status(
                    label,
                    &format!("in progress: {percent} % of {}", size::format_bytes(total.max(transferred))),
                );
            }
            ProgressDisplayMode::Spinners(spinners) => {
                let mut bars = spinners.0.lock();
                let bar = bars.get_or_create(label, TRANSFER_TEMPLATE);
                bar.set_length(total.max(transferred));
                bar.set_position(transferred);
            }
        }
    }

    /// Removes all spinners, so that they do not draw over a prompt. They return with their next status.
    pub fn clear(&mut self) {
        if let ProgressDisplayMode::Spinners(spinners) = &self.mode {
            drop(spinners.clear_and_lock());
            self.lines.clear();
        }
    }

    /// Like [`Self::finish`], but prints nothing for a node that has no line because it never had to wait.
    pub fn finish_if_shown(&mut self, node: &str, message: &str) {
        if self.lines.contains_key(node) {
            self.finish(node, message);
        }
    }

    /// Shows the final result for `node`. On a terminal, a permanent line replaces the spinner.
    pub fn finish(&mut self, node: &str, message: &str) {
        self.last_advance = Instant::now();
        let line = self.lines.remove(node).unwrap_or_default();
        match &self.mode {
            ProgressDisplayMode::Spinners(spinners) => spinners.0.lock().remove(node),
            ProgressDisplayMode::Lines if line.was_last_printed(&sanitize::line(message)) => return,
            ProgressDisplayMode::Lines | ProgressDisplayMode::Silent => {}
        }
        self.print_line(node, message);
    }
}

/// Returns what a spinner shows between its symbol and its time. It is wrapped, because the cause of a wait comes last.
fn spinner_message(node: &str, status: &str, width: Option<usize>) -> String {
    // The margin stands for the symbol.
    let line = sanitize::text(&format!("  {node}  {status}")).into_owned();
    let Some(width) = width.map(|width| width - SPINNER_TIME_WIDTH) else {
        return line.trim_start().to_owned();
    };

    let wrapped = wrap("", &line, width);
    let last_line = wrapped.lines().last().unwrap_or_default();
    let padding = width.saturating_sub(last_line.chars().count());
    format!("{}{:padding$}", wrapped.trim_start(), "")
}

impl Drop for ProgressReporter {
    /// Removes the spinners of unfinished lines, which would otherwise stay in front of the command's result.
    fn drop(&mut self) {
        if let ProgressDisplayMode::Spinners(spinners) = &self.mode {
            for node in self.lines.keys() {
                spinners.0.lock().remove(node);
            }
        }
    }
}

impl SharedSpinners {
    /// Clears all spinners. No new one can start until the guard is dropped.
    pub(crate) fn clear_and_lock(&self) -> MutexGuard<'_, ProgressBars> {
        let mut bars = self.0.lock();
        let names: Vec<String> = bars.bars.keys().cloned().collect();
        for name in &names {
            bars.remove(name);
        }
        // If the terminal is closed, there is nothing to clear.
        let _ = bars.multi_progress.clear();
        bars
    }
}

impl ProgressBars {
    /// Returns the progress bar for `name`, creating it with this style if needed.
    fn get_or_create(&mut self, name: &str, style: &str) -> &ProgressBar {
        let Self { multi_progress, bars } = self;
        bars.entry(name.to_owned()).or_insert_with(|| {
            let bar = multi_progress.add(ProgressBar::new(0).with_prefix(name.to_owned()));
            if let Ok(style) = ProgressStyle::with_template(style) {
                bar.set_style(style);
            }
            // Start ticking last. A bar that ticks before it has been added draws a line that is never cleared.
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        })
    }

    fn remove(&mut self, name: &str) {
        if let Some(bar) = self.bars.remove(name) {
            bar.finish_and_clear();
            self.multi_progress.remove(&bar);
        }
    }
}

/// Only the first few transfers below this size get a plain line, because a forest can have hundreds of small streams.
const SMALL_TRANSFER_BYTES: u64 = 8 << 20;
const SPINNER_TEMPLATE: &str = "{spinner:.green} {msg} {elapsed:>4.dim}";
/// The columns that the time takes at the end of [`SPINNER_TEMPLATE`].
const SPINNER_TIME_WIDTH: usize = 5;
const TRANSFER_TEMPLATE: &str = "{prefix}  {bar:30.green} {bytes} of {total_bytes}, {eta} left";
