//! Pure changes to a forest record. Each returns the new registry, or `None` if nothing changes.

use std::collections::BTreeSet;

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::{Registry, bury as tombstone, edit_forest, remove_entry};
use forest_core::time::rfc3339;
use jiff::Timestamp;

use super::{Gifts, Monitoring, Network, Plan, Programs, Status, Worker, size, taken};
use crate::failure::Failure;

/// The result of a change: the new registry, the forest record, and the nodes to provision.
pub type Change<P> = (Option<Registry>, Plan<P>, Vec<NodeId>);

/// The settings of a new forest.
#[derive(Debug, Clone)]
pub struct Request<P> {
    pub provider: &'static str,
    pub location: String,
    /// The number of nodes, at least 1.
    pub count: u8,
    /// The unique ID of this forest instance. It is empty for a local forest.
    pub planting: String,
    /// The loopback network of a local forest.
    pub network: Option<Network>,
    /// The binaries that the nodes will run.
    pub programs: P,
    /// The access policy for the engines' monitoring port.
    pub monitoring: Monitoring,
    /// The launch options of the engines.
    pub gifts: Gifts,
}

impl<P: Programs> Request<P> {
    /// Returns the initial record, which has no members.
    fn begun(&self, forest: &ForestId) -> Plan<P> {
        Plan {
            id: forest.clone(),
            provider: self.provider.to_owned(),
            status: Status::Planting,
            planting: self.planting.clone(),
            next_node: 1,
            network: self.network,
            members: Vec::new(),
            pending: Vec::new(),
            programs: self.programs.clone(),
            upgrading: None,
            older: Vec::new(),
            monitoring: self.monitoring,
            gifts: self.gifts.clone(),
            grown_at: None,
        }
    }
}

/// Records a new forest, or resumes an interrupted plant with the same provider and size.
///
/// # Errors
/// Returns a [`Failure`] if the name is taken.
pub fn plant<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    request: &Request<P>,
    worker: &Worker,
) -> Result<Change<P>, Failure> {
    let plan = match Plan::<P>::find(registry, forest) {
        None if registry.forest(forest).is_none() => {
            let mut plan = request.begun(forest);
            plan.add(usize::from(request.count), worker)?;
            plan
        }
        Some(plan)
            if plan.status == Status::Planting
                && plan.provider == request.provider
                && plan.members.len() == usize::from(request.count) =>
        {
            let gifts = if request.gifts.is_none() { plan.gifts } else { request.gifts.clone() };
            Plan { programs: plan.programs.or(&request.programs), gifts, ..plan }
        }
        found => return Err(taken(forest, found.as_ref())),
    };
    let next = edit_forest(registry, forest, worker.now, |record| {
        let texts =
            [("provider", request.provider), ("location", &request.location), ("size", size(request.count))];
        for (key, text) in texts {
            record.entry(key).or_insert_with(|| text.into());
        }
        record.entry("created_at").or_insert_with(|| rfc3339(worker.now).into());
        // If enough founders start together, they can bootstrap without a witness.
        record.entry("founders").or_insert_with(|| plan.members.iter().map(NodeId::as_str).collect());
        plan.write(record);
    });
    let nodes = plan.members.clone();
    Ok((next, plan, nodes))
}

/// Records `count` more nodes. Abandoned pending nodes are resumed, and count towards that number.
///
/// # Errors
/// Returns a [`Failure`] if the forest does not exist, is partly torn down, or has run out of node names or addresses.
pub fn grow<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    count: u8,
    worker: &Worker,
) -> Result<Change<P>, Failure> {
    let mut plan = Plan::live(registry, forest)?;
    let left = plan.pending.iter().filter(|pending| pending.is_left(worker));
    let mut nodes: Vec<NodeId> = left.map(|pending| pending.id().clone()).collect();
    take(&mut plan, &nodes, worker);
    let more = usize::from(count).saturating_sub(nodes.len());
    nodes.extend(plan.add(more, worker)?);
    if !nodes.is_empty() {
        plan.grown_at = Some(worker.now);
    }
    Ok((edit_forest(registry, forest, worker.now, |record| plan.write(record)), plan, nodes))
}

/// Marks `nodes` to be provisioned again, because their machines are gone.
///
/// # Errors
/// Returns a [`Failure`] if the forest does not exist or is partly torn down.
pub fn renew<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    nodes: &[NodeId],
    worker: &Worker,
) -> Result<Change<P>, Failure> {
    let mut plan = Plan::live(registry, forest)?;
    let lost: Vec<NodeId> = plan.members.iter().filter(|node| nodes.contains(node)).cloned().collect();
    // Local nodes only need to be started, so they do not become pending.
    if plan.network.is_none() {
        plan.pending.retain(|pending| !lost.contains(pending.id()));
        let taken: Vec<_> = lost.iter().map(|node| plan.takes(node.clone(), worker)).collect();
        plan.pending.extend(taken);
    }
    Ok((edit_forest(registry, forest, worker.now, |record| plan.write(record)), plan, lost))
}

