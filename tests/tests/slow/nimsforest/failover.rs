//! A three-node NimsForest cluster whose hosts can be killed.

use std::fs;
use std::time::Duration;

use forest_agent::testing::nimsforest::{HUMUS, LEASE_STREAM, RIVER, SOIL};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher, PaymentPublisherOptions};
use forest_tests::process;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::Value;

pub(super) const HOSTS: [usize; 3] = [1, 2, 3];

/// Returns whether NimsForest is active and healthy on host `n`, counted from 1.
fn is_active(forest: &NimsforestFixture, n: usize) -> bool {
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
    for name in [LEASE_STREAM, RIVER, HUMUS, SOIL] {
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

#[track_caller]
pub(super) fn wait_until_standby(forest: &NimsforestFixture, n: usize) {
    wait_for_value(
        "the node is a standby",
        || forest.nodes[n - 1].health(),
        |health| health["role"] == "standby",
    );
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
/// were scaled up. Killing it earlier may lose messages (`docs/design/nimsforest.md`).
#[track_caller]
pub(super) fn wait_for_meta_leadership_after_scale_up(forest: &NimsforestFixture, n: usize) {
    // NimsForest was stopped for the scale-up.
    wait_for_active_host(forest, &[n]);

    let log = forest.nodes[n - 1].path("state/log/engine.log");
    wait_until("the engine has become meta leader after the scale-up", || {
        let text = fs::read_to_string(&log).unwrap();
        // HUMUS gets another leader after the start.
        let started_at = text.rfind("Starting NimsForest")?;
        // The other streams are scaled up once HUMUS has a leader. Their own elections can happen much later.
        let scaled_up_at = text[..started_at].rfind("new stream leader for '$G > HUMUS'")?;
        text[scaled_up_at..].contains("Self is new JetStream cluster metadata leader").then_some(())
    });
}

/// Starts a forest of three nodes. Also returns the host that runs NimsForest.
pub(super) fn three_node_forest() -> (NimsforestFixture, usize) {
    three_node_forest_with(NimsforestFixture::start_node)
}

/// Like [`three_node_forest`], with `start_node` to start each node.
pub(super) fn three_node_forest_with(
    start_node: impl Fn(&mut NimsforestFixture),
) -> (NimsforestFixture, usize) {
    let mut forest = NimsforestFixture::new(HOSTS.len());
    let first = start_three_nodes(&mut forest, start_node);
    (forest, first)
}

/// Starts the first three nodes of `forest` with `start_node`, and returns the host that runs NimsForest.
pub(super) fn start_three_nodes(
    forest: &mut NimsforestFixture,
    start_node: impl Fn(&mut NimsforestFixture),
) -> usize {
    start_node(forest);
    let first = wait_for_active_host(forest, &[1]);
    HOSTS[1..].iter().for_each(|_| start_node(forest));
    wait_until_replicated(forest, first);
    wait_for_meta_leadership_after_scale_up(forest, first);
    wait_until_leading(forest, first);
    first
}

/// Waits until `stream` has a leader, and returns its host.
#[track_caller]
pub(super) fn leader_host(
    forest: &NimsforestFixture,
    client: &BlockingJetStreamTestClient,
    stream: &str,
) -> usize {
    wait_until("the stream has a leader", || {
        let info = client.request(&format!("STREAM.INFO.{stream}"), &Value::Null);
        let index = forest.nodes.iter().position(|node| info["cluster"]["leader"] == node.id)?;
        Some(index + 1)
    })
}

/// Waits until host `n` leads the streams that NimsForest writes to.
#[track_caller]
pub(super) fn wait_until_leading(forest: &NimsforestFixture, n: usize) {
    let client = forest.client(n);
    let find_leaders = || [HUMUS, SOIL].map(|stream| leader_host(forest, &client, stream));
    wait_for_value("the active node leads HUMUS and KV_SOIL", find_leaders, |hosts| *hosts == [n, n]);
}

/// Returns the hosts other than `n`.
pub(super) fn other_hosts(n: usize) -> Vec<usize> {
    HOSTS.into_iter().filter(|other| *other != n).collect()
}

/// Runs `forest-agent` on host `n`, asserts that it succeeds, and returns its JSON output, if any.
#[track_caller]
pub(super) fn run_ok(forest: &NimsforestFixture, n: usize, args: &[&str]) -> Value {
    let output = forest.nodes[n - 1].run(args);
    assert!(output.status.success(), "{args:?} failed on host {n}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Starts sending up to ten payments per second on host `n`, and waits for the first of them. At this rate, NimsForest
/// catches up after an outage even on a busy machine.
pub(super) fn start_publisher(forest: &NimsforestFixture, n: usize) -> NimsforestLoadPublisher {
    let options = PaymentPublisherOptions {
        interval: Duration::from_millis(100),
        ..PaymentPublisherOptions::default()
    };
    let publisher = NimsforestLoadPublisher::start_with(&forest.network, n, options);
    wait_for_more_acks(&publisher);
    publisher
}

#[track_caller]
pub(super) fn wait_for_more_acks(publisher: &NimsforestLoadPublisher) {
    let count = publisher.acknowledged_count();
    wait_until("more messages are acknowledged", || {
        (publisher.acknowledged_count() > count + 20).then_some(())
    });
}

#[track_caller]
pub(super) fn kill_and_wait_for_restart(forest: &NimsforestFixture, n: usize) {
    let run_count = forest.operational_count();
    process::signal(forest.nodes[n - 1].engine_pid(), Signal::KILL);
    wait_until("NimsForest is operational again", || (forest.operational_count() > run_count).then_some(()));
}
