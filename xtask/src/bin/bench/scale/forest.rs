//! A local forest of one build, and the operations that the benchmark performs on it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::{http, process};
use rustix::process::Signal;
use serde_json::Value;

use super::sleep_until;
use crate::build::{BenchmarkCliSandbox, BenchmarkedBinaries};

const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);
const DETECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A forest that was planted successfully. Its processes are killed on drop.
pub(super) struct PlantedForest {
    /// The name of the build that runs the forest.
    pub(super) build: &'static str,
    pub(super) nodes: u8,
    pub(super) plant_time: Duration,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) cli: BenchmarkCliSandbox,
    name: String,
}

impl PlantedForest {
    /// Plants a forest. `purpose` becomes part of its name.
    pub(super) fn plant(build: &BenchmarkedBinaries, purpose: &str, nodes: u8) -> anyhow::Result<Self> {
        let name = format!("{purpose}-{}-{nodes}", build.name);
        let cli = build.new_cli_env()?;
        let started_at = Instant::now();
        let plant_time = cli.time_plant(&name, nodes).with_context(|| {
            format!("planting {nodes} nodes failed after {} s", started_at.elapsed().as_secs())
        })?;
        let addresses = (1..=nodes)
            .map(|number| cli.configured_address(&name, &format!("{name}-node-{number}")))
            .collect::<Result<_, _>>()?;
        Ok(Self { build: build.name, nodes, plant_time, addresses, cli, name })
    }

    /// Restarts the first node's engine, and returns the resident memory of its agent afterwards, in bytes.
    pub(super) fn restart_engine(&self) -> anyhow::Result<u64> {
        let node = self.node_name(1);
        self.cli.run_agent_command(&self.name, &node, "restart")?;
        let node_pids = self.cli.node_pids(&self.name, &node);
        let agent = self.cli.agent_pids().into_iter().find(|pid| node_pids.contains(pid));
        Ok(process::resident_memory(agent.context("the agent exited during an engine restart")?))
    }

    /// Kills the agent and the server of a node that is not the meta leader. Returns the time until the last of its
    /// peers reports that in `/health`.
    pub(super) fn time_failure_detection(&self) -> anyhow::Result<Duration> {
        let is_last_leader = fetch_health(self.addresses[0])?["leader"] == self.node_name(self.nodes);
        let number = if is_last_leader { self.nodes - 1 } else { self.nodes };
        let victim = self.node_name(number);
        let mut peers = self.addresses.clone();
        peers.remove(usize::from(number) - 1);
        for &peer in &peers {
            ensure!(!reports_failure(peer, &victim)?, "{victim} was unreachable before it was killed");
        }
        let pids = self.cli.node_pids(&self.name, &victim);
        ensure!(pids.len() >= 2, "failed to find the agent and the server of {victim}");

        let killed_at = Instant::now();
        for pid in pids {
            process::signal(pid, Signal::KILL);
        }
        // Only one peer is polled at a time, so that the load of the polling does not grow with the forest.
        for peer in peers {
            while !reports_failure(peer, &victim)? {
                ensure!(
                    killed_at.elapsed() < DETECTION_TIMEOUT,
                    "{peer} did not report that {victim} is down"
                );
                sleep_until(Instant::now() + DETECTION_POLL_INTERVAL);
            }
        }
        Ok(killed_at.elapsed())
    }

    fn node_name(&self, number: u8) -> String {
        format!("{}-node-{number}", self.name)
    }
}

fn fetch_health(ip: IpAddr) -> anyhow::Result<Value> {
    let response = http::get((ip, 8223).into(), "/health");
    Ok(response.with_context(|| format!("failed to read /health of {ip}"))?.json())
}

/// Returns whether the agent at `ip` reports that it has no connection or no route to `node`.
fn reports_failure(ip: IpAddr, node: &str) -> anyhow::Result<bool> {
    let health = fetch_health(ip)?;
    let mut peers = health["checks"]["peers:reachable"][0]["peers"].as_array().into_iter().flatten();
    Ok(peers.any(|peer| peer["node_id"] == node && (peer["tcp"] == false || peer["route"] == false)))
}
