//! The mover takes every kind of object to every kind of goal on real servers, and is replaced after each request.

mod cluster;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster::{NODES, PlainCluster};
use forest_basics::wait::Poller;
use forest_core::streams::InventoryStream;
use forest_jetstream::mover::ReplicaCountGoal::AtMost;
use forest_jetstream::mover::{
    MoveStatus, ReplicaGoal, ReplicaGoals, ReplicaMoverOptions, wait_for_departed_mover,
};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::jetstream_fixture::{JetStreamSnapshot, api, create_every_kind_of_object, update_stream};
use forest_tests::nats;
use forest_tests::wait::{WAIT_TIMEOUT, wait_until};
use serde_json::json;
use tokio::runtime::Runtime;

struct MoveRow {
    name: &'static str,
    has_system_account: bool,
    goal: fn(&InventoryStream) -> ReplicaGoal,
}

/// After each row, all counts are restored, which covers growth.
const ROWS: [MoveRow; 7] = [
    MoveRow {
        name: "single replicas off a server",
        has_system_account: true,
        goal: |stream| match &stream.replication.replicas[..] {
            [only] => ReplicaGoal::default().avoiding([&only.node_id]),
            _ => ReplicaGoal::default(),
        },
    },
    MoveRow {
        name: "all leaders on one node",
        has_system_account: false,
        goal: |stream| {
            let node = stream.replication.nodes().next().unwrap();
            let lasting = stream.consumers.iter().filter(|consumer| consumer.has_position_to_keep());
            let consumer_leaders = lasting.map(|consumer| (consumer.name.clone(), node.to_owned())).collect();
            ReplicaGoal { consumer_leaders, ..ReplicaGoal::default() }.led_by(node)
        },
    },
    MoveRow {
        name: "one replica on a given node",
        has_system_account: false,
        goal: |_| ReplicaGoal::with_count(AtMost(1)).led_by("n4"),
    },
    MoveRow {
        name: "off a server",
        has_system_account: true,
        goal: |stream| ReplicaGoal::default().avoiding(&stream.replication.leader),
    },
    MoveRow {
        name: "off a server without tags",
        has_system_account: false,
        goal: |stream| ReplicaGoal::default().avoiding(&stream.replication.leader),
    },
    MoveRow {
        name: "fewer replicas, off a server",
        has_system_account: false,
        goal: |_| ReplicaGoal::with_count(AtMost(2)).avoiding(["n1"]),
    },
    MoveRow {
        name: "to a given node",
        has_system_account: true,
        goal: |stream| {
            // Only a rebalance names a destination, and it leaves these streams alone.
            if stream.has_interest_retention() {
                return ReplicaGoal::default();
            }
            let free = NODES.into_iter().find(|node| stream.replication.replica_on(node).is_none());
            ReplicaGoal { destination: free.map(str::to_owned), ..ReplicaGoal::default() }
                .avoiding(&stream.replication.leader)
        },
    },
];

const RESTORE: MoveRow = MoveRow {
    name: "original counts",
    has_system_account: false,
    goal: |_| ReplicaGoal::with_count(AtMost(NODES.len())),
};

/// Reaches the goals of `row` with movers that each get as far as their first change of a stream.
async fn reach_with_interruptions(cluster: &Arc<PlainCluster>, row: &MoveRow) {
    let goals: ReplicaGoals =
        cluster.read().await.streams.iter().map(|stream| (stream.name.clone(), (row.goal)(stream))).collect();
    let options = ReplicaMoverOptions {
        system: row.has_system_account.then(|| cluster.system.clone()),
        ..Default::default()
    };
    let mut mover = cluster.mover(options.clone());
    let poller = Poller::new(WAIT_TIMEOUT * 2, Duration::from_millis(250));
    loop {
        let inventory = cluster.read().await;
        let mut statuses = mover.advance(&inventory, &goals).await;
        statuses.retain(|_, status| *status != MoveStatus::Reached);
        if statuses.is_empty() {
            return inventory.streams.iter().for_each(|stream| assert_goal(stream, &goals[&stream.name]));
        }
        println!("{} {:.1?}: {statuses:?}", row.name, poller.elapsed());
        // Each mover checks the position of the sources again, which changes nothing.
        let pinning = MoveStatus::Pending("storing the position of its sources".to_owned());
        if statuses.iter().any(|(stream, status)| mover.has_changed(stream) && *status != pinning) {
            mover = cluster.mover(options.clone());
        }
        let has_failed = statuses.values().any(|status| matches!(status, MoveStatus::Failed(_)));
        assert!(!has_failed && poller.pause().await, "{}: {statuses:#?}", row.name);
    }
}

