//! Full-screen terminal mode and keyboard input.

use std::io::{self, IsTerminal as _};

use crossterm::event::{Event, EventStream, KeyCode, KeyEventKind, KeyModifiers};
use forest_core::reason::Reason;
use futures::StreamExt as _;
use ratatui::{DefaultTerminal, Frame};

use crate::failure::Failure;

/// A terminal in full-screen mode. Dropping it restores the terminal.
pub(crate) struct Screen(DefaultTerminal);

impl Screen {
    /// Enters full-screen mode. Returns `None` unless both stdin and stdout are terminals.
    pub(super) fn open() -> Result<Option<(Self, Keys)>, Failure> {
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            return Ok(None);
        }
        let screen = ratatui::try_init().map(Self).map_err(|err| {
            // Initialization may have partly succeeded.
            let _ = ratatui::try_restore();
            failed(&err)
        })?;
        Ok(Some((screen, Keys(EventStream::new()))))
    }

    /// Draws a frame. Only the cells that have changed are written.
    ///
    /// # Errors
    /// Returns a [`Failure`] if writing to the terminal fails.
    pub(crate) fn draw(&mut self, picture: impl FnOnce(&mut Frame<'_>)) -> Result<(), Failure> {
        self.0.draw(picture).map(|_| ()).map_err(|err| failed(&err))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // If the terminal is closed, there is nothing to restore.
        let _ = ratatui::try_restore();
    }
}

fn failed(err: &io::Error) -> Failure {
    Failure::new(
        Reason::LocalState,
        format!("failed to draw on the terminal: {err}; run `morpheus status` for plain text output"),
    )
}

/// The stream of key presses.
pub(crate) struct Keys(EventStream);

impl Keys {
    /// Returns the next key, `Null` if the terminal was resized, or `None` if it was closed.
    pub(crate) async fn next(&mut self) -> Option<KeyCode> {
        loop {
            match self.0.next().await?.ok()? {
                Event::Resize(..) => return Some(KeyCode::Null),
                Event::Key(key) if key.kind == KeyEventKind::Release => {}
                // In raw mode, Ctrl-C and Ctrl-D arrive as ordinary key events.
                Event::Key(key) if key.modifiers.contains(KeyModifiers::CONTROL) => {
                    if matches!(key.code, KeyCode::Char('c' | 'd')) {
                        return Some(KeyCode::Char('q'));
                    }
                }
                Event::Key(key) => return Some(key.code),
                _ => {}
            }
        }
    }
}
