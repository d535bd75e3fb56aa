//! Finds what is wrong in a single inventory, whether or not it will last.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use forest_basics::reason::Reason;

use super::sighting::ProblemSighting;
use super::{RemedyFacts, StreamHealthInputs, backlogs, counts, limits, origins};
use crate::nats::account::qualify;
use crate::nats::monitor::StorageType;
use crate::spec::{ForestSpec, MachineProviderKind};
use crate::streams::{
    BUILT_IN_SUBJECTS, DECOMPOSER, DataAvailability, HUMUS, InventoryCompleteness, InventoryConsumer,
    InventoryReplica, InventoryStream, MQTT_RETAINED_STREAM, NIMSFOREST_STREAMS, NodeStoreUsage, RIVER,
    ReplicaState, ReplicationState, StreamInventory, is_mqtt_retained_feed, is_mqtt_stream, is_observer_name,
};

/// Number of streams that are named for a store that is filling up.
const MAX_STREAMS_PER_STORE: usize = 3;
/// The lowest number of replicas that keeps a quorum when one is lost.
const FAULT_TOLERANT_REPLICAS: usize = 3;

pub(super) fn find_problems(
    inventory: &StreamInventory,
    inputs: &StreamHealthInputs<'_>,
) -> Vec<ProblemSighting> {
    let mut found = inventory_problems(inventory);
    for drift in inputs.drift {
        let mut sighting = ProblemSighting::new(drift.reason, drift.name.clone(), Vec::new());
        sighting.key.reason = Some(drift.reason);
        sighting.detail.clone_from(&drift.detail);
        sighting.facts = RemedyFacts { drifted: true, fixed: drift.is_refused, ..RemedyFacts::default() };
        found.push(sighting);
    }

    found.extend(limits::account_problems(inventory, &inputs.responses));
    let mut unscalable = BTreeSet::new();
    for (stream, report) in inputs.responses.leader_reports(inventory) {
        found.extend(limits::full_stream(stream, report, &inputs.responses));
        found.extend(origins::origin_problem(inventory, inputs, stream, report));
        if report.config.num_replicas <= 1
            && report.config.unpacked().other.get("persist_mode").is_some_and(|mode| mode == "async")
        {
            unscalable.insert(stream.name.clone());
        }
    }

    // The notice would repeat the problem of a stream that lacks replicas, and the server refuses to replicate an async one.
    let lacking = found.iter().filter(|seen| seen.reason == Reason::StreamUnderReplicated);
    let lacking: BTreeSet<_> = lacking.map(|seen| seen.key.subject.clone()).collect();
    let mut single = single_copies(inventory, inputs);
    single.retain(|seen| !lacking.contains(&seen.key.subject));
    for seen in &mut single {
        seen.facts.fixed = unscalable.contains(&seen.key.subject);
    }

    let mut covered = unscalable;
    covered.extend(lacking);
    covered.extend(single.iter().map(|seen| seen.key.subject.clone()));
    found
        .retain(|seen| seen.reason != Reason::StreamNotFaultTolerant || !covered.contains(&seen.key.subject));
    found.extend(single);

    found.extend(inputs.rollbacks.iter().map(|(name, rollback)| {
        ProblemSighting::new(Reason::StreamRolledBack, name.clone(), vec![rollback.node_id.clone()])
            .with_detail(rollback.describe())
    }));

    found.extend(counts::reached_limits(inventory, inputs));
    let stuck = backlogs::stuck_backlogs(inventory, inputs, &found);
    found.extend(stuck);
    found
}

