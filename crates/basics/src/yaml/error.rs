//! Configuration errors, each formatted as one actionable line.
//!
//! A message mentions only the value at its own position. It never includes neighbouring lines, which may contain
//! secrets, so no message is built from the raw file content.

use std::fmt;
use std::path::Path;

use crate::reason::Reason;

/// A position in a YAML configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct YamlLineAndColumn {
    /// The line, starting at 1.
    pub line: u64,
    /// The column in characters, starting at 1.
    pub column: u64,
}

impl YamlLineAndColumn {
    /// The position reported for a problem with the configuration file as a whole.
    pub const START: Self = Self { line: 1, column: 1 };
}

/// Error returned for an unreadable or invalid configuration file, formatted as `PATH:LINE:COLUMN: KEY: problem;
/// remedy`. The programs exit with code 78 on it.
///
/// It has no source, because the message already includes any operating system error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    reason: Reason,
    message: String,
    position: Option<YamlLineAndColumn>,
}

/// A problem at a position in a configuration file, without the file's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The position of the problem in the configuration file.
    pub position: YamlLineAndColumn,
    /// The full dotted configuration key, such as `share.source`, or empty if no key is responsible.
    pub key: String,
    /// The description of the configuration problem, as a lowercase sentence fragment.
    pub message: String,
    /// The suggested fix for the configuration problem, or empty if `message` already includes it.
    pub remedy: String,
}

impl ConfigError {
    /// Creates the error for a configuration file that cannot be read.
    pub fn unreadable(path: &Path, message: impl Into<String>, remedy: &'static str) -> Self {
        let message = format!("{}: {}; {remedy}", path.display(), message.into());
        Self { reason: Reason::ConfigUnreadable, message, position: None }
    }

    /// Creates the error for a configuration file with invalid content.
    pub fn invalid(path: &Path, problem: &ConfigProblem) -> Self {
        let message = format!("{}{problem}", path.display());
        Self { reason: Reason::ConfigInvalid, message, position: Some(problem.position) }
    }

    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        self.reason
    }

    /// Returns the position of the problem in the configuration file, or `None` if the file could not be read.
    #[must_use]
    pub fn position(&self) -> Option<YamlLineAndColumn> {
        self.position
    }
}

impl ConfigProblem {
    /// Creates a configuration problem that belongs to no key.
    pub(crate) fn without_key(
        position: YamlLineAndColumn,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { position, key: String::new(), message: message.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ":{}:{}: ", self.position.line, self.position.column)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}
