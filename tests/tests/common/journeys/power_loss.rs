//! The steps in which a power loss keeps a consumer's position and loses the end of its stream. They leave the same files
//! by putting an earlier copy of the stream back.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use forest_core::streams::sequence_gap::filler_subject;
use forest_tests::client::{publish_with_retry, retry};
use forest_tests::command::RunningCommand;
use forest_tests::jetstream_fixture::api;
use forest_tests::nimsforest::{PAYMENT_SUBJECT, payment_message};
use forest_tests::process::signal;
use forest_tests::wait::{WAIT_TIMEOUT, wait_for_value};
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::faults::{copy_dir, replace_dir};
use super::forest::{JourneyForest, JourneyHosts, JourneyNode};
use crate::common::cli_host::planned_subjects;

/// The number of lost messages. It takes more than one batch of fillers.
const LOST: u64 = 250;
const ORDERS: &str = "ORDERS";

pub(super) fn nimsforest_skips_no_task(journey: &mut Journey) {
    let (nodes, deliveries) = lose_tasks(journey);
    let forest = &mut journey.forest;

    // Machines start their agents as they boot. A repair that came before NimsForest's start would plan the correction too.
    if matches!(forest.hosts, JourneyHosts::Ssh(_)) {
        nodes.iter().for_each(|node| forest.power_on(node));
        let read_reports = || nodes.iter().map(|node| forest.health(node)).collect::<Vec<_>>();
        wait_for_value("NimsForest is operational", read_reports, |reports| {
            reports.iter().any(|report| report["role"] == "active" && report["status"] != "fail")
        });
    }

    let report = forest.repair(&[]);
    assert!(
        planned_subjects(&report, "change").is_empty(),
        "the agent has left the correction to the repair: {report:#}"
    );
    assert_only_new_tasks_are_delivered(forest, deliveries);
}

pub(super) fn killed_agent_finishes_advancing(journey: &mut Journey) {
    let (nodes, deliveries) = lose_tasks(journey);
    let forest = &mut journey.forest;
    let mut start = RunningCommand::new(&mut forest.command("node start grove --timeout 5m"));
    // This reaches the server of the held NimsForest, before it has a meta leader.
    let client = forest.connect_to(&nodes[0]);
    client.run(async |js| {
        let mut fillers = js.client().subscribe(filler_subject("HUMUS")).await.unwrap();
        let agent = process_with(forest, "agent.yaml");
        tokio::time::timeout(WAIT_TIMEOUT, fillers.next()).await.unwrap();
        signal(agent, Signal::KILL);
        start.kill();
    });
    forest.kill(&nodes[0]);
    // The client port has closed with the agent, so only the store can show this.
    let stored = forest.blocks_dir(&nodes[0], "HUMUS").with_file_name("obs/decomposer/meta.inf");
    let decomposer: Value = serde_json::from_slice(&fs::read(stored).unwrap()).unwrap();
    assert!(decomposer["pause_until"].is_string(), "the correction has already ended: {decomposer}");

    // Unlike a repair, this command leaves the correction to the agent.
    forest.run_ok("node start grove --timeout 5m");
    assert_only_new_tasks_are_delivered(forest, deliveries);
}

pub(super) fn repair_corrects_a_consumer(journey: &mut Journey) {
    let forest = &mut journey.forest;
    forest.connect().run(async |js| {
        let stream = json!({"name": ORDERS, "num_replicas": 3});
        retry("create the stream", || api(&js, "STREAM.CREATE.ORDERS", &stream)).await;
        let config = pull::Config { durable_name: Some("billing".to_owned()), ..<_>::default() };
        retry("create the consumer", || js.create_consumer_on_stream(config.clone(), ORDERS)).await;
    });
    bill_orders(forest, 1);

    // One repair starts the nodes and corrects the consumer.
    lose_end_of(forest, ORDERS, |forest| bill_orders(forest, LOST));
    assert_eq!(
        planned_subjects(&forest.run_ok("node repair grove --timeout 5m"), "change"),
        ["stream ORDERS"]
    );
    bill_orders(forest, 1);

    // In a running forest, doctor names the repair, which is then killed.
    lose_end_of(forest, ORDERS, |forest| bill_orders(forest, LOST));
    forest.run_ok("node start grove --timeout 5m");
    journey.assert_reported("consumer_ahead", "ORDERS > billing", Instant::now());
    let forest = &journey.forest;
    assert_eq!(
        planned_subjects(&forest.run("node repair grove --dry-run").json(), "change"),
        ["stream ORDERS"]
    );
    forest.connect().run(async |js| {
        let mut updates = js.client().subscribe("$JS.API.STREAM.UPDATE.ORDERS").await.unwrap();
        let mut fillers = js.client().subscribe(filler_subject(ORDERS)).await.unwrap();
        let mut repair = RunningCommand::new(&mut forest.command("node repair grove"));
        tokio::time::timeout(WAIT_TIMEOUT, updates.next()).await.unwrap();
        let job = process_with(forest, "forest-agent rpc");
        tokio::time::timeout(WAIT_TIMEOUT, fillers.next()).await.unwrap();
        signal(job, Signal::KILL);
        repair.kill();
    });
    assert_eq!(consumer_info(forest, "ORDERS.billing")["paused"], true, "the correction has already ended");

    assert_eq!(
        planned_subjects(&forest.run_ok("node repair grove --timeout 5m"), "change"),
        ["stream ORDERS"]
    );
    bill_orders(forest, 1);
    assert_eq!(forest.stream_info(ORDERS)["state"]["messages"], 3);
    assert_eq!(forest.run_ok("node repair grove")["result"], "unchanged");
    acknowledge_loss(forest, ORDERS);
}