fn assert_goal(stream: &InventoryStream, goal: &ReplicaGoal) {
    let group = &stream.replication;
    assert!(group.nodes().all(|node| !goal.avoid.contains(node)), "{stream:#?}");
    assert!(goal.destination.iter().all(|node| group.replica_on(node).is_some()), "{stream:#?}");
    assert!(goal.leader.is_none() || goal.leader == group.leader, "{stream:#?}");
    assert!(!matches!(goal.count, AtMost(limit) if group.replicas.len() > limit), "{stream:#?}");
    assert!(!group.has_stale_voter, "{stream:#?}");
    for (name, node) in &goal.consumer_leaders {
        assert_eq!(stream.consumer(name).unwrap().replication.leader.as_ref(), Some(node), "{name}");
    }
}

fn run_table(binary: &Path) {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(PlainCluster::start(binary));
    let client = BlockingJetStreamTestClient::connect(&cluster.client_addresses());
    let before = create_every_kind_of_object(&client);

    for row in &ROWS {
        runtime.block_on(reach_with_interruptions(&cluster, row));
        before.wait_until_matched(&client, row.name, JetStreamSnapshot::is_about_replica_count);
        runtime.block_on(reach_with_interruptions(&cluster, &RESTORE));
        before.wait_until_matched(&client, &format!("{}, and back", row.name), |_| false);
    }

    client.run(async |js| publish_with_retry(&js, "ORDERS.new", "new").await);
    wait_until("the new message reaches the mirror and a consumer", || {
        let now = JetStreamSnapshot::take(&client);
        let has_grown = |fact: &str| now.facts[fact].as_u64() > before.facts[fact].as_u64();
        (has_grown("MIRROR: messages") && has_grown("ORDERS > named-a: num_pending")).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_moves_keep_every_kind_of_object_on_the_oldest_server() {
    run_table(&nats::oldest_supported());
}

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_moves_keep_every_kind_of_object_on_the_newest_server() {
    run_table(&nats::server());
}

#[test]
#[ignore = "slow: make test-slow"]
fn second_mover_waits_until_the_first_falls_silent_and_keeps_an_applications_update() {
    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(PlainCluster::start(&nats::oldest_supported()));
    let client = BlockingJetStreamTestClient::connect(&cluster.client_addresses());
    let config = json!({"name": "ORDERS", "num_replicas": 3});
    client.run(async |js| retry("create a stream", || api(&js, "STREAM.CREATE.ORDERS", &config)).await);
    let at_most = |count| ReplicaGoals::from([("ORDERS".to_owned(), ReplicaGoal::with_count(AtMost(count)))]);
    let nats = cluster.nats.clone();
    let departure = runtime.spawn(async move { wait_for_departed_mover(&nats).await });
    let first_runtime = Runtime::new().unwrap();
    let mut first = first_runtime.block_on(async { cluster.mover(ReplicaMoverOptions::default()) });
    runtime.block_on(first.reach(&at_most(2), |_, _| {})).unwrap();

    let mut second = runtime.block_on(async { cluster.mover(ReplicaMoverOptions::default()) });
    wait_until("the second mover defers to the first", || {
        let statuses = runtime.block_on(async { second.advance(&*cluster.read().await, &at_most(2)).await });
        (statuses["ORDERS"] == MoveStatus::Pending("another agent is moving it".to_owned())).then_some(())
    });
    client.run(async |js| update_stream(&js, "ORDERS", &json!({"metadata": {}})).await);
    // Like a killed process, the first mover releases nothing.
    drop(first_runtime);

    runtime.block_on(second.reach(&at_most(3), |_, _| {})).unwrap();
    wait_until("the departure is noticed", || departure.is_finished().then_some(()));
    assert_eq!(runtime.block_on(cluster.nats.stream_info("ORDERS")).unwrap().config.num_replicas, 2);
}
