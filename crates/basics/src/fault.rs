//! The error type of operations on a node: a stable reason code, a message and a remedy.

mod backup;

use crate::error::ReportedError;
use crate::reason::Reason;
use crate::redact::mask_url_passwords;
use crate::version::UnsupportedNatsVersion;

/// A failure with a stable reason code. `Display` prints only the message, which states what was attempted, on what,
/// and with what result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    /// The code by which scripts and the documentation identify the failure.
    pub reason: Reason,
    /// Message for the operator: a lowercase fragment without a full stop. It never contains a secret.
    pub message: String,
    /// Remedy specific to this fault. With `None`, the reason's default remedy applies.
    pub remedy_override: Option<String>,
    /// Message shown to untrusted callers. It contains no path, host, user or log line. With `None`, they see the
    /// reason's generic description.
    pub public_override: Option<String>,
    /// Whether this process lacks the privileges for the operation, so that a retry cannot help.
    pub needs_root: bool,
    /// The missing or damaged file of a `backup_corrupt` fault. It ends with the path that the manifest has for it.
    pub damaged_file: Option<String>,
}

impl Fault {
    /// Creates a fault. Passwords in URLs are masked, because a message may quote a server's log or its configuration.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        let message = mask_url_passwords(&message.into());
        Self {
            reason,
            message,
            remedy_override: None,
            public_override: None,
            needs_root: false,
            damaged_file: None,
        }
    }

    /// Sets a remedy specific to this fault.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy_override = Some(remedy.into());
        self
    }

    /// Marks the fault as caused by missing privileges, and advises sudo.
    pub fn mark_needs_root(mut self) -> Self {
        self.needs_root = true;
        self.with_remedy("run with sudo")
    }

    /// Sets the text that untrusted callers see instead of the message.
    pub fn with_public_message(mut self, message: impl Into<String>) -> Self {
        // Drop the full stop, because a remedy is appended to the same sentence.
        self.public_override = Some(message.into().trim_end_matches('.').to_owned());
        self
    }

    /// Marks the fault's message as safe for untrusted callers. Use this only if it identifies nothing but nodes.
    pub fn mark_public(self) -> Self {
        let message = self.message.clone();
        self.with_public_message(message)
    }

    /// Returns the message to show to untrusted callers.
    pub fn public_message(&self) -> &str {
        self.public_override.as_deref().unwrap_or(self.reason.meaning().trim().trim_end_matches('.'))
    }

    /// Returns what the operator should do next.
    pub fn remedy(&self) -> &str {
        self.remedy_override.as_deref().unwrap_or(self.reason.remedy())
    }

    /// Returns the fault in the form in which it is printed, or sent to another program.
    pub fn to_reported(&self) -> ReportedError {
        ReportedError {
            reason: self.reason.into(),
            message: self.message.clone(),
            next: Some(self.remedy().to_owned()),
            damaged_file: self.damaged_file.clone(),
        }
    }
}

impl From<UnsupportedNatsVersion> for Fault {
    fn from(error: UnsupportedNatsVersion) -> Self {
        Self::new(Reason::EngineUnsupported, error.to_string())
    }
}
