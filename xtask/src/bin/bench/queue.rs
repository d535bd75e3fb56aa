//! Measures what it costs to keep NimsForest's events stored until they are finished, on one node and on three. It needs
//! root. `FOREST_BEFORE` names the build to compare with.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::{NimsforestFixture, PAYMENT_SUBJECT, payment_message, publish_burst};
use forest_tests::node::Node;
use forest_tests::wait::{round_count, wait_until};
use futures::StreamExt as _;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use serde_json::Value;

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::print_latency_row;

const RUNS: u64 = 3;
const BURST_SIZE: u32 = 3000;
const SINGLE_EVENTS: u64 = 30;
/// Delay before each single event, so that it finds an idle forest.
const EVENT_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_TIME: Duration = Duration::from_secs(15);

pub(crate) fn run() -> anyhow::Result<()> {
    for nodes in [1, 3] {
        println!("== NimsForest's events on {nodes} nodes");
        for _ in 0..round_count(RUNS, RUNS) {
            builds_to_compare().iter().try_for_each(|build| measure(build, nodes))?;
        }
    }
    Ok(())
}

fn measure(build: &BenchmarkedBinaries, nodes: usize) -> anyhow::Result<()> {
    let (forest, client) = start_forest(build, nodes);

    let mut latencies = client.run(async |jetstream| time_single_events(&jetstream.client()).await)?;
    print_latency_row(&format!("{}: from one event to its task", build.name), &mut latencies);

    let idle_cpu = measure_cpu(&forest)?;

    let rate = measure_task_rate(&client)?;
    println!("  {}: {rate:.0} tasks a second; idle: {:.1}% of a core", build.name, idle_cpu * 100.0);
    Ok(())
}

/// Publishes a burst of payments, and returns the tasks a second until the last one is finished.
pub(crate) fn measure_task_rate(client: &BlockingJetStreamTestClient) -> anyhow::Result<f64> {
    let count_tasks = || client.request("STREAM.INFO.KV_SOIL", &Value::Null)["state"]["last_seq"].as_u64();
    let goal = count_tasks().context("KV_SOIL does not respond")? + u64::from(BURST_SIZE);
    let started_at = Instant::now();
    let _ = publish_burst(client, BURST_SIZE.into());
    wait_until("every payment has a task", || count_tasks().filter(|count| *count >= goal));
    Ok(f64::from(BURST_SIZE) / started_at.elapsed().as_secs_f64())
}

/// Also returns a client on the active node, once that leads the streams that NimsForest writes to.
fn start_forest(
    build: &BenchmarkedBinaries,
    nodes: usize,
) -> (NimsforestFixture, BlockingJetStreamTestClient) {
    let mut forest = NimsforestFixture::new(nodes);
    let client = start_nodes(&mut forest, build, nodes, "");
    (forest, client)
}

/// Starts `nodes` with this line in their `engine` section, and returns such a client.
pub(crate) fn start_nodes(
    forest: &mut NimsforestFixture,
    build: &BenchmarkedBinaries,
    nodes: usize,
    engine_config: &str,
) -> BlockingJetStreamTestClient {
    for size in 1..=nodes {
        let mut node = forest.next_node().engine_config(engine_config).prepare();
        node.start_with_binary(&build.agent_binary());
        forest.nodes.push(node);
        forest.wait_until_healthy(if size < 3 { size + 1 } else { size });
    }

    let is_settled = |stream: &str| {
        let info = forest.client(1).request(&format!("STREAM.INFO.{stream}"), &Value::Null);
        info["config"]["num_replicas"] == nodes && info["cluster"]["leader"] == forest.nodes[0].id
    };
    wait_until("the first node runs NimsForest and leads its streams", || {
        let health = forest.nodes[0].health();
        let is_active = health["role"] == "active" && health["status"] == "pass";
        (is_active && is_settled("HUMUS") && is_settled("KV_SOIL")).then_some(())
    });

    forest.client(1)
}

#[expect(clippy::disallowed_methods, reason = "the delay spaces the events")]
async fn time_single_events(client: &async_nats::Client) -> anyhow::Result<Vec<Duration>> {
    let mut tasks = client.subscribe("$KV.SOIL.>").await?;
    let mut latencies = Vec::new();
    for number in 0..SINGLE_EVENTS {
        tokio::time::sleep(EVENT_INTERVAL).await;
        let started_at = Instant::now();
        client.request(PAYMENT_SUBJECT, payment_message(number).into()).await?;
        tasks.next().await.context("the connection was closed")?;
        latencies.push(started_at.elapsed());
    }
    Ok(latencies)
}

/// Returns the share of one core that all agents and servers use together.
#[expect(clippy::disallowed_methods, reason = "the delay is the period that is measured")]
fn measure_cpu(forest: &NimsforestFixture) -> anyhow::Result<f64> {
    let mut pids: Vec<u32> = forest.nodes.iter().flat_map(Node::processes).map(|(pid, _)| pid).collect();
    pids.push(forest.nodes[0].engine_pid());
    pids.sort_unstable();
    pids.dedup();
    let read = |pid: &u32| -> anyhow::Result<Duration> {
        Ok(clock_getcpuclockid(Pid::from_raw(i32::try_from(*pid)?))?.now()?.into())
    };
    let read_total = || pids.iter().map(read).sum::<anyhow::Result<Duration>>();

    let before = read_total()?;
    std::thread::sleep(IDLE_TIME);
    Ok(read_total()?.saturating_sub(before).div_duration_f64(IDLE_TIME))
}
