//! Finds the provider of a forest, and runs a command with it.

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::ForestReach;
use forest_core::registry::Registry;
use forest_core::spec::MachineProviderKind;
use forest_shared_file::SharedFile as _;
use futures::FutureExt as _;

use super::context::{CliCommandContext, ForestAccess, OpenedForest};
use super::hetzner::context::HetznerProvider;
use super::local::LocalForestProvider;
use super::new_operators::follow_new_operators;
use super::services::LocalProcesses as _;
use super::shares::{open_local_provider, open_share_of, share_of};
use super::shutdown::ForestShutdown;
use super::spec_file::resolve_spec_file;
use super::ssh::share::{self, built_in_forests};
use super::ssh::{self, SshProvider};
use super::{Provider, unmanaged};
use crate::config::EngineBinarySelectionConfig;
use crate::error::CliError;
use crate::record::artifacts::is_safe_file_name;
use crate::record::{ForestLifecycleStatus, ForestRecord, deployment};
use crate::share::registry_client::RegistryClient;
use crate::ui::CliCommandResult;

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
            && !registry_client.storage.is_built_in()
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

        if id.is_some_and(|id| registry_client.documents().read_signed(&id).is_ok()) {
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
    let advice = if cx.lock.command() == "teardown" {
        // The name may just be mistyped, so the command must spare a machine that still runs a node.
        "if an earlier teardown has left the data on your own machines, delete it and any `data_dir` on each, as with \
         `sudo test ! -e /etc/morpheus/agent.yaml && sudo rm -r /var/lib/nimsforest/jetstream /var/lib/forest-agent`"
    } else {
        "if another device has planted it, copy ~/.config/morpheus/config.yaml from there; for a forest on your own \
         machines, also pass its spec file in place of the name once"
    };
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

    if let Ok(document) = registry_client.documents().read_signed(&id)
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
        let provider = SshProvider::open(registry_client, cx)?.into();
        return Ok(Some(OpenedForest { provider, registry, record }));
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
            let share = share_of(forest, cx)?.map_or_else(|| share::open(forest, cx), Ok)?;
            SshProvider::open(share, cx)?.into()
        }
    })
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
