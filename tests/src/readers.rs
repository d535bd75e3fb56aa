//! Reads a registry while other processes write it, and counts the outcomes.

use forest_core::registry::Registry;
use forest_shared_file::{
    FileReadError, RegistryBackend, RegistryTimeouts, SharedFilePaths, SystemClock, read,
};
use serde::{Deserialize, Serialize};

/// The number of registry reads with each outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryReadStats {
    /// Reads that returned a complete registry.
    pub complete: u32,
    /// The number of reads that returned a corrupt registry even after retries.
    pub torn: u32,
    /// Reads that found no registry file.
    pub missing: u32,
    /// The number of registry reads that failed because the directory or the WebDAV server was not accessible.
    pub failed: u32,
    /// The message of the last registry read error.
    pub last_error: Option<String>,
}

/// The outcome of one read of the registry.
#[derive(Debug)]
pub enum RegistryReadOutcome {
    /// The read returned a complete registry.
    Complete,
    /// The registry file was corrupt. Holds the error message.
    Torn(String),
    /// The registry file does not exist.
    Missing,
    /// The registry's storage backend failed. Holds the error message.
    Failed(String),
}

impl RegistryReadStats {
    /// Counts the outcome of one read of the registry.
    pub fn record(&mut self, outcome: RegistryReadOutcome) {
        match outcome {
            RegistryReadOutcome::Complete => self.complete += 1,
            RegistryReadOutcome::Missing => self.missing += 1,
            RegistryReadOutcome::Torn(message) => {
                self.torn += 1;
                self.last_error = Some(message);
            }
            RegistryReadOutcome::Failed(message) => {
                self.failed += 1;
                self.last_error = Some(message);
            }
        }
    }
}

/// Reads the registry once, with the same algorithm as the agent and the CLI.
pub fn read_once<B: RegistryBackend, E: std::fmt::Display>(
    open: impl Fn() -> Result<B, E>,
) -> RegistryReadOutcome {
    let backend = match open() {
        Ok(backend) => backend,
        Err(err) => return RegistryReadOutcome::Failed(err.to_string()),
    };
    match read::<Registry>(&backend, &SystemClock, &RegistryTimeouts::default(), &SharedFilePaths::default())
    {
        Ok(_) => RegistryReadOutcome::Complete,
        Err(FileReadError::Missing(_)) => RegistryReadOutcome::Missing,
        Err(err @ FileReadError::Corrupt { .. }) => {
            RegistryReadOutcome::Torn(forest_basics::error::format_chain(&err))
        }
        Err(err) => RegistryReadOutcome::Failed(forest_basics::error::format_chain(&err)),
    }
}
