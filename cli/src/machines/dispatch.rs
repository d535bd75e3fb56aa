//! Finds the provider of a forest, and runs a command with it.

use std::path::Path;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::diagnosis::ForestReach;
use forest_core::registry::Registry;
use forest_core::signed_document::{ForestDocument, TrustedDocument};
use forest_core::spec::{ForestSpec, MachineProviderKind};
use forest_shared_file::SharedFile as _;
use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::checks::{SetupCheckArea, SetupCheckCollector};
use super::context::{CliCommandContext, ForestAccess, OpenedForest, open_configured_registry};
use super::hetzner;
use super::hetzner::accounts::{ShareAccount, StorageBoxSubaccountManager};
use super::hetzner::api_clients;
use super::hetzner::context::HetznerProvider;
use super::hetzner::storage_box::{self, DesiredStorageBox};
use super::local::LocalForestProvider;
use super::new_operators::follow_new_operators;
use super::services::LocalProcesses as _;
use super::shutdown::ForestShutdown;
use super::ssh::{self, SshProvider};
use super::{Provider, unmanaged};
use crate::config::{self, EngineBinarySelectionConfig, locate_config, registry};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::ssh::share::DiscoveredForest;
use crate::record::artifacts::is_safe_file_name;
use crate::record::deployment::{self, RECREATED_ADVICE};
use crate::record::{ForestLifecycleStatus, ForestRecord};
use crate::share::registry_client::{DocumentImport, RegistryClient};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;

pub(crate) use super::ssh::share::{discover, known_forests as built_in_forests};
pub(crate) use super::ssh::{describe_signed_machines, signed_addresses};

impl CliCommandContext<'_> {
    /// Opens the forest `name`, and runs `command` on it. If the command finds no node, the likely cause is added.
    ///
    /// # Errors
    /// Returns the command's error, or a [`CliError`] that lists the known forests if none has that name. Fails with
    /// `not_supported` if the forest does not allow `access`.
    pub(crate) async fn with_forest<F: Future<Output = Result<CliCommandResult, CliError>>>(
        &self,
        name: &str,
        access: ForestAccess,
        command: impl FnOnce(OpenedForest) -> F,
    ) -> Result<CliCommandResult, CliError> {
        let (forest, shutdown) = open_forest(name, access, self).await?;
        // Without the type erasure, every caller would compile its own copy of the code that drops the command.
        let result = command(forest).boxed_local().await;
        explain_shutdown(result, name, shutdown, self.lock.command())
    }
}

/// Location and credentials of a provisioned registry share.
pub(crate) struct ProvisionedShare {
    /// Display name of the Storage Box.
    pub(crate) name: String,
    /// WebDAV URL of the registry.
    pub(crate) url: String,
    pub(crate) username: String,
    pub(crate) password: Secret,
}

/// Directory of the forests on a Storage Box.
const SHARE_HOME_DIR: &str = "morpheus";

/// Provisions the registry share on the Storage Box `box_name`, or else on one that morpheus manages, and an account on
/// it for this CLI host. `saved_password` is the account's password from an interrupted attempt. The password is passed
/// to `save_password` before anything is created.
pub(crate) async fn provision_share(
    token: &Secret,
    location: &str,
    box_name: Option<&str>,
    saved_password: Option<Secret>,
    cx: &CliCommandContext<'_>,
    save_password: impl Fn(&Secret) -> Result<(), CliError>,
) -> Result<ProvisionedShare, CliError> {
    let currency = api_clients::cloud(cx.env, Some(token.clone()))?.currency().await?;
    let storage = api_clients::storage(cx.env, Some(token.clone()))?;

    let desired_box = DesiredStorageBox { existing_name: box_name, location };
    let password = saved_password
        .filter(storage_box::is_generated_password)
        .unwrap_or_else(storage_box::generate_password);
    let ready_box =
        storage_box::ensure_storage_box(&storage, &currency, desired_box, cx.ui, || save_password(&password))
            .await?;
    save_password(&password)?;
    let name = ready_box.name.clone();
    let ShareAccount { share, location: registry_location, .. } =
        StorageBoxSubaccountManager::new(storage, ready_box, SHARE_HOME_DIR.to_owned())
            .ensure_cli_account(&password)
            .await?;
    let url = registry_location.url(registry_location.file()).to_string();
    Ok(ProvisionedShare { name, url, username: share.username, password })
}

