//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such nodes follow the signed document once they pin an operator key, so morpheus can change their users, credentials
//! and settings, and observe the result in `/health`. It has no access to their machines, and refuses whatever needs it.

use async_trait::async_trait;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::{ForestSpec, HetznerSpec};

use super::context::{ForestAccess, OpenedForest};
use super::{Machines, Provider, unmanaged_forest_error};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::discovery::{NodeDiscoveryResult, NodeWithoutAddress};
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::{CliCommandResult, Ui};

/// Opens a forest that morpheus did not plant.
///
/// # Errors
/// Fails with `not_supported` if `access` needs the machines, or a signed document that the forest does not have.
pub(super) fn open(
    registry_client: RegistryClient,
    registry: Registry,
    record: ForestRecord,
    access: ForestAccess,
    env: &EnvironmentVariables,
) -> Result<OpenedForest, CliError> {
    match access {
        ForestAccess::Observe => {}
        ForestAccess::Sign => require_signed_document(&registry_client, &record.id)?,
        ForestAccess::Manage => return Err(unmanaged_forest_error(&record.id)),
    }
    let provider = Provider {
        machines: Box::new(UnmanagedMachines),
        image: String::new(),
        env: env.clone(),
        kind: None,
        registry_client,
        http: NodeProbeHttpClient::new()?,
    };
    Ok(OpenedForest { provider, registry, record })
}

fn require_signed_document(registry_client: &RegistryClient, forest: &ForestId) -> Result<(), CliError> {
    registry_client.read_signed(forest).map(drop).map_err(|error| {
        if error.reason != Reason::DocumentMissing {
            return error;
        }
        let message = format!(
            "forest {forest} was not planted by morpheus and has no signed document; run `morpheus auth operator init \
             {forest}`, and pin its key on every node"
        );
        CliError::new(Reason::NotSupported, message)
    })
}

/// Prints the likely cause if a command has failed because the nodes did not follow the signed document.
pub(super) fn explain_missing_pins(result: &Result<CliCommandResult, CliError>, forest: &str, ui: &Ui) {
    let error = result.as_ref().map_or_else(Some, |result| result.error.as_ref());
    if error.is_some_and(|error| matches!(error.reason, Reason::NotHealthy | Reason::AgentUnreachable)) {
        ui.print_info(&format!(
            "note: a node that was set up by hand follows the spec only if it pins an operator key; run the \
             pin_command of `morpheus auth operator list {forest} --json` on each"
        ));
    }
}

/// Checks that `spec` asks for nothing that needs access to the machines. `nodes` may be the current number.
///
/// # Errors
/// Fails with `not_supported` and the name of the first such key.
pub(crate) fn require_no_machine_keys(spec: &ForestSpec, node_count: usize) -> Result<(), CliError> {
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
                    error: "the node has not registered a valid address".to_owned(),
                }),
            }
        }
        NodeDiscoveryResult { targets, absent, ..NodeDiscoveryResult::default() }
    }
}
