use proptest::prelude::*;

use super::*;

const LEAVING: &str = "n1";

/// The replicas of a stream or a consumer, the leader's first, and whether each has the data.
type Replicas = Vec<(String, bool)>;

/// A model of how nats-server 2.12 treats a stream and its consumers.
#[derive(Debug, Clone)]
struct StreamModel {
    nodes: Vec<String>,
    configured: usize,
    replicas: Replicas,
    consumers: Vec<(Value, Replicas)>,
}

fn is_on(replicas: &Replicas, node: &str) -> bool {
    replicas.iter().any(|(name, _)| name == node)
}

/// Adds empty replicas on the first `candidates` that have none, or drops the last replicas.
fn resize(replicas: &mut Replicas, count: usize, candidates: &[String]) {
    let free: Vec<_> = candidates.iter().filter(|node| !is_on(replicas, node)).cloned().collect();
    replicas.extend(free.into_iter().map(|node| (node, false)));
    replicas.truncate(count);
}

impl StreamModel {
    fn status(&self) -> (StreamStatus, Vec<ConsumerStatus>) {
        let stream = StreamStatus {
            config: json!({"retention": "limits"}),
            replicas: self.configured,
            leader: Some(self.replicas[0].0.clone()),
            followers: self.replicas[1..].to_vec(),
            ..StreamStatus::default()
        };
        let consumers = self.consumers.iter().map(|(config, replicas)| ConsumerStatus {
            name: config["name"].as_str().unwrap().to_owned(),
            config: config.clone(),
            leader: Some(replicas[0].0.clone()),
            followers: replicas[1..].to_vec(),
        });
        (stream, consumers.collect())
    }

    fn hosts(&self) -> Vec<String> {
        self.replicas.iter().map(|(node, _)| node.clone()).collect()
    }

    fn update_consumer(&mut self, name: &str, update: impl Fn(&mut Value)) {
        let hosts = self.hosts();
        let (config, replicas) =
            self.consumers.iter_mut().find(|(config, _)| config["name"] == name).unwrap();
        update(config);
        resize(replicas, configured_replicas(config).max(1), &hosts);
    }

    /// Drops the consumers' replicas on servers that have lost the stream, and adds empty ones instead.
    fn remap_consumers(&mut self) {
        let hosts = self.hosts();
        for (config, replicas) in &mut self.consumers {
            let follows_stream = configured_replicas(config) == 0 && config["durable_name"].is_string();
            let count = if follows_stream { hosts.len() } else { replicas.len().min(hosts.len()) };
            replicas.retain(|(node, _)| hosts.contains(node));
            resize(replicas, count, &hosts);
            if configured_replicas(config) > 0 {
                config["num_replicas"] = count.into();
            }
        }
    }

    fn apply(&mut self, step: &NextStreamEvacuationAction) {
        let remaining = self.nodes[1..].to_vec();
        match step {
            NextStreamEvacuationAction::Done => {}
            NextStreamEvacuationAction::Wait => {
                let consumers = self.consumers.iter_mut().flat_map(|(_, replicas)| replicas);
                self.replicas.iter_mut().chain(consumers).for_each(|replica| replica.1 = true);
            }
            NextStreamEvacuationAction::Move => {
                let free = remaining.iter().find(|node| !is_on(&self.replicas, node)).unwrap();
                let consumers = self.consumers.iter_mut().flat_map(|(_, replicas)| replicas);
                for replica in
                    self.replicas.iter_mut().chain(consumers).filter(|replica| replica.0 == LEAVING)
                {
                    replica.0.clone_from(free);
                }
            }
            NextStreamEvacuationAction::WidenConsumers(names) => {
                let count = self.configured;
                names.iter().for_each(|name| {
                    self.update_consumer(name, |config| config["num_replicas"] = count.into());
                });
            }
            NextStreamEvacuationAction::RestoreConsumers(configs) => {
                configs
                    .iter()
                    .for_each(|(name, new)| self.update_consumer(name, |config| config.clone_from(new)));
            }
            NextStreamEvacuationAction::TransferLeader(node) => {
                self.replicas.sort_by_key(|(name, _)| name != node);
            }
            NextStreamEvacuationAction::ScaleUp(count)
            | NextStreamEvacuationAction::ScaleDown(count)
            | NextStreamEvacuationAction::RestoreStream(count) => {
                self.configured = *count;
                resize(&mut self.replicas, *count, &remaining);
                self.remap_consumers();
            }
            NextStreamEvacuationAction::PeerRemove => {
                self.replicas.retain(|(node, _)| node != LEAVING);
                resize(&mut self.replicas, self.configured, &remaining);
                self.consumers.retain(|(config, replicas)| {
                    config["durable_name"].is_string() || !is_on(replicas, LEAVING)
                });
                self.remap_consumers();
            }
        }
    }
}

