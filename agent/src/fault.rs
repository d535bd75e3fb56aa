//! The error type of steps and health checks: a stable reason code and a message.

pub use forest_core::error::{chain, innermost};
use forest_core::reason::Reason;
use forest_core::version::UnsupportedVersion;

/// Remedy for errors caused by missing privileges.
pub const SUDO: &str = "run with sudo";

/// A failure with a stable reason code. `Display` prints only the message, which states what was attempted, on what,
/// and with what result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    pub reason: Reason,
    /// Message for the operator: a lowercase fragment without a full stop. It never contains a secret.
    pub message: String,
    /// Remedy specific to this fault. With `None`, the reason's default remedy applies.
    pub advice: Option<String>,
    /// Message shown to untrusted callers. It contains no path, host, user or log line. With `None`, they see the
    /// reason's generic description.
    pub public: Option<String>,
}

impl Fault {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), advice: None, public: None }
    }

    /// Sets a remedy specific to this fault.
    pub fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    /// Sets the text that untrusted callers see instead of the message.
    pub fn withhold(mut self, public: impl Into<String>) -> Self {
        // Drop the full stop, because a remedy is appended to the same sentence.
        self.public = Some(public.into().trim_end_matches('.').to_owned());
        self
    }

    /// Marks the message as safe for untrusted callers. Use this only if it identifies nothing but nodes.
    pub fn open(self) -> Self {
        let message = self.message.clone();
        self.withhold(message)
    }

    /// Returns the message to show to untrusted callers.
    pub fn for_strangers(&self) -> &str {
        self.public.as_deref().unwrap_or(self.reason.meaning().trim().trim_end_matches('.'))
    }

    pub fn remedy(&self) -> &str {
        self.advice.as_deref().unwrap_or(self.reason.remedy())
    }
}

impl From<UnsupportedVersion> for Fault {
    fn from(error: UnsupportedVersion) -> Self {
        Self::new(Reason::EngineUnsupported, error.to_string())
    }
}
