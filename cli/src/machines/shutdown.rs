//! Describes a local forest that has no running process. This module does no I/O.

use forest_core::reason::Reason;

use crate::error::CliError;

/// How the processes of a forest ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForestShutdown {
    /// They were asked to stop, or the machine has rebooted.
    Stopped,
    /// They crashed or were killed.
    Crashed,
}

impl ForestShutdown {
    /// Returns the word for this state in a table.
    pub fn label(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
        }
    }

    /// Says why `forest` is not running.
    pub fn describe(self, forest: &str) -> String {
        match self {
            Self::Stopped => format!("forest {forest} is stopped"),
            Self::Crashed => format!("forest {forest} has crashed or was killed"),
        }
    }

    /// Returns the next step for `forest`.
    pub fn remedy(self, forest: &str) -> String {
        let start = format!("start it with `morpheus node start {forest}`");
        match self {
            Self::Stopped => start,
            Self::Crashed => format!("{start}, and look for the cause in `morpheus logs {forest}`"),
        }
    }

    /// Returns the error of a command that needs `forest` to be running.
    pub fn to_error(self, forest: &str) -> CliError {
        CliError::new(Reason::NotHealthy, format!("{}; {}", self.describe(forest), self.remedy(forest)))
    }
}
