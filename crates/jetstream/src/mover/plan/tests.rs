//! The measured special cases of the servers, as rows of one table. `tests/tests/slow/mover` runs whole moves on real
//! servers.

use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamServerResponses, UnreadNode};
use serde_json::{Value, json};

use super::ReplicaCountGoal::{AtMost, Exactly};
use super::*;

/// The stream `S` and at most one consumer, `c`, on the servers `a` to `d`. A group is written as its servers, the
/// leader first.
#[derive(Clone)]
struct Situation {
    api_levels: [u32; 2],
    stream: (&'static str, Value),
    consumer: Option<(&'static str, Value)>,
    /// The servers whose replicas are empty, although their leaders call them current.
    empty: &'static str,
    /// The first sequence number of the replica on `b`. The others start at 1, and all end at 9.
    first_seq_on_b: u64,
    dead: &'static str,
    suspect: &'static str,
    has_system_account: bool,
    leaving_server: Option<&'static str>,
    has_traffic: bool,
    idle_for: Duration,
    is_urgent: bool,
    is_background: bool,
    /// Whether the consumer has no leader.
    is_consumer_stranded: bool,
    unchanged_for: Duration,
}

fn on_2_12(servers: &'static str) -> Situation {
    Situation {
        api_levels: [3, 3],
        stream: (servers, json!({"num_replicas": servers.len()})),
        consumer: None,
        empty: "",
        first_seq_on_b: 1,
        dead: "",
        suspect: "",
        has_system_account: false,
        leaving_server: None,
        has_traffic: false,
        idle_for: SOURCE_IDLE_DELAY,
        is_urgent: false,
        is_background: false,
        is_consumer_stranded: false,
        unchanged_for: MISSING_REPLICA_DELAY,
    }
}

fn on_2_15(servers: &'static str) -> Situation {
    Situation { api_levels: [5, 5], ..on_2_12(servers) }
}

fn journal(desired: usize, scaled_to: usize) -> Value {
    json!({"forest.desired_replicas": desired.to_string(), "forest.scaled_to": scaled_to.to_string()})
}

impl Situation {
    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.stream.1[key] = value.into();
        self
    }

    fn named(self, servers: &'static str, count: usize) -> Self {
        Self { consumer: Some((servers, json!({"num_replicas": count, "ack_policy": "explicit"}))), ..self }
    }

    fn durable(self, servers: &'static str, count: usize) -> Self {
        self.named(servers, count).consumer_with("durable_name", "c")
    }

    fn consumer_with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.consumer.as_mut().unwrap().1[key] = value.into();
        self
    }

    fn tagged(self) -> Self {
        Self { has_system_account: true, ..self }
    }

    fn report(&self, server: &str, api_level: u32) -> Value {
        let seq = if self.empty.contains(server) { 0 } else { 9 };
        let first_seq = if server == "b" { self.first_seq_on_b } else { 1 };
        let state = json!({"first_seq": first_seq, "last_seq": seq, "messages": seq + 1 - first_seq});
        let detail = |name: &str, (servers, config): &(&str, Value), consumers: Option<Value>| {
            let followers: Value =
                servers.chars().skip(1).map(|name| json!({"name": name, "current": true})).collect();
            servers.contains(server).then(|| json!({
                "name": name, "config": config, "cluster": {"leader": servers[..1], "replicas": followers},
                "state": state, "delivered": {"consumer_seq": seq},
                "consumer_detail": Vec::from_iter(consumers),
            }))
        };
        let mut consumer = self.consumer.as_ref().and_then(|consumer| detail("c", consumer, None));
        if self.is_consumer_stranded
            && let Some(consumer) = &mut consumer
        {
            consumer["cluster"]["leader"] = "".into();
        }
        let streams = Vec::from_iter(detail("S", &self.stream, consumer));
        json!({"api": {"level": api_level}, "account_details": [{"name": "$G", "stream_detail": streams}]})
    }

