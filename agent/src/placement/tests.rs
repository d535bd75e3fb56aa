//! Runs the rules and the planners of all nodes against a model of the forest, on a paused clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::testing::sampling;
use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamInventory, StreamServerResponses};
use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal};
use futures::future::join_all;
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{advance, timeout};

use super::planner::{PlacementPlanner, WishExecutor};
use super::rules::replica_restore::RestoreMembership;
use super::rules::suspect_leaders::SuspectLeaders;
use super::rules::{output_leaders, stalled_origins, webhook_leader, witness_replicas};
use super::wish::{Change, Rule, Wish, WishOutcome};

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const WITNESS: &str = "w";
const OUTPUT: &str = "HUMUS";
const WEBHOOKS: &str = "FOREST_WEBHOOKS";
/// A stream that has `OUTPUT` as its source.
const COPY: &str = "COPY";
const LAST_SEQ: u64 = 9;
/// Time between two looks of each watcher.
const ROUND: Duration = Duration::from_secs(10);
const MAX_ROUNDS: usize = 40;

#[derive(Debug, Clone)]
struct ModelStream {
    name: &'static str,
    /// The servers with a replica. The first one leads.
    replicas: Vec<String>,
    /// A server whose replica lacks messages, although its leader calls it current.
    damaged: Option<String>,
    desired_count: usize,
    is_stalled: bool,
}

#[derive(Debug, Clone)]
struct ModelForest {
    streams: Vec<ModelStream>,
    active_node: &'static str,
    /// Whether each of the next requests fails.
    failures: Vec<bool>,
}

impl ModelStream {
    fn has_damaged_leader(&self) -> bool {
        self.damaged.as_ref() == self.replicas.first()
    }

    fn has_replica_on(&self, server: &str) -> bool {
        self.replicas.iter().any(|replica| replica == server)
    }

    fn report(&self) -> serde_json::Value {
        let followers: Vec<_> =
            self.replicas[1..].iter().map(|name| json!({"name": name, "current": true})).collect();
        json!({
            "name": self.name,
            "config": {"name": self.name, "num_replicas": self.replicas.len(), "retention": "limits"},
            "cluster": {"leader": self.replicas[0], "replicas": followers},
            "state": {"last_seq": LAST_SEQ, "messages": LAST_SEQ},
        })
    }

    fn info(&self) -> StreamInfo {
        serde_json::from_value(self.report()).unwrap()
    }

    fn transfer_leader(&mut self, from: &str, to: &str) -> WishOutcome {
        let Some(position) = self.replicas.iter().position(|replica| replica == to) else {
            return WishOutcome::Failed(format!("{to} has no replica"));
        };
        if self.replicas[0] != from {
            return WishOutcome::Postponed(format!("{from} no longer leads it"));
        }

        self.replicas.swap(0, position);
        self.is_stalled = false;
        assert!(!self.has_damaged_leader(), "a damaged replica has taken over: {self:?}");
        WishOutcome::Fulfilled
    }

    /// Adds or removes one replica, as a round of the mover does. A change of the count stalls the reading of sources.
    fn move_replicas(&mut self, goal: &ReplicaGoal) -> WishOutcome {
        if self.has_damaged_leader() {
            return WishOutcome::Failed("a new replica would copy the damage".to_owned());
        }

        let ReplicaCountGoal::AtMost(limit) = goal.count else { return WishOutcome::Fulfilled };
        let free_node = NODES.into_iter().find(|node| !self.has_replica_on(node));
        if let Some(position) = self.replicas.iter().position(|replica| goal.avoid.contains(replica)) {
            self.replicas[position] = free_node.unwrap().to_owned();
        } else if goal.avoid.is_empty() && self.replicas.len() < self.desired_count.min(limit) {
            self.replicas.push(free_node.unwrap().to_owned());
            self.is_stalled = self.name == COPY;
        } else {
            return WishOutcome::Fulfilled;
        }
        WishOutcome::Pending
    }
}

impl ModelForest {
    fn stream(&self, name: &str) -> &ModelStream {
        self.streams.iter().find(|stream| stream.name == name).unwrap()
    }

    fn inventory(&self) -> StreamInventory {
        let mut responses = StreamServerResponses::default();
        for node in NODES {
            let hosted = self.streams.iter().filter(|stream| stream.has_replica_on(node));
            let reports: Vec<_> = hosted.map(ModelStream::report).collect();
            let jsz = json!({"account_details": [{"name": "$G", "stream_detail": reports}]});
            responses.servers.insert(node.to_owned(), serde_json::from_value(jsz).unwrap());
        }

        let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed([].into()));
        for stream in &mut inventory.streams {
            let model = self.stream(&stream.name);
            stream.replication.configured = ReplicaSetting::new(model.replicas.len(), model.desired_count);
            stream.silent_origins.extend(model.is_stalled.then(|| OUTPUT.to_owned()));
            for replica in &mut stream.replication.replicas {
                if model.damaged.as_ref() == Some(&replica.node_id) {
                    replica.suspicion = Some(ReplicaSuspicion::MessageCount);
                }
            }
        }
        inventory
    }

    /// Returns what the watchers on `node` ask for. The first two nodes monitor and restore, and the last has the witness.
    fn wishes(
        &self,
        node: &str,
        inventory: &StreamInventory,
        suspects: &mut SuspectLeaders,
    ) -> Vec<(Rule, Vec<Wish>)> {
        let mut wishes = Vec::new();
        let on_witness = self.streams.iter().filter(|stream| stream.has_replica_on(WITNESS));
        let on_witness: Vec<_> = on_witness.map(|stream| stream.name.to_owned()).collect();

        if NODES[..2].contains(&node) {
            let stalled = stalled_origins::find_stalled(inventory);
            let restarts =
                stalled.iter().filter_map(|it| stalled_origins::wish(it, &self.stream(&it.name).info()));
            let membership =
                RestoreMembership { may_grow: on_witness.is_empty(), ..RestoreMembership::default() };
            wishes.push((Rule::SuspectLeaders, suspects.wishes(inventory, false)));
            wishes.push((Rule::StalledOrigins, restarts.collect()));
            wishes.push((Rule::ReplicaRestore, membership.wishes(inventory)));
        }
        if node == NODES[3] {
            wishes.push((Rule::WitnessReplicas, witness_replicas::wishes(&on_witness, WITNESS, NODES.len())));
        }
        if node == self.active_node {
            let output =
                output_leaders::wish(&self.stream(OUTPUT).info().into(), node, None, Some(inventory));
            let webhooks = webhook_leader::wish(&self.stream(WEBHOOKS).info().into(), node, inventory);
            wishes.push((Rule::OutputLeaders, output.into_iter().flatten().collect()));
            wishes.push((Rule::WebhookLeader, webhooks.into_iter().collect()));
        }

        wishes.retain(|(_, wishes)| !wishes.is_empty());
        wishes
    }
}

