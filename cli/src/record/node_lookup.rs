//! Translates the host that an operator has typed into the name of its node.

use forest_basics::id::ForestId;
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::signed_document::ForestDocument;

use super::former_machines::FormerMachines;
use super::{ForestRecord, deployment};
use crate::error::CliError;

/// Returns the node whose host is `name`, or else `name` itself. The caller checks that the node exists.
///
/// # Errors
/// Fails with `usage` if several nodes have that host.
pub(crate) fn node_name(
    name: &str,
    forest: &ForestId,
    hosts: &NodeHosts,
    former_machines: &FormerMachines,
) -> Result<String, CliError> {
    // A machine may be named like another node. Repeating that node's removal must not remove this machine too.
    let number = name.strip_prefix(&format!("{forest}-node-"));
    if number.is_some_and(|number| number.parse::<u64>().is_ok()) {
        return Ok(name.to_owned());
    }

    // A node can be revoked, and its removal resumed, after its machine has left. A recreated forest uses the names of
    // nodes again, so a former machine never stands for a node that has one now.
    let former = former_machines.iter().filter(|machine| hosts.get(machine.node.as_str()).is_none());
    let former = NodeHosts::new(former.map(|machine| (machine.node.as_str(), machine.destination.as_str())));

    for candidates in [hosts, &former] {
        match candidates.nodes_on(name).as_slice() {
            [] => {}
            [node] => return Ok((*node).to_owned()),
            nodes => {
                let labels: Vec<_> = nodes.iter().map(|node| candidates.label(node)).collect();
                let message = format!("{name} is the host of several nodes: {}", labels.join(", "));
                return Err(CliError::usage(message).with_next("name the node instead of its host"));
            }
        }
    }
    Ok(name.to_owned())
}

/// Like [`node_name`], for the machines in `document`.
pub(crate) fn node_name_in(document: &ForestDocument, name: &str) -> Result<String, CliError> {
    let former_machines: FormerMachines = deployment::section(document).unwrap_or_default();
    node_name(name, &document.forest, &NodeHosts::of(document), &former_machines)
}

impl ForestRecord {
    /// Like [`node_name`], for the machines of this forest.
    pub(crate) fn node_name(&self, name: &str) -> Result<String, CliError> {
        node_name(name, &self.id, &self.hosts, &self.former_machines)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use forest_basics::reason::Reason;

    use super::*;
    use crate::record::former_machines::FormerMachine;

    #[test]
    fn host_never_selects_a_node_on_another_machine() {
        let hosts = NodeHosts::new([
            ("grove-node-3", "ops@reused"),
            ("grove-node-4", "grove-node-1"),
            ("grove-node-5", "gateway:2201"),
            ("grove-node-6", "gateway:2202"),
        ]);
        let former = [(1, "reused"), (2, "gone"), (3, "stolen")].map(|(number, destination)| FormerMachine {
            node: format!("grove-node-{number}").parse().unwrap(),
            destination: destination.to_owned(),
            host_keys: BTreeSet::new(),
            is_revoked: false,
            replaced_by: None,
        });
        let former = FormerMachines::from(former);
        let forest: ForestId = "grove".parse().unwrap();
        let look_up = |name: &str| node_name(name, &forest, &hosts, &former);

        assert_eq!(look_up("reused").unwrap(), "grove-node-3");
        assert_eq!(look_up("gone").unwrap(), "grove-node-2");
        assert_eq!(look_up("stolen").unwrap(), "stolen");
        assert_eq!(look_up("grove-node-1").unwrap(), "grove-node-1");
        assert_eq!(look_up("gateway").unwrap_err().reason, Reason::Usage);
    }
}
