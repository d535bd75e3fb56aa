//! Full-screen terminal mode and keyboard input.

use std::io::{self, IsTerminal as _};

use crossterm::event::{Event, EventStream, KeyCode, KeyEventKind, KeyModifiers};
use forest_core::reason::Reason;
use futures::StreamExt as _;
use ratatui::{DefaultTerminal, Frame};

use crate::error::CliError;

/// A terminal in full-screen mode. Dropping it restores the terminal.
pub(crate) struct FullScreenTerminal(DefaultTerminal);

impl FullScreenTerminal {
    /// Enters full-screen mode. Returns `None` unless both stdin and stdout are terminals.
    pub(super) fn open() -> Result<Option<(Self, KeyPressStream)>, CliError> {
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            return Ok(None);
        }
        let screen = ratatui::try_init().map(Self).map_err(|err| {
            // Initialization may have partly succeeded.
            let _ = ratatui::try_restore();
            draw_error(&err)
        })?;
        Ok(Some((screen, KeyPressStream(EventStream::new()))))
    }

    /// Draws a frame on the terminal. Only the cells that have changed are written.
    ///
    /// # Errors
    /// Returns a [`CliError`] if writing to the terminal fails.
    pub(crate) fn draw(&mut self, render: impl FnOnce(&mut Frame<'_>)) -> Result<(), CliError> {
        self.0.draw(render).map(|_| ()).map_err(|err| draw_error(&err))
    }
}

impl Drop for FullScreenTerminal {
    fn drop(&mut self) {
        // If the terminal is closed, there is nothing to restore.
        let _ = ratatui::try_restore();
    }
}

fn draw_error(err: &io::Error) -> CliError {
    CliError::new(
        Reason::LocalState,
        format!("failed to draw on the terminal: {err}; run `morpheus status FOREST` for plain text output"),
    )
}

/// The stream of key presses.
pub(crate) struct KeyPressStream(EventStream);

impl KeyPressStream {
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
