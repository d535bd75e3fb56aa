//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such nodes follow the signed document once they pin an operator key, so morpheus can change their users, credentials
//! and settings, and observe the result in `/health`. It has no access to their machines, and refuses whatever needs it.

use async_trait::async_trait;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::{ForestSpec, HetznerSpec};

use super::dispatch::{ForestAccess, OpenedForest, unmanaged_forest_error};
use super::{Machines, Provider};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::machines::discovery::NodeWithoutAddress;
use crate::machines::discovery::{NodeDiscoveryResult, OrphanedResource};
use crate::record::ForestRecord;
use crate::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::{CliCommandResult, Ui};

/// Opens a forest that morpheus did not plant.
///
/// # Errors
/// Fails with `not_supported` if `access` needs the machines, or a signed document that the forest does not have.
pub(super) fn open(
    registry_client: RegistryClient,
    registry: Registry,
    forest: &ForestId,
    access: ForestAccess,
    env: &EnvironmentVariables,
) -> Result<OpenedForest, CliError> {
    let record = match access {
        ForestAccess::Observe => ForestRecord::unmanaged(&registry, forest),
        ForestAccess::Sign => {
            require_signed_document(&registry_client, forest)?;
            ForestRecord::require_live(&registry_client, &registry, forest)?
        }
        ForestAccess::Manage => return Err(unmanaged_forest_error(forest)),
    };
    let provider = Provider {
        machines: Box::new(UnmanagedMachines { access }),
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
            "forest {forest} was not planted by morpheus and has no signed document; run `morpheus operator init \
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
             pin_command of `morpheus operator list {forest} --json` on each"
        ));
    }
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
struct UnmanagedMachines {
    access: ForestAccess,
}

#[async_trait(?Send)]
impl Machines for UnmanagedMachines {
    fn allows_unsigned_forest(&self) -> bool {
        self.access == ForestAccess::Observe
    }

    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        // A report shows every entry, whereas a change must reach exactly the members.
        if self.access == ForestAccess::Observe {
            let (targets, orphans) = targets_from_entries(registry, &record.id);
            return NodeDiscoveryResult { targets, orphans, ..NodeDiscoveryResult::default() };
        }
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

/// Returns the addresses to probe for the nodes of a forest from its registry entries alone. Entries with an invalid ID
/// or address are returned as orphans.
fn targets_from_entries(
    registry: &Registry,
    forest: &ForestId,
) -> (Vec<NodeProbeAddress>, Vec<OrphanedResource>) {
    let entries = registry.entries(forest);
    let invalid = entries.iter().filter(|entry| NodeProbeAddress::from_entry(entry).is_none());
    let invalid = invalid.map(|entry| OrphanedResource { kind: "entry", id: entry.id.clone() });
    (entries.iter().filter_map(NodeProbeAddress::from_entry).collect(), invalid.collect())
}

#[cfg(test)]
mod tests {
    use forest_core::registry::SharedDocument as _;

    use super::*;

    #[test]
    fn status_probes_nodes_listed_in_the_registry_and_reports_invalid_ones_as_orphans() {
        let text = r#"{"nodes":{"grove":[
            {"id":"grove-node-1","ip":"fd00::1","metadata":{"health_port":"9"}},{"id":"x","ip":"nowhere"}]}}"#;
        let registry = Registry::parse(text.as_bytes()).unwrap();
        let (targets, orphans) = targets_from_entries(&registry, &"grove".parse().unwrap());
        assert_eq!((targets.len(), targets[0].health_port, targets[0].monitor_port), (1, 9, 8222));
        assert_eq!(orphans, [OrphanedResource { kind: "entry", id: "x".to_owned() }]);
    }
}
