//! Measures `/health` latency with and without a flood of stalled connections.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_tests::flood::Flood;
use forest_tests::node::{Node, node};
use forest_tests::{nats, process};

use crate::row;

const CONNECTIONS: usize = 10_000;
const REQUESTS: usize = 1000;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== /health with {CONNECTIONS} stalled connections (half sent a partial request), {REQUESTS} requests"
    );
    let mut grove = node("grove-node-1", &nats::server()).start();
    grove.until_pass();
    let (mut quiet, before) = (ask(&grove)?, process::memory(grove.agent_pid()));
    let flood = Flood::start(grove.health_address(), CONNECTIONS);
    let (mut flooded, beside) = (ask(&grove)?, process::memory(grove.agent_pid()));
    drop(flood);
    row("during the flood", &mut flooded);
    row("without other connections", &mut quiet);
    println!("  agent memory: {} MiB during the flood, {} MiB before", beside >> 20, before >> 20);
    grove.stop();
    Ok(())
}

fn ask(node: &Node) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let begun = Instant::now();
        node.get("/health").context("/health did not respond")?;
        times.push(begun.elapsed());
    }
    Ok(times)
}