/// Reassigns these pending nodes to `writer`.
fn take<P: Programs>(plan: &mut Plan<P>, nodes: &[NodeId], worker: &Worker) {
    let pending = std::mem::take(&mut plan.pending).into_iter();
    plan.pending = pending
        .map(|one| if nodes.contains(one.id()) { plan.takes(one.id().clone(), worker) } else { one })
        .collect();
}

/// Marks the `healthy` nodes as ready. The forest becomes active when no node is pending.
pub fn settle<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    healthy: &[NodeId],
    now: Timestamp,
) -> Option<Registry> {
    let mut plan = Plan::<P>::live(registry, forest).ok()?;
    plan.pending.retain(|pending| !healthy.contains(pending.id()));
    if plan.pending.is_empty() {
        plan.status = Status::Active;
    }
    edit_forest(registry, forest, now, |record| plan.write(record))
}

/// Removes `node` from the members.
pub fn shrink<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    let mut plan = Plan::<P>::live(registry, forest).ok()?;
    plan.members.retain(|member| member != node);
    plan.pending.retain(|pending| pending.id() != node);
    plan.upgrading.take_if(|upgrading| upgrading == node);
    if plan.pending.is_empty() {
        plan.status = Status::Active;
    }
    edit_forest(registry, forest, now, |record| plan.write(record))
}

/// Records the forest's binaries, and that `node` is being upgraded to them. `None` marks the upgrade as complete.
pub fn equip<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    programs: &P,
    node: Option<&NodeId>,
    now: Timestamp,
) -> Option<Registry> {
    let before = Plan::live(registry, forest).ok()?;
    let older = if node.is_some() { before.files() } else { Vec::new() };
    run(registry, programs, Plan { upgrading: node.cloned(), older, ..before }, now)
}

/// Records the binaries for new nodes. Existing nodes keep running their current ones.
pub fn adopt<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    programs: &P,
    now: Timestamp,
) -> Option<Registry> {
    let before = Plan::live(registry, forest).ok()?;
    let older = before.files();
    run(registry, programs, Plan { older, ..before }, now)
}

fn run<P: Programs>(
    registry: &Registry,
    programs: &P,
    mut plan: Plan<P>,
    now: Timestamp,
) -> Option<Registry> {
    let newer = programs.files();
    plan.older.retain(|file| newer.iter().all(|newer| newer.file != file.file));
    plan.programs = programs.clone();
    edit_forest(registry, &plan.id, now, |record| plan.write(record))
}

/// Records the launch options of the forest's engines.
pub fn endow<P: Programs>(
    registry: &Registry,
    forest: &ForestId,
    gifts: &Gifts,
    now: Timestamp,
) -> Option<Registry> {
    let plan = Plan::<P> { gifts: gifts.clone(), ..Plan::live(registry, forest).ok()? };
    edit_forest(registry, forest, now, |record| plan.write(record))
}

/// Removes the entries of `nodes` and adds tombstones, so that they cannot register again.
pub fn drop_entries(
    registry: &Registry,
    forest: &ForestId,
    nodes: &[NodeId],
    now: Timestamp,
) -> Option<Registry> {
    let buried =
        fold(registry, None, nodes.iter().cloned(), |registry, node| tombstone(registry, forest, node, now));
    fold(registry, buried, nodes.iter().cloned(), |registry, node| remove_entry(registry, forest, node, now))
}

/// Marks the forest as being torn down, and adds a tombstone for every node so that none can register again.
pub fn bury<P: Programs>(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    let mut plan = Plan::<P>::find(registry, forest)?;
    plan.status = Status::Removing;
    let buried: BTreeSet<NodeId> = plan.members.iter().cloned().chain(registered(registry, forest)).collect();
    let removing = edit_forest(registry, forest, now, |record| plan.write(record));
    fold(registry, removing, buried, |registry, node| tombstone(registry, forest, node, now))
}

/// Removes all node entries of the forest, but keeps its record.
pub fn clear(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    fold(registry, None, registered(registry, forest), |registry, node| {
        remove_entry(registry, forest, node, now)
    })
}

/// Returns the nodes that have a registry entry.
fn registered(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    registry.entries(forest).into_iter().filter_map(|entry| entry.id.parse().ok()).collect()
}

/// Applies `change` to each node in turn. Returns the last changed registry, or `initial` if nothing changed.
fn fold(
    registry: &Registry,
    begun: Option<Registry>,
    nodes: impl IntoIterator<Item = NodeId>,
    change: impl Fn(&Registry, &NodeId) -> Option<Registry>,
) -> Option<Registry> {
    nodes.into_iter().fold(begun, |changed, node| {
        let next = change(changed.as_ref().unwrap_or(registry), &node);
        next.or(changed)
    })
}
