//! Decides which members join and leave, and plans their creation and removal.

use std::collections::BTreeMap;

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, Member, MemberState};
use forest_core::spec::{ForestSpec, MAX_NODES};
use forest_core::streams::MIN_NODES_FOR_FAILOVER;

use crate::args::nth_node_id;
use crate::error::CliError;
use crate::machines::{NodeMachine, unwiped_disk_note};
use crate::observe::state::{ObservedForest, ObservedNode};
use crate::plan::summary::overview::NEW_NODE;
use crate::plan::summary::{ChangeAction, ChangeTopic, PlannedChange};
use crate::plan::{NodeRemoval, NodeStart, Operation, Planner, Target};
use crate::record::node_number;
use crate::ui::format_node_list;

/// The flags of `apply` that let it remove members.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PruneOptions {
    /// Whether members that have left through their own agents are replaced, which deletes their machines.
    pub(crate) prune: bool,
    /// Whether members are removed even if they are dead.
    pub(crate) force: bool,
}

impl Target {
    pub(super) fn members_in(&self, state: MemberState) -> Vec<NodeId> {
        self.document.membership.in_state(state)
    }

    fn successor_of(&self, node: &NodeId) -> Option<NodeId> {
        self.document.membership.successor_of(node).cloned()
    }

    fn add_member(&mut self, replaces: Option<NodeId>) -> Result<(), CliError> {
        let forest = self.document.forest.clone();
        let former = self.document.former_members().iter().map(|former| &former.id);
        let taken: Vec<NodeId> = self.document.admitted_nodes().chain(former).cloned().collect();
        let membership = &mut self.document.membership;
        // The thief of an operator key may have lowered the number, and a recovery keeps it.
        while nth_node_id(&forest, membership.next_node).is_some_and(|id| taken.contains(&id)) {
            membership.next_node += 1;
        }
        let id = nth_node_id(&forest, membership.next_node).ok_or_else(|| {
            let message = format!("forest {forest} has run out of node names");
            CliError::new(Reason::NotSupported, message).with_next("plant a new forest")
        })?;
        membership.next_node += 1;
        membership.members.push(Member::new(id.clone(), MemberState::Joining, replaces));
        self.joining.push(id);
        self.note_lost_root_key();
        Ok(())
    }

    /// Takes back the decision to remove `node`.
    pub(super) fn keep_member(&mut self, node: &NodeId) {
        let membership = &mut self.document.membership;
        if membership.state_of(node) == Some(MemberState::Leaving) {
            membership.set_state(node, MemberState::Active);
            for member in &mut membership.members {
                member.replaces.take_if(|replaced| replaced == node);
            }
            self.summary.add(ChangeAction::Cancel, node.as_str(), "it stays a member");
        }
    }

    /// Adds `count` members. Those that an earlier command left joining count towards that number.
    pub(crate) fn add_members(&mut self, count: usize) -> Result<(), CliError> {
        self.joining = self.members_in(MemberState::Joining);
        let size = self.members_in(MemberState::Active).len() + count;
        if size > usize::from(MAX_NODES) {
            let message = format!("{size} nodes exceed the limit of {MAX_NODES} for one forest");
            return Err(CliError::usage(message).with_next("add fewer nodes"));
        }
        for _ in self.joining.len()..count {
            self.add_member(None)?;
        }
        Ok(())
    }

    /// Removes `nodes`, which may also be machines of non-members.
    ///
    /// # Errors
    /// Fails with `leave_last_node` if no member would remain, and then changes nothing.
    pub(crate) fn remove_members(
        &mut self,
        nodes: &[NodeId],
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        // A node that was to be replaced must not go without its successor.
        let mut kept = self.members_in(MemberState::Leaving);
        kept.retain(|old| {
            let loses_successor = self.successor_of(old).is_some_and(|new| nodes.contains(&new));
            loses_successor && !nodes.contains(old) && !observed.node(old).is_departing
        });

        let stays = |member: &Member| member.state != MemberState::Leaving && !nodes.contains(&member.id);
        if kept.is_empty() && !self.document.membership.members.iter().any(stays) {
            let forest = &self.document.forest;
            let message = format!("cannot remove every node of forest {forest}");
            let next = format!("to destroy it, run `morpheus teardown {forest}`");
            return Err(CliError::new(Reason::LeaveLastNode, message).with_next(next));
        }

        for old in &kept {
            self.keep_member(old);
        }
        for node in nodes {
            self.document.membership.set_state(node, MemberState::Leaving);
        }
        self.leaving.extend_from_slice(nodes);
        Ok(())
    }