/// Checks the operator's setup for the providers that are in use.
pub(crate) async fn check_setup(
    selected_area: Option<SetupCheckArea>,
    fix: bool,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let CliCommandContext { config_path, env, .. } = *cx;
    let mut checks = SetupCheckCollector::new(config_path, env);
    let is_selected = |area| selected_area.is_none_or(|selected_area| selected_area == area);
    let path = locate_config(config_path, env).path;
    let config = path.as_ref().and_then(|path| config::CliConfig::load(path, env).ok());

    if is_selected(SetupCheckArea::Config) {
        if let Some(binary) = config.as_ref().and_then(|config| config.engine.binary_path()) {
            let supported = crate::binaries::upgrade_check::require_supported_file(binary);
            checks.record("config", "engine.binary", supported.map(|()| binary.display().to_string()));
        }
        checks.check_agent_binaries();
    }

    let has_api_token = || {
        env.get("HCLOUD_TOKEN").or(env.get("HETZNER_API_TOKEN")).is_some()
            || config.is_some()
                && path.is_some_and(|path| !matches!(config::load_api_token(&path, env), Ok(None)))
    };
    let provider = config.as_ref().and_then(|config| config.provider);
    let is_cloud = provider.map_or_else(has_api_token, |provider| provider == MachineProviderKind::Hetzner);
    if fix && !(is_cloud && is_selected(SetupCheckArea::Storage)) {
        let message = "--fix applies only to the part `storage` of a configuration for Hetzner Cloud";
        return Err(CliError::usage(message).with_next("omit it"));
    }

    if is_cloud {
        hetzner::check::check_setup(&mut checks, is_selected, fix).await;
    } else {
        ssh::check::check_setup(&mut checks, is_selected, cx);
    }
    if is_selected(SetupCheckArea::Storage) {
        ssh::check::check_built_in_shares(&mut checks, cx);
    }
    Ok(checks.into_output())
}

/// Waits until the configured share accepts the account that was just created for it.
///
/// # Errors
/// Returns the first error that waiting cannot resolve.
pub(crate) async fn wait_for_share(cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let provider = HetznerProvider::open(cx.config_path, cx.env)?;
    let mut progress = cx.ui.progress();
    progress.set_resume_hint(InterruptedCommandHint {
        notice: "the configuration is complete, but its Storage Box subaccount does not work yet".to_owned(),
        resume_command: "morpheus config check storage".to_owned(),
        undo_command: None,
    });
    let attempt = async |_: &mut ProgressReporter| provider.registry_client.directory_exists().map(drop);
    hetzner::activation::retry_until_active(cx.env, "registry", &mut progress, attempt).await
}

/// Opens the forest `name`, and returns how its processes ended if it is local and none is running. The configured
/// registry is consulted only if there is no local forest of that name.
pub(crate) async fn open_forest(
    name: &str,
    access: ForestAccess,
    cx: &CliCommandContext<'_>,
) -> Result<(OpenedForest, Option<ForestShutdown>), CliError> {
    let name = &resolve_spec_file(name, cx).await?;
    cx.ui.set_forest(name);
    let mut known_names = Vec::new();
    let id = name.parse::<ForestId>().ok();

    if let Some(mut local) = open_local_provider(cx.config_path, cx.env)? {
        let registry = cx.read_and_lock(&mut local.registry_client, id.as_ref()).await?;
        if let Some(id) = &id
            && let Some(record) = ForestRecord::read(&local.registry_client, &registry, id)?
            && record.network.is_some()
        {
            let running = record.members.iter().find(|node| local.is_agent_running(id, node));
            let node = running.or(record.members.first());
            let server = node.and_then(|node| record.address(node)).map(|ip| (ip, 4222).into());
            cx.ui.set_forest_reach(ForestReach::Local(server));
            let may_be_down = record.status == ForestLifecycleStatus::Active && running.is_none();
            let shutdown = if may_be_down { local.detect_shutdown(id) } else { None };
            return Ok((OpenedForest { provider: local.into(), registry, record }, shutdown));
        }
        known_names.extend(registry.forest_names());
    }

    known_names.extend(built_in_forests(cx.env).iter().map(ToString::to_string));
    if let Some(mut registry_client) = open_share_of(id.as_ref(), cx).await? {
        let mut registry = cx.read_and_lock(&mut registry_client, id.as_ref()).await?;
        // This follows the first read, so that a command waits only once for an external share that is down.
        if let Some(id) = &id
            && !registry_client.is_built_in()
            && follow_new_operators(&registry_client, id, cx).await?
        {
            registry = registry_client.read(id)?;
        }

        if let Some(id) = &id
            && let Some(record) = ForestRecord::read(&registry_client, &registry, id)?
        {
            let provider: Provider = match record.provider_kind() {
                Some(MachineProviderKind::Ssh) => SshProvider::open(registry_client, cx)?.into(),
                Some(MachineProviderKind::Hetzner) => {
                    let mut cloud = HetznerProvider::open(cx.config_path, cx.env)?;
                    cloud.registry_client.continue_from(&registry_client);
                    cloud.into()
                }
                Some(MachineProviderKind::Local) | None => {
                    cx.ui.set_forest_reach(ForestReach::Unmanaged);
                    return Ok((unmanaged::open(registry_client, registry, record, access, cx.env)?, None));
                }
            };
            cx.ui.set_forest_reach(ForestReach::Remote);
            provider.http().trust_forest(provider.registry_client(), id);
            return Ok((OpenedForest { provider, registry, record }, None));
        }

        if id.is_some_and(|id| registry_client.read_signed(&id).is_ok()) {
            let message = format!(
                "forest {name} has a signed document, but is not in the registry; if it has running nodes, \
                 a client of the share has deleted their entries, and they restore them within a minute"
            );
            return Err(
                CliError::new(Reason::ForestUnknown, message).with_next("run `morpheus list` to check")
            );
        }
        known_names.extend(registry.forest_names());
    }

    let error = CliError::not_found(Reason::ForestUnknown, name, &known_names);
    let advice = "if another device has planted it over ssh, pass its spec file in place of the name once";
    Err(error.with_next(advice))
}

