use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use serde_json::{Value, json};

use super::declared::DeclarationDrift;
use super::*;
use crate::nats::monitor::ConnectionUsage;
use crate::spec::ForestSpec;

/// Returns one server's report of the stream `ORDERS`, shortened from a response of nats-server 2.15.1.
fn orders(replicas: usize, leader: &str, peers: &[(&str, bool)]) -> Value {
    let peers: Vec<_> =
        peers.iter().map(|(name, current)| json!({"name": name, "current": current})).collect();
    json!({
        "name": "ORDERS", "cluster": {"leader": leader, "replicas": peers},
        "config": {"num_replicas": replicas, "storage": "file", "retention": "limits"},
        "state": {"messages": 400, "bytes": 900, "first_seq": 1, "last_seq": 400},
    })
}

/// Returns a one-replica `ORDERS` on `n1` whose consumer `mail` is at its limit.
fn orders_with_blocked_consumer(delivered: u64) -> Value {
    let mut stream = orders(1, "n1", &[]);
    stream["consumer_detail"] = json!([{
        "name": "mail", "cluster": {"leader": "n1"}, "delivered": {"stream_seq": delivered},
        "config": {"durable_name": "mail", "max_ack_pending": 1, "metadata": {"_nats.req.level": "1"}},
        "num_ack_pending": 1, "num_pending": 4,
    }]);
    stream
}

fn responses(servers: &[(&str, Option<Value>)], dead: &[&str]) -> StreamServerResponses {
    let servers = servers.iter().map(|(node, stream)| {
        let account = json!({"name": "$G", "stream_detail": stream.iter().collect::<Vec<_>>()});
        let jsz = json!({"config": {"max_storage": 1000}, "account_details": [account]});
        ((*node).to_owned(), serde_json::from_value(jsz).unwrap())
    });
    let dead = dead.iter().map(|node| UnreadNode {
        node_id: (*node).to_owned(),
        error: "no route".to_owned(),
        may_be_running: false,
    });
    StreamServerResponses {
        servers: servers.collect(),
        unread_nodes: dead.collect(),
        ..StreamServerResponses::default()
    }
}

fn listed(consumers: &[&str]) -> AssignedStreams {
    let consumers = consumers.iter().map(|name| (*name).to_owned()).collect();
    AssignedStreams::Listed([("ORDERS".to_owned(), consumers)].into())
}

fn single_server(stream: Value) -> StreamInventory {
    StreamInventory::build(&responses(&[("n1", Some(stream))], &[]), &listed(&[]))
}

fn replica_states(inventory: &StreamInventory) -> Vec<ReplicaState> {
    inventory.streams[0].replication.replicas.iter().map(|replica| replica.state).collect()
}

/// Returns the descriptions of the problems after `inventory` has been unchanged for two minutes.
fn lasting_problems(inventory: &StreamInventory) -> Vec<String> {
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    for seconds in (0..120).step_by(10) {
        tracker.observe(inventory, &StreamHealthInputs::default(), start + Duration::from_secs(seconds));
    }
    let health = tracker.observe(inventory, &StreamHealthInputs::default(), start + Duration::from_secs(120));
    health.problems.iter().map(StreamProblem::describe_with_nodes).collect()
}

#[test]
fn stream_whose_only_replica_is_on_a_dead_node_is_listed_as_offline_with_its_consumers() {
    let inventory =
        StreamInventory::build(&responses(&[("n1", None), ("n2", None)], &["n3"]), &listed(&["mail"]));
    assert_eq!(inventory.completeness, InventoryCompleteness::Partial);
    assert_eq!(inventory.streams[0].consumers[0].replication.availability, DataAvailability::Offline);
    assert_eq!(lasting_problems(&inventory), ["n3: 1 stream is offline: ORDERS"]);
}

#[test]
fn offline_consumer_is_reported_unless_its_client_replaces_it() {
    let responses = responses(&[("n1", Some(orders(1, "n1", &[])))], &["n2"]);
    let mut inventory = StreamInventory::build(&responses, &listed(&["mail"]));
    assert_eq!(lasting_problems(&inventory), ["n2: 1 consumer is offline or leaderless: ORDERS > mail"]);

    let watch = serde_json::from_value(json!({"name": "mail", "config": {"ack_policy": "none"}})).unwrap();
    inventory.streams[0].consumers[0].settings = Some(ConsumerSettings::from_info(&watch, Some("ORDERS")));
    assert_eq!(lasting_problems(&inventory), [""; 0]);
}

