//! How a server process ended. The supervisor records it, and the health report carries it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::time::Rfc3339Schema;

/// The engine's most recent exit. For a process that an earlier agent started, only the time may be known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastEngineExit {
    /// The exit code.
    pub code: Option<i32>,
    /// The signal that terminated the process.
    pub signal: Option<i32>,
    /// Time of the engine's exit, RFC 3339.
    #[schemars(with = "Rfc3339Schema")]
    pub time: String,
}
