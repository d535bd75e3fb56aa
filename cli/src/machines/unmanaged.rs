//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such nodes follow the signed document once they pin an operator key, so morpheus can change their users, credentials
//! and settings, and observe the result in `/health`. It has no access to their machines, and refuses whatever needs it.

use async_trait::async_trait;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::{ForestSpec, HetznerSpec};

use super::dispatch::{
    CliCommandContext, ExistingForestCommand, open_configured_registry, unmanaged_forest_error,
};
use super::{Machines, Provider};
use crate::error::CliError;
use crate::machines::discovery::NodeDiscoveryResult;
use crate::machines::discovery::NodeWithoutAddress;
use crate::record::ForestRecord;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::CliCommandResult;

/// Runs `command` on a forest that morpheus did not plant.
///
/// # Errors
/// Returns the command's error, or says how to create the signed document if the forest has none.
pub(crate) async fn run(
    command: &impl ExistingForestCommand,
    registry: &Registry,
    forest: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let registry_client = open_configured_registry(cx)?.ok_or_else(|| unmanaged_forest_error(forest))?;
    registry_client.read_signed(forest).map_err(|error| {
        if error.reason != Reason::DocumentMissing {
            return error;
        }
        let message = format!(
            "forest {forest} was not planted by morpheus and has no signed document; run `morpheus operator init \
             {forest}`, and pin its key on every node"
        );
        CliError::new(Reason::NotSupported, message)
    })?;
    let provider = Provider {
        machines: Box::new(UnmanagedMachines),
        image: String::new(),
        env: cx.env.clone(),
        kind: None,
        registry_client,
        http: NodeProbeHttpClient::new()?,
    };
    let record = ForestRecord::require_live(provider.registry_client(), registry, forest)?;
    let result = command.run(&provider, registry.clone(), record, cx).await;
    let error = result.as_ref().map_or_else(Some, |result| result.error.as_ref());
    if error.is_some_and(|error| matches!(error.reason, Reason::NotHealthy | Reason::AgentUnreachable)) {
        cx.ui.print_info(&format!(
            "note: a node that was set up by hand follows the spec only if it pins an operator key; run the \
             pin_command of `morpheus operator list {forest} --json` on each"
        ));
    }
    result
}

/// Checks that `spec` asks for nothing that needs access to the machines. `nodes` may be the current number.
///
/// # Errors
/// Fails with `not_supported` and the name of the first such key.
pub(crate) fn require_no_machine_keys(spec: &ForestSpec, registry: &Registry) -> Result<(), CliError> {
    let node_count = ForestRecord::unmanaged(registry, &spec.name).members.len();
    let keys = [
        ("provider", spec.provider.is_some()),
        ("nodes", spec.nodes.is_some_and(|nodes| usize::from(nodes) != node_count)),
        ("machines", !spec.machines.is_empty()),
        ("hetzner", spec.hetzner != HetznerSpec::default()),
        ("engine.binary", spec.engine.binary.is_some()),
    ];
    let Some((key, _)) = keys.iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    let message =
        format!("{}; remove `{key}` from the spec; nothing was changed", unmanaged_forest_error(&spec.name));
    Err(CliError::new(Reason::NotSupported, message))
}

/// Machines that are known only by the addresses that their nodes have registered.
struct UnmanagedMachines;

#[async_trait(?Send)]
impl Machines for UnmanagedMachines {
    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let entries = registry.entries(&record.id);
        let mut targets = Vec::new();
        let mut absent = Vec::new();
        for node in &record.members {
            match NodeProbeAddress::from_entries(&entries, node) {
                Some(target) => targets.push(target),
                None => absent.push(NodeWithoutAddress {
                    node_id: node.to_string(),
                    error: "the node's registry entry has no valid address".to_owned(),
                }),
            }
        }
        NodeDiscoveryResult { targets, absent, ..NodeDiscoveryResult::default() }
    }
}
