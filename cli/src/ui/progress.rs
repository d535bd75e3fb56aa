//! Per-node progress on stderr: spinners on a terminal, and plain lines elsewhere.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use forest_core::size;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::sanitize;
use crate::ui::interrupt::{CtrlCHandlerState, InterruptedCommandHint};
use crate::ui::print_stderr;

/// The label of the progress line that counts the ready nodes.
const SUMMARY_LABEL: &str = "nodes";

/// A progress reporter with one line per node.
pub struct ProgressReporter {
    mode: ProgressDisplayMode,
    last_messages: BTreeMap<String, String>,
    interrupt_state: CtrlCHandlerState,
}

enum ProgressDisplayMode {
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
        Self::with_mode(ProgressDisplayMode::Silent, CtrlCHandlerState::default())
    }

    pub(crate) fn new(
        spinners: Option<SharedSpinners>,
        is_silent: bool,
        interrupt_state: CtrlCHandlerState,
    ) -> Self {
        let mode = match (is_silent, spinners) {
            (true, _) => ProgressDisplayMode::Silent,
            (false, Some(spinners)) => ProgressDisplayMode::Spinners(spinners),
            (false, None) => ProgressDisplayMode::Lines,
        };
        Self::with_mode(mode, interrupt_state)
    }

    fn with_mode(mode: ProgressDisplayMode, interrupt_state: CtrlCHandlerState) -> Self {
        Self { mode, last_messages: BTreeMap::new(), interrupt_state }
    }

    /// Sets the resume hint to print if the command is interrupted from now on.
    pub fn set_resume_hint(&self, hint: InterruptedCommandHint) {
        self.interrupt_state.set_resume_hint(hint);
    }

    /// Sets the hint to print if the command is interrupted, and returns the progress reporter for chaining.
    pub fn with_resume_hint(self, hint: InterruptedCommandHint) -> Self {
        self.set_resume_hint(hint);
        self
    }

    /// Returns the command line that resumes the work after an interruption. See [`CtrlCHandlerState::resume_command`].
    pub fn resume_command(&self, extra_options: &[(&str, &str)]) -> String {
        self.interrupt_state.resume_command(extra_options)
    }

    /// Shows the current activity of `node`. An unchanged message is not repeated.
    pub fn set_status(&mut self, node: &str, message: &str) {
        let message = &sanitize::line(message);
        if self.last_messages.get(node).is_some_and(|previous| previous == message) {
            return;
        }
        self.last_messages.insert(node.to_owned(), message.to_owned());
        match &self.mode {
            ProgressDisplayMode::Silent => {}
            ProgressDisplayMode::Lines => print_stderr(&format!("{node}  {message}"), "\n"),
            ProgressDisplayMode::Spinners(spinners) => {
                spinners
                    .lock()
                    .get_or_create(node, SPINNER_TEMPLATE)
                    .set_message(sanitize::text(message).into_owned());
            }
        }
    }

    /// Shows how many nodes are ready, while some but not all of them are.
    pub fn set_ready_count(&mut self, ready: usize, total: usize) {
        if (1..total).contains(&ready) {
            return self.set_status(SUMMARY_LABEL, &format!("{ready} of {total} are ready"));
        }
        if let ProgressDisplayMode::Spinners(spinners) = &self.mode {
            spinners.lock().remove(SUMMARY_LABEL);
            self.last_messages.remove(SUMMARY_LABEL);
        }
    }

    /// Shows the progress of a transfer, in bytes. A `total` of 0 means that the size is unknown.
    pub fn set_transfer_progress(&mut self, label: &str, transferred: u64, total: u64) {
        match &self.mode {
            ProgressDisplayMode::Silent => {}
            ProgressDisplayMode::Lines => {
                // Without a progress bar, one line per 20 % is enough.
                let percent = (transferred * 5).checked_div(total).unwrap_or_default() * 20;
                self.set_status(
                    label,
                    &format!("{percent} % of {}", size::format_bytes(total.max(transferred))),
                );
            }
            ProgressDisplayMode::Spinners(spinners) => {
                let mut bars = spinners.lock();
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
            self.last_messages.clear();
        }
    }

    /// Shows the final result for `node`. On a terminal, a permanent line replaces the spinner.
    pub fn finish(&mut self, node: &str, message: &str) {
        let ProgressDisplayMode::Spinners(spinners) = &self.mode else {
            return self.set_status(node, message);
        };
        let mut bars = spinners.lock();
        bars.remove(node);
        bars.multi_progress.suspend(|| print_stderr(&format!("{node}  {}", sanitize::line(message)), "\n"));
    }
}

impl SharedSpinners {
    fn lock(&self) -> MutexGuard<'_, ProgressBars> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clears all spinners. No new one can start until the guard is dropped.
    pub(crate) fn clear_and_lock(&self) -> MutexGuard<'_, ProgressBars> {
        let mut bars = self.lock();
        let names: Vec<String> = bars.bars.keys().cloned().collect();
        names.iter().for_each(|name| bars.remove(name));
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

const SPINNER_TEMPLATE: &str = "{spinner:.green} {prefix}  {wide_msg} {elapsed:>4.dim}";
const TRANSFER_TEMPLATE: &str = "{prefix}  {bar:30.green} {bytes} of {total_bytes}, {eta} left";
