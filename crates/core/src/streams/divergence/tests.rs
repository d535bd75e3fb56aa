use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::*;
use crate::nats::monitor::JetStreamMetadata;
use crate::streams::suspicion::set_failed_replicas;
use crate::streams::verification::{ReplicaRepairPlan, ReplicaRepairRefusal};
use crate::streams::{
    AssignedStreams, BalanceOptions, BalancePlan, ConsumerLeaderTracker, InventoryStream, StreamHealthInputs,
    StreamProblemTracker,
};

/// The first sequence number, last sequence number and message count of the replicas on `n1`, `n2` and `n3`.
type ReplicaCounts = [(u64, u64, u64); 3];

const INTACT: (u64, u64, u64) = (1, 2520, 2520);
const TRUNCATED: (u64, u64, u64) = (1, 2520, 2104);

/// Returns a reading of the stream `ORDERS`, which `n1` leads.
fn reading(config: &Value, counts: ReplicaCounts) -> StreamServerResponses {
    let mut config = config.clone();
    config["num_replicas"] = 3.into();
    let peers = json!([{"name": "n2", "current": true}, {"name": "n3", "current": true}]);
    let servers = ["n1", "n2", "n3"].into_iter().zip(counts).map(|(node, (first, last, messages))| {
        let stream = json!({
            "name": "ORDERS", "config": config, "cluster": {"leader": "n1", "replicas": peers},
            "state": {"first_seq": first, "last_seq": last, "messages": messages},
        });
        let jsz = json!({"account_details": [{"name": "$G", "stream_detail": [stream]}]});
        (node.to_owned(), serde_json::from_value(jsz).unwrap())
    });
    StreamServerResponses { servers: servers.collect(), ..StreamServerResponses::default() }
}

fn inventory(config: &Value, earlier: ReplicaCounts, later: ReplicaCounts) -> StreamInventory {
    let earlier = reading(config, earlier);
    let later = reading(config, later);
    let mut inventory = StreamInventory::build(&earlier, &AssignedStreams::Listed([].into()));
    if earlier.has_unequal_counts() {
        inventory.mark_unequal_counts(&earlier, &later);
    }
    inventory
}

fn suspects(config: &Value, earlier: ReplicaCounts, later: ReplicaCounts) -> String {
    inventory(config, earlier, later).streams[0].suspect_replicas().join(",")
}

#[test]
fn replica_with_a_gap_is_suspect_at_rest_and_under_a_steady_publisher() {
    let plain = json!({});
    assert_eq!(suspects(&plain, [INTACT, INTACT, TRUNCATED], [INTACT, INTACT, TRUNCATED]), "n3");
    let earlier = [(1, 900, 900), (1, 905, 904), (1, 890, 890)];
    assert_eq!(suspects(&plain, earlier, [(1, 990, 990), (1, 980, 979), (1, 999, 999)]), "n2");
}

#[test]
fn gap_that_was_copied_makes_both_copies_suspect_instead_of_the_intact_minority() {
    let counts = [TRUNCATED, INTACT, TRUNCATED];
    assert_eq!(suspects(&json!({}), counts, counts), "n1,n3");
}

#[test]
fn gap_is_found_in_a_busy_bucket_and_in_a_stream_at_its_limit() {
    let bucket = json!({"max_msgs_per_subject": 1});
    let earlier = [(1, 5000, 800), (1, 5003, 800), (1, 4990, 700)];
    assert_eq!(suspects(&bucket, earlier, [(1, 9000, 800), (1, 9001, 800), (1, 9007, 700)]), "n3");
    // The damaged replica has room for older messages than the others.
    let limited = json!({"max_msgs": 1000});
    let earlier = [(4001, 5000, 1000), (4001, 5000, 1000), (3901, 5000, 1000)];
    assert_eq!(suspects(&limited, earlier, earlier), "n3");
    assert_eq!(
        suspects(&limited, earlier, [(4501, 5500, 1000), (4503, 5502, 1000), (4401, 5500, 1000)]),
        "n3"
    );
}