/// Returns the streams whose messages are on only one of several machines, although `spec` does not ask for that.
#[must_use]
pub fn single_copy_streams(inventory: &StreamInventory, spec: &ForestSpec) -> Vec<String> {
    let node_count = inventory.stores.len() + inventory.unread_nodes.len();
    let is_remote = matches!(spec.provider, Some(MachineProviderKind::Hetzner | MachineProviderKind::Ssh));
    if !is_remote || node_count < 2 {
        return Vec::new();
    }

    let deliberate = spec.declared_streams().filter(|declared| declared.spec.has_single_replica());
    let deliberate: BTreeSet<_> = deliberate.map(|declared| declared.stream_name()).collect();

    let mut found = Vec::new();
    for stream in &inventory.streams {
        let is_scaled_by_agents = node_count >= FAULT_TOLERANT_REPLICAS
            && (is_mqtt_stream(&stream.name) || NIMSFOREST_STREAMS.contains(&stream.name.as_str()));
        let has_own_messages = stream.contents.is_some_and(|contents| contents.messages > 0)
            && stream.settings.as_ref().is_some_and(|settings| settings.mirror.is_none());
        if stream.replication.desired_replicas == Some(1)
            && has_own_messages
            && !is_scaled_by_agents
            // No backup has it, and no work depends on it.
            && stream.name != crate::streams::HISTORY_STREAM
            && !deliberate.contains(&stream.name)
        {
            found.push(stream.name.clone());
        }
    }
    found
}

fn single_copies(inventory: &StreamInventory, inputs: &StreamHealthInputs<'_>) -> Vec<ProblemSighting> {
    let Some(spec) = inputs.spec else { return Vec::new() };
    let node_count = inventory.stores.len() + inventory.unread_nodes.len();
    let missing_nodes = FAULT_TOLERANT_REPLICAS.saturating_sub(node_count);
    // With two nodes, a schedule is the only cure.
    if missing_nodes > 0 && spec.backup_schedule().is_some() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for name in single_copy_streams(inventory, spec) {
        let mut sighting = ProblemSighting::new(Reason::StreamSingleCopy, name, Vec::new());
        sighting.facts.missing_nodes = missing_nodes;
        found.push(sighting);
    }
    found
}

fn inventory_problems(inventory: &StreamInventory) -> Vec<ProblemSighting> {
    let node_count = inventory.stores.len() + inventory.unread_nodes.len();
    // NimsForest's servers have no placement tags, so a new replica could land on the witness of a smaller forest.
    let can_add_replicas = inventory.unread_nodes.is_empty()
        && (inventory.nimsforest_node.is_none() || node_count >= FAULT_TOLERANT_REPLICAS);

    let mut found: Vec<_> =
        inventory.stores.iter().filter_map(|store| store_problem(inventory, store)).collect();
    for stream in &inventory.streams {
        let replication = &stream.replication;
        let nodes = failed_nodes(inventory, replication);

        // The agents scale these streams themselves, and report `nimsforest_under_replicated` until then.
        let is_scaled_by_agents =
            inventory.nimsforest_node.is_some() && NIMSFOREST_STREAMS.contains(&stream.name.as_str());
        let has_few_replicas = node_count >= FAULT_TOLERANT_REPLICAS
            && replication.desired_replicas.is_some_and(|count| count < FAULT_TOLERANT_REPLICAS);
        let is_scaled_down = replication
            .scaled_down_from
            .is_some_and(|count| count.min(node_count) > replication.replicas.len());
        // No user has chosen the replica count of MQTT's streams, which the agents raise once the forest has grown.
        let lacks_replicas = is_scaled_down || has_few_replicas && is_mqtt_stream(&stream.name);
        let could_be_scaled_up = lacks_replicas && !is_scaled_by_agents && can_add_replicas;
        let reason = match replication.availability {
            DataAvailability::Available if could_be_scaled_up => Some(Reason::StreamUnderReplicated),
            DataAvailability::Offline => Some(Reason::StreamOffline),
            DataAvailability::Leaderless => Some(Reason::StreamLeaderless),
            DataAvailability::UnderReplicated if nodes.is_empty() => Some(Reason::StreamUnderReplicated),
            DataAvailability::UnderReplicated => Some(Reason::StreamReplicaDown),
            DataAvailability::Unknown if replication.leader.is_none() => Some(Reason::StreamUnreadable),
            DataAvailability::Unknown | DataAvailability::Available => None,
        };

        let sighting = |reason, nodes| {
            let mut sighting = ProblemSighting::new(reason, stream.name.clone(), nodes).of_group(replication);
            sighting.facts.replicated = replication.replicas.len() > 1;
            sighting.facts.missing_nodes = replication.configured.count.saturating_sub(node_count);
            sighting
        };
        if let Some(reason) = reason {
            found.push(sighting(reason, nodes));
        }

        if stream.settings.as_ref().is_some_and(|settings| settings.restoring) {
            found.push(sighting(Reason::StreamClosed, Vec::new()));
        }

        let suspects: Vec<_> = stream.suspect_replicas().into_iter().map(str::to_owned).collect();
        if !suspects.is_empty() {
            let mut diverged = sighting(Reason::StreamDiverged, suspects);
            diverged.facts.fixed = !stream.has_intact_majority();
            found.push(diverged);
        }

        if inventory.has_stalled_origin(stream) {
            let leader = Vec::from_iter(replication.leader.clone());
            found.push(sighting(Reason::StreamSourceStalled, leader));
        }
        if has_few_replicas && !is_scaled_by_agents {
            found.push(sighting(Reason::StreamNotFaultTolerant, Vec::new()));
        }

        // The consumers of an unavailable stream are only a consequence.
        if replication.leader.is_some() {
            found.extend(mirror_problem(inventory, stream));
            for consumer in &stream.consumers {
                found.extend(replica_problem(inventory, stream, consumer));
                found.extend(position_problem(stream, consumer));
            }
        }
    }

    found.extend(missing_consumers(inventory));
    found
}

