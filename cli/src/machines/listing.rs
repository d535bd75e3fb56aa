//! Lists the forests that this machine can find, without contacting their nodes.

use forest_basics::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::context::{CliCommandContext, open_configured_registry};
use super::services::LocalProcesses as _;
use super::shares::open_local_provider;
use super::shares::share_of;
use super::shutdown::ForestShutdown;
use super::ssh::share::{self, built_in_forests};
use crate::config::{locate_config, registry};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::record::{ForestLifecycleStatus, ForestRecord};

/// One forest in the output of `list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ForestListing {
    pub forest_id: String,
    /// The provider of the forest's machines. It is `null` for a hand-made forest.
    pub provider: Option<String>,
    pub location: Option<String>,
    /// The forest's size at planting: `small`, `medium`, `large` or `custom`.
    pub size: Option<String>,
    /// The status in the registry, where other programs may write their own.
    pub status: Option<String>,
    /// The forest's creation time, in RFC 3339.
    pub created_at: Option<String>,
    pub nodes: usize,
    /// Number of nodes with a running agent. It is `null` for a remote forest.
    pub running: Option<usize>,
    /// How the processes of a local forest ended, if none is running.
    #[serde(skip)]
    pub shutdown: Option<ForestShutdown>,
}

impl ForestListing {
    /// Returns the status, or `None` if it is not one that morpheus writes.
    pub(crate) fn lifecycle_status(&self) -> Option<ForestLifecycleStatus> {
        serde_json::from_value(self.status.as_deref()?.into()).ok()
    }
}

/// The forests that this machine can find.
pub(crate) struct FoundForests {
    pub(crate) forests: Vec<ForestListing>,
    /// The reason why those of the configured registry are missing, if they are.
    pub(crate) registry_error: Option<CliError>,
}

/// Lists the local forests, those with a built-in share as they were last seen, and those in the configured registry. If
/// that registry cannot be read, returns the others together with the error.
///
/// # Errors
/// Returns a [`CliError`] if the local registry cannot be read, or if local forests are unsupported and the configured
/// registry cannot be read.
pub(crate) fn list_forests(cx: &CliCommandContext<'_>) -> Result<FoundForests, CliError> {
    let local = open_local_provider(cx.config_path, cx.env)?;
    let mut forests = Vec::new();
    if let Some(local) = &local {
        forests = summarize_forests(&local.registry_client.read_unverified()?);
        for forest in &mut forests {
            let Ok(id) = forest.forest_id.parse::<ForestId>() else { continue };
            let nodes = local.nodes_with_directory(&id);
            forest.running = Some(nodes.iter().filter(|node| local.is_agent_running(&id, node)).count());
            forest.shutdown = local.detect_shutdown(&id);
        }
    }

    for id in built_in_forests(cx.env) {
        forests.extend(
            share::own_copies(&id, cx).read_unverified().map(|registry| summarize_forest(&registry, &id)),
        );
    }

    match open_configured_registry(cx)
        .and_then(|client| client.map(|client| client.read_unverified()).transpose())
    {
        Ok(registry) => forests.extend(registry.iter().flat_map(summarize_forests)),
        Err(error) if local.is_none() && forests.is_empty() => return Err(error),
        Err(error) => return Ok(FoundForests { forests, registry_error: Some(error) }),
    }
    Ok(FoundForests { forests, registry_error: None })
}

/// Returns the forest `id` that [`open_forest`](super::dispatch::open_forest) would find, or `None` if the name is free.
///
/// # Errors
/// Returns a [`CliError`] if a registry exists and cannot be read.
pub(crate) fn find_forest(
    id: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<Option<ForestListing>, CliError> {
    let find = |registry: &Registry| {
        if registry.forest(id).is_none() && registry.entries(id).is_empty() {
            return None;
        }
        Some(summarize_forest(registry, id))
    };

    if let Some(local) = open_local_provider(cx.config_path, cx.env)?
        && let Some(forest) = find(&local.registry_client.read_unverified()?)
    {
        return Ok(Some(forest));
    }
    let registry = share_of(id, cx)?.map(|client| client.read_or_empty()).transpose()?;
    Ok(registry.as_ref().and_then(find))
}

fn summarize_forests(registry: &Registry) -> Vec<ForestListing> {
    let ids = registry.forest_names().into_iter().filter_map(|name| name.parse().ok());
    ids.map(|id| summarize_forest(registry, &id)).collect()
}

fn summarize_forest(registry: &Registry, id: &ForestId) -> ForestListing {
    let record = registry.forest(id);
    let text =
        |key: &str| record.and_then(|record| record.get(key)).and_then(Value::as_str).map(str::to_owned);
    ForestListing {
        forest_id: id.to_string(),
        provider: text("provider"),
        location: text("location"),
        size: text("size"),
        status: text("status"),
        created_at: text("created_at"),
        nodes: forest_members(registry, id).map_or_else(|| registry.entries(id).len(), |nodes| nodes.len()),
        running: None,
        shutdown: None,
    }
}

/// Returns the members that the registry lists for a forest, or `None` if morpheus did not plant it.
pub(crate) fn forest_members(registry: &Registry, id: &ForestId) -> Option<Vec<NodeId>> {
    ForestRecord::from_registry(registry, id).map(|record| record.members)
}

/// Returns the forest for a command that names none: that of `MORPHEUS_FOREST`, or else the only one that can exist.
pub(crate) fn default_forest(env: &EnvironmentVariables) -> Option<String> {
    env.get("MORPHEUS_FOREST").map(str::to_owned).or_else(|| sole_forest(env))
}

/// Returns the name of the only forest that this machine knows, unless a registry is configured.
fn sole_forest(env: &EnvironmentVariables) -> Option<String> {
    let configured_registry =
        locate_config(None, env).path.filter(|path| path.exists()).map(|path| registry::load(&path, env));
    let mut names = local_forest_names(env).ok()?;
    names.extend(built_in_forests(env).iter().map(ToString::to_string));

    let has_no_registry = matches!(configured_registry, None | Some(Ok(None)));
    if has_no_registry && names.len() == 1 { names.pop() } else { None }
}

/// Returns the names of the local forests.
pub(crate) fn local_forest_names(env: &EnvironmentVariables) -> Result<Vec<String>, CliError> {
    let registry =
        open_local_provider(None, env)?.map(|local| local.registry_client.read_unverified()).transpose()?;
    Ok(registry.map(|registry| registry.forest_names()).unwrap_or_default())
}
