//! Reads a registry while other processes write it, and counts the outcomes.

use forest_core::registry::{Door, Files, Limits, ReadError, Registry, SystemClock, read};
use serde::{Deserialize, Serialize};

/// The number of reads with each outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readings {
    /// Reads that returned a complete registry.
    pub whole: u32,
    /// Reads that returned a corrupt document even after retries.
    pub torn: u32,
    /// Reads that found no registry file.
    pub missing: u32,
    /// Reads that failed because the directory or the server was not accessible.
    pub failed: u32,
    /// The message of the last error.
    pub last: Option<String>,
}

/// The outcome of one read.
#[derive(Debug)]
pub enum Reading {
    /// The read returned a complete registry.
    Whole,
    /// The document was corrupt. Holds the error message.
    Torn(String),
    /// The registry file does not exist.
    Missing,
    /// The backend failed. Holds the error message.
    Failed(String),
}

impl Readings {
    /// Counts the outcome of one read.
    pub fn note(&mut self, reading: Reading) {
        match reading {
            Reading::Whole => self.whole += 1,
            Reading::Missing => self.missing += 1,
            Reading::Torn(why) => {
                self.torn += 1;
                self.last = Some(why);
            }
            Reading::Failed(why) => {
                self.failed += 1;
                self.last = Some(why);
            }
        }
    }
}

/// Reads the registry once, with the same algorithm as the agent and the CLI.
pub fn read_once<D: Door, E: std::fmt::Display>(open: impl Fn() -> Result<D, E>) -> Reading {
    let door = match open() {
        Ok(door) => door,
        Err(err) => return Reading::Failed(err.to_string()),
    };
    match read::<Registry>(&door, &SystemClock, &Limits::default(), &Files::default()) {
        Ok(_) => Reading::Whole,
        Err(ReadError::Missing(_)) => Reading::Missing,
        Err(err @ ReadError::Corrupt { .. }) => Reading::Torn(forest_core::error::chain(&err)),
        Err(err) => Reading::Failed(forest_core::error::chain(&err)),
    }
}