    /// Like [`Self::remove_members`], for `nodes` that may be dead.
    pub(crate) fn remove_members_by_force(
        &mut self,
        nodes: &[NodeId],
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        self.remove_members(nodes, observed)?;
        self.forced.extend_from_slice(nodes);
        Ok(())
    }

    /// Adds a successor of `old` unless it has one, and removes `old`.
    pub(crate) fn replace_member(&mut self, old: &NodeId, observed: &ObservedForest) -> Result<(), CliError> {
        match self.successor_of(old) {
            Some(new) => self.joining.push(new),
            None if self.state_of(old).is_some() => self.add_member(Some(old.clone()))?,
            None => return Err(observed.unknown_node_error(old.as_str())),
        }
        self.remove_members(std::slice::from_ref(old), observed)
    }

    /// Adds, replaces and removes members so that the forest has the machines of `spec`.
    ///
    /// # Errors
    /// Fails with `not_supported` if the spec changes an option of a machine that is already a node.
    pub(crate) fn match_members(
        &mut self,
        spec: &ForestSpec,
        PruneOptions { prune, force }: PruneOptions,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        let membership = self.document.membership.clone();
        require_same_machine_options(spec, observed)?;

        let is_in = |node: &NodeId, state| membership.state_of(node) == Some(state);
        let is_outdated = |node: &NodeId| {
            observed.node(node).machine.as_ref().is_some_and(|machine| !allows(spec, machine))
        };
        let is_gone = |node: &NodeId| {
            observed.node(node).is_departing
                && (prune && !observed.node(node).is_registered || is_in(node, MemberState::Leaving))
        };
        let staying = membership
            .ids()
            .iter()
            .filter(|node| !is_in(node, MemberState::Leaving) && !is_gone(node))
            .count();
        let count = spec.node_count().map_or(staying, usize::from);

        let (mut dropped, mut kept): (Vec<NodeId>, Vec<NodeId>) =
            membership.ids().into_iter().partition(|node| is_outdated(node) || is_gone(node));
        // The nodes that are the least useful come last, and among equals the newest.
        kept.sort_by_key(|node| {
            (
                is_in(node, MemberState::Leaving),
                is_in(node, MemberState::Joining),
                observed.report(node).is_none(),
            )
        });
        dropped.extend(kept.split_off(count.min(kept.len())));

        for node in &kept {
            self.keep_member(node);
            if observed.node(node).is_departing {
                self.summary
                    .notes
                    .push(format!("{node} has left the forest; add --prune to remove its machine"));
            }
        }
        self.joining.extend_from_slice(&kept);

        let mut replaced =
            dropped.iter().filter(|node| is_outdated(node) && membership.successor_of(node).is_none());
        for _ in kept.len()..count {
            self.add_member(replaced.next().cloned())?;
        }
        if force {
            self.remove_members_by_force(&dropped, observed)
        } else {
            self.remove_members(&dropped, observed)
        }
    }
}

