//! Terminal colours. They are applied last, after untrusted text has been sanitized.

use std::io::IsTerminal;

use crate::host::environment::EnvironmentVariables;

/// The parameters of the escape sequence that selects a colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Colour(&'static str);

impl Colour {
    pub(crate) const ERROR: Self = Self("1;31");
    pub(crate) const WARNING: Self = Self("1;33");
    const RED: Self = Self("31");
    const GREEN: Self = Self("32");
    const YELLOW: Self = Self("33");

    /// Returns the colour of the status of a forest, a node or a check.
    pub(super) fn of_status(status: &str) -> Option<Self> {
        match status {
            "pass" => Some(Self::GREEN),
            "warn" => Some(Self::YELLOW),
            "fail" | "failed" | "exited" | "unreachable" => Some(Self::RED),
            _ => None,
        }
    }

    pub(super) fn apply(self, text: &str) -> String {
        format!("\u{1b}[{}m{text}\u{1b}[0m", self.0)
    }
}

/// Returns whether `stream` supports colour and the user has not disabled it (<https://no-color.org>).
pub(super) fn is_enabled(stream: &impl IsTerminal, env: &EnvironmentVariables) -> bool {
    takes_escapes(stream, env) && env.get("NO_COLOR").is_none()
}

/// Returns whether `stream` is a terminal that understands escape sequences, which colours and spinners need.
pub(super) fn takes_escapes(stream: &impl IsTerminal, env: &EnvironmentVariables) -> bool {
    stream.is_terminal() && env.get("TERM").is_some_and(|term| term != "dumb")
}
