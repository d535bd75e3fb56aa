//! Configuration errors, each formatted as one actionable line.
//!
//! A message mentions only the value at its own position. It never includes neighbouring lines, which may contain
//! secrets, so no message is built from the raw file content.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::reason::Reason;

/// A position in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The line, starting at 1.
    pub line: u64,
    /// The column in characters, starting at 1.
    pub column: u64,
}

impl Place {
    /// The position reported for a problem with the file as a whole.
    pub const START: Self = Self { line: 1, column: 1 };
}

/// Error returned for an unreadable or invalid configuration file, formatted as `PATH:LINE:COLUMN: KEY: problem;
/// remedy`. The programs exit with code 78 on it.
///
/// It has no source, because the message already includes any operating system error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{}", .path.display(), .kind)]
pub struct ConfigError {
    path: PathBuf,
    kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Unreadable { what: String, remedy: &'static str },
    Invalid(Problem),
}

/// A problem at a position in a file, without the file's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The position of the problem.
    pub at: Place,
    /// The full dotted key, such as `share.source`, or empty if no key is responsible.
    pub key: String,
    /// The description, as a lowercase sentence fragment.
    pub what: String,
    /// The suggested fix, or empty if `message` already includes it.
    pub remedy: String,
}

impl ConfigError {
    /// Creates the error for a file that cannot be read.
    pub fn unreadable(path: &Path, what: impl Into<String>, remedy: &'static str) -> Self {
        let what = what.into();
        Self { path: path.to_owned(), kind: Kind::Unreadable { what, remedy } }
    }

    /// Creates the error for a file with invalid content.
    pub fn invalid(path: &Path, problem: Problem) -> Self {
        Self { path: path.to_owned(), kind: Kind::Invalid(problem) }
    }

    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self.kind {
            Kind::Unreadable { .. } => Reason::ConfigUnreadable,
            Kind::Invalid(_) => Reason::ConfigInvalid,
        }
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the position of the problem, or `None` if the file could not be read.
    #[must_use]
    pub fn place(&self) -> Option<Place> {
        match &self.kind {
            Kind::Unreadable { .. } => None,
            Kind::Invalid(problem) => Some(problem.at),
        }
    }

    /// Returns the full dotted key that is responsible, if there is one.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match &self.kind {
            Kind::Invalid(problem) if !problem.key.is_empty() => Some(&problem.key),
            _ => None,
        }
    }
}

impl Problem {
    /// Creates a problem that belongs to no key.
    pub(crate) fn of_the_file(at: Place, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { at, key: String::new(), what: what.into(), remedy: remedy.into() }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { what, remedy } => write!(f, ": {what}; {remedy}"),
            Self::Invalid(problem) => problem.fmt(f),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ":{}:{}: ", self.at.line, self.at.column)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.what)?;
        if !self.remedy.is_empty() {
            write!(f, "; {}", self.remedy)?;
        }
        Ok(())
    }
}
