//! A three-node NimsForest cluster whose hosts can be powered off.

use std::fs;

use forest_agent::testing::nimsforest::claim::ledger::STREAM;
use forest_agent::testing::nimsforest::streams::{HUMUS, RIVER, SOIL};
use forest_tests::nimsforest::Forest;
use forest_tests::process;
use forest_tests::wait::{until, until_value};
use rustix::process::Signal;

pub(super) const HOSTS: [usize; 3] = [1, 2, 3];

/// Returns whether NimsForest is active and healthy on host `n`, counted from 1.
pub(super) fn works(forest: &Forest, n: usize) -> bool {
    let health = forest.nodes[n - 1].health();
    health["role"] == "active" && health["checks"]["engine:process"][0]["status"] == "pass"
}

/// Waits until NimsForest is active and healthy on one of `hosts`, and returns that host.
#[track_caller]
pub(super) fn active(forest: &Forest, hosts: &[usize]) -> usize {
    until("one node runs NimsForest", || hosts.iter().copied().find(|n| works(forest, *n)))
}

/// Waits until the lease stream and NimsForest's streams each have three current replicas.
#[track_caller]
pub(super) fn until_whole(forest: &Forest, n: usize) {
    let client = forest.client(n);
    for name in [STREAM, RIVER, HUMUS, SOIL] {
        until_value(
            &format!("{name} has three current replicas"),
            || {
                client.run(async |jetstream| {
                    let cluster = jetstream.get_stream(name).await.ok()?.cached_info().cluster.clone()?;
                    Some((
                        cluster.leader.is_some(),
                        cluster.replicas.iter().filter(|peer| peer.current).count(),
                    ))
                })
            },
            |found| *found == Some((true, 2)),
        );
    }
}

/// Simulates a power loss: disconnects host `n` and kills all of its processes.
pub(super) fn power_off(forest: &mut Forest, n: usize) {
    forest.lab.cut(n).unwrap();
    let node = &mut forest.nodes[n - 1];
    node.signal(Signal::KILL);
    node.ended();
    node.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
}

/// Waits until the server on host `n`, which held the only replicas, has become meta leader after the scale-up. Killing
/// it earlier may lose messages (`docs/nimsforest.md`).
#[track_caller]
pub(super) fn until_written_down(forest: &Forest, n: usize) {
    let log = forest.nodes[n - 1].path("state/log/engine.log");
    until("the engine has become meta leader after the scale-up", || {
        let text = fs::read_to_string(&log).unwrap();
        // KV_SOIL is scaled up last, once HUMUS has a leader. Its own leader election can happen much later.
        let raised = text.rfind("new stream leader for '$G > HUMUS'")?;
        text[raised..].contains("Self is new JetStream cluster metadata leader").then_some(())
    });
}

/// Starts a forest of three nodes. Also returns the active host.
pub(super) fn three() -> (Forest, usize) {
    let mut forest = Forest::new(HOSTS.len());
    forest.plant();
    let first = active(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| forest.plant());
    until_whole(&forest, first);
    until_written_down(&forest, first);
    (forest, first)
}