#[test]
fn offline_stream_is_still_reported_after_the_meta_leader_is_lost() {
    let responses = responses(&[("n1", None)], &["n2"]);
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    tracker.observe(&StreamInventory::build(&responses, &listed(&[])), &StreamHealthInputs::default(), start);
    let unlisted = StreamInventory::build(&responses, &AssignedStreams::Unlisted("timed out".to_owned()));
    assert_eq!(
        tracker.observe(&unlisted, &StreamHealthInputs::default(), start + Duration::from_secs(10)).problems
            [0]
        .names,
        ["ORDERS"]
    );
}

#[test]
fn replica_is_not_running_unless_its_own_server_lists_it_whatever_the_leader_reports() {
    let leader = orders(3, "n1", &[("n2", true), ("n3", true)]);
    let responses = responses(&[("n1", Some(leader)), ("n2", None)], &["n3"]);
    let inventory = StreamInventory::build(&responses, &listed(&[]));
    assert_eq!(
        replica_states(&inventory),
        [ReplicaState::Current, ReplicaState::Stopped, ReplicaState::Unreachable]
    );
    assert_eq!(lasting_problems(&inventory), ["n2, n3: 1 stream has a replica that is not running: ORDERS"]);
}

#[test]
fn group_size_that_differs_from_the_number_of_replicas_is_stale_unless_a_replica_may_have_been_removed() {
    let is_stale = |size: usize, running: usize| {
        let nodes = ["n1", "n2", "n3"];
        let mut stream = orders(3, "n1", &[("n2", true), ("n3", true)]);
        stream["cluster"]["raft_group"] = "S".into();
        let servers = nodes.map(|node| (node, Some(stream.clone())));
        let mut responses = responses(&servers[..running], &nodes[running..]);
        responses.servers.get_mut("n2").unwrap().raftz =
            serde_json::from_value(json!({"$G": {"S": {"size": size}}})).unwrap();
        StreamInventory::build(&responses, &listed(&[])).streams[0].replication.has_stale_voter
    };
    assert_eq!([2, 3, 4].map(|size| is_stale(size, 3)), [true, false, true]);
    assert_eq!([2, 3, 4].map(|size| is_stale(size, 2)), [false, false, true]);
}

#[test]
fn replica_without_a_raft_node_is_stopped_although_its_server_claims_to_lead() {
    let servers = [
        ("n1", Some(orders(3, "n1", &[]))),
        ("n2", Some(orders(3, "n2", &[("n1", false), ("n3", true)]))),
        ("n3", Some(orders(3, "n2", &[("n1", false), ("n2", true)]))),
    ];
    let inventory = StreamInventory::build(&responses(&servers, &[]), &listed(&[]));
    assert_eq!(
        replica_states(&inventory),
        [ReplicaState::Stopped, ReplicaState::Current, ReplicaState::Current]
    );
}

#[test]
fn consumer_on_a_starting_server_does_not_make_its_group_look_short_of_replicas() {
    let report = |peer, is_starting: bool| {
        let mut stream = orders(2, "n2", &[(peer, true)]);
        let cluster = (!is_starting).then(|| stream["cluster"].clone());
        stream["consumer_detail"] = json!([{"name": "mail", "cluster": cluster}]);
        Some(stream)
    };
    let servers = [("n1", report("n2", true)), ("n2", report("n1", false))];
    let inventory = StreamInventory::build(&responses(&servers, &[]), &listed(&[]));
    let group = &inventory.streams[0].consumers[0].replication;
    assert_eq!((group.leader.as_deref(), group.replicas.len()), (Some("n2"), 2));
}

#[test]
fn consumers_are_counted_only_if_all_servers_respond_and_run_the_listed_streams() {
    let servers = ["n1", "n2"].map(|node| (node, Some(orders_with_blocked_consumer(1))));
    let names = ["ORDERS", "LOGS"].map(str::to_owned);
    let counts = responses(&servers, &[]).count_consumers(&names[..1]).unwrap();
    assert_eq!(Vec::from_iter(counts.into_values()), [1]);
    assert_eq!(responses(&servers, &["n3"]).count_consumers(&names[..1]), None);
    assert_eq!(responses(&servers, &[]).count_consumers(&names), None);
    assert_eq!(responses(&servers, &[]).count_consumers(&[]), None);
}