impl Planner<'_> {
    pub(super) fn start_nodes(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let mut joining = target.members_in(MemberState::Joining);
        joining.retain(|node| target.joining.contains(node));
        let mut nodes = [target.nodes_to_repair(observed), joining.clone()].concat();

        // The founders wait for each other, so one that has stopped would keep the rest from becoming healthy.
        let is_plant = target.is_planting() && !joining.is_empty();
        if is_plant {
            nodes.extend(target.members_in(MemberState::Active));
        }
        sort_by_number(&mut nodes);
        if nodes.is_empty() {
            return Ok(());
        }
        self.require_quorum_to_join()?;

        let has_lost_store = |node: &&NodeId| {
            let ObservedNode { machine, is_registered, .. } = observed.node(node);
            let has_had_store = *is_registered || !joining.contains(node);
            let lacks_store = match &observed.drift {
                Some(drift) => drift.without_store.contains(node),
                None => machine.is_none(),
            };
            has_had_store && lacks_store
        };
        let emptied: Vec<NodeId> = nodes.iter().filter(has_lost_store).cloned().collect();
        for node in &nodes {
            let start = |detail| PlannedChange::new(ChangeAction::Start, node.as_str(), detail);
            let change = match (emptied.contains(node), joining.contains(node)) {
                (true, _) => start("with an empty store, because its own is gone"),
                (false, true) => PlannedChange::new(ChangeAction::Add, node.as_str(), NEW_NODE)
                    .with_topic(ChangeTopic::Node),
                (false, false) => start("with its store"),
            };
            self.plan.summary.changes.push(change);
        }

        let successors: Vec<NodeId> =
            self.order_removals().iter().filter_map(|old| target.successor_of(old)).collect();
        if !is_plant && joining.iter().any(|node| !successors.contains(node)) {
            self.note(format!(
                "to move existing streams to the new nodes, run `morpheus stream rebalance {}` afterwards",
                target.document.forest
            ));
        }

        let node_count = observed.members().iter().filter(|node| !joining.contains(node)).count();
        if observed.engine_kind() == Some(EngineKind::Nimsforest)
            && (1..MIN_NODES_FOR_FAILOVER).contains(&node_count)
            && node_count + joining.len() >= MIN_NODES_FOR_FAILOVER
        {
            self.note(
                "NimsForest restarts once when the third node joins, to get three replicas of its streams",
            );
        }

        // A provider limits the number of machines, so each further successor waits for the removal before its own.
        for later in successors.iter().skip(1) {
            if !emptied.contains(later) && observed.node(later).machine.is_none() {
                nodes.retain(|node| node != later);
                joining.retain(|node| node != later);
            }
        }

        if !nodes.is_empty() {
            // A new forest has no node yet that could confirm its settings.
            let position = if is_plant { 0 } else { self.plan.operations.len() };
            self.plan
                .operations
                .insert(position, Operation::StartNodes(NodeStart { nodes, joining, emptied }));
        }
        Ok(())
    }

    /// Returns the nodes to remove, in order.
    pub(super) fn order_removals(&self) -> Vec<NodeId> {
        let Self { target, observed, .. } = *self;
        let mut nodes = target.leaving.clone();
        nodes.retain(|node| {
            target
                .state_of(node)
                .map_or(observed.node(node).machine.is_some(), |state| state == MemberState::Leaving)
        });
        sort_by_number(&mut nodes);
        // A dead node goes first, so that no working node leaves while the forest is already one short.
        nodes.sort_by_key(|node| observed.report(node).is_some());
        nodes
    }

    /// Recommends a rotation if `node` leaves an existing machine that may be unreachable. Other machines are deleted.
    pub(super) fn note_unwiped_disk(&mut self, node: &NodeId) {
        let document = &self.observed.document;
        if let ObservedNode { machine: Some(NodeMachine::Ssh(_)), report: None, .. } =
            self.observed.node(node)
            && document.key_of(node).is_some()
        {
            self.note(unwiped_disk_note(&document.forest, &format!("the disk of {node}")));
        }
    }

    pub(super) fn remove_nodes(&mut self, nodes: Vec<NodeId>) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        require_unprotected(&nodes, |node| observed.node(node).is_protected)?;
        let will_run =
            |new: &NodeId| target.state_of(new) == Some(MemberState::Active) || target.joining.contains(new);

        for node in nodes {
            self.note_unwiped_disk(&node);
            let machine = observed.node(&node).machine.as_ref();
            let successor = target.successor_of(&node).filter(will_run);
            self.plan.summary.changes.push(match &successor {
                None => PlannedChange::new(ChangeAction::Remove, node.as_str(), describe_removal(machine)),
                Some(new) => PlannedChange {
                    // Otherwise an outdated list of machines would undo a `node replace`.
                    requires_prune: matches!(machine, Some(NodeMachine::Ssh(_))),
                    ..PlannedChange::new(
                        ChangeAction::Replace,
                        node.as_str(),
                        format!("{new} takes over, and then {}", describe_removal(machine)),
                    )
                },
            });

            if let Some(new) = &successor
                && target.state_of(new) == Some(MemberState::Joining)
                && !self.plan.started_nodes().contains(new)
            {
                let start =
                    NodeStart { nodes: vec![new.clone()], joining: vec![new.clone()], emptied: Vec::new() };
                self.plan.operations.push(Operation::StartNodes(start));
            }

            let force = target.forced.contains(&node);
            match (self.plan.operations.last_mut(), successor) {
                // The effects on a stream depend on how many nodes remain, so these nodes are one operation.
                (Some(Operation::RemoveNodes(last)), None)
                    if last.successor.is_none() && last.force == force =>
                {
                    last.nodes.push(node);
                }
                (_, successor) => self.plan.operations.push(Operation::RemoveNodes(NodeRemoval {
                    nodes: vec![node],
                    force,
                    successor,
                })),
            }
        }
        Ok(())
    }
}

