//! Reason codes as they arrive from another program.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Reason;

/// A reason code received from another program, which may be newer and use codes that this build does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(from = "String", into = "String")]
#[schemars(rename = "ReasonCode", description = "A stable reason code. See docs/reference/health.md.")]
#[schemars(extend("pattern" = "^[a-z0-9_]+$"))]
pub enum ReceivedReasonCode {
    /// A known reason code, one of [`Reason::ALL`].
    Known(Reason),
    /// A reason code that this build does not know, preserved verbatim.
    Unknown(String),
}

impl ReceivedReasonCode {
    /// Returns the failure reason, or `None` if this build does not know the code.
    #[must_use]
    pub fn known(&self) -> Option<Reason> {
        match self {
            Self::Known(reason) => Some(*reason),
            Self::Unknown(_) => None,
        }
    }

    /// Returns the reason code as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Known(reason) => reason.code(),
            Self::Unknown(code) => code,
        }
    }
}

impl From<Reason> for ReceivedReasonCode {
    fn from(reason: Reason) -> Self {
        Self::Known(reason)
    }
}

impl From<String> for ReceivedReasonCode {
    fn from(code: String) -> Self {
        Reason::from_code(&code).map_or(Self::Unknown(code), Self::Known)
    }
}

impl From<ReceivedReasonCode> for String {
    fn from(code: ReceivedReasonCode) -> Self {
        code.as_str().to_owned()
    }
}

impl fmt::Display for ReceivedReasonCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
