//! Log filter: redacts a child's log lines and selects those that stay relevant for the whole run.

use std::fmt;

use forest_basics::redact::Redactor;
use serde::{Deserialize, Serialize};
use tracing::Level;

use super::LogRotationGate;

/// Maximum number of significant log lines retained per run of a child process.
const MAX_RETAINED_LINES: usize = 32;
/// Number of retained lines after which warnings are dropped, which leaves room for the significant lines.
const MAX_LINES_WITH_WARNINGS: usize = 20;

/// Classification of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChildLogLineRetentionClass {
    /// The log line is significant and is retained for the rest of the child process's run.
    Significant,
    /// The log line is retained like a significant one, unless there are many.
    Warning,
    /// The log line reports a problem that may end by itself. The latest line about each named problem is retained for
    /// a limited time.
    Recurring(&'static str),
    /// The log line is kept only while it is among the last lines.
    Ordinary,
}

/// Redaction and classification rules for log lines. The default forwards every line at the level `INFO`, and
/// retains none.
#[derive(Debug, Clone)]
pub struct ChildLogFilter {
    /// Removes secrets from each line before it is shown or forwarded.
    pub redactor: Redactor,
    /// Classifies a log line by how long it is retained.
    pub classify: fn(&str) -> ChildLogLineRetentionClass,
    /// Returns the level at which a line is forwarded to the agent's log.
    pub level: fn(&str) -> Level,
    /// Returns the kind of a routine line, or `None` for any other. Only a sample of each kind is forwarded.
    pub routine_kind: fn(&str) -> Option<&'static str>,
    /// Postpones the rotation of the log.
    pub rotation: LogRotationGate,
}

impl Default for ChildLogFilter {
    fn default() -> Self {
        Self {
            redactor: Redactor::default(),
            classify: |_| ChildLogLineRetentionClass::Ordinary,
            level: |_| Level::INFO,
            routine_kind: |_| None,
            rotation: LogRotationGate::default(),
        }
    }
}

/// A log line in two forms. Redaction can remove any part of a line, because every variable of a child process counts as
/// a secret, even a listen address.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedLogLine {
    /// The text to parse, which must never be shown.
    pub raw: String,
    /// The text to show.
    pub redacted: String,
}

impl fmt::Debug for RetainedLogLine {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.redacted.fmt(formatter)
    }
}

/// The significant log lines of one process. Only its exit discards them. No log line does, because a process may log
/// whatever its clients send.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedRunLog {
    /// The lines, oldest first.
    pub lines: Vec<RetainedLogLine>,
    /// Whether the log has been followed since before the process started.
    pub covers_start: bool,
}

impl RetainedRunLog {
    /// Returns whether another line of this class is retained for the rest of the run.
    pub(super) fn accepts(&self, class: ChildLogLineRetentionClass) -> bool {
        match class {
            ChildLogLineRetentionClass::Significant => self.lines.len() < MAX_RETAINED_LINES,
            ChildLogLineRetentionClass::Warning => self.lines.len() < MAX_LINES_WITH_WARNINGS,
            ChildLogLineRetentionClass::Recurring(_) | ChildLogLineRetentionClass::Ordinary => false,
        }
    }
}
