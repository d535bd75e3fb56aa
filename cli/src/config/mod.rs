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
pub mod registry;
mod show;

use std::path::{Path, PathBuf};

use forest_core::binary::ParseSha256Error;
use forest_core::yaml::raw::YamlNode;
use forest_core::yaml::{ConfigError, ConfigField, ConfigProblem, KeyCheckedYamlMapping};
use url::Url;

pub use expand::find_disallowed_variable;
pub use find::{locate_config, read_config_file};
pub use forest_core::binary::{BinaryDownloadUrlAndDigest, EngineKind};
pub use keys::{CONFIG_KEYS, is_secret};
pub use machine::{CloudMachineConfig, load_api_token, load_machine_config};
pub use registry::RegistryConfig;
pub use show::{display_value, display_values};

use crate::environment::EnvironmentVariables;

/// The configuration template that `morpheus init` writes.
pub const TEMPLATE: &str = include_str!("../../config.example.yaml");

/// The general settings in the morpheus configuration file: provider, machines and engine. The other sections are only
/// checked for their structure here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CliConfig {
    /// The provider of machines, or `None` if none is configured.
    pub provider: Option<MachineProviderKind>,
    /// Existing machines, as SSH destinations.
    pub machines: Vec<String>,
    /// The engine that nodes run.
    pub engine: EngineBinarySelectionConfig,
}

/// The kind of provider that supplies machines for nodes, as set by `machine.provider`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineProviderKind {
    /// Nodes run on Hetzner Cloud servers.
    Hetzner,
    /// Nodes run on the local machine.
    Local,
    /// Nodes run on existing machines, reached over SSH.
    Ssh,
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
        legacy::parse_config(text)
            .and_then(|node| parse_root(&node, env))
            .map_err(|problem| ConfigError::invalid(path, problem))
    }
}

fn parse_root(node: &YamlNode, env: &EnvironmentVariables) -> Result<CliConfig, ConfigProblem> {
    let root = KeyCheckedYamlMapping::root(node, &CONFIG_KEYS)?;
    let machine = root.section("machine")?;
    check_machine_section(&machine)?;
    let table = root.section("registry")?;
    if let Some(field) = table.get("type") {
        require_one_of(&field, &registry::REGISTRY_TYPES, expand::expand_field(&field, env)?.as_str())?;
    }
    require_strings(&table, &["url", "path", "storagebox_host", "username", "password"])?;
    require_strings(&root.section("secrets")?, &["hetzner_api_token"])?;
    let provider = machine.get("provider").map(|field| parse_provider(&field, env)).transpose()?;
    let engine = parse_engine(&root.section("engine")?, env)?;
    let machines = match root.get("machines") {
        Some(field) => {
            field.list()?.iter().map(|item| expand::expand_field(item, env)).collect::<Result<_, _>>()?
        }
        None => Vec::new(),
    };
    Ok(CliConfig { provider, machines, engine })
}

/// Checks the structure of the configuration's `machine` section, except for `provider`.
fn check_machine_section(machine: &KeyCheckedYamlMapping<'_>) -> Result<(), ConfigProblem> {
    let hetzner = machine.section("hetzner")?;
    require_strings(&hetzner, &["server_type", "image", "location"])?;
    if let Some(field) = hetzner.get("server_type_fallback") {
        for item in field.list()? {
            item.text()?;
        }
    }
    require_strings(&machine.section("ssh")?, &["key_name", "key_path"])?;
    if let Some(field) = machine.section("ipv4")?.get("enabled") {
        field.as_bool()?;
    }
    Ok(())
}

fn require_strings(table: &KeyCheckedYamlMapping<'_>, keys: &[&'static str]) -> Result<(), ConfigProblem> {
    keys.iter().filter_map(|key| table.get(key)).try_for_each(|field| field.text().map(drop))
}

fn require_one_of<'a>(
    field: &ConfigField<'_>,
    allowed: &[&'a str],
    text: &str,
) -> Result<&'a str, ConfigProblem> {
    allowed.iter().copied().find(|allowed| *allowed == text).ok_or_else(|| {
        field.problem(format!("unknown value `{text}`"), format!("use {}", allowed.join(" or ")))
    })
}

fn parse_provider(
    field: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<MachineProviderKind, ConfigProblem> {
    let text = expand::expand_field(field, env)?;
    Ok(match require_one_of(field, &["hetzner", "local", "ssh"], &text)? {
        "local" => MachineProviderKind::Local,
        "ssh" => MachineProviderKind::Ssh,
        _ => MachineProviderKind::Hetzner,
    })
}

fn parse_engine(
    table: &KeyCheckedYamlMapping<'_>,
    env: &EnvironmentVariables,
) -> Result<EngineBinarySelectionConfig, ConfigProblem> {
    let text = |key| table.get(key).map(|field| expand::expand_field(&field, env)).transpose();
    let kind = match table.get("kind") {
        None => None,
        Some(field) => EngineKind::from_name(require_one_of(
            &field,
            &EngineKind::NAMES,
            &expand::expand_field(&field, env)?,
        )?),
    };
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