impl WishExecutor for Arc<Mutex<ModelForest>> {
    type Progress = ();

    async fn step(&self, _: Rule, wishes: &[Wish], (): &mut ()) -> Vec<WishOutcome> {
        let mut forest = self.lock();
        let outcomes = wishes.iter().map(|wish| {
            if forest.failures.pop() == Some(true) {
                return WishOutcome::Failed("timed out".to_owned());
            }
            let stream = forest.streams.iter_mut().find(|stream| stream.name == wish.stream).unwrap();
            match &wish.change {
                Change::Leader { from, to } => stream.transfer_leader(from, to),
                Change::Replicas(goal) => stream.move_replicas(goal),
                Change::ConsumerLeader { .. } => panic!("the model has no consumers"),
            }
        });
        outcomes.collect()
    }
}

/// Returns the forest once no rule has had a wish for two rounds, which a suspect leader needs to be confirmed.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run_until_rest(forest: ModelForest) -> ModelForest {
    let forest = Arc::new(Mutex::new(forest));
    let mut agents = NODES.map(|node| {
        let (planner, planner_loop) = PlacementPlanner::new(mpsc::unbounded_channel().0);
        tokio::spawn(planner_loop.run(Arc::clone(&forest)));
        (node, planner, SuspectLeaders::default())
    });

    let mut quiet_rounds = 0;
    for _ in 0..MAX_ROUNDS {
        let seen = forest.lock().clone();
        let inventory = seen.inventory();
        let mut requests = Vec::new();
        for (node, planner, suspects) in &mut agents {
            for (rule, wishes) in seen.wishes(node, &inventory, suspects) {
                requests.push(planner.fulfil(rule, wishes));
            }
        }

        quiet_rounds = if requests.is_empty() { quiet_rounds + 1 } else { 0 };
        if quiet_rounds == 2 {
            return seen;
        }
        timeout(ROUND, join_all(requests))
            .await
            .expect("a planner has panicked, or has not finished its steps");
        advance(ROUND).await;
    }
    panic!("the rules have not come to rest: {:#?}", forest.lock());
}

fn any_stream(name: &'static str) -> impl Strategy<Value = ModelStream> {
    let nodes = Just(NODES.map(str::to_owned).to_vec()).prop_shuffle();
    let facts = (nodes, 1..=3_usize, 1..=3_usize, proptest::option::of(0..3_usize), any::<[bool; 2]>());
    facts.prop_map(move |(mut replicas, count, desired_count, damaged, [is_stalled, is_on_witness])| {
        replicas.truncate(count);
        // Only a majority of intact replicas reveals a damaged one.
        let damaged = damaged.filter(|_| count == 3).map(|position| replicas[position].clone());
        if is_on_witness && count > 1 && damaged.as_ref() != replicas.last() {
            replicas[count - 1] = WITNESS.to_owned();
        }
        let is_stalled = is_stalled && name == COPY;
        ModelStream { name, replicas, damaged, desired_count: desired_count.max(count), is_stalled }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(300)))]
    #[test]
    fn rules_of_all_nodes_come_to_rest_with_everything_in_its_place(
        streams in [any_stream(OUTPUT), any_stream(WEBHOOKS), any_stream(COPY)],
        active_node in proptest::sample::select(&NODES[..]),
        failures in proptest::collection::vec(proptest::bool::weighted(0.3), 0..12),
    ) {
        let forest = run_until_rest(ModelForest { streams: streams.into(), active_node, failures });

        for stream in &forest.streams {
            let mut intact: BTreeSet<_> = stream.replicas.iter().map(String::as_str).collect();
            intact.retain(|node| stream.damaged.as_deref() != Some(node));
            let is_led_by_active_node = stream.replicas[0] == active_node;

            prop_assert!(!stream.has_damaged_leader() && !stream.has_replica_on(WITNESS), "{stream:?}");
            prop_assert_eq!(stream.replicas.len(), stream.desired_count);
            match stream.name {
                OUTPUT => prop_assert_eq!(is_led_by_active_node, intact.contains(active_node)),
                WEBHOOKS => prop_assert!(!is_led_by_active_node || intact.len() == 1, "{stream:?}"),
                _ => prop_assert!(!stream.is_stalled || intact.len() == 1 || stream.damaged.is_some()),
            }
        }
    }
}