    #[track_caller]
    fn expect(&self, goal: &ReplicaGoal, expected: &str) {
        let mut responses = StreamServerResponses::default();
        for (server, api_level) in ["a", "b", "c", "d"].into_iter().zip(self.api_levels.into_iter().cycle()) {
            let node_id = server.to_owned();
            if self.dead.contains(server) {
                responses.unread_nodes.push(UnreadNode {
                    node_id,
                    error: String::new(),
                    may_be_running: false,
                });
            } else {
                responses
                    .servers
                    .insert(node_id, serde_json::from_value(self.report(server, api_level)).unwrap());
            }
        }
        let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed([].into()));
        for replica in &mut inventory.streams[0].replication.replicas {
            replica.suspicion =
                self.suspect.contains(&replica.node_id).then_some(ReplicaSuspicion::MessageCount);
        }
        let stream = &inventory.streams[0];
        let step = next_step(&MoveInputs {
            goal,
            stream,
            first: stream,
            previous: stream,
            inventory: &inventory,
            has_system_account: self.has_system_account,
            leaving_server: self.leaving_server,
            force: false,
            is_urgent: self.is_urgent,
            is_background: self.is_background,
            are_sources_pinned: false,
            has_grown_under_leader: true,
            has_traffic: self.has_traffic,
            idle_for: self.idle_for,
            has_changed: true,
            unchanged_for: self.unchanged_for,
        });
        let description = match &step {
            MoveStep::Send(request) => format!("{request}: {request:?}"),
            _ => format!("{step:?}"),
        };
        assert!(description.contains(expected), "{description}");
    }
}

#[test]
fn stream_grows_without_letting_an_empty_replica_lead() {
    let three = &ReplicaGoal::with_count(Exactly(3));
    on_2_12("a").expect(three, "to 3 replicas");
    on_2_15("a").durable("a", 0).expect(three, "to 3 replicas");
    on_2_12("a").durable("a", 0).expect(three, "to 2 replicas");
    on_2_12("ab").durable("ab", 0).expect(three, "to 3 replicas");
    Situation { empty: "b", ..on_2_12("ab") }.expect(three, "has not caught up on b");
    on_2_12("a").named("a", 0).expect(three, "c to num_replicas 1");
    on_2_12("a").named("a", 1).consumer_with("ack_policy", "none").expect(three, "to 3 replicas");
    on_2_15("a").with("retention", "workqueue").durable("a", 1).expect(three, "c to num_replicas 0");
    on_2_15("a").with("sources", json!([{"name": "x"}])).expect(three, "PinSources");
    Situation { dead: "d", ..on_2_12("a").durable("a", 0) }.expect(three, "d does not respond");
    Situation { suspect: "a", ..on_2_15("ab") }.expect(three, "has diverged");
    on_2_15("ab").with("num_replicas", 3).expect(three, "to 2 replicas");
    on_2_15("abc").with("allow_msg_schedules", true).expect(three, "making b its leader");
    on_2_12("abc").durable("ab", 3).expect(three, "c to num_replicas 2");
}

#[test]
fn leaderless_watcher_that_holds_up_a_move_is_deleted() {
    let goal = &ReplicaGoal::default().avoiding(["a"]);
    let moving = on_2_12("bacd").with("num_replicas", 3).named("ac", 1).consumer_with("ack_policy", "none");
    let stuck = Situation { is_consumer_stranded: true, unchanged_for: STRANDED_CONSUMER_DELAY, ..moving };
    stuck.expect(goal, "c is deleted");

    Situation { is_consumer_stranded: false, ..stuck.clone() }.expect(goal, "it is changing its replicas");
    Situation { unchanged_for: SETTLE_DELAY, ..stuck.clone() }.expect(goal, "it is changing its replicas");
    stuck.durable("ac", 1).expect(goal, "it is changing its replicas");
}

