//! Checks what a rehearsal on one empty server cannot show: that the accounts and the nodes have room for the streams, and
//! that enough nodes match their placement. The module is pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forest_basics::size::format_bytes;
use forest_core::nats::account::account_of;
use forest_core::nats::monitor::{StorageType, StreamConfig};
use forest_core::rpc::PlanDeclarations;
use forest_core::spec::account_key;
use forest_core::streams::declared::DeclarationRefusal;
use forest_core::streams::{StreamInventory, format_count};

use super::plan::{DeclarationSteps, ExistingStreams, StreamStep};

/// The forest in which a plan needs room.
pub(super) struct Capacity<'a> {
    pub(super) request: &'a PlanDeclarations,
    pub(super) existing: &'a ExistingStreams,
}

impl Capacity<'_> {
    /// Returns whether `step` asks more of the nodes than its stream has, so that the check needs an inventory.
    pub(super) fn depends_on_nodes(&self, step: &StreamStep) -> bool {
        let present = self.existing.get(&step.stream).map(|stream| &stream.info.config);
        let gains_replicas = self.replicas(&step.config) > present.map_or(0, |config| config.num_replicas);
        reserved(&step.config) > present.map_or(0, reserved)
            || gains_replicas && (present.is_some() || step.config.placement.is_some())
    }

    /// Refuses the steps that find no room, and notes whether they need that of the streams which shrink or are deleted.
    pub(super) fn find_room(&self, plan: &mut DeclarationSteps, inventory: Option<&StreamInventory>) {
        plan.needs_room = false;
        if self.refusals(plan, inventory).is_empty() {
            return;
        }

        plan.needs_room = true;
        let refusals = self.refusals(plan, inventory);
        plan.refusals.extend(refusals);
    }

    /// Returns the refusals for lack of room. The room that the plan frees counts only if `plan.needs_room` is set.
    fn refusals(
        &self,
        plan: &DeclarationSteps,
        inventory: Option<&StreamInventory>,
    ) -> Vec<DeclarationRefusal> {
        let mut refusals = self.check_accounts(plan);
        if let Some(inventory) = inventory {
            refusals.extend(self.check_nodes(plan, inventory));
        }
        refusals
    }

    fn replicas(&self, config: &StreamConfig) -> usize {
        config.replica_setting().desired_for_stream().min(self.request.nodes)
    }

    fn check_accounts(&self, plan: &DeclarationSteps) -> Vec<DeclarationRefusal> {
        let mut refusals = Vec::new();
        for (account, spec) in self.request.spec.all_accounts() {
            for storage in [None, Some(&StorageType::File), Some(&StorageType::Memory)] {
                let key = storage.map_or("max_streams", StorageType::account_limit_key);
                let Some(limit) = spec.api_limits()[key].as_u64() else { continue };
                let demand = |stream: &str, config: &StreamConfig| match storage {
                    _ if account_of(stream) != account => 0,
                    None => 1,
                    Some(storage) if config.storage == *storage => {
                        reserved(config).saturating_mul(self.replicas(config) as u64)
                    }
                    Some(_) => 0,
                };

                let mut demands: BTreeMap<_, _> = self
                    .existing
                    .iter()
                    .map(|(name, stream)| (name, demand(name, &stream.info.config)))
                    .collect();
                if plan.needs_room {
                    demands.retain(|name, _| !plan.deletions.contains_key(*name));
                }

                let mut growing = Vec::new();
                for step in &plan.steps {
                    let wanted = demand(&step.stream, &step.config);
                    let taken = demands.entry(&step.stream).or_default();
                    if wanted > *taken {
                        growing.push(step);
                    }
                    *taken = if plan.needs_room { wanted } else { wanted.max(*taken) };
                }

                let total = demands.into_values().fold(0, u64::saturating_add);
                if total <= limit {
                    continue;
                }

                let amount = if storage.is_some() { format_bytes(total) } else { total.to_string() };
                let problem =
                    format!("needs {}.{key} to be at least {amount}", account_key(account, "limits"));
                for step in growing {
                    refusals.push(step.refusal(None, problem.clone()));
                }
            }
        }

        refusals
    }

    /// Places the replicas as `selectPeerGroup` in nats-server does, the largest first. A node that was not read has room.
    fn check_nodes(&self, plan: &DeclarationSteps, inventory: &StreamInventory) -> Vec<DeclarationRefusal> {
        let mut refusals = Vec::new();
        let mut steps = Vec::from_iter(plan.steps.iter().filter(|step| self.depends_on_nodes(step)));
        steps.sort_by_key(|step| Reverse(reserved(&step.config)));
        for storage in &[StorageType::File, StorageType::Memory] {
            let mut free = Vec::from_iter(
                inventory.node_ids().map(|node| (node, self.free_bytes(plan, inventory, node, storage))),
            );

            for step in steps.iter().filter(|step| step.config.storage == *storage) {
                let present = self.existing.get(&step.stream).map(|stream| &stream.info);
                let is_host = |node: &str| hosts(inventory, node, &step.stream);
                let tags = step.config.placement.as_ref().map_or(&[][..], |placement| &placement.tags);
                let replicas = self.replicas(&step.config).min(free.len());

                free.sort_by_key(|&(node, bytes)| Reverse((is_host(node), bytes)));
                let matching = free
                    .iter_mut()
                    .filter(|(node, _)| is_host(node) || inventory.matches_placement(node, tags));
                let chosen = Vec::from_iter(matching.take(replicas));

                let size = reserved(&step.config).max(present.map_or(0, |info| info.state.bytes));
                let taken = present.map_or(0, |info| reserved(&info.config).max(info.state.bytes));
                let needed = |node| if is_host(node) { size.saturating_sub(taken) } else { size };

                if chosen.len() < replicas {
                    let problem = format!(
                        "matches {}, but the stream needs {replicas}",
                        format_count(chosen.len() as u64, "node")
                    );
                    refusals.push(step.refusal(Some("placement"), problem));
                } else if let Some((node, bytes)) = chosen.iter().find(|(node, bytes)| needed(node) > *bytes)
                {
                    let [needed, left] = [needed(node), *bytes].map(format_bytes);
                    let problem =
                        format!("needs {needed} of {storage} storage on {node}, which has {left} left");
                    let field = if step.config.max_bytes > 0 { Some("max_bytes") } else { None };
                    refusals.push(step.refusal(field, problem));
                } else {
                    for (node, bytes) in chosen {
                        *bytes -= needed(node);
                    }
                }
            }
        }

        refusals
    }

    /// Returns the bytes of `storage` that are neither used nor reserved on `node` when the first stream grows.
    fn free_bytes(
        &self,
        plan: &DeclarationSteps,
        inventory: &StreamInventory,
        node: &str,
        storage: &StorageType,
    ) -> u64 {
        let Some(store) = inventory.stores.iter().find(|store| store.node_id == node) else {
            return u64::MAX;
        };

        let mut usage = if *storage == StorageType::Memory { store.memory } else { store.file };
        let mut reservations = 0;
        for (name, stream) in self
            .existing
            .iter()
            .filter(|(name, stream)| stream.info.config.storage == *storage && hosts(inventory, node, name))
        {
            if plan.needs_room && plan.deletions.contains_key(name) {
                usage.used_bytes = usage.used_bytes.saturating_sub(stream.info.state.bytes);
            } else {
                let wanted = match plan.step(name) {
                    Some(step) if plan.needs_room => reserved(&step.config),
                    _ => u64::MAX,
                };
                reservations += reserved(&stream.info.config).min(wanted);
            }
        }

        usage.limit_bytes.saturating_sub(usage.used_bytes.max(reservations))
    }
}

fn hosts(inventory: &StreamInventory, node: &str, stream: &str) -> bool {
    inventory.stream(stream).is_some_and(|stream| stream.replication.replica_on(node).is_some())
}

fn reserved(config: &StreamConfig) -> u64 {
    config.max_bytes.try_into().unwrap_or_default()
}
