//! Locates, parses and validates `config.yaml`. Secrets in it are never displayed.
//!
//! `${NAME}` refers to an environment variable intended for morpheus. It is expanded only when the value is used, so an
//! unset variable does not fail a command that does not need it.

pub mod earlier;
pub mod edit;
mod expand;
mod find;
mod machine;
pub mod registry;
mod show;
mod vocabulary;

use std::path::{Path, PathBuf};

use forest_core::program::NotSha256;
use forest_core::yaml::raw::Node;
use forest_core::yaml::{ConfigError, Field, Problem, Table};
use url::Url;

pub use expand::stranger;
pub use find::{find, load};
pub use forest_core::program::{Download, EngineKind};
pub use machine::{Machine, machine, token};
pub use registry::RegistryAt;
pub use show::{value, values};
pub use vocabulary::{VOCABULARY, is_secret};

use crate::environment::Environment;

/// The configuration template that `morpheus init` writes.
pub const TEMPLATE: &str = include_str!("../../config.example.yaml");

/// The general settings. The other sections are only checked for their structure here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// The provider of machines, or `None` if none is configured.
    pub provider: Option<Provider>,
    /// Existing machines, as SSH destinations.
    pub machines: Vec<String>,
    /// The engine that nodes run.
    pub engine: Engine,
}

/// The value of `machine.provider`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// Hetzner Cloud servers.
    Hetzner,
    /// The local machine.
    Local,
    /// Existing machines, reached over SSH.
    Ssh,
}

/// The `engine` section.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Engine {
    /// `nats-server` or `nimsforest`, if specified.
    pub kind: Option<EngineKind>,
    /// Absolute path of the engine binary.
    pub binary: Option<PathBuf>,
    /// Download URL and checksum of the engine binary.
    pub download: Option<Download>,
}

impl Config {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if the file is unreadable or invalid. A validation error includes the line and column.
    pub fn load(path: &Path, env: &Environment) -> Result<Self, ConfigError> {
        Self::parse(&load(path)?, path, env)
    }

    /// Parses and validates `text`. `path` is used only in error messages.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] with the line and column of the problem.
    pub fn parse(text: &str, path: &Path, env: &Environment) -> Result<Self, ConfigError> {
        earlier::read(text)
            .and_then(|node| settings(&node, env))
            .map_err(|problem| ConfigError::invalid(path, problem))
    }
}

fn settings(node: &Node, env: &Environment) -> Result<Config, Problem> {
    let root = Table::root(node, &VOCABULARY)?;
    let machine = root.section("machine")?;
    form(&machine)?;
    let table = root.section("registry")?;
    if let Some(field) = table.get("type") {
        one_of(&field, &registry::TYPES, expand::text(&field, env)?.as_str())?;
    }
    texts(&table, &["url", "path", "storagebox_host", "username", "password"])?;
    texts(&root.section("secrets")?, &["hetzner_api_token"])?;
    let provider = machine.get("provider").map(|field| provider(&field, env)).transpose()?;
    let engine = engine(&root.section("engine")?, env)?;
    let machines = match root.get("machines") {
        Some(field) => field.list()?.iter().map(|item| expand::text(item, env)).collect::<Result<_, _>>()?,
        None => Vec::new(),
    };
    Ok(Config { provider, machines, engine })
}

/// Checks the structure of the `machine` section, except for `provider`.
fn form(machine: &Table<'_>) -> Result<(), Problem> {
    let hetzner = machine.section("hetzner")?;
    texts(&hetzner, &["server_type", "image", "location"])?;
    if let Some(field) = hetzner.get("server_type_fallback") {
        for item in field.list()? {
            item.text()?;
        }
    }
    texts(&machine.section("ssh")?, &["key_name", "key_path"])?;
    if let Some(field) = machine.section("ipv4")?.get("enabled") {
        field.flag()?;
    }
    Ok(())
}

fn texts(table: &Table<'_>, keys: &[&'static str]) -> Result<(), Problem> {
    keys.iter().filter_map(|key| table.get(key)).try_for_each(|field| field.text().map(drop))
}

fn one_of<'a>(field: &Field<'_>, known: &[&'a str], text: &str) -> Result<&'a str, Problem> {
    known.iter().copied().find(|known| *known == text).ok_or_else(|| {
        field.problem(format!("unknown value `{text}`"), format!("use {}", known.join(" or ")))
    })
}

fn provider(field: &Field<'_>, env: &Environment) -> Result<Provider, Problem> {
    let text = expand::text(field, env)?;
    Ok(match one_of(field, &["hetzner", "local", "ssh"], &text)? {
        "local" => Provider::Local,
        "ssh" => Provider::Ssh,
        _ => Provider::Hetzner,
    })
}

fn engine(table: &Table<'_>, env: &Environment) -> Result<Engine, Problem> {
    let text = |key| table.get(key).map(|field| expand::text(&field, env)).transpose();
    let kind = match table.get("kind") {
        None => None,
        Some(field) => EngineKind::named(one_of(&field, &EngineKind::NAMES, &expand::text(&field, env)?)?),
    };
    let binary = text("binary")?.map(PathBuf::from);
    if binary.as_ref().is_some_and(|path| !path.is_absolute()) {
        return Err(table.problem("engine.binary", "is not an absolute path", "use a path that starts with /"));
    }
    let download = match (text("download_url")?, text("sha256")?) {
        (None, None) => None,
        (Some(url), Some(sha256)) => Some(download(table, &url, &sha256)?),
        (Some(_), None) => {
            return Err(table.problem(
                "engine.sha256",
                "missing",
                "set it to the output of `sha256sum FILE`, so that the download can be verified",
            ));
        }
        (None, Some(_)) => {
            return Err(table.problem("engine.download_url", "missing",
                "set it to the URL of the engine binary"));
        }
    };
    Ok(Engine { kind, binary, download })
}

/// Validates the download settings. Errors never include the URL because it may contain a token.
fn download(table: &Table<'_>, url: &str, sha256: &str) -> Result<Download, Problem> {
    let parsed = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "https" | "http" | "file"));
    let Some(url) = parsed else {
        return Err(table.problem(
            "engine.download_url",
            "is not an https, http or file URL",
            "use the form https://host/path",
        ));
    };
    if !url.username().is_empty() || url.password().is_some() {
        let what = "contains a user name or a password, which would end up in logs";
        return Err(table.problem("engine.download_url", what, "use a URL without them"));
    }
    let sha256 = sha256.parse().map_err(|err: NotSha256| {
        table.problem("engine.sha256", err.to_string(), "use the output of `sha256sum FILE`")
    })?;
    Ok(Download { url, sha256 })
}

#[cfg(test)]
mod tests;
