//! The width to which output is fitted.
//!
//! The state is global, as the terminal is, because code without a [`super::Ui`] renders tables too.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

/// The narrowest terminal to which text is fitted. A serial console reports a width of 0.
const MIN_WIDTH: u16 = 30;

static FITS_EVERYTHING: AtomicBool = AtomicBool::new(false);

/// Makes tables and all lines fit the terminal from now on. Without this, only labelled sentences are wrapped.
pub(crate) fn fit_everything() {
    FITS_EVERYTHING.store(true, Ordering::Relaxed);
}

pub(super) fn fits_everything() -> bool {
    FITS_EVERYTHING.load(Ordering::Relaxed)
}

/// Returns the number of columns of `stream`, or `None` if it is no terminal. A pipe gets whole lines, so that they can be
/// searched.
pub(crate) fn width_of(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    if size.ws_col >= MIN_WIDTH { Some(size.ws_col.into()) } else { None }
}

/// Returns the number of columns that a table may take, or `None` if it is shown in full.
pub(super) fn table_width() -> Option<usize> {
    #[cfg(test)]
    if let Some(width) = SIMULATED_WIDTH.get() {
        return Some(width);
    }
    if fits_everything() { width_of(io::stdout()) } else { None }
}

#[cfg(test)]
thread_local! {
    static SIMULATED_WIDTH: std::cell::Cell<Option<usize>> = const { std::cell::Cell::new(None) };
}

/// Returns the text of `render` as a terminal with `width` columns gets it.
#[cfg(test)]
pub(crate) fn simulate(width: usize, render: impl FnOnce() -> String) -> String {
    SIMULATED_WIDTH.set(Some(width));
    let text = render();
    SIMULATED_WIDTH.set(None);
    super::wrap::wrap(&text, width)
}

/// The widths of a phone's terminal and of a small window.
#[cfg(test)]
pub(crate) const TESTED_WIDTHS: [usize; 2] = [45, 80];

/// Compares the text of `render`, at each of the [`TESTED_WIDTHS`], with `tests/golden/NAME.txt`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_terminals_match_golden_file(name: &str, render: impl Fn() -> String) {
    let at_width = |width| {
        let ruler = format!("{:-<width$}", format!("-- {width} columns "));
        format!("{ruler}\n{}\n", simulate(width, &render).trim_end())
    };
    crate::golden::assert_text_matches_golden_file(
        &format!("{name}.txt"),
        &TESTED_WIDTHS.map(at_width).join("\n"),
    );
}
