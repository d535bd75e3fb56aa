//! Locates, parses and validates `config.yaml`. Secrets in it are never displayed.
//!
//! `${NAME}` refers to an environment variable intended for morpheus. It is expanded only when the value is used, so an
//! unset variable does not fail a command that does not need it.

mod expand;
mod find;
mod keys;
pub mod legacy;
mod machine;
pub mod operator_key;
pub mod registry;
mod show;
mod spec_file;
mod upload_guard;

use std::path::Path;

use forest_basics::binary_location::BinaryLocation;
use forest_basics::yaml::{ConfigError, ConfigField, ConfigProblem};
use forest_core::nats::jetstream_config::JetStreamSection;

pub use expand::find_disallowed_variable;
pub use find::{locate_config, read_config_file};
pub use forest_basics::binary::EngineKind;
pub use keys::{CONFIG_KEYS, ConfigYaml, EngineBinarySelectionConfig, MachineProviderKind, is_secret};
pub(crate) use keys::{DEFAULT_IMAGE, DEFAULT_LOCATION};
pub use machine::{CloudMachineConfig, load_api_token, load_machine_config};
pub use registry::RegistryConfig;
pub use show::{display_value, display_values};
pub(crate) use spec_file::{SpecSource, load_spec};
pub use upload_guard::UploadGuard;

use crate::host::environment::EnvironmentVariables;

/// The configuration template that `morpheus config init` writes.
pub const TEMPLATE: &str = include_str!("../../config.example.yaml");

/// The general settings in the morpheus configuration file: provider, engine and JetStream. The other
/// sections are only checked for their structure here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CliConfig {
    /// The provider of machines, or `None` if none is configured.
    pub provider: Option<MachineProviderKind>,
    /// The engine that nodes run.
    pub engine: EngineBinarySelectionConfig,
    /// Durability and size limits of the JetStream stores of new forests.
    pub jetstream: JetStreamSection,
}

impl CliConfig {
    /// Reads and validates the configuration file at `path`.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if the file is unreadable or invalid. A validation error includes the line and column.
    pub fn load(path: &Path, env: &EnvironmentVariables) -> Result<Self, ConfigError> {
        Self::parse(&read_config_file(path)?, path, env)
    }

    /// Parses and validates the configuration `text`. `path` is used only in error messages.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the line and column of the problem.
    pub fn parse(text: &str, path: &Path, env: &EnvironmentVariables) -> Result<Self, ConfigError> {
        with_root(text, |root| parse_root(root, env)).map_err(|problem| ConfigError::invalid(path, &problem))
    }
}

/// Parses the configuration `text`, in the current or the legacy format, and passes its top level to `read`.
fn with_root<T>(
    text: &str,
    read: impl FnOnce(&ConfigField<'_>) -> Result<T, ConfigProblem>,
) -> Result<T, ConfigProblem> {
    read(&CONFIG_KEYS.check(&legacy::parse_config(text)?)?)
}

/// Reads the configuration file at `path`, and passes its text to `parse`.
fn load_with<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, ConfigProblem>) -> Result<T, ConfigError> {
    parse(&read_config_file(path)?).map_err(|problem| ConfigError::invalid(path, &problem))
}

fn parse_root(root: &ConfigField<'_>, env: &EnvironmentVariables) -> Result<CliConfig, ConfigProblem> {
    expand::decode::<Option<keys::RegistryStorageKind>>(&root.at("registry.type"), env)?;
    let provider = expand::decode(&root.at("machine.provider"), env)?;
    let engine = parse_engine(&root.at("engine"), env)?;
    Ok(CliConfig { provider, engine, jetstream: expand::decode(&root.at("jetstream"), env)? })
}

fn parse_engine(
    section: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<EngineBinarySelectionConfig, ConfigProblem> {
    // Only a path may have variables. A URL would send their values to its server.
    let unexpanded: Option<BinaryLocation> = section.at("binary").decode()?;
    let mut engine: EngineBinarySelectionConfig = expand::decode(section, env)?;

    let refuse = |problem: &str, remedy: &str| Err(section.problem_at("binary", problem, remedy));
    match &engine.binary {
        Some(BinaryLocation::File(path)) if !path.is_absolute() => {
            return refuse("the value is not an absolute path", "use a path that starts with /");
        }
        Some(BinaryLocation::Url(_)) => {
            if engine.binary != unexpanded {
                return refuse("a URL must not come from a variable", "write it in the file");
            }
            if engine.kind == Some(EngineKind::NatsServer) {
                return refuse("a URL applies only to NimsForest", "use a path, or set `kind: nimsforest`");
            }
            engine.kind = Some(EngineKind::Nimsforest);
        }
        Some(BinaryLocation::File(_)) | None => {}
    }
    Ok(engine)
}

#[cfg(test)]
mod tests;