/// Returns the nodes whose replicas are not running. An offline stream or consumer can be on any unread node.
pub(super) fn failed_nodes(inventory: &StreamInventory, replication: &ReplicationState) -> Vec<String> {
    if matches!(replication.availability, DataAvailability::Offline | DataAvailability::Unknown) {
        return inventory.unread_nodes.iter().map(|node| node.node_id.clone()).collect();
    }
    let failed = replication.replicas.iter().filter(|replica| !replica.is_running());
    let may_be_running =
        |id: &String| inventory.unread_nodes.iter().any(|node| node.may_be_running && node.node_id == *id);
    failed.map(|replica| replica.node_id.clone()).filter(|id| !may_be_running(id)).collect()
}

fn consumer_sighting(
    reason: Reason,
    stream: &InventoryStream,
    consumer: &InventoryConsumer,
    nodes: Vec<String>,
) -> ProblemSighting {
    ProblemSighting::new(reason, format!("{} > {}", stream.name, consumer.name), nodes)
        .of_group(&stream.replication)
        .of_group(&consumer.replication)
}

fn replica_problem(
    inventory: &StreamInventory,
    stream: &InventoryStream,
    consumer: &InventoryConsumer,
) -> Option<ProblemSighting> {
    // A client replaces its transient consumer at once. A server and NimsForest do so only when they start.
    if consumer.settings.is_some_and(|settings| {
        settings.is_transient() && !settings.mqtt_retained_feed && !settings.nimsforest_observer
    }) {
        return None;
    }

    if matches!(consumer.replication.availability, DataAvailability::Offline | DataAvailability::Leaderless) {
        let nodes = failed_nodes(inventory, &consumer.replication);
        return Some(consumer_sighting(Reason::ConsumerUnavailable, stream, consumer, nodes));
    }

    // Where the stream's own replica is down, that of the consumer is only a consequence.
    let runs_stream =
        |node: &String| stream.replication.replica_on(node).is_some_and(InventoryReplica::is_running);
    let stopped =
        consumer.replication.replicas.iter().filter(|replica| replica.state == ReplicaState::Stopped);
    let nodes: Vec<_> = stopped.map(|replica| replica.node_id.clone()).filter(runs_stream).collect();
    if nodes.is_empty() {
        return None;
    }
    Some(consumer_sighting(Reason::ConsumerReplicaDown, stream, consumer, nodes))
}

fn position_problem(stream: &InventoryStream, consumer: &InventoryConsumer) -> Option<ProblemSighting> {
    consumer.replication.leader.as_ref()?;
    let progress = consumer.progress?;
    let last_seq = stream.contents?.last_seq;
    if !progress.is_beyond(last_seq) {
        return None;
    }

    let detail = format!("it is at {}, but its stream ends at {last_seq}", progress.delivered_seq);
    let mut sighting =
        consumer_sighting(Reason::ConsumerAhead, stream, consumer, Vec::new()).with_detail(detail);
    sighting.key.position = Some((progress.delivered_seq, progress.ack_floor_seq));
    Some(sighting)
}

