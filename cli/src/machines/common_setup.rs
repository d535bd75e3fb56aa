//! The parts of the operator's setup that all providers have in common: the configuration file and the shares.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use async_trait::async_trait;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::suggested_command::fill_placeholder;

use super::checks::{Finding, Setup, SetupCheck};
use super::context::CliCommandContext;
use super::ssh;
use crate::binaries::upgrade_check::require_supported_file;
use crate::config::CliConfig;
use crate::error::CliError;
use crate::share::registry_client::{RegistryClient, run_trial_update};
use crate::ui::pluralize;

/// The configuration file and the shares, or the errors from opening them.
pub(super) struct CommonSetup<'a> {
    pub(super) cx: &'a CliCommandContext<'a>,
    pub(super) config_path: Option<&'a Path>,
    pub(super) config: Result<CliConfig, CliError>,
    pub(super) share: Result<Option<RegistryClient>, CliError>,
}

#[async_trait(?Send)]
impl Setup for CommonSetup<'_> {
    async fn check(&mut self, check: SetupCheck) -> Result<Finding, CliError> {
        // Without the configuration, it is not even known which checks apply.
        let engine = &self.config.as_ref().map_err(Clone::clone)?.engine;
        Ok(match (check, &self.share) {
            (SetupCheck::ConfigFile, _) => Finding::Pass(match self.config_path {
                Some(path) => path.display().to_string(),
                None => "there is none, and only cloud forests need one".to_owned(),
            }),
            (SetupCheck::ConfigPermissions, _) => {
                self.config_path.map_or(Finding::NotApplicable, check_permissions)
            }
            (SetupCheck::EngineBinary, _) => match (&engine.binary, &engine.download) {
                (Some(binary), None) => {
                    require_supported_file(binary)?;
                    Finding::Pass(binary.display().to_string())
                }
                _ => Finding::NotApplicable,
            },
            (SetupCheck::ShareConfig | SetupCheck::ShareDirectory, Err(error)) => return Err(error.clone()),
            (SetupCheck::ShareDirectory, Ok(Some(share))) => check_directory(share)?,
            (SetupCheck::WriteAccess, Ok(Some(share))) if share.directory_exists()? => {
                check_write_access(share)?
            }
            (SetupCheck::Registry, Ok(Some(share))) => {
                Finding::Pass(pluralize(share.read_or_empty()?.forest_names().len(), "forest"))
            }
            (SetupCheck::Backups, Ok(Some(share))) => check_backups(share)?,
            (SetupCheck::BuiltInShares, _) => check_built_in_shares(self.cx),
            _ => Finding::NotApplicable,
        })
    }
}

/// Warns if other users can access the configuration file, because it may contain secrets.
fn check_permissions(path: &Path) -> Finding {
    let is_exposed = path.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o077 != 0);
    if !is_exposed {
        return Finding::NotApplicable;
    }
    let path = path.display();
    Finding::Warn(format!(
        "{path} is accessible to other users; if it contains a secret, run: chmod 600 {path}"
    ))
}

fn check_directory(share: &RegistryClient) -> Result<Finding, CliError> {
    let directory = share.backend().display_path("");
    if share.directory_exists()? {
        return Ok(Finding::Pass(directory));
    }
    // This fails as a plant would, unless the directory is one that a plant creates.
    share.read_or_empty()?;
    Ok(Finding::Warn(format!("{directory} does not exist yet; `morpheus plant` creates it")))
}

/// Runs the steps of a registry update on scratch files.
fn check_write_access(share: &RegistryClient) -> Result<Finding, CliError> {
    match run_trial_update(share.backend()) {
        // Not a failure: another writer holds the lease, or left a stale one that is taken over within a minute.
        Err(error) if error.reason == Reason::RegistryLeaseHeld => return Ok(Finding::Warn(error.message)),
        result => result?,
    }
    let detail = match share.supports_if_match() {
        Some(true) => "the share is writable, and the server detects concurrent changes (If-Match)",
        Some(false) => "the share is writable; only the lease prevents concurrent updates (no If-Match)",
        None => "the share is writable",
    };
    Ok(Finding::Pass(detail.to_owned()))
}

/// Checks that the backups can be listed, although the agents write them as root.
fn check_backups(share: &RegistryClient) -> Result<Finding, CliError> {
    let mut count = 0;
    for forest in share.read_or_empty()?.forest_names().iter().filter_map(|name| name.parse().ok()) {
        count += share.backups(&forest).ids().map_err(|error| name_forest(&error.into(), &forest))?.len();
    }
    Ok(Finding::Pass(pluralize(count, "backup")))
}

/// Checks that the host of each built-in share responds.
fn check_built_in_shares(cx: &CliCommandContext<'_>) -> Finding {
    let check = |forest: &ForestId| match ssh::share::open(forest, cx)?.outage() {
        Some(error) => Err(name_forest(&error, forest)),
        None => Ok(format!("that of {forest} responds")),
    };
    Finding::Each(ssh::share::known_forests(cx.env).iter().map(check).collect())
}

/// Completes the commands in a remedy. The user interface cannot, because `config check` concerns no single forest.
fn name_forest(error: &CliError, forest: &ForestId) -> CliError {
    CliError::new(error.reason, fill_placeholder(&error.message, "FOREST", forest.as_str()))
}
