//! A three-node NimsForest cluster whose hosts can be killed.

use std::fs;

use forest_agent::testing::nimsforest::lease::stream::LEASE_STREAM;
use forest_agent::testing::nimsforest::streams::{HELD, HUMUS, RIVER, SOIL};
use forest_tests::nimsforest::NimsforestFixture;
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;

pub(super) const HOSTS: [usize; 3] = [1, 2, 3];

/// Returns whether NimsForest is active and healthy on host `n`, counted from 1.
pub(super) fn is_active(forest: &NimsforestFixture, n: usize) -> bool {
    let health = forest.nodes[n - 1].health();
    health["role"] == "active" && health["checks"]["engine:process"][0]["status"] == "pass"
}

/// Waits until NimsForest is active and healthy on one of `hosts`, and returns that host.
#[track_caller]
pub(super) fn wait_for_active_host(forest: &NimsforestFixture, hosts: &[usize]) -> usize {
    wait_until("one node runs NimsForest", || hosts.iter().copied().find(|n| is_active(forest, *n)))
}

/// Waits until the leader election stream and NimsForest's streams each have three current replicas.
#[track_caller]
pub(super) fn wait_until_replicated(forest: &NimsforestFixture, n: usize) {
    let client = forest.client(n);
    for name in [LEASE_STREAM, RIVER, HUMUS, SOIL, HELD] {
        wait_for_value(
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
            |state| *state == Some((true, 2)),
        );
    }
}

/// Silences host `n` and kills all of its processes. Data that they have written but not synced survives.
pub(super) fn kill_host(forest: &mut NimsforestFixture, n: usize) {
    forest.network.silence(n).unwrap();
    let node = &mut forest.nodes[n - 1];
    node.signal(Signal::KILL);
    node.wait_for_exit();
    node.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
}

/// Waits until the server on host `n`, which held the only stream replicas, has become meta leader after the streams
/// were scaled up. Killing it earlier may lose messages (`docs/guides/nimsforest.md`).
#[track_caller]
pub(super) fn wait_for_meta_leadership_after_scale_up(forest: &NimsforestFixture, n: usize) {
    let log = forest.nodes[n - 1].path("state/log/engine.log");
    wait_until("the engine has become meta leader after the scale-up", || {
        let text = fs::read_to_string(&log).unwrap();
        // The other streams are scaled up once HUMUS has a leader. Their own elections can happen much later.
        let scaled_up_at = text.rfind("new stream leader for '$G > HUMUS'")?;
        text[scaled_up_at..].contains("Self is new JetStream cluster metadata leader").then_some(())
    });
}

/// Starts a forest of three nodes. Also returns the host that runs NimsForest.
pub(super) fn three_node_forest() -> (NimsforestFixture, usize) {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    forest.start_node();
    let first = wait_for_active_host(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| forest.start_node());
    wait_until_replicated(&forest, first);
    wait_for_meta_leadership_after_scale_up(&forest, first);
    // NimsForest was stopped for the scale-up.
    wait_for_active_host(&forest, &[first]);
    (forest, first)
}