#[test]
fn stream_shrinks_only_after_its_consumers_are_on_the_replicas_that_stay() {
    let one = &ReplicaGoal::with_count(AtMost(1));
    on_2_12("abc").expect(one, "desired: 3, scaled_to: 1");
    on_2_12("ab").durable("b", 1).expect(one, "c to num_replicas 2");
    on_2_12("ab").durable("ba", 0).expect(one, "c to leader a");
    on_2_15("abc").durable("abc", 3).expect(one, "desired: 3, scaled_to: 3");
    Situation { dead: "c", empty: "b", ..on_2_12("abc") }.expect(one, "to 1 replica");
    on_2_12("b").expect(&one.clone().led_by("a"), "desired: 1, scaled_to: 2");
    Situation { empty: "a", ..on_2_12("ba") }.expect(&one.clone().led_by("a"), "has not caught up on a");

    let two = &ReplicaGoal::with_count(AtMost(2)).avoiding(["a"]);
    on_2_12("abc").expect(two, "making b its leader");
    Situation { suspect: "bc", ..on_2_12("abc") }.expect(two, "has diverged");
    on_2_12("bac").durable("c", 1).expect(two, "c to num_replicas 2");
    on_2_15("bac").expect(two, r#"dropping: ["a"]"#);
    Situation { leaving_server: Some("a"), ..on_2_15("abc").tagged() }.expect(two, "EvacuateServer");
}

#[test]
fn stream_with_sources_is_left_with_one_replica_only_while_it_is_idle() {
    let busy = |servers| Situation { has_traffic: true, idle_for: Duration::ZERO, ..on_2_15(servers) };
    let sourcing = |servers| busy(servers).with("sources", json!([{"name": "x"}]));
    let one = &ReplicaGoal::with_count(AtMost(1));
    sourcing("ab").expect(one, "could skip messages");
    Situation { has_traffic: false, ..sourcing("ab") }.expect(one, "Wait");
    Situation { idle_for: SOURCE_IDLE_DELAY, ..sourcing("ab") }.expect(one, "to 1 replica");
    Situation { idle_for: SOURCE_IDLE_DELAY, is_background: true, ..sourcing("ab") }
        .expect(one, "could skip");
    Situation { is_urgent: true, ..sourcing("ab") }.expect(one, "to 1 replica");
    busy("ab").with("mirror", json!({"name": "x"})).expect(one, "to 1 replica");
    sourcing("abc").expect(&ReplicaGoal::with_count(AtMost(2)), "to 2 replicas");

    let off_a = &ReplicaGoal::default().avoiding(["a"]);
    sourcing("a").expect(off_a, "could skip messages");
    sourcing("abc").expect(off_a, "PinSources");
}

#[test]
fn replica_is_replaced_by_the_safest_request_that_all_servers_have() {
    let off_a = &ReplicaGoal::default().avoiding(["a"]);
    on_2_15("a").expect(off_a, "EvacuateReplica");
    on_2_12("a").tagged().expect(off_a, "Move");
    on_2_12("a").with("storage", "memory").tagged().expect(off_a, "to 2 replicas");
    Situation { dead: "d", ..on_2_15("a").tagged() }.expect(off_a, "!node:d");
    Situation { api_levels: [3, 5], ..on_2_12("a").tagged() }.expect(off_a, "to 2 replicas");
    on_2_12("ab").with("num_replicas", 1).tagged().expect(off_a, "is changing its replicas");
    on_2_12("bac").expect(off_a, "PeerRemove");
    on_2_12("bac").durable("c", 1).expect(off_a, "c to num_replicas 2");
    on_2_12("ba").named("ba", 2).consumer_with("metadata", journal(0, 2)).expect(off_a, "to 1 replica");
    Situation { suspect: "ab", ..on_2_12("ba") }.expect(&off_a.clone().led_by("b"), "to 1 replica");

    let off_a_and_witness = &off_a.clone().avoiding(["d"]);
    on_2_12("ba").expect(off_a_and_witness, "to 1 replica");
    on_2_12("ad").with("metadata", journal(1, 2)).expect(off_a_and_witness, "desired: 1, scaled_to: 3");

    let to_d = &ReplicaGoal { destination: Some("d".to_owned()), ..off_a.clone() };
    on_2_15("abc").tagged().expect(to_d, r#"["node:d"]"#);
    on_2_15("abc").tagged().durable("a", 1).expect(to_d, "c to num_replicas 3");

    let before_removal = &ReplicaGoal { awaits_server_removal: true, ..off_a.clone() };
    Situation { dead: "a", ..on_2_12("bca").durable("b", 1) }.expect(before_removal, "c to num_replicas 3");
    Situation { dead: "a", ..on_2_15("bca").durable("b", 1) }.expect(before_removal, "Done");
    on_2_12("bcx").expect(&ReplicaGoal::default().avoiding(["x"]), "PeerRemove");
}

#[test]
fn interest_stream_gets_new_replicas_with_limits_retention_and_then_its_own_back() {
    let interest = |servers| on_2_15(servers).with("retention", "interest");
    let three = &ReplicaGoal::with_count(Exactly(3));
    let off_a = &ReplicaGoal::default().avoiding(["a"]);
    interest("a").expect(three, "WithoutInterest(Scale");
    interest("a").expect(off_a, "WithoutInterest(EvacuateReplica");
    Situation { dead: "d", ..interest("a").tagged() }.expect(off_a, "WithoutInterest(Move");
    Situation { leaving_server: Some("a"), ..interest("bac").tagged() }
        .expect(&ReplicaGoal::with_count(AtMost(2)).avoiding(["a"]), "to 2 replicas");
    on_2_12("a").with("retention", "interest").expect(three, "replicas: Scale");
    on_2_15("a")
        .with("metadata", json!({"forest.desired_retention": "interest"}))
        .expect(&ReplicaGoal::default(), "ResumeInterest");

    let lifted = |servers| interest(servers).with("metadata", json!({"forest.desired_max_msgs": "50"}));
    lifted("a").expect(off_a, "WithoutInterest(EvacuateReplica");
    lifted("b").expect(off_a, "ResumeLimits");
}

#[test]
fn interest_stream_is_not_moved_by_the_servers_before_2_15() {
    let interest = |servers| on_2_12(servers).with("retention", "interest").durable(servers, 0).tagged();
    let off_a = &ReplicaGoal::default().avoiding(["a"]);
    interest("a").expect(off_a, "to 2 replicas");
    interest("abc").expect(off_a, "making b its leader");
    interest("bac").expect(off_a, "PeerRemove");
    interest("bac").named("bac", 0).expect(off_a, "to 1 replica");
    Situation { dead: "d", ..interest("a") }.expect(off_a, "d does not respond");

    let to_d = &ReplicaGoal { destination: Some("d".to_owned()), ..off_a.clone() };
    interest("abc").expect(to_d, "Blocked");
}

#[test]
fn new_second_replica_that_lacks_old_messages_never_becomes_the_only_one() {
    let raised = |retention: &str| on_2_12("ab").with("retention", retention).with("metadata", journal(1, 2));
    let off_a = &ReplicaGoal::default().avoiding(["a"]);
    for retention in ["interest", "limits"] {
        raised(retention).expect(off_a, "making b its leader");
        Situation { suspect: "b", ..raised(retention) }.expect(off_a, "to 1 replica");
        Situation { first_seq_on_b: 10, ..raised(retention) }.expect(off_a, "to 1 replica");
        Situation { first_seq_on_b: 10, ..raised(retention).durable("ba", 0) }.expect(off_a, "c to leader a");
        Situation { first_seq_on_b: 5, ..raised(retention) }.expect(off_a, "lacks its oldest messages");
    }
}

#[test]
fn journal_is_undone_unless_the_application_has_chosen_another_count() {
    let undo = &ReplicaGoal::default();
    on_2_12("ab").with("metadata", journal(1, 2)).expect(undo, "count: 1, journal: None");
    on_2_12("abc").with("metadata", journal(1, 2)).expect(undo, "count: 3, journal: None");
    on_2_12("a").with("metadata", journal(3, 1)).expect(undo, "Done");
    let spread = on_2_12("ab").durable("ab", 2);
    spread.clone().consumer_with("metadata", journal(1, 2)).expect(undo, "count: 1, journal: None");
    spread.consumer_with("metadata", journal(3, 3)).expect(undo, "desired: 3, scaled_to: 2");
}

#[test]
fn mixed_versions_scale_only_from_or_to_one_replica() {
    let mixed = |servers| Situation { api_levels: [3, 5], ..on_2_12(servers) };
    let refusal = "finish the upgrade";
    let three = &ReplicaGoal::with_count(Exactly(3));
    mixed("a").expect(three, "to 3 replicas");
    mixed("ab").expect(three, refusal);
    mixed("a").durable("a", 0).expect(three, refusal);
    mixed("abc").expect(&ReplicaGoal::with_count(AtMost(2)), refusal);
    mixed("bac").expect(&ReplicaGoal::default().avoiding(["a"]), refusal);
    mixed("abc")
        .durable("abc", 3)
        .consumer_with("metadata", journal(2, 3))
        .expect(three, "c to num_replicas 1");
}
