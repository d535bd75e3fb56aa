//! The width and the colours to which output is fitted.

use std::io::{self};
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use super::colour::Colour;

/// The narrowest terminal to which text is fitted. A serial console reports a width of 0.
const MIN_WIDTH: u16 = 30;

/// Whether stderr gets colours. This is global, as stderr is, because code without a [`super::Ui`] prints warnings too.
static STDERR_HAS_COLOUR: AtomicBool = AtomicBool::new(false);

/// The way in which a stream shows text. The default is that of a pipe.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Layout {
    pub(super) width: Option<usize>,
    pub(super) has_colour: bool,
    /// Whether tables keep their columns and lines, however narrow the terminal is.
    pub(super) shows_whole_tables: bool,
}

impl Layout {
    pub(super) fn of_stderr() -> Self {
        let has_colour = STDERR_HAS_COLOUR.load(Ordering::Relaxed);
        Self { width: width_of(io::stderr()), has_colour, shows_whole_tables: false }
    }

    #[cfg(test)]
    pub(crate) fn of_width(width: usize) -> Self {
        Self { width: Some(width), ..Self::default() }
    }

    /// Gives the bytes `part` of `text` their `colour`, if the stream shows colours.
    pub(super) fn paint(self, mut text: String, part: Range<usize>, colour: Option<Colour>) -> String {
        if let Some(colour) = colour.filter(|_| self.has_colour) {
            let painted = colour.apply(&text[part.clone()]);
            text.replace_range(part, &painted);
        }
        text
    }
}

pub(super) fn set_stderr_colour(has_colour: bool) {
    STDERR_HAS_COLOUR.store(has_colour, Ordering::Relaxed);
}

/// Returns the number of columns of `stream`, or `None` if it is no terminal. A pipe gets whole lines, so that they can be
/// searched.
pub(crate) fn width_of(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    if size.ws_col >= MIN_WIDTH { Some(size.ws_col.into()) } else { None }
}

/// The widths of a phone's terminal and of a small window.
#[cfg(test)]
pub(crate) const TESTED_WIDTHS: [usize; 2] = [45, 80];
