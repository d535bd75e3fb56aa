//! Repeats a scenario with seeded random faults.

use std::path::Path;

use forest_tests::{nats, process, wait};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::cluster::TestForest;

/// Runs `short` rounds of a chaos test, or `long` if `FOREST_CHAOS=long` is set. Each round gets its seed and the
/// newest nats-server.
pub(crate) fn run_rounds(
    scenario: &str,
    (short, long): (u64, u64),
    mut round: impl FnMut(u64, &Path) -> String,
) {
    let server = nats::server();
    let env_var = |name: &str| std::env::var(name).unwrap_or_default();
    let first_seed = env_var("FOREST_CHAOS_SEED").parse().unwrap_or(1);
    for seed in first_seed..first_seed + wait::round_count(short, long) {
        println!("chaos: {scenario}, starting round {seed}");
        let summary = round(seed, &server);
        println!("chaos: {scenario}, round {seed}: {summary}");
    }
}

/// The processes that a chaos test kills with SIGKILL, all at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChaosKillTarget {
    Agent,
    Engine,
    Witness,
    /// The chaos test kills all processes of one node.
    Host,
    /// The chaos test kills all processes of all nodes.
    All,
}

/// Kills `target` and restarts any killed agent, as systemd would. Returns a description of the affected nodes.
pub(crate) fn kill_and_restart(
    forest: &mut TestForest,
    target: ChaosKillTarget,
    random: &mut StdRng,
) -> String {
    let count = forest.nodes.len();
    let random_index = random.random_range(0..count);
    let chosen = match target {
        ChaosKillTarget::Agent | ChaosKillTarget::Engine | ChaosKillTarget::Host => {
            random_index..random_index + 1
        }
        ChaosKillTarget::Witness | ChaosKillTarget::All => 0..count,
    };
    let with_agent = !matches!(target, ChaosKillTarget::Engine | ChaosKillTarget::Witness);
    for node in &mut forest.nodes[chosen.clone()] {
        if with_agent {
            node.signal(Signal::KILL);
        }
        for (pid, line) in node.processes() {
            let is_target = match target {
                ChaosKillTarget::Agent => false,
                ChaosKillTarget::Engine => line.contains("nats-server.conf"),
                ChaosKillTarget::Witness => line.contains("witness.conf"),
                ChaosKillTarget::Host | ChaosKillTarget::All => true,
            };
            if is_target {
                process::signal(pid, Signal::KILL);
            }
        }
    }
    if with_agent {
        for node in &mut forest.nodes[chosen.clone()] {
            assert_eq!(node.wait_for_exit(), None);
            node.start();
        }
    }
    if chosen.len() == 1 { format!("node {}", random_index + 1) } else { format!("{count} nodes") }
}