#[test]
fn failed_read_of_a_server_that_may_be_running_leaves_unknown_only_what_no_leader_reports() {
    let view = |leader| Some(orders(3, leader, &[("n2", true), ("n3", true)]));
    let unknown = Some("n2, n3: 1 stream is in an unknown state: ORDERS");
    for (report, problem) in [(None, unknown), (view("n1"), None), (view("n2"), unknown)] {
        let mut responses = responses(&[("n1", report)], &["n2", "n3"]);
        for node in &mut responses.unread_nodes {
            node.may_be_running = true;
        }
        let inventory = StreamInventory::build(&responses, &listed(&["mail"]));
        assert_eq!(inventory.completeness, InventoryCompleteness::Partial);
        assert_eq!(inventory.streams[0].replication.availability, DataAvailability::Unknown);
        assert_eq!(lasting_problems(&inventory), problem.as_slice());
        let health = StreamProblemTracker::default().observe(
            &inventory,
            &StreamHealthInputs::default(),
            Instant::now(),
        );
        assert_eq!(health.streams_without_leader, u64::from(problem.is_some()));
    }
}

#[test]
fn offline_stream_is_kept_when_its_consumers_could_not_be_listed() {
    let assigned =
        AssignedStreams::PartlyListed([("ORDERS".to_owned(), Vec::new())].into(), "timed out".to_owned());
    let inventory = StreamInventory::build(&responses(&[("n1", None)], &[]), &assigned);
    assert_eq!(inventory.completeness, InventoryCompleteness::Partial);
    assert!(inventory.describe_gaps().unwrap().starts_with("consumers may be missing"));
    assert_eq!(lasting_problems(&inventory), ["1 stream is offline: ORDERS"]);
}

#[test]
fn streams_that_no_server_reported_are_sorted_first() {
    let mut names = ["ORDERS", "TRACES"].map(str::to_owned);
    responses(&[("n1", Some(orders(1, "n1", &[])))], &[]).sort_doubtful_first(&mut names);
    assert_eq!(names, ["TRACES", "ORDERS"]);
}

#[test]
fn unregistered_server_leads_only_while_it_has_a_route() {
    let mut responses = responses(&[("n1", Some(orders(2, "w", &[("w", true)])))], &[]);
    let inventory = StreamInventory::build(&responses, &listed(&[]));
    assert_eq!(replica_states(&inventory), [ReplicaState::Leaderless, ReplicaState::Unreachable]);
    responses.routed_servers.insert("w".to_owned());
    let inventory = StreamInventory::build(&responses, &listed(&[]));
    assert_eq!(inventory.streams[0].replication.leader.as_deref(), Some("w"));
}

#[test]
fn grace_period_continues_when_the_availability_of_a_stream_changes() {
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    tracker.observe(&single_server(orders(1, "", &[])), &StreamHealthInputs::default(), start);
    let offline = StreamInventory::build(&responses(&[("n1", None)], &["n2"]), &listed(&[]));
    let health = tracker.observe(&offline, &StreamHealthInputs::default(), start + Duration::from_secs(10));
    assert_eq!(health.problems[0].describe(), "1 stream is offline: ORDERS");
}

#[test]
fn stream_is_leaderless_and_keeps_its_dead_replicas_when_a_follower_names_a_dead_leader() {
    let follower = orders(3, "n2", &[("n2", true), ("n3", false)]);
    let unlisted = AssignedStreams::Unlisted("no meta leader".to_owned());
    let inventory = StreamInventory::build(&responses(&[("n1", Some(follower))], &["n2", "n3"]), &unlisted);
    assert_eq!(inventory.completeness, InventoryCompleteness::Unknown);
    assert!(inventory.describe_gaps().unwrap().contains("may be missing"));
    assert_eq!(
        replica_states(&inventory),
        [ReplicaState::Leaderless, ReplicaState::Unreachable, ReplicaState::Unreachable]
    );
    assert_eq!(inventory.streams[0].replication.availability, DataAvailability::Leaderless);
}

#[test]
fn stream_with_fewer_peers_than_configured_is_under_replicated() {
    let servers =
        [("n1", Some(orders(3, "n1", &[("n2", false)]))), ("n2", Some(orders(3, "n1", &[("n1", true)])))];
    let inventory = StreamInventory::build(&responses(&servers, &[]), &listed(&[]));
    assert_eq!(replica_states(&inventory), [ReplicaState::Current, ReplicaState::Behind]);
    assert_eq!(lasting_problems(&inventory), ["1 stream is under-replicated: ORDERS"]);
}

