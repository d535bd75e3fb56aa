use proptest::prelude::*;
use serde_json::json;

use super::*;

fn stream(replicas: usize, leader: &str, others: &[(&str, bool)]) -> StreamStatus {
    StreamStatus {
        name: "s".to_owned(),
        config: json!({"name": "s", "num_replicas": replicas}),
        replicas,
        leader: Some(leader.to_owned()),
        followers: others.iter().map(|(name, current)| ((*name).to_owned(), *current)).collect(),
        is_reconfiguring: false,
        last_seq: 0,
    }
}

fn next_step(stream: &StreamStatus, remaining: &[&str], pinned: bool) -> NextStreamEvacuationAction {
    next_step_with_refusal(stream, remaining, pinned, false)
}

fn next_step_with_refusal(
    stream: &StreamStatus,
    remaining: &[&str],
    pinned: bool,
    last_refused: bool,
) -> NextStreamEvacuationAction {
    let current: Vec<String> = remaining.iter().map(|name| (*name).to_owned()).collect();
    next_evacuation_step(
        stream,
        StreamEvacuationContext {
            leaving_node: "n1",
            remaining_count: remaining.len(),
            current_nodes: &current,
            pinned,
            last_refused,
            spread_index: 0,
        },
    )
}

#[test]
fn r1_stream_on_a_leaving_node_is_pinned_to_another_node_and_unpinned_after_the_move() {
    assert_eq!(
        next_step(&stream(1, "n1", &[]), &["n2"], false),
        NextStreamEvacuationAction::PinToNode("n2".to_owned())
    );
    assert_eq!(next_step(&stream(1, "n1", &[("n2", true)]), &["n2"], true), NextStreamEvacuationAction::Wait);
    assert_eq!(next_step(&stream(1, "n2", &[]), &["n2"], true), NextStreamEvacuationAction::RestoreConfig);
    assert_eq!(next_step(&stream(1, "n2", &[]), &["n2"], false), NextStreamEvacuationAction::Done);
}

#[test]
fn stream_on_a_leaving_node_is_scaled_down_only_while_another_node_leads_it() {
    assert_eq!(
        next_step(&stream(2, "n1", &[("n2", true)]), &["n2"], false),
        NextStreamEvacuationAction::StepDown
    );
    assert_eq!(
        next_step(&stream(2, "n1", &[("n2", false)]), &["n2"], false),
        NextStreamEvacuationAction::Wait
    );
    assert_eq!(
        next_step(&stream(2, "n2", &[("n1", true)]), &["n2"], false),
        NextStreamEvacuationAction::ScaleDown(1)
    );
    assert_eq!(
        next_step(&stream(3, "n2", &[("n3", true)]), &["n2", "n3"], false),
        NextStreamEvacuationAction::ScaleDown(2)
    );
    let scaling_up = StreamStatus { is_reconfiguring: true, ..stream(2, "n1", &[("n2", true)]) };
    assert_eq!(
        next_step(&scaling_up, &["n2"], false),
        NextStreamEvacuationAction::Wait,
        "the new replica has not caught up"
    );
    let all = stream(3, "n2", &[("n1", true), ("n3", true)]);
    assert_eq!(next_step(&all, &["n2", "n3"], false), NextStreamEvacuationAction::PeerRemove);
    assert_eq!(
        next_step_with_refusal(&all, &["n2", "n3"], false, true),
        NextStreamEvacuationAction::ScaleDown(2)
    );
}

#[test]
fn leaving_nodes_replica_is_peer_removed_only_as_follower_and_when_the_others_are_current() {
    let remaining = ["n2", "n3", "n4"];
    assert_eq!(
        next_step(&stream(3, "n1", &[("n2", true), ("n3", true)]), &remaining, false),
        NextStreamEvacuationAction::StepDown
    );
    assert_eq!(
        next_step(&stream(3, "n2", &[("n1", true), ("n3", true)]), &remaining, false),
        NextStreamEvacuationAction::PeerRemove
    );
    assert_eq!(
        next_step(&stream(3, "n2", &[("n1", true), ("n3", false)]), &remaining, false),
        NextStreamEvacuationAction::Wait
    );
    assert_eq!(
        next_step(&stream(2, "n2", &[("n1", true)]), &remaining, false),
        NextStreamEvacuationAction::PeerRemove
    );
    assert_eq!(
        next_step(&stream(2, "n1", &[("n9", false)]), &remaining, false),
        NextStreamEvacuationAction::Wait,
        "the only other replica is on a dead node"
    );
}

#[test]
fn stream_replica_status_is_parsed_from_a_jetstream_stream_list_response() {
    let item = json!({
        "config": {"name": "orders", "num_replicas": 3, "placement": {"tags": ["x"]}},
        "state": {"messages": 5, "last_seq": 9},
        "cluster": {"name": "grove", "leader": "n2", "replicas": [
            {"name": "n1", "current": true, "lag": 3}, {"name": "n3", "current": true, "offline": true}]},
    });
    let parsed = StreamStatus::from_json(&item).unwrap();
    assert_eq!((parsed.replicas, parsed.last_seq, parsed.leader.as_deref()), (3, 9, Some("n2")));
    assert_eq!(parsed.followers, [("n1".to_owned(), true), ("n3".to_owned(), false)]);
    assert_eq!(parsed.placement(), json!({"tags": ["x"]}));
    assert_eq!(parsed.config_with("placement", Value::Null).get("placement"), None);
    assert!(StreamStatus::from_json(&json!({"config": {"name": "x"}})).unwrap().leader.is_none());
}