/// Adds the cause and its remedy to the error of a command that found no node because the forest is not running.
fn explain_shutdown(
    result: Result<CliCommandResult, CliError>,
    forest: &str,
    shutdown: Option<ForestShutdown>,
    command: &str,
) -> Result<CliCommandResult, CliError> {
    let starts_forest = matches!(command, "node start" | "node repair");
    let explain = |error: CliError| match (error.reason, shutdown) {
        // The start itself was refused, so advising it would lead in a circle.
        (Reason::DataAtRisk, _) if starts_forest => error,
        (Reason::AgentUnreachable | Reason::DataAtRisk, Some(shutdown)) => {
            let cause = shutdown.to_error(forest);
            CliError { next: cause.next, ..error }.with_note(format!("note: {}", cause.message))
        }
        _ => error,
    };
    let mut result = result.map_err(explain)?;
    result.error = result.error.take().map(explain);
    Ok(result)
}

/// Opens the forest `name` as its provider knows it, because the registry may be forged or unreadable. The
/// record has the provider's machines as its members, and the signed settings.
///
/// # Errors
/// Returns a [`CliError`] if the forest is unknown or hand-made, or if its machines cannot be listed.
pub(crate) async fn open_from_machines(
    name: &str,
    cx: &CliCommandContext<'_>,
) -> Result<OpenedForest, CliError> {
    if let Some(forest) = try_open_from_machines(name, cx).await? {
        return Ok(forest);
    }
    let (forest, _) = open_forest(name, ForestAccess::Manage, cx).await?;
    forest.locate().await.nodes.hosts?;
    Ok(forest)
}

/// Like [`open_from_machines`], but returns `None` if no provider has machines of the forest.
///
/// # Errors
/// Returns a [`CliError`] if a provider cannot list its machines.
pub(crate) async fn try_open_from_machines(
    name: &str,
    cx: &CliCommandContext<'_>,
) -> Result<Option<OpenedForest>, CliError> {
    let name = &resolve_spec_file(name, cx).await?;
    cx.ui.set_forest(name);
    let Ok(id) = name.parse::<ForestId>() else { return Ok(None) };
    let read = |client: &RegistryClient| client.read(&id).unwrap_or_else(|_| Registry::empty());

    if let Some(local) = open_local_provider(cx.config_path, cx.env)?
        && !local.nodes_with_directory(&id).is_empty()
    {
        cx.lock_at_start(&local.registry_client, &id).await?;
        let registry = read(&local.registry_client);
        let signed = ForestRecord::read_signed(&local.registry_client, &id).ok().flatten();
        if let Some(record) = signed.or_else(|| ForestRecord::from_registry(&registry, &id)) {
            let record = record.with_members(local.nodes_with_directory(&id));
            return Ok(Some(OpenedForest { provider: local.into(), registry, record }));
        }
    }

    let Some(registry_client) = share_of(&id, cx)? else { return Ok(None) };
    follow_new_operators(&registry_client, &id, cx).await?;
    cx.lock_at_start(&registry_client, &id).await?;
    let registry = read(&registry_client);

    if let Ok(document) = registry_client.read_signed(&id)
        && let nodes = ssh::nodes_in_inventory(&document)?
        && !nodes.is_empty()
    {
        let provisioning_id = deployment::provisioning_id(&document).filter(|id| is_safe_file_name(id));
        let identity = ForestRecord {
            provisioning_id: provisioning_id.unwrap_or_default().to_owned(),
            ..ForestRecord::new(&id, Some(MachineProviderKind::Ssh))
        };
        // The thief of a key must not be able to prevent a recovery by signing an invalid section.
        let record = identity.with_document(&document).unwrap_or(identity).with_members(nodes);
        return Ok(Some(OpenedForest {
            provider: SshProvider::open(registry_client, cx)?.into(),
            registry,
            record,
        }));
    }

    let cloud = HetznerProvider::open(cx.config_path, cx.env).ok().filter(|cloud| cloud.api().is_ok());
    if let Some(cloud) = cloud
        && let Some(record) = cloud.record_from_servers(&registry, &id).await?
    {
        return Ok(Some(OpenedForest { provider: cloud.into(), registry, record }));
    }
    Ok(None)
}