/// A mirror reads its origin like a consumer, and reports no lag while it waits for the origin to catch up.
fn mirror_problem(inventory: &StreamInventory, stream: &InventoryStream) -> Option<ProblemSighting> {
    let origin =
        stream.settings.as_ref().filter(|settings| settings.external_origins.is_empty())?.mirror.as_ref()?;
    let origin = inventory.working_origin(origin)?;
    let own = stream.contents.filter(|contents| contents.messages > 0)?.last_seq;
    let end = origin.contents?.last_seq;
    if own <= end {
        return None;
    }

    let mut sighting = ProblemSighting::new(Reason::MirrorAhead, stream.name.clone(), Vec::new());
    sighting.key.position = Some((own, own));
    Some(sighting.with_detail(format!("it is at {own}, but {} ends at {end}", origin.name)))
}

/// Finds the streams that NimsForest or an MQTT server no longer reads. Both create their consumers only once, and do
/// not notice when they are gone.
fn missing_consumers(inventory: &StreamInventory) -> Vec<ProblemSighting> {
    let check = |name: &str, required: usize, is_own: fn(&str) -> bool, detail: &str| {
        let working = match inventory.stream(name) {
            None if inventory.completeness == InventoryCompleteness::Unknown => return None,
            None => 0,
            Some(stream) => {
                // A stream or a consumer without a leader has a problem of its own.
                stream.replication.leader.as_ref()?;
                let may_work = |consumer: &&InventoryConsumer| {
                    consumer.replication.leader.is_none()
                        || consumer.progress.is_some_and(|progress| progress.push_bound)
                };
                stream.consumers.iter().filter(|consumer| is_own(&consumer.name)).filter(may_work).count()
            }
        };
        if working >= required {
            return None;
        }

        let nodes = Vec::from_iter(inventory.nimsforest_node.clone());
        let sighting = ProblemSighting::new(Reason::ConsumerMissing, name.to_owned(), nodes);
        Some(sighting.with_detail(detail.to_owned()))
    };

    let is_feed = |name: &str| is_mqtt_retained_feed(MQTT_RETAINED_STREAM, name);
    let detail = "MQTT clients do not receive new retained messages";
    let check_feeds = |(account, servers): (&String, &usize)| {
        check(&qualify(account, MQTT_RETAINED_STREAM), *servers, is_feed, detail)
    };
    let mut found: Vec<_> = inventory.mqtt_servers.iter().filter_map(check_feeds).collect();

    if inventory.nimsforest_node.is_some() {
        found.extend(check(
            RIVER,
            BUILT_IN_SUBJECTS.len(),
            is_observer_name,
            "NimsForest does not process its input",
        ));
        found.extend(check(HUMUS, 1, |name| name == DECOMPOSER, "NimsForest does not store its results"));
    }
    found
}

fn store_problem(inventory: &StreamInventory, store: &NodeStoreUsage) -> Option<ProblemSighting> {
    let stores = [(StorageType::File, store.file), (StorageType::Memory, store.memory)].into_iter();
    let (storage, usage) =
        stores.filter(|(_, usage)| usage.is_nearly_full()).max_by_key(|(_, usage)| usage.is_full())?;
    let is_in_store = |stream: &&InventoryStream| {
        stream.settings.as_ref().is_some_and(|settings| settings.storage == storage)
            && stream.replication.replica_on(&store.node_id).is_some()
    };
    let mut streams: Vec<_> = inventory.streams.iter().filter(is_in_store).collect();
    streams.sort_by_key(|stream| Reverse(stream.contents.unwrap_or_default().bytes));
    let reason = if usage.is_full() { Reason::StoreFull } else { Reason::StoreNearlyFull };
    Some(ProblemSighting {
        names: streams.iter().take(MAX_STREAMS_PER_STORE).map(|stream| stream.name.clone()).collect(),
        facts: RemedyFacts { limit: Some(format!("max_{storage}_store")), ..RemedyFacts::default() },
        ..ProblemSighting::new(reason, store.node_id.clone(), vec![store.node_id.clone()])
    })
}