fn stream_models() -> impl Strategy<Value = StreamModel> {
    let consumers = prop::collection::vec((any::<bool>(), 0usize..4, 0usize..5), 0..4);
    (2usize..6, 1usize..6, 0usize..5, consumers).prop_map(|(node_count, configured, first, consumers)| {
        let place = |nodes: &[String], first: usize, count: usize| -> Replicas {
            nodes.iter().cycle().skip(first).take(count).map(|node| (node.clone(), true)).collect()
        };
        let nodes: Vec<_> = (1..=node_count).map(|n| format!("n{n}")).collect();
        let configured = configured.min(node_count);
        let replicas = place(&nodes, first, configured);
        let mut model = StreamModel { nodes, configured, replicas, consumers: Vec::new() };
        for (index, (is_durable, count, first)) in consumers.into_iter().enumerate() {
            let name = format!("c{index}");
            let count = count.min(configured);
            let config =
                json!({"name": name, "durable_name": is_durable.then_some(&name), "num_replicas": count});
            let width = if count == 0 && is_durable { configured } else { count.max(1) };
            let replicas = place(&model.hosts(), first, width);
            model.consumers.push((config, replicas));
        }
        model
    })
}

fn methods() -> impl Strategy<Value = ReplicaReplacementMethod> {
    prop::sample::select(vec![
        ReplicaReplacementMethod::Move,
        ReplicaReplacementMethod::PeerRemove,
        ReplicaReplacementMethod::Unavailable,
    ])
}

proptest! {
    /// After `abort_after` steps, the evacuation is rolled back instead of finished.
    #[test]
    fn stream_and_consumers_keep_their_data_and_get_their_replica_counts_back(
        mut model in stream_models(),
        method in methods(),
        abort_after in prop::option::of(0usize..8),
    ) {
        let before = model.clone();
        let running_nodes = &before.nodes[1..];
        let remaining_count = running_nodes.len();
        let context = StreamEvacuationContext { leaving_node: LEAVING, remaining_count, running_nodes, method };
        let mut original = OriginalReplicaCounts::default();
        let mut step = NextStreamEvacuationAction::Wait;
        for index in 0..30 {
            let (stream, consumers) = model.status();
            step = if abort_after.is_some_and(|count| index >= count) {
                next_restore_step(&stream, &consumers, &original)
            } else {
                next_evacuation_step(&stream, &consumers, &original, context)
            };
            original.remember(&step, &stream, &consumers);
            model.apply(&step);
            let leaders_have_data = model.replicas[0].1 && model.consumers.iter().all(|(_, replicas)| replicas[0].1);
            prop_assert!(leaders_have_data, "{step:?} lost data: {model:?}");
        }

        prop_assert_eq!(step, NextStreamEvacuationAction::Done, "{:?}", &model);
        prop_assert!(model.configured <= before.configured);
        prop_assert_eq!(model.consumers.len(), before.consumers.len());
        for ((config, _), (original, _)) in model.consumers.iter().zip(&before.consumers) {
            prop_assert_eq!(configured_replicas(config), configured_replicas(original).min(model.configured));
        }
        if abort_after.is_none() {
            prop_assert!(!is_on(&model.replicas, LEAVING));
            if method == ReplicaReplacementMethod::Move {
                prop_assert_eq!(model.configured, before.configured.min(remaining_count));
            }
        }
    }
}
