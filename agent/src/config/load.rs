//! Loads agent.yaml. This is the only file access in the configuration module, and it only reads.

use std::path::Path;

use forest_core::yaml::{self, ConfigError, raw};

use super::{AgentSettings, validate};

impl AgentSettings {
    /// Reads and validates the agent.yaml at `path`. It neither reads the environment nor checks that the configured
    /// paths exist.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the file cannot be read, is not YAML, or has an invalid value.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&yaml::load(path)?, path)
    }

    /// Parses and validates `text` as agent.yaml. `path` is used only in error messages.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if the text is not YAML or has an invalid value.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        raw::parse(text)
            .and_then(|node| validate::parse_settings(&node))
            .map_err(|problem| ConfigError::invalid(path, problem))
    }
}