#[test]
fn one_replica_stream_is_a_notice_only_in_a_forest_of_three_or_more() {
    assert_eq!(lasting_problems(&single_server(orders(1, "n1", &[]))), [""; 0]);
    let servers = [("n1", Some(orders(1, "n1", &[]))), ("n2", None), ("n3", None)];
    let inventory = StreamInventory::build(&responses(&servers, &[]), &listed(&[]));
    let health =
        StreamProblemTracker::default().observe(&inventory, &StreamHealthInputs::default(), Instant::now());
    assert!(health.problems[0].is_notice());
}

#[test]
fn stream_problem_is_reported_only_after_it_has_lasted_without_interruption() {
    let electing = single_server(orders(1, "", &[]));
    let healthy = single_server(orders(1, "n1", &[]));
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    let timeline =
        [(0, &electing), (8, &electing), (9, &healthy), (12, &electing), (22, &electing), (23, &healthy)];
    let counts = timeline.map(|(seconds, inventory)| {
        tracker
            .observe(inventory, &StreamHealthInputs::default(), start + Duration::from_secs(seconds))
            .problems
            .len()
    });
    assert_eq!(counts, [0, 0, 0, 0, 1, 0]);
}

#[test]
fn store_is_reported_with_its_largest_streams_above_85_percent_and_at_its_limit() {
    let problems_at = |used_bytes| {
        let mut inventory = single_server(orders(1, "n1", &[]));
        inventory.stores[0].file.used_bytes = used_bytes;
        lasting_problems(&inventory)
    };
    assert_eq!(problems_at(850), [""; 0]);
    assert_eq!(problems_at(851), ["n1: 1 store is more than 85 % full; largest streams: ORDERS"]);
    assert_eq!(problems_at(1001), ["n1: 1 store is full; largest streams: ORDERS"]);
}

#[test]
fn stream_requires_the_highest_api_level_of_itself_and_its_consumers() {
    let inventory = single_server(orders_with_blocked_consumer(1));
    assert_eq!(inventory.streams_above_api_level(0), ["ORDERS"]);
    assert_eq!(inventory.streams_above_api_level(1), [""; 0]);
}

#[test]
fn observer_is_transient_only_on_the_work_queue_of_nimsforest() {
    let is_transient = |stream_name: &str| {
        let mut stream = orders(1, "n1", &[]);
        stream["name"] = json!(stream_name);
        stream["consumer_detail"] = json!([{
            "name": "observer-17", "cluster": {"leader": "n1"}, "config": {"durable_name": "observer-17"},
        }]);
        let inventory = single_server(stream);
        inventory.stream(stream_name).unwrap().consumers[0].settings.unwrap().is_transient()
    };
    assert!(is_transient(RIVER));
    assert!(!is_transient("ORDERS"));
}

#[test]
fn only_a_long_unexplained_silence_of_a_working_origin_is_reported_as_a_stall() {
    let problems = |key: &str, state: Value| {
        let mut report = orders(1, "n1", &[]);
        report[key] = state;
        let mut inventory = single_server(report);
        inventory.streams.push(test_inventory::stream("IN", "+"));
        lasting_problems(&inventory)
    };
    let minute = 60_000_000_000_u64;
    let stalled = ["n1: 1 stream has stopped reading a source or a mirrored stream: ORDERS"];
    assert_eq!(problems("mirror", json!({"name": "IN", "active": minute})), stalled);
    assert_eq!(problems("sources", json!([{"name": "IN", "active": minute}])), stalled);
    for state in [
        json!({"name": "IN", "active": 5}),
        json!({"name": "IN", "active": -1}),
        json!({"name": "IN", "active": minute, "error": {}}),
        json!({"name": "IN", "active": minute, "external": {}}),
        json!({"name": "DELETED", "active": minute}),
    ] {
        assert_eq!(problems("mirror", state.clone()), [""; 0], "{state}");
    }
}

fn with_consumers(name: &str, replicas: &str, consumers: Vec<InventoryConsumer>) -> InventoryStream {
    InventoryStream { consumers, ..test_inventory::stream(name, replicas) }
}