/// Model of a stream: which servers have a replica, and which replicas are current.
#[derive(Debug, Clone)]
struct StreamModel {
    replicas: usize,
    peers: Vec<(String, bool)>,
    leader: String,
    nodes: Vec<String>,
    pinned: bool,
    /// Whether the server refuses a peer-remove when no other node can take the replica.
    strict: bool,
    refused: bool,
}

impl StreamModel {
    fn status(&self) -> StreamStatus {
        let others = self.peers.iter().filter(|(name, _)| *name != self.leader);
        let others: Vec<_> = others.map(|(name, current)| (name.as_str(), *current)).collect();
        stream(self.replicas, &self.leader, &others)
    }

    fn remaining_nodes(&self) -> Vec<&str> {
        self.nodes.iter().map(String::as_str).filter(|node| *node != "n1").collect()
    }

    fn current_replica_count(&self) -> usize {
        self.peers.iter().filter(|(_, current)| *current).count()
    }

    /// Applies a stream evacuation step as a server would. A moved replica catches up before the old one is dropped.
    fn apply(&mut self, step: &NextStreamEvacuationAction) {
        self.refused = false;
        match step {
            NextStreamEvacuationAction::Wait => self.peers.iter_mut().for_each(|peer| peer.1 = true),
            NextStreamEvacuationAction::Done => {}
            NextStreamEvacuationAction::StepDown => {
                let next = self.peers.iter().find(|(name, current)| *name != self.leader && *current);
                self.leader = next.expect("a current follower exists").0.clone();
            }
            NextStreamEvacuationAction::ScaleDown(count) => {
                self.replicas = *count;
                // The leader is kept, together with arbitrary other replicas.
                self.peers.sort_by_key(|(name, _)| *name != self.leader);
                self.peers.truncate(*count);
            }
            NextStreamEvacuationAction::PeerRemove => {
                let full = self.peers.len() >= self.nodes.len();
                self.refused = full;
                if full && self.strict {
                    return;
                }
                self.peers.retain(|(name, _)| name != "n1");
                let free = self
                    .nodes
                    .iter()
                    .find(|node| **node != "n1" && self.peers.iter().all(|peer| peer.0 != **node));
                self.peers.extend(free.map(|node| (node.clone(), false)));
            }
            NextStreamEvacuationAction::PinToNode(node) => {
                self.peers = vec![(node.clone(), true)];
                self.leader = node.clone();
                self.pinned = true;
            }
            NextStreamEvacuationAction::RestoreConfig => self.pinned = false,
            NextStreamEvacuationAction::TransferLeader(_) | NextStreamEvacuationAction::ScaleUp(_) => {
                panic!("this step is only planned for untagged servers")
            }
        }
    }
}

fn stream_models() -> impl Strategy<Value = StreamModel> {
    let parts = (2usize..6, 1usize..6, any::<[bool; 5]>(), any::<usize>(), any::<bool>());
    parts.prop_map(|(count, replicas, current, leader, strict)| {
        let nodes: Vec<String> = (1..=count).map(|n| format!("n{n}")).collect();
        let replicas = replicas.min(count);
        let start = leader % count;
        let peers = nodes.iter().cycle().skip(start).take(replicas).cloned().zip(current);
        let mut peers: Vec<_> = peers.collect();
        peers[0].1 = true;
        StreamModel {
            replicas,
            leader: peers[0].0.clone(),
            peers,
            nodes,
            pinned: false,
            strict,
            refused: false,
        }
    })
}

proptest! {
    /// From any initial state, the leaving node ends up without a replica, no step removes the last current replica,
    /// and the stream keeps as many replicas as the remaining nodes allow.
    #[test]
    fn moving_a_stream_off_a_leaving_node_completes_without_losing_the_last_current_replica(mut model in stream_models(), slow in any::<[bool; 40]>()) {
        let expected_replicas = model.replicas.min(model.nodes.len() - 1);
        for slow in slow {
            let step = next_step_with_refusal(&model.status(), &model.remaining_nodes(), model.pinned, model.refused);
            if step == NextStreamEvacuationAction::Wait && slow {
                continue;
            }
            model.apply(&step);
            prop_assert!(model.current_replica_count() > 0, "{step:?} removed the last current replica: {model:?}");
            prop_assert!(model.peers.iter().any(|(name, current)| *name == model.leader && *current), "{model:?}");
        }
        for _ in 0..20 {
            let step = next_step_with_refusal(&model.status(), &model.remaining_nodes(), model.pinned, model.refused);
            model.apply(&step);
            prop_assert!(model.current_replica_count() > 0, "{step:?} removed the last current replica: {model:?}");
        }
        prop_assert_eq!(next_step(&model.status(), &model.remaining_nodes(), model.pinned), NextStreamEvacuationAction::Done, "{:?}", &model);
        prop_assert!(!model.status().has_replica_on("n1") && !model.pinned);
        prop_assert_eq!(model.peers.len(), expected_replicas);
    }
}
