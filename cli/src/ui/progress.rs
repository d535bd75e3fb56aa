//! Per-node progress on stderr: spinners on a terminal, and plain lines elsewhere.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use forest_core::size;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::plain;
use crate::ui::interrupt::{Halfway, Interruption};
use crate::ui::note;

/// The label of the line that counts the ready nodes.
const ALL: &str = "nodes";

/// A progress reporter with one line per node.
pub struct Progress {
    kind: Kind,
    said: BTreeMap<String, String>,
    interruption: Interruption,
}

enum Kind {
    Silent,
    Lines,
    Spinners(Screen),
}

/// The spinners on a terminal. They are shared with the signal listener, which clears them on an interruption.
#[derive(Debug, Clone, Default)]
pub(crate) struct Screen(Arc<Mutex<Bars>>);

#[derive(Debug, Default)]
pub(crate) struct Bars {
    all: MultiProgress,
    lines: BTreeMap<String, ProgressBar>,
}

impl Progress {
    /// Returns a reporter that prints nothing.
    pub fn silent() -> Self {
        Self::of(Kind::Silent, Interruption::default())
    }

    pub(crate) fn new(screen: Option<Screen>, is_silent: bool, interruption: Interruption) -> Self {
        let kind = match (is_silent, screen) {
            (true, _) => Kind::Silent,
            (false, Some(screen)) => Kind::Spinners(screen),
            (false, None) => Kind::Lines,
        };
        Self::of(kind, interruption)
    }

    fn of(kind: Kind, interruption: Interruption) -> Self {
        Self { kind, said: BTreeMap::new(), interruption }
    }

    /// Sets the resume hint to print if the command is interrupted from now on.
    pub fn leaves(&self, halfway: Halfway) {
        self.interruption.leaves(halfway);
    }

    /// Sets the resume hint and returns the reporter, for use at construction.
    pub fn leaving(self, halfway: Halfway) -> Self {
        self.leaves(halfway);
        self
    }

    /// Returns the command line that resumes the work. See [`Interruption::again`].
    pub fn again(&self, more: &[(&str, &str)]) -> String {
        self.interruption.again(more)
    }

    /// Shows the current activity of `node`. An unchanged message is not repeated.
    pub fn at(&mut self, node: &str, what: &str) {
        let what = &plain::line(what);
        if self.said.get(node).is_some_and(|said| said == what) {
            return;
        }
        self.said.insert(node.to_owned(), what.to_owned());
        match &self.kind {
            Kind::Silent => {}
            Kind::Lines => note(&format!("{node}  {what}"), "\n"),
            Kind::Spinners(screen) => {
                screen.lock().line(node, SPINNER).set_message(plain::text(what).into_owned());
            }
        }
    }

    /// Shows how many nodes are ready, while some but not all of them are.
    pub fn count(&mut self, ready: usize, all: usize) {
        if (1..all).contains(&ready) {
            return self.at(ALL, &format!("{ready} of {all} are ready"));
        }
        if let Kind::Spinners(screen) = &self.kind {
            screen.lock().drop_line(ALL);
            self.said.remove(ALL);
        }
    }

    /// Shows the progress of a transfer, in bytes. A `total` of 0 means that the size is unknown.
    pub fn part(&mut self, what: &str, done: u64, total: u64) {
        match &self.kind {
            Kind::Silent => {}
            Kind::Lines => {
                // Without a progress bar, one line per 20 % is enough.
                let fifths = (done * 5).checked_div(total).unwrap_or_default() * 20;
                self.at(what, &format!("{fifths} % of {}", size::human(total.max(done))));
            }
            Kind::Spinners(screen) => {
                let mut bars = screen.lock();
                let bar = bars.line(what, BYTES);
                bar.set_length(total.max(done));
                bar.set_position(done);
            }
        }
    }

    /// Shows the final result for `node`. On a terminal, a permanent line replaces the spinner.
    pub fn end(&mut self, node: &str, what: &str) {
        let Kind::Spinners(screen) = &self.kind else {
            return self.at(node, what);
        };
        let mut bars = screen.lock();
        bars.drop_line(node);
        bars.all.suspend(|| note(&format!("{node}  {}", plain::line(what)), "\n"));
    }
}

impl Screen {
    fn lock(&self) -> MutexGuard<'_, Bars> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Clears all spinners. No new one can start until the guard is dropped.
    pub(crate) fn quiet(&self) -> MutexGuard<'_, Bars> {
        let mut bars = self.lock();
        let names: Vec<String> = bars.lines.keys().cloned().collect();
        names.iter().for_each(|name| bars.drop_line(name));
        // If the terminal is closed, there is nothing to clear.
        let _ = bars.all.clear();
        bars
    }
}

impl Bars {
    /// Returns the progress bar for `name`, creating it with this style if needed.
    fn line(&mut self, name: &str, style: &str) -> &ProgressBar {
        let Self { all, lines } = self;
        lines.entry(name.to_owned()).or_insert_with(|| {
            let bar = all.add(ProgressBar::new(0).with_prefix(name.to_owned()));
            if let Ok(style) = ProgressStyle::with_template(style) {
                bar.set_style(style);
            }
            // Start ticking last. A bar that ticks before it has been added draws a line that is never cleared.
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        })
    }

    fn drop_line(&mut self, name: &str) {
        if let Some(bar) = self.lines.remove(name) {
            bar.finish_and_clear();
            self.all.remove(&bar);
        }
    }
}

const SPINNER: &str = "{spinner:.green} {prefix}  {wide_msg} {elapsed:>4.dim}";
const BYTES: &str = "{prefix}  {bar:30.green} {bytes} of {total_bytes}, {eta} left";
