//! The machine-readable output of forest-agent: what its commands print with `--json`, and the bodies of its HTTP
//! endpoints. The body of `/health` is in [`crate::health`].
//!
//! These types are a public contract. Keys appear in the order of the fields, and `morpheus config schema` generates
//! the JSON schemas from the types, so the doc comments here are also the descriptions that users read. Readers ignore
//! unknown keys, which a newer agent may add.

mod clients;
mod commands;
mod endpoints;
mod messages;
mod queue;

use forest_basics::error::ReportedError;
use forest_basics::reason::ReceivedReasonCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use clients::*;
pub use commands::*;
pub use endpoints::*;
pub use messages::*;
pub use queue::*;

/// The output of a command or request that failed without a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorOutput {
    /// The cause of the failure.
    pub error: ReportedError,
}

impl ErrorOutput {
    /// Creates the output for a failure with this reason code and message.
    pub fn new(reason: impl Into<ReceivedReasonCode>, message: String) -> Self {
        Self { error: ReportedError::new(reason, message) }
    }
}

/// A shell completion script.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CompletionsOutput {
    /// The name of the shell.
    pub shell: String,
    /// The script's text.
    pub script: String,
}
