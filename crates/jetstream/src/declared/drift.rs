//! Runs the comparison of `apply --check` on the responses from which an inventory was built. The module is pure.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::reason::Reason;
use forest_core::nats::monitor::{ConsumerInfo, StreamInfo};
use forest_core::rpc::{PendingChanges, PlanDeclarations};
use forest_core::spec::ForestSpec;
use forest_core::streams::declared::{DeclarationAction, DeclarationDrift};
use forest_core::streams::{RESTORING_KEY, StreamInventory, StreamServerResponses};

use super::plan::{DeclarationSteps, ExistingStream, defaults_for, is_as_declared, plan};
use crate::stream_fields::REPLICAS_FIELD;

/// Returns the declarations of `spec` that the servers do not match. `inventory` must list all streams and consumers.
/// Those that have no leader or are being restored are left out, because they have a problem of their own.
#[must_use]
pub fn find_drift(
    spec: &ForestSpec,
    inventory: &StreamInventory,
    responses: &StreamServerResponses,
) -> Vec<DeclarationDrift> {
    let declared: BTreeMap<_, _> =
        spec.declared_streams().map(|stream| (stream.stream_name(), stream)).collect();
    if declared.is_empty() {
        return Vec::new();
    }
    let Some(server) = responses.servers.values().next() else {
        return Vec::new();
    };

    let reports = responses.reports_by_stream();
    let nodes = inventory.node_ids().count();
    let mut matching = BTreeSet::new();
    let mut existing = BTreeMap::new();
    for (stream, report) in responses.leader_reports(inventory) {
        let declaration = declared.get(&stream.name);
        let names = declaration.into_iter().flat_map(|declaration| declaration.spec.consumers.keys());
        let consumers: Option<BTreeMap<_, _>> = names
            .filter_map(|name| stream.consumer(name))
            .map(|consumer| {
                let host = reports.get(&stream.name)?.get(consumer.replication.leader.as_deref()?)?;
                let config =
                    host.consumer_detail.iter().find(|info| info.name == consumer.name)?.config.unpacked();
                Some((consumer.name.clone(), ConsumerInfo { config, ..ConsumerInfo::default() }))
            })
            .collect();
        let Some(consumers) = consumers else { continue };
        if report.config.metadata.get(RESTORING_KEY).is_some() {
            continue;
        }

        let with_config = |config| StreamInfo { config, ..StreamInfo::default() };
        if let Some(declaration) = declaration {
            // An unpacked stream takes many kilobytes, so only those that differ are kept for the plan.
            let unpacked = ExistingStream { info: with_config(report.config.unpacked()), consumers };
            let defaults = defaults_for(spec, declaration.account, nodes, server.limits);
            if !is_as_declared(*declaration, &unpacked, defaults) {
                existing.insert(stream.name.clone(), unpacked);
                continue;
            }
            matching.insert(stream.name.clone());
        }

        // Only the subjects and the origins of the other streams matter.
        let info = with_config(report.config.clone());
        existing.insert(stream.name.clone(), ExistingStream { info, consumers: BTreeMap::new() });
    }

    let names = inventory.streams.iter().map(|stream| stream.name.clone());
    let skipped = names.filter(|name| !existing.contains_key(name)).chain(matching).collect();
    let request = PlanDeclarations {
        spec: spec.clone().into(),
        removed: Vec::new(),
        pending: PendingChanges::default(),
        nodes,
    };
    let plan = plan(&request, &existing, skipped, server.limits);

    let mut found = Vec::new();
    for step in &plan.steps {
        let replicas = step.config.replica_setting();
        let lacks_replicas = replicas.count < replicas.desired_for_stream();
        let reason = step.action.map(|action| match action {
            DeclarationAction::Create => Reason::StreamMissing,
            _ if lacks_replicas && plan.changed_fields(&step.key).eq([REPLICAS_FIELD]) => {
                Reason::StreamUnderReplicated
            }
            _ => Reason::DeclarationDrift,
        });
        if let Some(reason) = reason {
            found.push(plan.drift(reason, step.stream.clone(), &step.key));
        }

        // The consumers of a missing stream are only a consequence.
        if reason == Some(Reason::StreamMissing) {
            continue;
        }
        for (name, (action, _)) in &step.consumers {
            let reason = match action {
                DeclarationAction::Create => Reason::DeclaredConsumerMissing,
                _ => Reason::DeclarationDrift,
            };
            found.push(plan.drift(reason, format!("{} > {name}", step.stream), &step.consumer_key(name)));
        }
    }

    found
}

impl DeclarationSteps {
    fn changed_fields(&self, key: &str) -> impl Iterator<Item = &str> {
        self.changes
            .iter()
            .filter(move |change| change.key == key)
            .filter_map(|change| change.field.as_deref())
    }

    fn drift(&self, reason: Reason, name: String, key: &str) -> DeclarationDrift {
        let refusal = self.refusal_of(key);
        let detail = match refusal {
            Some(refusal) => Some(refusal.to_string()),
            None if reason == Reason::DeclarationDrift => {
                Some(Vec::from_iter(self.changed_fields(key)).join(", "))
            }
            None => None,
        };
        DeclarationDrift { name, reason, detail, is_refused: refusal.is_some() }
    }
}
