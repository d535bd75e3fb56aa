//! Locates, parses and validates `config.yaml`. Secrets in it are never displayed.
//!
//! `${NAME}` refers to an environment variable intended for morpheus. It is expanded only when the value is used, so an
//! unset variable does not fail a command that does not need it.

pub mod edit;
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

use std::path::{Path, PathBuf};

use forest_core::binary::ParseSha256Error;
use forest_core::jetstream_config::JetStreamSection;
use forest_core::yaml::{ConfigError, ConfigKey, ConfigProblem, KeyCheckedYamlMapping};
use serde::de::DeserializeOwned;
use url::Url;

pub use expand::find_disallowed_variable;
pub use find::{locate_config, read_config_file};
pub use forest_core::binary::{BinaryDownloadUrlAndDigest, EngineKind};
pub use keys::{CONFIG_KEYS, ConfigYaml, MachineProviderKind, is_secret};
pub(crate) use keys::{DEFAULT_IMAGE, DEFAULT_LOCATION};
pub use machine::{CloudMachineConfig, load_api_token, load_machine_config};
pub use registry::RegistryConfig;
pub use show::{display_value, display_values};
pub(crate) use spec_file::load_spec;
pub use upload_guard::UploadGuard;

use crate::host::environment::EnvironmentVariables;

/// The configuration template that `morpheus config init` writes.
pub const TEMPLATE: &str = include_str!("../../config.example.yaml");

/// The general settings in the morpheus configuration file: provider, machines, engine and JetStream. The other
/// sections are only checked for their structure here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CliConfig {
    /// The provider of machines, or `None` if none is configured.
    pub provider: Option<MachineProviderKind>,
    /// Existing machines, as SSH destinations.
    pub machines: Vec<String>,
    /// The engine that nodes run.
    pub engine: EngineBinarySelectionConfig,
    /// Durability and size limits of the JetStream stores of new forests.
    pub jetstream: JetStreamSection,
}

/// The `engine` section of the configuration file, which selects the binary that nodes run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineBinarySelectionConfig {
    /// The kind of engine, `nats-server` or `nimsforest`, if specified.
    pub kind: Option<EngineKind>,
    /// Absolute path of the engine binary.
    pub binary: Option<PathBuf>,
    /// Download URL and checksum of the engine binary.
    pub download: Option<BinaryDownloadUrlAndDigest>,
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
        with_root(text, |root| parse_root(root, env)).map_err(|problem| ConfigError::invalid(path, problem))
    }
}

/// Parses the configuration `text`, in the current or the legacy format, and passes its top level to `read`.
fn with_root<T>(
    text: &str,
    read: impl FnOnce(&KeyCheckedYamlMapping<'_>) -> Result<T, ConfigProblem>,
) -> Result<T, ConfigProblem> {
    read(&KeyCheckedYamlMapping::root(&legacy::parse_config(text)?, &CONFIG_KEYS)?)
}

/// Reads the configuration file at `path`, and passes its text to `parse`.
fn load_with<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, ConfigProblem>) -> Result<T, ConfigError> {
    parse(&read_config_file(path)?).map_err(|problem| ConfigError::invalid(path, problem))
}

fn parse_root(
    root: &KeyCheckedYamlMapping<'_>,
    env: &EnvironmentVariables,
) -> Result<CliConfig, ConfigProblem> {
    root.check_types()?;
    parse_choice::<keys::RegistryStorageKind>(&root.section("registry")?, "type", env)?;
    Ok(CliConfig {
        provider: parse_choice(&root.section("machine")?, "provider", env)?,
        engine: parse_engine(&root.section("engine")?, env)?,
        jetstream: JetStreamSection::parse(&root.section("jetstream")?, |field| {
            expand::expand_field(field, env)
        })?,
        machines: root.get_or_default("machines").parse_list(|item| expand::expand_field(item, env))?,
    })
}

/// Parses the value of `key`, if present, as a variant of the enum `T`.
fn parse_choice<T: DeserializeOwned>(
    table: &KeyCheckedYamlMapping<'_>,
    key: &str,
    env: &EnvironmentVariables,
) -> Result<Option<T>, ConfigProblem> {
    let Some(field) = table.get(key) else { return Ok(None) };
    let text = expand::expand_field(&field, env)?;
    serde_json::from_value(text.as_str().into()).map_err(|_| {
        let allowed = field.key().map(ConfigKey::allowed_values).unwrap_or_default();
        field.problem(format!("unknown value `{text}`"), format!("use {}", allowed.join(" or ")))
    })
}

fn parse_engine(
    table: &KeyCheckedYamlMapping<'_>,
    env: &EnvironmentVariables,
) -> Result<EngineBinarySelectionConfig, ConfigProblem> {
    let text = |key| expand::expand_optional(table, key, env);
    let kind = parse_choice(table, "kind", env)?;
    let binary = text("binary")?.map(PathBuf::from);
    if binary.as_ref().is_some_and(|path| !path.is_absolute()) {
        return Err(table.problem(
            "engine.binary",
            "the value is not an absolute path",
            "use a path that starts with /",
        ));
    }
    let download = match (text("download_url")?, text("sha256")?) {
        (None, None) => None,
        (Some(url), Some(sha256)) => Some(parse_download(table, &url, &sha256)?),
        (Some(_), None) => {
            return Err(table.problem(
                "engine.sha256",
                "missing",
                "set engine.sha256 to the output of `sha256sum FILE`, so that the download can be verified",
            ));
        }
        (None, Some(_)) => {
            return Err(table.problem(
                "engine.download_url",
                "missing",
                "set engine.download_url to the URL of the engine binary",
            ));
        }
    };
    Ok(EngineBinarySelectionConfig { kind, binary, download })
}

/// Validates the engine's download URL and checksum. Errors never include the URL because it may contain a token.
fn parse_download(
    table: &KeyCheckedYamlMapping<'_>,
    url: &str,
    sha256: &str,
) -> Result<BinaryDownloadUrlAndDigest, ConfigProblem> {
    let parsed = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "https" | "http" | "file"));
    let Some(url) = parsed else {
        return Err(table.problem(
            "engine.download_url",
            "the value is not an https, http or file URL",
            "use the form https://host/path",
        ));
    };
    if !url.username().is_empty() || url.password().is_some() {
        let problem = "the URL contains a user name or a password, which would end up in logs";
        return Err(table.problem("engine.download_url", problem, "use a URL without credentials"));
    }
    let sha256 = sha256.parse().map_err(|err: ParseSha256Error| {
        table.problem("engine.sha256", err.to_string(), "use the output of `sha256sum FILE`")
    })?;
    Ok(BinaryDownloadUrlAndDigest { url, sha256 })
}

#[cfg(test)]
mod tests;