/// Opens the provider for a new forest. `engine` is the default engine for a local forest.
///
/// # Errors
/// Returns a [`CliError`] if the provider is not configured.
pub(crate) fn open_provider(
    kind: MachineProviderKind,
    forest: &ForestId,
    engine: EngineBinarySelectionConfig,
    cx: &CliCommandContext<'_>,
) -> Result<Provider, CliError> {
    Ok(match kind {
        MachineProviderKind::Local => {
            LocalForestProvider::open(cx.config_path, cx.env)?.with_engine(engine).into()
        }
        MachineProviderKind::Hetzner => {
            let provider = HetznerProvider::open(cx.config_path, cx.env)?;
            provider.api()?;
            provider.into()
        }
        MachineProviderKind::Ssh => {
            let share = share_of(forest, cx)?.map_or_else(|| ssh::share::open(forest, cx), Ok)?;
            SshProvider::open(share, cx)?.into()
        }
    })
}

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
    let mut forests = match &local {
        Some(local) => summarize_forests(&local.registry_client.read_unverified()?),
        None => Vec::new(),
    };
    for (forest, local) in forests.iter_mut().zip(local.iter().cycle()) {
        let Ok(id) = forest.forest_id.parse::<ForestId>() else { continue };
        let nodes = local.nodes_with_directory(&id);
        forest.running = Some(nodes.iter().filter(|node| local.is_agent_running(&id, node)).count());
        forest.shutdown = local.detect_shutdown(&id);
    }

    for id in built_in_forests(cx.env) {
        forests.extend(
            ssh::share::own_copies(&id, cx)
                .read_unverified()
                .map(|registry| summarize_forest(&registry, &id)),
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

/// Returns the forest `id` that [`open_forest`] would find, or `None` if the name is free.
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

/// Makes this machine accept the document of the existing forest of `spec` if one of the spec's operators has signed it.
///
/// # Errors
/// Fails like [`RegistryClient::accept_signers`], or if the configuration is invalid.
pub(crate) fn accept_signers(spec: &ForestSpec, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let id = &spec.name;
    if spec.operators.is_empty() {
        return Ok(());
    }

    let share = match open_local_provider(cx.config_path, cx.env)? {
        Some(local) if !local.nodes_with_directory(id).is_empty() => Some(local.registry_client),
        _ => share_of(id, cx)?,
    };
    if let Some(share) = share
        && let Some(file) = share.offered_by_unknown_signer(id)
    {
        share.accept_signers(id, &file, &spec.operator_keys())?;
    }
    Ok(())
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
        ssh::share::open(id, cx).map(Some)
    } else {
        open_configured_registry(cx)
    }
}

/// Returns this machine's copy of the signed document of the forest or the spec file `name`, without opening its share.
///
/// # Errors
/// Fails if the spec file is invalid.
pub(crate) fn read_own_copy(
    name: &str,
    cx: &CliCommandContext<'_>,
) -> Result<Option<TrustedDocument>, CliError> {
    let id =
        if is_spec_file(name) { Some(config::load_spec(Path::new(name))?.0.name) } else { name.parse().ok() };
    let Some(id) = id else { return Ok(None) };

    if built_in_forests(cx.env).contains(&id) {
        return Ok(ssh::share::own_copies(&id, cx).read_sealed_copy(&id));
    }
    // A local forest works even if the configured share lacks its password.
    let Ok(Some(share)) = open_configured_registry(cx) else { return Ok(None) };
    Ok(share.read_sealed_copy(&id))
}

/// Like [`share_of`], for a command that is about to probe the nodes.
async fn open_share_of(
    id: Option<&ForestId>,
    cx: &CliCommandContext<'_>,
) -> Result<Option<RegistryClient>, CliError> {
    let Some(id) = id else { return open_configured_registry(cx) };
    let share = share_of(id, cx)?;
    if let Some(share) = share.clone().filter(RegistryClient::is_built_in) {
        let provider = SshProvider::open(share.clone(), cx)?;
        provider.connect_early(id, ssh::share::own_copies(id, cx)).boxed_local().await;
        // A new operator may have moved the share, so this precedes the lock.
        follow_new_operators(&share, id, cx).await?;
    }
    Ok(share)
}

/// Returns whether `name`, which stands in the place of a forest's, is that of a spec file.
pub(crate) fn is_spec_file(name: &str) -> bool {
    matches!(name.rsplit_once('.'), Some((_, "yaml" | "yml")))
}

/// Returns `name`, or the name of the forest in the spec file of that name, which is [looked for](find_on_machines).
async fn resolve_spec_file(name: &str, cx: &CliCommandContext<'_>) -> Result<String, CliError> {
    if !is_spec_file(name) {
        return Ok(name.to_owned());
    }
    let (spec, _) = config::load_spec(Path::new(name))?;
    find_on_machines(&spec, cx).boxed_local().await?;
    if matches!(find_forest(&spec.name, cx), Ok(Some(_))) {
        accept_signers(&spec, cx)?;
    }
    Ok(spec.name.to_string())
}

/// Asks the machines of `spec` for its forest, and keeps their copies of its files, unless a share that this machine can
/// read has that forest.
///
/// # Errors
/// Fails if the forest's signer is not trusted, or if it has an external share and none is configured. Fails with
/// `document_foreign` if this machine knows a forest of that name on other machines.
pub(crate) async fn find_on_machines(spec: &ForestSpec, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    let id = &spec.name;
    if spec.machines.is_empty() {
        return Ok(());
    }

    cx.ssh.prefer_accounts_of(&spec.machines, cx.env)?;
    let is_available = open_share_of(Some(id), cx).await?.is_none_or(|share| share.outage().is_none());
    if is_available && matches!(find_forest(id, cx), Ok(Some(_))) {
        return Ok(());
    }

    let Some(DiscoveredForest { document, copies, has_majority }) = discover(spec, cx).await? else {
        return Ok(());
    };
    let share = match document.content().share {
        Some(_) => ssh::share::remember(id, cx)?,
        None => open_configured_registry(cx)?.ok_or_else(|| {
            let message = format!("forest {id} has an external share");
            let next = "run `morpheus config init`, and describe that share under `registry`";
            CliError::new(Reason::ConfigInvalid, message).with_next(next)
        })?,
    };

    // A known forest is replaced only by its successor on the same machines, after a recovery or a new plant.
    let is_superseded = |known: &ForestDocument| {
        let machines = &known.spec.machines;
        has_majority
            && known.instance != document.content().instance
            && machines.iter().filter(|machine| spec.machines.contains(machine)).count() * 2 > machines.len()
    };
    match share.read_sealed_copy(id).filter(|known| !is_superseded(known.content())) {
        // The other forest's files must not be kept, because its addresses would be taken for those of the known nodes.
        Some(known) if known.content().instance != document.content().instance => {
            let message = format!(
                "the machines of the spec have another forest named {id} than the one that this machine \
                 knows"
            );
            return if has_majority {
                Err(CliError::new(Reason::DocumentForeign, message).with_next(RECREATED_ADVICE))
            } else {
                Ok(())
            };
        }
        Some(_) => {
            if share.import_signed(id, document.file())? != DocumentImport::Accepted {
                share.accept_signers(id, document.file(), &spec.operator_keys())?;
            }
        }
        None => share.save_own_copy(&document)?,
    }

    share.import_copies(id, copies);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_start_of_a_stopped_forest_keeps_its_own_advice() {
        for (command, expected) in [
            ("node start", "accept the loss"),
            ("node repair", "accept the loss"),
            ("shrink", "morpheus node start grove"),
        ] {
            let refusal = CliError::new(Reason::DataAtRisk, "refused").with_next("accept the loss");

            let result = explain_shutdown(Err(refusal), "grove", Some(ForestShutdown::Stopped), command);

            assert!(result.is_err_and(|error| error.to_string().contains(expected)), "{command}");
        }
    }
}
