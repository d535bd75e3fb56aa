//! The `registry` section, which specifies where forests are recorded. Only commands that need the registry read it and
//! expand its variables.

use std::path::{Path, PathBuf};

use forest_core::secret::Secret;
use forest_core::yaml::{ConfigError, Problem, Table};

use super::{VOCABULARY, earlier, expand, one_of};
use crate::environment::Environment;
use crate::webdav::{Login, Place};

/// Valid values of `registry.type`.
pub(super) const TYPES: [&str; 2] = ["storagebox", "local"];

/// Location of the registry.
#[derive(Debug)]
pub enum RegistryAt {
    /// On a WebDAV server, such as a Storage Box.
    Storagebox(Place, Login),
    /// In a local or mounted directory. Holds the path of the registry file.
    Directory(PathBuf),
}

/// Reads the `registry` section of the file at `path`. Returns `None` if only the default registry for local forests
/// applies.
pub fn load(path: &Path, env: &Environment) -> Result<Option<RegistryAt>, ConfigError> {
    let text = super::load(path)?;
    parse(&text, env).map_err(|problem| ConfigError::invalid(path, problem))
}

pub(super) fn parse(text: &str, env: &Environment) -> Result<Option<RegistryAt>, Problem> {
    let node = earlier::read(text)?;
    let root = Table::root(&node, &VOCABULARY)?;
    let table = root.section("registry")?;
    let Some(field) = table.get("type") else {
        return Ok(None);
    };
    let kind = expand::text(&field, env)?;
    match one_of(&field, &TYPES, &kind)? {
        "local" => directory(&table, env),
        _ => storagebox(&table, env).map(Some),
    }
}

/// Returns the registry password in `text`, if there is one, even if the rest of the section is incomplete.
pub fn password(text: &str, env: &Environment) -> Option<Secret> {
    let node = earlier::read(text).ok()?;
    let table = Table::root(&node, &VOCABULARY).ok()?.section("registry").ok()?;
    table.get("password").and_then(|field| expand::text(&field, env).ok()).map(Secret::from)
}

/// SMB access to the registry's directory, which nodes use to mount the share.
#[derive(Debug, Clone)]
pub struct Share {
    /// Mount source in the form `//host/share/directory`.
    pub source: String,
    /// The SMB user.
    pub username: String,
    pub password: Secret,
}

/// Returns the access details of the Storage Box: the registry's WebDAV location, its credentials, and the SMB share
/// for the nodes. Returns `None` if the registry is not on a Storage Box.
pub fn storage(path: &Path, env: &Environment) -> Result<Option<(Place, Login, Share)>, ConfigError> {
    let text = super::load(path)?;
    both_doors(&text, env).map_err(|problem| ConfigError::invalid(path, problem))
}

pub(super) fn both_doors(text: &str, env: &Environment) -> Result<Option<(Place, Login, Share)>, Problem> {
    let Some(RegistryAt::Storagebox(place, login)) = parse(text, env)? else {
        return Ok(None);
    };
    let node = earlier::read(text)?;
    let table = Table::root(&node, &VOCABULARY)?.section("registry")?;
    let host = table.get("storagebox_host").map(|field| expand::text(&field, env)).transpose()?;
    let host = host.unwrap_or_else(|| place.host().to_owned());
    let share = Share {
        source: source(&host, &login.username, &place.folders()),
        username: login.username.clone(),
        password: login.password.clone(),
    };
    Ok(Some((place, login, share)))
}

/// Builds the SMB mount source. The main account's share is named `backup`, and a subaccount's share is named after its
/// user. `dir_segments` is the directory part of the WebDAV URL.
pub fn source(host: &str, username: &str, folders: &[String]) -> String {
    let share = if username.contains("-sub") { username } else { "backup" };
    let below: String = folders.iter().map(|folder| format!("/{folder}")).collect();
    format!("//{host}/{share}{below}")
}

fn directory(table: &Table<'_>, env: &Environment) -> Result<Option<RegistryAt>, Problem> {
    let Some(field) = table.get("path") else {
        return Ok(None);
    };
    let path = PathBuf::from(expand::text(&field, env)?);
    if !path.is_absolute() || path.extension().is_none_or(|extension| extension != "json") {
        let remedy = "use the file's full path, such as /mnt/forest/registry.json";
        return Err(field.problem("is not the absolute path of a .json file", remedy));
    }
    Ok(Some(RegistryAt::Directory(path)))
}

fn storagebox(table: &Table<'_>, env: &Environment) -> Result<RegistryAt, Problem> {
    let text = |key, example| {
        let field = table.require(key, example)?;
        Ok((expand::text(&field, env)?, field))
    };
    let (url, field) = text("url", "https://u12345.your-storagebox.de/morpheus/registry.json")?;
    let place = Place::parse(&url).map_err(|err| field.problem(err.what, err.remedy))?;
    let (username, _) = text("username", "u12345")?;
    let (password, _) = text("password", "\"${STORAGEBOX_PASSWORD}\"")?;
    Ok(RegistryAt::Storagebox(place, Login { username, password: Secret::from(password) }))
}
