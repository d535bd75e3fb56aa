//! The context of a command and the forest that it has opened, for all providers.

use std::path::Path;

use forest_basics::id::ForestId;
use forest_core::registry::Registry;

use super::Provider;
use super::discovery::LocatedForest;
use super::ssh::pool::SshConnections;
use crate::config::{UploadGuard, locate_config, registry};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::record::ForestRecord;
use crate::share::operation_lock::OperationLock;
use crate::share::registry_client::RegistryClient;
use crate::ui::Ui;

/// The configuration path, environment and terminal UI with which a CLI command runs.
pub(crate) struct CliCommandContext<'a> {
    /// Value of `--config`.
    pub(crate) config_path: Option<&'a Path>,
    pub(crate) env: &'a EnvironmentVariables,
    pub(crate) ui: &'a Ui,
    pub(crate) lock: &'a OperationLock,
    pub(crate) ssh: SshConnections,
}

impl CliCommandContext<'_> {
    /// Returns the check for the variables and files that the command uploads.
    pub(crate) fn upload_guard(&self) -> UploadGuard<'_> {
        UploadGuard::new(self.config_path, self.env)
    }

    /// Reads the registry. If it has `forest` and the command changes it, the forest is locked and the registry is read
    /// again, because the previous holder may have changed it. A command that changes nothing takes `share` offline if that
    /// fails and this machine's copy has the forest.
    pub(super) async fn read_and_lock(
        &self,
        share: &mut RegistryClient,
        forest: Option<&ForestId>,
    ) -> Result<Registry, CliError> {
        let Some(forest) = forest else { return share.read_unverified() };
        let registry = match share.read(forest) {
            Err(error) if self.lock.is_never_needed() => {
                *share = share.offline(error.clone());
                share.read(forest).ok().filter(|copy| copy.forest(forest).is_some()).ok_or(error)?
            }
            result => result?,
        };
        if registry.forest(forest).is_none() {
            return Ok(registry);
        }

        let needs_lock = self.lock_at_start(share, forest).await?;
        if needs_lock {
            // The previous holder may have changed the registry since it was read.
            return share.read(forest);
        }
        Ok(registry)
    }

    /// Locks `forest` if the command's policy says so, and returns whether the policy does. An emergency command
    /// continues even if it cannot get the lock.
    pub(super) async fn lock_at_start(
        &self,
        share: &RegistryClient,
        forest: &ForestId,
    ) -> Result<bool, CliError> {
        if !self.lock.is_needed_at_start() {
            return Ok(false);
        }

        if let Err(error) = self.lock.acquire(share, forest).await {
            if !self.lock.is_for_emergency() {
                return Err(error);
            }
            self.ui.print_note(&format!("this command will override the operation lock ({})", error.message));
        }
        Ok(true)
    }

    /// Reads the registry for a plant of `forest`. A plant that is resumed locks the forest first, because another
    /// command could otherwise change the machines after they were surveyed.
    ///
    /// # Errors
    /// Fails if the share is not accessible, or with `busy`.
    pub(crate) async fn read_for_plant(
        &self,
        share: &RegistryClient,
        forest: &ForestId,
    ) -> Result<Registry, CliError> {
        self.ui.set_forest(forest.as_str());
        let registry = share.read_or_empty()?;
        if registry.forest(forest).is_none() {
            return Ok(registry);
        }
        self.lock.acquire(share, forest).await?;
        share.read(forest)
    }

    /// Locks `forest` whoever holds it. This cannot fail, because nothing that an attacker has left on the share may
    /// hold up the command that locks them out.
    pub(crate) async fn take_over_lock(&self, share: &RegistryClient, forest: &ForestId) {
        match self.lock.take_over(share, forest).await {
            Ok(None) => {}
            Ok(Some(holder)) => self.ui.print_note(&format!("took the operation lock from {holder}")),
            Err(error) => {
                self.ui.print_warning(&format!("continuing without the operation lock: {}", error.message));
            }
        }
    }
}

/// The kind of access that a command needs. It decides whether the command works on a forest that morpheus did not plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ForestAccess {
    /// The command needs only the nodes' registry entries, so it works on any forest.
    Observe,
    /// The command needs the machines or an operator, so morpheus must have planted the forest.
    Manage,
}

/// An existing forest, as a command found it.
pub(crate) struct OpenedForest {
    pub(crate) provider: Provider,
    pub(crate) registry: Registry,
    pub(crate) record: ForestRecord,
}

impl OpenedForest {
    /// Finds the addresses of the nodes.
    pub(crate) async fn locate(&self) -> LocatedForest<'_> {
        LocatedForest::locate(&self.provider, &self.registry, self.record.clone()).await
    }
}

/// Opens the configured registry. Returns `None` if only the local registry exists.
pub(crate) fn open_configured_registry(
    cx: &CliCommandContext<'_>,
) -> Result<Option<RegistryClient>, CliError> {
    let Some(path) = locate_config(cx.config_path, cx.env).path else {
        return Ok(None);
    };
    let registry_client = registry::load(&path, cx.env)?.map(RegistryClient::open_configured).transpose()?;
    Ok(registry_client.map(|client| client.with_operator(Some(&path), cx.env).accepting_open_forests()))
}
