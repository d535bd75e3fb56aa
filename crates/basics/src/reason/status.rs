//! The severity that checks, nodes and stream problems have in common.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A health status, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// Healthy.
    Pass,
    /// The node or component works, but needs the operator's attention.
    Warn,
    /// The node or component is not working.
    Fail,
}

impl HealthStatus {
    /// Returns the name that JSON and text output use for the status.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Warn => "warn",
            Self::Fail => "fail",
        }
    }
}