#[test]
fn traffic_expiry_and_catching_up_make_no_replica_suspect() {
    let queue = json!({"retention": "workqueue"});
    let expiring = json!({"max_age": 1_000_000_000});
    let bucket = json!({"max_msgs_per_subject": 1});
    let clock_ahead = [(50, 100, 51), (60, 100, 41), (50, 100, 51)];
    let catching_up = [INTACT, INTACT, (1, 700, 700)];
    for (case, config, earlier, later) in [
        ("acknowledgements", &queue, [(41, 100, 60), (31, 100, 70), (31, 100, 70)], [(41, 100, 60); 3]),
        (
            "stalled follower",
            &queue,
            [(41, 100, 60), (41, 100, 60), (31, 100, 70)],
            [(61, 100, 40), (61, 100, 40), (31, 100, 70)],
        ),
        (
            "busy queue",
            &queue,
            [(101, 100, 0), (71, 100, 30), (71, 100, 30)],
            [(201, 200, 0), (171, 200, 30), (171, 200, 30)],
        ),
        ("clock ahead", &expiring, clock_ahead, clock_ahead),
        (
            "lock bucket",
            &bucket,
            [(1, 100, 5), (1, 100, 6), (1, 100, 6)],
            [(1, 200, 5), (1, 200, 6), (1, 200, 6)],
        ),
        ("catching up", &bucket, catching_up, catching_up),
        ("purge", &bucket, [(2521, 2520, 0), INTACT, INTACT], [(2521, 2520, 0); 3]),
    ] {
        assert_eq!(suspects(config, earlier, later), "", "{case}");
    }
}

#[test]
fn replica_that_failed_verification_is_suspect_until_the_record_is_cleared() {
    let original: JetStreamMetadata = serde_json::from_value(json!({"team": "shop"})).unwrap();
    let mut metadata = original.clone();
    set_failed_replicas(&mut metadata, &["n2", "n9"].into());
    assert_eq!(suspects(&json!({"metadata": metadata}), [INTACT; 3], [INTACT; 3]), "n2");
    set_failed_replicas(&mut metadata, &[].into());
    assert_eq!(metadata, original);
}

#[test]
fn suspect_leader_is_succeeded_only_by_an_intact_replica_that_has_caught_up() {
    let stream = |counts| inventory(&json!({}), counts, counts).streams.remove(0);
    let damaged = stream([TRUNCATED, TRUNCATED, INTACT]);
    assert_eq!(damaged.intact_successor(&damaged), Some("n3"));
    assert_eq!(damaged.intact_successor(&stream([INTACT; 3])), None);
    let rebuilding = stream([TRUNCATED, (0, 0, 0), INTACT]);
    assert_eq!(rebuilding.intact_successor(&rebuilding), Some("n3"));
    let follower = stream([INTACT, INTACT, TRUNCATED]);
    assert_eq!(follower.intact_successor(&follower), None);
}

#[test]
fn diverged_stream_is_reported_with_its_node_once_the_suspicion_has_lasted() {
    let counts = [INTACT, INTACT, TRUNCATED];
    let inventory = inventory(&json!({}), counts, counts);
    assert_eq!(inventory.streams[0].table_row()[1..5], ["diverged", "3/3", "n1", "n2, n3 (suspect)"]);
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    assert_eq!(tracker.observe(&inventory, &StreamHealthInputs::default(), start).problems, []);
    let problems =
        tracker.observe(&inventory, &StreamHealthInputs::default(), start + Duration::from_secs(10)).problems;
    assert_eq!(problems[0].describe_with_nodes(), "n3: 1 stream has replicas that differ: ORDERS");
    assert!(problems[0].remedy("grove", false).next.contains("morpheus stream verify grove --repair"));
}

/// Returns the suspects of an idle interest stream, whose consumers `n1` leads. Each has a filter and a backlog.
fn interest_suspects(messages: [u64; 3], consumers: &[(Option<&str>, u64)]) -> String {
    let mut responses = reading(&json!({"retention": "interest"}), messages.map(|count| (1, 10, count)));
    let leader = &mut responses.servers.get_mut("n1").unwrap().account_details[0].stream_detail[0];
    for (number, (filter, backlog)) in consumers.iter().enumerate() {
        let consumer = json!({
            "name": number.to_string(), "config": {"filter_subject": filter}, "num_pending": backlog,
            "cluster": {"leader": "n1"},
        });
        leader.consumer_detail.push(serde_json::from_value(consumer).unwrap());
    }

    let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed([].into()));
    inventory.mark_unequal_counts(&responses, &responses);
    inventory.streams[0].suspect_replicas().join(",")
}

