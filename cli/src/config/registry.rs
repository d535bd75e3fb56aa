//! The `registry` section, which specifies where forests are recorded. Only commands that need the registry read it and
//! expand its variables.

use std::path::{Path, PathBuf};

use forest_basics::secret::Secret;
use forest_basics::yaml::{ConfigError, ConfigField, ConfigProblem};
use forest_webdav::{WebDavCredentials, WebDavRegistryUrl};

use super::keys::RegistryStorageKind;
use super::{expand, load_with, with_root};
use crate::host::environment::EnvironmentVariables;

/// Location of the registry.
#[derive(Debug)]
pub enum RegistryConfig {
    /// The registry is on a WebDAV server, such as a Storage Box.
    Storagebox(WebDavRegistryUrl, WebDavCredentials),
    /// The registry is in a local or mounted directory. Holds the path of the registry file.
    Directory(PathBuf),
}

/// Reads the `registry` section of the configuration file at `path`. Returns `None` if only the default registry for
/// local forests applies.
pub fn load(path: &Path, env: &EnvironmentVariables) -> Result<Option<RegistryConfig>, ConfigError> {
    load_with(path, |text| parse(text, env))
}

pub(super) fn parse(text: &str, env: &EnvironmentVariables) -> Result<Option<RegistryConfig>, ConfigProblem> {
    with_root(text, |root| {
        let table = root.at("registry");
        match expand::decode(&table.at("type"), env)? {
            None => Ok(None),
            Some(RegistryStorageKind::Local) => parse_directory_registry(&table, env),
            Some(RegistryStorageKind::Storagebox) => parse_webdav_registry(&table, env).map(Some),
        }
    })
}

/// Returns the registry password in the configuration `text`, if there is one, even if the rest of the section is
/// incomplete.
pub fn password(text: &str, env: &EnvironmentVariables) -> Option<Secret> {
    expanded_value(text, "password", env).ok()?.map(Secret::from)
}

fn expanded_value(
    text: &str,
    key: &str,
    env: &EnvironmentVariables,
) -> Result<Option<String>, ConfigProblem> {
    with_root(text, |root| expand::decode(&root.at("registry").at(key), env))
}

/// SMB access to the registry's directory, which nodes use to mount the share.
#[derive(Debug, Clone)]
pub struct SmbShare {
    /// Mount source in the form `//host/share/directory`.
    pub source: String,
    /// The SMB user with which nodes mount the share.
    pub username: String,
    pub password: Secret,
}

/// How the CLI and the nodes reach a Storage Box.
#[derive(Debug)]
pub struct StorageBoxConfig {
    /// The registry's WebDAV location, which the CLI uses.
    pub location: WebDavRegistryUrl,
    /// The login for `location`.
    pub credentials: WebDavCredentials,
    /// The same directory as the nodes mount it.
    pub share: SmbShare,
}

/// Returns the access details of the Storage Box, or `None` if the registry is not on one.
pub fn load_storage_box(
    path: &Path,
    env: &EnvironmentVariables,
) -> Result<Option<StorageBoxConfig>, ConfigError> {
    load_with(path, |text| parse_storage_box(text, env))
}

pub(super) fn parse_storage_box(
    text: &str,
    env: &EnvironmentVariables,
) -> Result<Option<StorageBoxConfig>, ConfigProblem> {
    let Some(RegistryConfig::Storagebox(location, credentials)) = parse(text, env)? else {
        return Ok(None);
    };
    let host = expanded_value(text, "storagebox_host", env)?.unwrap_or_else(|| location.host().to_owned());
    let share = SmbShare {
        source: smb_source(&host, &credentials.username, &location.dir_segments()),
        username: credentials.username.clone(),
        password: credentials.password.clone(),
    };
    Ok(Some(StorageBoxConfig { location, credentials, share }))
}

/// Builds the SMB mount source of a Hetzner Storage Box. The main account's share is named `backup`, and a subaccount's
/// share is named after its user. `dir_segments` is the directory part of the WebDAV URL.
pub fn smb_source(host: &str, username: &str, dir_segments: &[String]) -> String {
    let share = if username.contains("-sub") { username } else { "backup" };
    let subpath: String = dir_segments.iter().map(|segment| format!("/{segment}")).collect();
    format!("//{host}/{share}{subpath}")
}

fn parse_directory_registry(
    table: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<Option<RegistryConfig>, ConfigProblem> {
    let Some(field) = table.get("path") else {
        return Ok(None);
    };
    let path: PathBuf = expand::decode(&field, env)?;
    if !path.is_absolute() || path.extension().is_none_or(|extension| extension != "json") {
        let remedy = "use the file's full path, such as /mnt/forest/registry.json";
        return Err(field.problem("the value is not the absolute path of a .json file", remedy));
    }
    Ok(Some(RegistryConfig::Directory(path)))
}

fn parse_webdav_registry(
    table: &ConfigField<'_>,
    env: &EnvironmentVariables,
) -> Result<RegistryConfig, ConfigProblem> {
    let text = |key| expand::decode::<String>(&table.require(key)?, env);
    let location = WebDavRegistryUrl::parse(&text("url")?)
        .map_err(|err| table.problem_at("url", err.problem, err.remedy))?;
    let credentials = WebDavCredentials { username: text("username")?, password: text("password")?.into() };
    Ok(RegistryConfig::Storagebox(location, credentials))
}