fn push_consumer(name: &str, is_bound: bool) -> InventoryConsumer {
    let mut consumer = test_inventory::consumer(name, "+", 1);
    consumer.progress.as_mut().unwrap().push_bound = is_bound;
    consumer
}

#[test]
fn stopped_consumer_replica_is_reported_unless_its_stream_is_stopped_there_too() {
    let problems = |replicas| {
        let stream = with_consumers("ORDERS", replicas, vec![test_inventory::consumer("mail", "++-", 1)]);
        lasting_problems(&test_inventory::forest("+++", vec![stream]))
    };
    assert_eq!(problems("+++"), ["n3: 1 consumer has a replica that is not running: ORDERS > mail"]);
    assert_eq!(problems("++-"), ["n3: 1 stream has a replica that is not running: ORDERS"]);
}

#[test]
fn consumer_is_ahead_only_if_it_stays_at_a_delivered_message_beyond_its_stream() {
    let at = |seq| {
        let stream = with_consumers("ORDERS", "+", vec![test_inventory::consumer("mail", "+", seq)]);
        test_inventory::forest("+", vec![stream])
    };
    assert_eq!(lasting_problems(&at(100)), [""; 0]);
    assert!(
        lasting_problems(&at(110))[0].ends_with("ORDERS > mail (it is at 110, but its stream ends at 100)")
    );
    let mut waiting = at(110);
    waiting.streams[0].consumers[0].progress.as_mut().unwrap().deliveries = 0;
    assert_eq!(lasting_problems(&waiting), [""; 0]);
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    tracker.observe(&at(101), &StreamHealthInputs::default(), start);
    assert!(
        tracker
            .observe(&at(102), &StreamHealthInputs::default(), start + Duration::from_secs(120))
            .problems
            .is_empty()
    );
}

#[test]
fn each_server_with_mqtt_clients_needs_a_feed_that_has_a_subscriber() {
    let feeds = vec![push_consumer("$MQTT_rmsgs_a", true), push_consumer("$MQTT_rmsgs_b", false)];
    let inventory = test_inventory::forest("+", vec![with_consumers(MQTT_RETAINED_STREAM, "+", feeds)]);
    let count = |servers: usize| {
        let mqtt_servers = [("default".to_owned(), servers)].into();
        lasting_problems(&StreamInventory { mqtt_servers, ..inventory.clone() }).len()
    };
    assert_eq!([0, 1, 2].map(count), [0, 0, 1]);
}

#[test]
fn nimsforest_needs_its_observers_and_its_decomposer() {
    let observers = vec![push_consumer("observer-1", true), push_consumer("observer-2", true)];
    let humus = with_consumers(HUMUS, "+", vec![push_consumer(DECOMPOSER, true)]);
    let mut inventory = test_inventory::forest("+", vec![humus, with_consumers(RIVER, "+", observers)]);
    inventory.nimsforest_node = Some("n1".to_owned());
    assert_eq!(lasting_problems(&inventory), [""; 0]);
    inventory.streams[1].consumers.pop();
    assert!(lasting_problems(&inventory)[0].contains("1 stream is missing a required consumer: RIVER"));
    inventory.streams.remove(0);
    assert!(lasting_problems(&inventory)[0].contains("2 streams are missing a required consumer: HUMUS"));
}

#[test]
fn stream_that_is_recreated_between_inventories_never_has_a_lasting_problem() {
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    for minute in 0..3 {
        let mut electing = orders(1, "", &[]);
        electing["created"] = json!(format!("2026-12-01T00:0{minute}:00Z"));
        let health = tracker.observe(
            &single_server(electing),
            &StreamHealthInputs::default(),
            start + Duration::from_mins(minute),
        );
        assert_eq!((health.problems.len(), health.streams_without_leader), (0, 0));
    }
}

#[test]
fn new_stream_gets_time_for_its_election_although_its_predecessor_was_sighted_while_it_was_deleted() {
    let absent = StreamInventory::build(&responses(&[("n1", None)], &[]), &listed(&[]));
    let mut stream = orders(1, "", &[]);
    stream["created"] = json!("1970-01-01T00:00:19Z");
    let electing = single_server(stream);
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    let reports =
        [(0, &absent), (20, &electing), (21, &electing), (30, &electing)].map(|(seconds, inventory)| {
            let elapsed = Duration::from_secs(seconds);
            let inputs = StreamHealthInputs { time: Timestamp::UNIX_EPOCH + elapsed, ..<_>::default() };
            let health = tracker.observe(inventory, &inputs, start + elapsed);
            (health.problems.len(), health.settling)
        });
    assert_eq!(reports[1..], [(0, false), (0, false), (1, false)]);
}