#[test]
fn replica_of_an_interest_stream_is_suspect_only_if_it_lacks_what_consumers_need() {
    assert_eq!(interest_suspects([0, 0, 1], &[]), "");
    assert_eq!(interest_suspects([5, 5, 6], &[(Some("I.a"), 5)]), "");
    assert_eq!(interest_suspects([5, 5, 6], &[(Some("I.a"), 3), (Some("I.*"), 5)]), "");

    assert_eq!(interest_suspects([5, 4, 6], &[(Some("I.a"), 5)]), "n2");
    assert_eq!(interest_suspects([8, 7, 9], &[(Some("I.a"), 5), (Some("I.b"), 3)]), "n2");
    assert_eq!(interest_suspects([4, 10, 10], &[(None, 4)]), "n1");
}

#[test]
fn repair_is_not_advised_if_only_one_replica_has_all_messages() {
    let counts = [TRUNCATED, TRUNCATED, INTACT];
    let inventory = inventory(&json!({}), counts, counts);
    let inputs = StreamHealthInputs::default();
    let mut tracker = StreamProblemTracker::default();
    let start = Instant::now();
    assert_eq!(tracker.observe(&inventory, &inputs, start).problems, []);

    let problems = tracker.observe(&inventory, &inputs, start + Duration::from_secs(10)).problems;

    let command = problems[0].remedy("grove", false).command.unwrap();
    assert_eq!(command.arguments, ["stream", "verify", "grove"]);
}

/// Returns an idle interest stream with three consumers on all nodes, which `leader` leads and describes with `report`.
fn led_by(leader: &str, messages: [u64; 3], report: &Value) -> StreamInventory {
    let mut responses = reading(&json!({"retention": "interest"}), messages.map(|count| (1, 10, count)));
    for (node, server) in &mut responses.servers {
        let others = ["n1", "n2", "n3"].into_iter().filter(|other| *other != node.as_str());
        let peers: Vec<_> = others.map(|other| json!({"name": other, "current": true})).collect();
        for name in ["a", "b", "c"] {
            let mut consumer = if node == leader { report.clone() } else { json!({}) };
            consumer["name"] = name.into();
            consumer["config"] = json!({"durable_name": name, "filter_subject": "I.a"});
            consumer["cluster"] = json!({"leader": leader, "replicas": peers});
            let replica = &mut server.account_details[0].stream_detail[0];
            replica.consumer_detail.push(serde_json::from_value(consumer).unwrap());
        }
    }

    let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed([].into()));
    inventory.mark_unequal_counts(&responses, &responses);
    inventory
}

fn successors(tracker: &mut ConsumerLeaderTracker, inventory: &StreamInventory) -> Vec<String> {
    tracker.observe(inventory).into_iter().map(|transfer| transfer.to).collect()
}

#[test]
fn replica_that_hides_its_gap_loses_its_consumers_after_every_election() {
    let hidden = led_by("n1", [6, 9, 9], &json!({"num_pending": 6}));
    let revealed = led_by("n2", [6, 9, 9], &json!({"num_pending": 9}));
    assert_eq!(revealed.streams[0].suspect_replicas(), ["n1"]);

    let mut tracker = ConsumerLeaderTracker::default();
    for _ in 0..2 {
        assert_eq!(successors(&mut tracker, &hidden), ["n2"; 3]);
        assert_eq!(tracker.observe(&revealed), []);
    }
}

#[test]
fn replica_that_counted_a_lower_backlog_never_keeps_its_consumers() {
    // The filters overlap, so the backlogs cannot be added up, and the short replica has enough messages for each.
    let hidden = led_by("n1", [6, 9, 9], &json!({"num_pending": 1}));
    let recounted = led_by("n2", [6, 9, 9], &json!({"num_pending": 4}));

    let mut tracker = ConsumerLeaderTracker::default();
    for _ in 0..3 {
        assert_eq!(successors(&mut tracker, &hidden), ["n2"; 3]);
        assert_eq!(tracker.observe(&recounted), []);
    }
}

