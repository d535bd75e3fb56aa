//! Repeats a scenario with seeded random faults.

use std::path::Path;

use forest_tests::{nats, process, wait};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::cluster::Forest;

/// Runs `short` rounds, or `long` if `FOREST_CHAOS=long` is set. Each round gets its seed and the newest nats-server.
pub(crate) fn rounds(what: &str, (short, long): (u64, u64), mut round: impl FnMut(u64, &Path) -> String) {
    let server = nats::server();
    let setting = |name: &str| std::env::var(name).unwrap_or_default();
    let first = setting("FOREST_CHAOS_SEED").parse().unwrap_or(1);
    for seed in first..first + wait::rounds(short, long) {
        println!("chaos: {what}, starting round {seed}");
        let told = round(seed, &server);
        println!("chaos: {what}, round {seed}: {told}");
    }
}

/// The processes to kill with SIGKILL, all at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    Agent,
    Engine,
    Witness,
    /// All processes of one node.
    Host,
    /// All processes of all nodes.
    All,
}

/// Kills `target` and restarts any killed agent, as systemd would. Returns a description of the affected nodes.
pub(crate) fn kill(forest: &mut Forest, victim: Victim, random: &mut StdRng) -> String {
    let count = forest.nodes.len();
    let one = random.random_range(0..count);
    let chosen = match victim {
        Victim::Agent | Victim::Engine | Victim::Host => one..one + 1,
        Victim::Witness | Victim::All => 0..count,
    };
    let with_agent = !matches!(victim, Victim::Engine | Victim::Witness);
    for node in &mut forest.nodes[chosen.clone()] {
        if with_agent {
            node.signal(Signal::KILL);
        }
        for (pid, line) in node.processes() {
            let meant = match victim {
                Victim::Agent => false,
                Victim::Engine => line.contains("nats-server.conf"),
                Victim::Witness => line.contains("witness.conf"),
                Victim::Host | Victim::All => true,
            };
            if meant {
                process::signal(pid, Signal::KILL);
            }
        }
    }
    if with_agent {
        for node in &mut forest.nodes[chosen.clone()] {
            assert_eq!(node.ended(), None);
            node.start();
        }
    }
    if chosen.len() == 1 { format!("node {}", one + 1) } else { format!("{count} nodes") }
}
