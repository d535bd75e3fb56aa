//! Decides which nodes to replace, remove and add so that a forest has the machines of a spec. The module is pure.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::spec::ForestSpec;

use crate::error::CliError;
use crate::forest::provider::NodeMachine;
use crate::forest::record::node_number;

/// The nodes that a forest has.
#[derive(Debug, Clone, Default)]
pub(super) struct ObservedNodes {
    pub(super) members: Vec<NodeId>,
    /// The members that have never been healthy.
    pub(super) pending: Vec<NodeId>,
    /// The members whose agents do not respond.
    pub(super) unreachable: Vec<NodeId>,
    /// The machines that exist, including those of nodes that have left.
    pub(super) machines: BTreeMap<NodeId, NodeMachine>,
    /// The successor of each node whose replacement has begun. Any node can write these, so they never cause a
    /// replacement that the spec does not ask for.
    pub(super) successors: BTreeMap<NodeId, NodeId>,
}

/// The replacement of a node whose machine the spec does not allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeReplacement {
    pub(super) old: NodeId,
    /// The node that an interrupted replacement has already added.
    pub(super) successor: Option<NodeId>,
}

/// The changes to a forest's nodes, in the order in which they are made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeChanges {
    pub(super) replace: Vec<NodeReplacement>,
    pub(super) remove: Vec<NodeId>,
    /// The number of nodes to create besides successors. It includes the pending members.
    pub(super) add: usize,
}

impl NodeChanges {
    /// Compares `spec` with the `observed` nodes.
    ///
    /// # Errors
    /// Fails with `not_supported` if the spec changes an option of a machine that is already a node.
    pub(super) fn plan(spec: &ForestSpec, observed: &ObservedNodes) -> Result<Self, CliError> {
        let ObservedNodes { members, pending, unreachable, machines, successors } = observed;
        require_same_machine_options(spec, machines)?;
        let is_outdated = |node: &NodeId| machines.get(node).is_some_and(|machine| !allows(spec, machine));
        let mut replace: Vec<NodeReplacement> = Vec::new();
        for (old, new) in successors {
            let is_taken = replace.iter().any(|other| other.successor.as_ref() == Some(new));
            if is_outdated(old) && members.contains(new) && !is_outdated(new) && !is_taken {
                replace.push(NodeReplacement { old: old.clone(), successor: Some(new.clone()) });
            }
        }
        let is_successor = |node: &NodeId| replace.iter().any(|begun| begun.successor.as_ref() == Some(node));
        let mut kept = members.clone();
        kept.retain(|node| replace.iter().all(|begun| begun.old != *node));
        let count = spec.node_count().map_or(kept.len(), usize::from);

        // The nodes that are the least useful come last, and among equals the newest.
        kept.sort_by_key(|node| {
            let is_unwanted = (is_outdated(node), pending.contains(node), successors.contains_key(node));
            (is_unwanted, unreachable.contains(node), node_number(node.as_str()))
        });
        let mut remove = kept.split_off(count.min(kept.len()));
        remove.reverse();

        // An outdated node that is pending has no data to hand over, so it is not finished before it is replaced.
        let is_unfinished =
            |node: &&NodeId| pending.contains(node) && !is_successor(node) && !is_outdated(node);
        let add = count - kept.len() + kept.iter().filter(is_unfinished).count();
        // A dead node goes first, so that no working node leaves while the forest is already one short.
        kept.sort_by_key(|node| Reverse(unreachable.contains(node)));
        replace
            .extend(kept.into_iter().filter(is_outdated).map(|old| NodeReplacement { old, successor: None }));
        Ok(Self { replace, remove, add })
    }
}

/// Returns whether `spec` allows a node to have this machine.
fn allows(spec: &ForestSpec, machine: &NodeMachine) -> bool {
    match machine {
        NodeMachine::Local => true,
        NodeMachine::Cloud(server_type) => {
            spec.hetzner.server_type.as_ref().is_none_or(|wanted| wanted == server_type)
        }
        NodeMachine::Ssh(item) => spec.machines.is_empty() || find_item(spec, item).is_some(),
    }
}

/// Returns the item of the spec's `machines` that has the same SSH destination as `item`.
fn find_item<'a>(spec: &'a ForestSpec, item: &str) -> Option<&'a String> {
    spec.machines.iter().find(|listed| listed.split(',').next() == item.split(',').next())
}

fn require_same_machine_options(
    spec: &ForestSpec,
    machines: &BTreeMap<NodeId, NodeMachine>,
) -> Result<(), CliError> {
    for (node, machine) in machines {
        if let NodeMachine::Ssh(current) = machine
            && let Some(listed) = find_item(spec, current)
            && listed.split(',').any(|option| current.split(',').all(|other| other != option))
        {
            let message = format!(
                "the machine of {node} is `{current}`, and `apply` cannot change it to `{listed}`; run `morpheus repair \
                 {} --machine {listed}` first; nothing was changed",
                spec.name
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
    }
    Ok(())
}