#[test]
fn a_few_slow_inventories_do_not_prove_that_a_stream_has_failed_to_load() {
    let absent = StreamInventory::build(&responses(&[("n1", None)], &[]), &listed(&[]));
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    let is_reported = |minute: &u64| {
        !tracker
            .observe(&absent, &StreamHealthInputs::default(), start + Duration::from_mins(*minute))
            .problems
            .is_empty()
    };
    assert_eq!((1..10).find(is_reported), Some(6));
}

#[test]
fn mirror_beyond_the_end_of_its_local_origin_is_reported() {
    let count = |mirror: Value, last_seq| {
        let mut copy = test_inventory::configured_stream("COPY", "+", json!({"mirror": mirror}));
        test_inventory::set_messages(&mut copy, 1, last_seq, 0);
        lasting_problems(&test_inventory::forest("+", vec![copy, test_inventory::stream("IN", "+")])).len()
    };
    assert_eq!([100, 110].map(|last_seq| count(json!({"name": "IN"}), last_seq)), [0, 1]);
    assert_eq!(count(json!({"name": "IN", "external": {}}), 110), 0);
}

#[test]
fn operator_is_not_advised_to_scale_a_stream_that_the_agents_have_scaled_down() {
    let mut inventory = test_inventory::forest("+++", vec![with_consumers(RIVER, "+", Vec::new())]);
    let has_advice = |inventory: &StreamInventory| {
        let report = StreamProblemTracker::default().observe(
            inventory,
            &StreamHealthInputs::default(),
            Instant::now(),
        );
        report.problems.iter().any(|problem| problem.reason.known() == Some(Reason::StreamNotFaultTolerant))
    };
    assert!(has_advice(&inventory));
    inventory.nimsforest_node = Some("n1".to_owned());
    assert!(!has_advice(&inventory));
}

#[test]
fn messages_on_one_of_several_machines_are_a_warning_unless_they_are_declared_so() {
    let advise = |nodes: &[&str], keys: &str| {
        let mut servers = Vec::from_iter(nodes.iter().map(|node| (*node, None)));
        servers[0].1 = Some(orders(1, "n1", &[]));
        let text = advice(responses(&servers, &[]), keys);
        text.strip_prefix("stream_single_copy: ").map(str::to_owned)
    };
    let three = ["n1", "n2", "n3"];

    let cure = advise(&three, "provider: ssh").unwrap();
    assert!(cure.contains("`nats stream edit ORDERS --replicas 3`, also in any application"), "{cure}");
    assert!(!cure.contains("stream_not_fault_tolerant"), "{cure}");
    assert!(advise(&three[..2], "provider: ssh").unwrap().starts_with("schedule backups"));
    assert!(advise(&three, "provider: hetzner\nbackup: { every: never }").is_some());

    assert!(advise(&three, "provider: ssh\nbackup: { every: 1d }").is_some());

    assert_eq!(advise(&three[..2], "provider: ssh\nbackup: { every: 1d }"), None);
    assert_eq!(advise(&three[..1], "provider: ssh"), None);
    for keys in ["local", "ssh\nstreams: { ORDERS: { num_replicas: 1 } }"] {
        assert_eq!(advise(&three, &format!("provider: {keys}")), None, "{keys}");
    }
}

/// Returns the reason and the remedy of each lasting problem in `responses`, for a forest whose spec has `keys`.
fn advice(responses: StreamServerResponses, keys: &str) -> String {
    let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
    let inventory = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
    let inputs = StreamHealthInputs { responses, spec: Some(&spec), ..StreamHealthInputs::default() };
    let mut tracker = StreamProblemTracker::default();
    tracker.observe(&inventory, &inputs, Instant::now());
    let problems = tracker.observe(&inventory, &inputs, Instant::now() + Duration::from_mins(2)).problems;
    Vec::from_iter(
        problems.iter().map(|problem| format!("{}: {}", problem.reason, problem.remedy("grove", false).next)),
    )
    .join("\n")
}

fn first_reason(responses: StreamServerResponses) -> String {
    advice(responses, "").split(':').next().unwrap().to_owned()
}