#[test]
fn unwanted_message_moves_a_consumer_once_in_each_run_of_a_server() {
    let mut doubtful = led_by("n1", [5, 6, 6], &json!({"num_pending": 5}));
    let checked = led_by("n2", [5, 6, 6], &json!({"num_pending": 5}));
    assert!(checked.streams[0].suspect_replicas().is_empty());

    let mut tracker = ConsumerLeaderTracker::default();
    assert_eq!(successors(&mut tracker, &doubtful), ["n2"; 3]);
    assert_eq!(successors(&mut tracker, &doubtful), ["n2"; 3], "a failed transfer is repeated");
    assert_eq!(tracker.observe(&checked), []);
    assert_eq!(tracker.observe(&doubtful), []);

    doubtful.streams[0].consumers[0].replication.leader_server_id = Some("restarted".to_owned());
    assert_eq!(successors(&mut tracker, &doubtful), ["n2"]);
}

#[test]
fn consumer_keeps_its_leader_unless_a_gap_may_lie_ahead_of_it() {
    for (messages, report, successor) in [
        ([5, 5, 5], json!({"num_pending": 5}), None),
        ([0, 1, 1], json!({"num_waiting": 1}), None),
        ([0, 1, 1], json!({"push_bound": true}), None),
        ([0, 1, 1], json!({"delivered": {"stream_seq": 10}}), None),
        ([0, 9, 9], json!({}), Some("n2")),
        ([6, 9, 9], json!({"num_waiting": 1, "num_pending": 6}), Some("n2")),
        // The third replica is new. Its unwanted messages could hide a gap of its own.
        ([6, 6, 9], json!({"num_pending": 6}), None),
    ] {
        // A rebalance gets its inventory from the agent, as JSON.
        let sent = serde_json::to_value(led_by("n1", messages, &report)).unwrap();
        let inventory: StreamInventory = serde_json::from_value(sent).unwrap();
        assert_eq!(inventory.streams[0].consumers[0].fuller_successor(), successor, "{messages:?} {report}");
    }
}

/// Returns an interest stream whose replicas have these counts, with a record of the `failed` ones.
fn with_failed_replicas(messages: [u64; 3], failed: &[usize]) -> InventoryStream {
    let mut stream = led_by("n1", messages, &json!({"num_pending": 6})).streams.remove(0);
    for &index in failed {
        stream.replication.replicas[index].suspicion = Some(ReplicaSuspicion::FailedVerification);
    }
    stream
}

#[test]
fn replica_with_a_proven_gap_is_rebuilt_from_the_others_whatever_their_number() {
    let mut pair = with_failed_replicas([9, 9, 9], &[1]);
    pair.replication.replicas.pop();

    for (stream, sources) in [
        (with_failed_replicas([9, 8, 9], &[1]), vec!["n1", "n3"]),
        (with_failed_replicas([9, 8, 8], &[1, 2]), vec!["n1"]),
        (pair, vec!["n1"]),
    ] {
        let replicas = stream.judge_by_counts();
        let plan = ReplicaRepairPlan::new(&replicas, replicas.len(), false).unwrap();

        assert!(stream.has_intact_majority());
        assert_eq!(Vec::from_iter(plan.sources), sources);
        assert_eq!(Vec::from_iter(plan.discarded), stream.replicas_to_rebuild());
    }
}

#[test]
fn replica_with_a_proven_gap_does_not_outvote_the_others() {
    let stream = with_failed_replicas([9, 9, 2], &[1]);
    assert_eq!(stream.suspect_replicas(), ["n2", "n3"]);

    assert!(!stream.has_intact_majority());
    let replicas = stream.judge_by_counts();
    assert_eq!(ReplicaRepairPlan::new(&replicas, 3, false), Err(ReplicaRepairRefusal::NoMajority));
}

#[test]
fn balancing_gives_no_consumer_to_a_shorter_replica() {
    let count_transfers = |messages| {
        let inventory = led_by("n3", messages, &json!({"num_pending": 5}));
        let options = BalanceOptions { leaders_only: true, ..BalanceOptions::default() };
        BalancePlan::new(&inventory, options).leader_transfers.len()
    };
    assert_eq!(count_transfers([5, 5, 5]), 2);
    assert_eq!(count_transfers([5, 5, 6]), 2);
    assert_eq!(count_transfers([5, 6, 6]), 1);
}