fn sort_by_number(nodes: &mut Vec<NodeId>) {
    nodes.sort_by_key(|node| (node_number(node.as_str()), node.clone()));
    nodes.dedup();
}

/// Refuses to remove `nodes` if the provider would refuse to delete one of their machines afterwards.
pub(crate) fn require_unprotected(
    nodes: &[NodeId],
    is_protected: impl Fn(&NodeId) -> bool,
) -> Result<(), CliError> {
    let protected: Vec<&NodeId> = nodes.iter().filter(|node| is_protected(node)).collect();
    let Some(first) = protected.first() else { return Ok(()) };
    let message =
        format!("delete protection is enabled for {}; nothing was changed", format_node_list(&protected));
    let next = format!(
        "disable it in the Hetzner Cloud Console or with `hcloud server disable-protection {first} delete rebuild`, \
         and run this command again"
    );
    Err(CliError::new(Reason::HetznerProtected, message).with_next(next))
}

/// Makes the spec describe the members that stay: as `machines` if each has a known existing machine, or else as `nodes`.
pub(crate) fn write_spec(document: &mut ForestDocument, machines: &BTreeMap<NodeId, NodeMachine>) {
    let membership = &document.membership;
    let staying = membership.members.iter().filter(|member| member.state != MemberState::Leaving);
    let items = staying.clone().map(|member| match machines.get(&member.id)? {
        NodeMachine::Ssh(item) => Some(item.clone()),
        NodeMachine::Local | NodeMachine::Cloud { .. } => None,
    });
    let spec = &mut document.spec;
    spec.machines = items.collect::<Option<_>>().unwrap_or_default();
    spec.nodes = u8::try_from(staying.count()).ok().filter(|count| *count > 0 && spec.machines.is_empty());
}

/// Describes what happens to the machine of a node that leaves.
pub(super) fn describe_removal(machine: Option<&NodeMachine>) -> String {
    match machine {
        Some(NodeMachine::Local) => "its directory is deleted".to_owned(),
        Some(NodeMachine::Ssh(item)) => format!("it is uninstalled from {item}"),
        Some(NodeMachine::Cloud { server_type, .. }) => format!("its {server_type} server is deleted"),
        None => "it has no machine".to_owned(),
    }
}

/// Returns whether `spec` allows a node to have this machine.
fn allows(spec: &ForestSpec, machine: &NodeMachine) -> bool {
    match machine {
        NodeMachine::Local => true,
        NodeMachine::Cloud { server_type, has_ipv4 } => spec.hetzner.allows_server(server_type, *has_ipv4),
        NodeMachine::Ssh(item) => spec.machines.is_empty() || find_item(spec, item).is_some(),
    }
}

/// Returns the item of the spec's `machines` that has the same SSH destination as `item`.
fn find_item<'a>(spec: &'a ForestSpec, item: &str) -> Option<&'a String> {
    spec.machines.iter().find(|listed| listed.split(',').next() == item.split(',').next())
}

fn require_same_machine_options(spec: &ForestSpec, observed: &ObservedForest) -> Result<(), CliError> {
    for (node, ObservedNode { machine, .. }) in &observed.nodes {
        if let Some(NodeMachine::Ssh(current)) = machine
            && let Some(listed) = find_item(spec, current)
            && listed.split(',').any(|option| current.split(',').all(|other| other != option))
        {
            let message = format!(
                "the machine of {node} is `{current}`, and `apply` cannot change it to `{listed}`; nothing was \
                 changed"
            );
            let next = format!("run `morpheus node repair {} --machine {listed}` first", spec.name);
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }
    }
    Ok(())
}