/// Runs `work`, kills all nodes, and takes `stream` back to its state before the work. Returns the nodes.
fn lose_end_of(
    forest: &mut JourneyForest,
    stream: &str,
    work: impl FnOnce(&JourneyForest),
) -> Vec<JourneyNode> {
    let nodes = forest.nodes();
    let is_replicated = |info: &Value| {
        let followers = info["cluster"]["replicas"].as_array().into_iter().flatten();
        followers.filter(|follower| follower["current"] == true).count() + 1 == nodes.len()
    };
    let info = wait_for_value("every node has the stream", || forest.stream_info(stream), is_replicated);
    let mut dirs: Vec<PathBuf> = nodes.iter().map(|node| forest.blocks_dir(node, stream)).collect();
    // A replicated stream would get its messages back from the Raft log.
    if nodes.len() > 1 {
        let group = info["cluster"]["raft_group"].as_str().unwrap();
        dirs.extend(nodes.iter().map(|node| forest.data_dir(node).join("jetstream/$SYS/_js_").join(group)));
    }
    let copies: Vec<_> = (0..dirs.len()).map(|index| forest.home().join(format!("synced-{index}"))).collect();
    dirs.iter().zip(&copies).for_each(|(dir, copy)| copy_dir(dir, copy));
    work(forest);
    if matches!(forest.hosts, JourneyHosts::Local(_)) {
        // A clean stop ensures that the position of a consumer without a Raft log is on disk.
        forest.run_ok("node stop grove");
    } else {
        nodes.iter().for_each(|node| forest.kill(node));
    }
    dirs.iter().zip(&copies).for_each(|(dir, copy)| replace_dir(dir, copy));
    nodes
}

/// Returns the killed nodes, and the number of the decomposer's deliveries.
fn lose_tasks(journey: &mut Journey) -> (Vec<JourneyNode>, u64) {
    let mut deliveries = 0;
    let nodes = lose_end_of(&mut journey.forest, "HUMUS", |forest| deliveries = pay(forest, 0..LOST));
    (nodes, deliveries)
}

fn assert_only_new_tasks_are_delivered(forest: &JourneyForest, earlier_deliveries: u64) {
    assert_eq!(pay(forest, LOST..LOST + 10), earlier_deliveries + 10);
    let humus = forest.stream_info("HUMUS");
    assert_eq!(humus["state"]["num_deleted"], LOST, "{humus}");
    assert_eq!(humus["config"]["subjects"], json!(["humus.>"]));
    acknowledge_loss(forest, "HUMUS");
}

/// Sends payments and waits until each has a task in KV_SOIL. Returns the number of the decomposer's deliveries.
fn pay(forest: &JourneyForest, numbers: std::ops::Range<u64>) -> u64 {
    let tasks = || forest.stream_info("KV_SOIL")["state"]["messages"].as_u64().unwrap();
    let expected = tasks() + numbers.end - numbers.start;
    forest.connect().run(async |js| {
        for number in numbers {
            publish_with_retry(&js, PAYMENT_SUBJECT, &payment_message(number)).await;
        }
    });
    wait_for_value(&format!("KV_SOIL has {expected} tasks"), tasks, |count| *count == expected);
    let read = || consumer_info(forest, "HUMUS.decomposer");
    let is_idle = |info: &Value| info["ack_floor"]["stream_seq"] == info["delivered"]["stream_seq"];
    wait_for_value("the decomposer is idle", read, is_idle)["delivered"]["consumer_seq"].as_u64().unwrap()
}

/// Publishes `count` orders, and asserts that each is the next message that the consumer delivers.
fn bill_orders(forest: &JourneyForest, count: u64) {
    forest.connect().run(async |js| {
        let consumer: PullConsumer =
            retry("find the consumer", || js.get_consumer_from_stream("billing", ORDERS)).await;
        for _ in 0..count {
            let order = rand::random::<u64>().to_string();
            publish_with_retry(&js, ORDERS, &order).await;
            let mut batch = consumer.batch().max_messages(1).expires(WAIT_TIMEOUT).messages().await.unwrap();
            let message = batch.next().await.expect("the order was skipped").unwrap();
            assert_eq!(message.payload, order);
            message.double_ack().await.unwrap();
        }
    });
}

fn consumer_info(forest: &JourneyForest, stream_and_name: &str) -> Value {
    let subject = format!("CONSUMER.INFO.{stream_and_name}");
    let body = json!({});
    forest.connect().run(async |js| retry("read the consumer", || api(&js, &subject, &body)).await)
}

fn process_with(forest: &JourneyForest, argument: &str) -> u32 {
    forest.local().processes().into_iter().find(|(_, line)| line.contains(argument)).unwrap().0
}

/// The agents report that `stream` has gone back if they have read it before it was advanced.
fn acknowledge_loss(forest: &JourneyForest, stream: &str) {
    forest.wait_until_sequence_is_recorded(stream);
    forest.run("doctor grove --acknowledge");
}
