//! Opens the places in which a forest may be registered: this machine, its built-in share, or the configured share.

use std::path::Path;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use futures::FutureExt as _;

use super::context::{CliCommandContext, open_configured_registry};
use super::local::LocalForestProvider;
use super::new_operators::follow_new_operators;
use super::ssh::SshProvider;
use super::ssh::share::{self, built_in_forests};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::RegistryClient;

/// Opens the local provider. Returns `None` if this host does not support local forests.
pub(super) fn open_local_provider(
    config_path: Option<&Path>,
    env: &EnvironmentVariables,
) -> Result<Option<LocalForestProvider>, CliError> {
    match LocalForestProvider::open(config_path, env) {
        Ok(local) => Ok(Some(local)),
        Err(err) if err.reason == Reason::NotSupported => Ok(None),
        Err(err) => Err(err),
    }
}

/// Opens the share on which the remote forest `id` would be: its built-in one, or else the configured one.
pub(crate) fn share_of(
    id: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<Option<RegistryClient>, CliError> {
    if built_in_forests(cx.env).contains(id) {
        share::open(id, cx).map(Some)
    } else {
        open_configured_registry(cx)
    }
}

/// Like [`share_of`], for a command that is about to probe the nodes.
pub(super) async fn open_share_of(
    id: Option<&ForestId>,
    cx: &CliCommandContext<'_>,
) -> Result<Option<RegistryClient>, CliError> {
    let Some(id) = id else { return open_configured_registry(cx) };
    let share = share_of(id, cx)?;
    if let Some(share) = share.clone().filter(|share| share.storage.is_built_in()) {
        let provider = SshProvider::open(share.clone(), cx)?;
        provider.connect_early(id, share::own_copies(id, cx)).boxed_local().await;
        // A new operator may have moved the share, so this precedes the lock.
        follow_new_operators(&share, id, cx).await?;
    }
    Ok(share)
}
