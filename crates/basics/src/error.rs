//! Reports errors, as text or in JSON. Error messages in this project never repeat their source, so the code that finally
//! reports an error must print the whole chain.

use std::error::Error;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::reason::ReceivedReasonCode;

/// The cause of a failure.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReportedError {
    /// The reason code, which is stable across releases.
    pub reason: ReceivedReasonCode,
    /// An explanation for people, which may change in any release.
    pub message: String,
    /// The next step, for people. It is absent if there is no advice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub next: Option<String>,
    /// The file of a backup that is missing or damaged. It is absent unless one such file has caused the error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_file: Option<String>,
}

impl ReportedError {
    /// Creates an error without a next step.
    pub fn new(reason: impl Into<ReceivedReasonCode>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into(), next: None, damaged_file: None }
    }

    /// Returns the text with which a program ends: the message, and the next step on a line of its own.
    #[must_use]
    pub fn render(&self) -> String {
        match &self.next {
            Some(next) => format!("{}\nnext: {next}", self.message),
            None => self.message.clone(),
        }
    }
}

/// Prints the message and the next step as one sentence, for a warning, a table or a log.
impl fmt::Display for ReportedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.next {
            Some(next) => write!(f, "{}; {next}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// Returns the error and all its sources on one line, separated by colons.
#[must_use]
pub fn format_chain(err: &dyn Error) -> String {
    let mut text = err.to_string();
    let mut source = err.source();
    while let Some(err) = source {
        text.push_str(": ");
        text.push_str(&err.to_string());
        source = err.source();
    }
    text
}

/// Returns the message of the root cause. Use it when the outer errors add nothing to the caller's own message.
#[must_use]
pub fn root_cause_message(err: &dyn Error) -> String {
    let mut cause = err;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct ErrorChainTestError(&'static str, #[source] Option<Box<ErrorChainTestError>>);

    #[test]
    fn error_chain_message_joins_all_sources_and_root_cause_is_the_innermost() {
        let cause = ErrorChainTestError("no space left", None);
        assert_eq!(
            (format_chain(&cause), root_cause_message(&cause)),
            ("no space left".to_owned(), "no space left".to_owned())
        );
        let outer = ErrorChainTestError(
            "cannot plant",
            Some(ErrorChainTestError("cannot write x", Some(cause.into())).into()),
        );
        assert_eq!(format_chain(&outer), "cannot plant: cannot write x: no space left");
        assert_eq!(root_cause_message(&outer), "no space left");
    }
}