#[test]
fn origin_that_cannot_be_read_is_reported_by_its_cause() {
    let far = json!({"api": "far.API"});
    for (state, reason) in [
        (json!({"name": "TYPO", "active": -1}), "origin_missing"),
        (json!({"name": "A", "external": far, "error": {"err_code": 10059}}), "origin_missing"),
        (json!({"name": "A", "external": far, "error": {"err_code": 12345}}), "origin_failing"),
        (json!({"name": "A", "external": far, "active": 143_000_000_000_u64}), "origin_silent"),
        (json!({"name": "A", "external": far, "active": 5, "lag": 9}), ""),
    ] {
        let mut report = orders(1, "n1", &[]);
        report["mirror"] = state;
        assert_eq!(first_reason(responses(&[("n1", Some(report))], &[])), reason);
    }
}

#[test]
fn account_is_full_when_another_message_does_not_fit_and_nearly_full_only_if_it_can_fill() {
    for (limit, max_bytes, reason) in
        [(u64::MAX, -1, ""), (1000, -1, "account_nearly_full"), (1000, 950, ""), (901, -1, "account_full")]
    {
        let mut report = orders(1, "n1", &[]);
        report["config"]["max_bytes"] = max_bytes.into();
        let mut responses = responses(&[("n1", Some(report))], &[]);
        let account = &mut responses.servers.get_mut("n1").unwrap().account_details[0];
        account.storage = 900;
        account.reserved_storage = limit;
        assert_eq!(first_reason(responses), reason);
    }
}

#[test]
fn stream_at_its_limit_is_full_only_if_it_will_not_make_room() {
    for (discard, max_age_seconds, reason) in
        [("new", 5, "stream_full"), ("new", 0, "stream_full"), ("new", 90, ""), ("old", 0, "")]
    {
        let mut report = orders(1, "n1", &[]);
        report["config"] =
            json!({"max_bytes": 901, "discard": discard, "max_age": max_age_seconds * 1_000_000_000_u64});
        report["state"]["first_ts"] = json!(Timestamp::UNIX_EPOCH - Duration::from_mins(1));
        assert_eq!(first_reason(responses(&[("n1", Some(report))], &[])), reason);
    }
}

#[test]
fn stream_is_full_when_it_refuses_large_messages() {
    for (limits, reason) in [
        (json!({"max_bytes": 1_048_576}), "stream_full"),
        (json!({"max_bytes": 1_048_576, "max_msg_size": 4096}), ""),
        (json!({"max_bytes": 2_000_000}), ""),
    ] {
        let mut report = orders(1, "n1", &[]);
        report["config"] = limits;
        report["config"]["discard"] = "new".into();
        report["state"]["messages"] = 5000.into();
        report["state"]["bytes"] = 1_000_000.into();
        assert_eq!(first_reason(responses(&[("n1", Some(report))], &[])), reason);
    }
}

#[test]
fn edit_is_advised_neither_for_a_declared_object_nor_for_an_async_stream() {
    let on_three_nodes = |report| responses(&[("n1", Some(report)), ("n2", None), ("n3", None)], &[]);
    let single = on_three_nodes(orders(1, "n1", &[]));
    assert_eq!(advice(single.clone(), "").matches(" edit ORDERS").count(), 1);
    let declared = advice(single, "streams: { ORDERS: { num_replicas: 1 } }");
    assert_eq!(declared.matches("`morpheus apply").count(), 1, "{declared}");
    let mut deferred = orders(1, "n1", &[]);
    deferred["config"]["persist_mode"] = "async".into();
    assert_eq!(advice(on_three_nodes(deferred), ""), "");
}

#[test]
fn stream_that_stays_scaled_down_is_under_replicated_once_the_forest_has_grown() {
    let mut report = orders(1, "n1", &[]);
    report["config"]["metadata"] = json!({"forest.desired_replicas": "3", "forest.scaled_to": "1"});
    let servers = [("n1", Some(report)), ("n2", None), ("n3", None)];
    assert_eq!(
        [1, 3].map(|nodes| first_reason(responses(&servers[..nodes], &[]))),
        ["", "stream_under_replicated"]
    );
}

