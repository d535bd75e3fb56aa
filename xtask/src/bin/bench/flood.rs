//! Measures `/health` latency with and without a flood of stalled connections.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_tests::flood::ConnectionFlood;
use forest_tests::node::{Node, node_builder};
use forest_tests::{nats, process};

use crate::print_latency_row;

const CONNECTIONS: usize = 10_000;
const REQUESTS: usize = 1000;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== /health with {CONNECTIONS} stalled connections (half sent a partial request), {REQUESTS} requests"
    );
    let mut node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    let mut baseline_latencies = measure_latencies(&node)?;
    let memory_before = process::resident_memory(node.agent_pid());
    let flood = ConnectionFlood::start(node.health_address(), CONNECTIONS);
    let mut flood_latencies = measure_latencies(&node)?;
    let memory_during = process::resident_memory(node.agent_pid());
    drop(flood);
    print_latency_row("during the flood", &mut flood_latencies);
    print_latency_row("without other connections", &mut baseline_latencies);
    println!(
        "  agent memory: {} MiB during the flood, {} MiB before",
        memory_during >> 20,
        memory_before >> 20
    );
    node.stop();
    Ok(())
}

fn measure_latencies(node: &Node) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let started_at = Instant::now();
        node.get("/health").context("/health did not respond")?;
        times.push(started_at.elapsed());
    }
    Ok(times)
}