#[test]
fn scaled_down_stream_of_a_nimsforest_forest_is_under_replicated_only_from_three_nodes_on() {
    let is_reported = |nodes| {
        let mut inventory = test_inventory::forest(nodes, vec![test_inventory::stream("ORDERS", "+")]);
        inventory.streams[0].replication.scaled_down_from = Some(3);
        inventory.nimsforest_node = Some("n1".to_owned());
        lasting_problems(&inventory).iter().any(|problem| problem.contains("under-replicated"))
    };
    assert_eq!(["++", "+++"].map(is_reported), [false, true]);
}

#[test]
fn mqtt_stream_with_one_replica_is_under_replicated_once_the_forest_has_three_nodes() {
    let problems = |nodes, replicas| {
        lasting_problems(&test_inventory::forest(nodes, vec![test_inventory::stream("$MQTT_sess", replicas)]))
    };
    assert_eq!(problems("++", "+"), [""; 0]);
    assert_eq!(problems("+++", "+"), ["1 stream is under-replicated: $MQTT_sess"]);
    assert_eq!(problems("+++", "+++"), [""; 0]);
}

#[test]
fn running_command_delays_a_new_difference_from_the_spec_but_hides_no_reported_one() {
    let inventory = single_server(orders(1, "n1", &[]));
    let drift = &[DeclarationDrift {
        name: "GONE".to_owned(),
        reason: Reason::StreamMissing,
        detail: None,
        is_refused: false,
    }];
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    let reports =
        [(0, true), (60, true), (62, false), (70, false), (80, true)].map(|(seconds, is_command_running)| {
            let inputs = StreamHealthInputs { drift, is_command_running, ..StreamHealthInputs::default() };
            tracker.observe(&inventory, &inputs, start + Duration::from_secs(seconds))
        });
    assert_eq!(reports.each_ref().map(|report| report.problems.len()), [0, 0, 0, 1, 1]);
    assert_eq!(reports.each_ref().map(|report| report.unconfirmed.len()), [1, 1, 1, 0, 0]);
    assert_eq!(reports.each_ref().map(|report| !report.settling), [false, false, false, true, true]);
}

#[test]
fn count_at_its_limit_is_reported_unless_the_spec_fills_it() {
    let on_one_node = |report| responses(&[("n1", Some(report))], &[]);
    let unlimited = orders_with_blocked_consumer(1);
    let mut limited = unlimited.clone();
    limited["config"]["max_consumers"] = 1.into();

    for (report, keys, expected) in [
        (&limited, "", "`nats stream edit ORDERS --max-consumers N`"),
        (&limited, "streams: { ORDERS: {} }", "max_consumers under streams.ORDERS"),
        (&unlimited, "limits: { max_consumers: 1 }", "max_consumers under limits"),
        (&unlimited, "limits: { max_streams: 1 }", "max_streams under limits"),
    ] {
        let advice = advice(on_one_node(report.clone()), keys);
        assert!(advice.starts_with("limit_reached") && advice.contains(expected), "{advice}");
    }

    let filled = "limits: { max_streams: 1 }\nstreams: { ORDERS: { consumers: { mail: {} } } }";
    assert_eq!(advice(on_one_node(limited), filled), "");
    assert_eq!(advice(on_one_node(unlimited), "limits: { max_streams: 2, max_consumers: 2 }"), "");
}

#[test]
fn server_at_max_connections_is_reported_unless_its_client_gate_is_closed() {
    let reasons = [64, 65, -1].map(|max_connections| {
        let mut responses = responses(&[("n1", None)], &[]);
        responses.servers.get_mut("n1").unwrap().clients =
            ConnectionUsage { connections: 64, max_connections };
        first_reason(responses)
    });
    assert_eq!(reasons, ["limit_reached", "", ""]);
}

#[test]
fn full_ingress_server_is_reported_at_once_with_the_key_that_sets_its_limit() {
    for (keys, expected) in
        [("", "raise ingress.max_connections"), ("server: { max_conn: 50 }", "raise server.max_connections")]
    {
        let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
        let responses = responses(&[("n1", None)], &[]);
        let inventory = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
        let ingress_clients =
            [("n1".to_owned(), ConnectionUsage { connections: 50, max_connections: 50 })].into();
        let inputs = StreamHealthInputs { responses, ingress_clients, spec: Some(&spec), ..<_>::default() };

        let report = StreamProblemTracker::default().observe(&inventory, &inputs, Instant::now());

        let advice = report.problems[0].remedy("grove", false).next;
        assert!(report.has_full_server() && advice.starts_with(expected), "{advice}");
    }
}
