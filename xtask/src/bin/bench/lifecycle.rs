//! Measures lifecycle operations on a three-node forest (upgrade, restart, shrink), and how long streams reject writes
//! during each.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::stream;
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
};
use forest_tests::nats;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_until;

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::print_latency_row;

const ROUNDS: usize = 3;
/// The number of idle clients connected to the server that is restarted.
const IDLE_CLIENTS: usize = 25;
/// The benchmark's streams, as (name, replicas). The name is also the stream's subject.
const STREAMS: [(&str, usize); 2] = [("one", 1), ("three", 3)];

type LabeledDurations = Vec<(String, Duration)>;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== lifecycle operations on a three-node forest ({ROUNDS} alternating rounds)");
    let builds = builds_to_compare();
    let mut results: BTreeMap<(usize, String, &str), Vec<Duration>> = BTreeMap::new();
    for _ in 0..ROUNDS {
        for build in &builds {
            let durations = run_lifecycle(&build.new_cli_env()?)
                .with_context(|| format!("failed with build `{}`", build.name))?;
            for (n, (label, elapsed)) in durations.into_iter().enumerate() {
                results.entry((n, label, build.name)).or_default().push(elapsed);
            }
        }
    }
    for ((_, label, build), times) in &mut results {
        print_latency_row(&format!("{label}: {build}"), times);
    }
    Ok(())
}

fn run_lifecycle(cli: &BenchmarkCliSandbox) -> anyhow::Result<LabeledDurations> {
    let new_binary = nats::server().display().to_string();
    let old_binary = nats::previous().display().to_string();
    cli.run_morpheus(&["plant", "local", "medium", "--name", "bench", "--engine-binary", &old_binary])?;
    let addresses: Vec<_> =
        cli.node_addresses("bench")?.into_iter().map(|ip| SocketAddr::new(ip, 4222)).collect();
    let client = BlockingJetStreamTestClient::connect(&addresses);
    for (name, replicas) in STREAMS {
        let config = stream::Config { name: name.to_owned(), num_replicas: replicas, ..Default::default() };
        client.run(|jetstream| async move { create_stream_with_retry(&jetstream, config).await });
    }
    let mut times = measure_under_load("upgrade", &addresses, || {
        cli.run_morpheus(&["upgrade", "bench", "--engine-binary", &new_binary])
    })?;

    // Worst case: the node with a stream's only replica is the one that restarts and that leaves first.
    let r1_stream = client.run(|jetstream| async move { get_stream_with_retry(&jetstream, "one").await });
    let host_node = r1_stream.cached_info().cluster.as_ref().and_then(|group| group.leader.clone());
    let node = |index: usize| format!("bench-node-{}", index % 3 + 1);
    let first =
        (0..3).find(|index| host_node == Some(node(*index))).context("no node hosts the R1 stream")?;
    let idle_clients: Vec<_> =
        (0..IDLE_CLIENTS).map(|_| BlockingJetStreamTestClient::connect(&addresses[first..=first])).collect();
    times.extend(measure_under_load("restart", &addresses, || {
        cli.run_agent_command("bench", &node(first), "restart")
    })?);
    drop(idle_clients);
    let mut leave_duration = Duration::ZERO;
    times.extend(measure_under_load("shrink from 3 nodes to 1", &addresses, || {
        let started_at = Instant::now();
        cli.run_agent_command("bench", &node(first), "leave")?;
        leave_duration = started_at.elapsed();
        cli.run_morpheus(&["shrink", "bench", &node(first), &node(first + 1)])
    })?);
    times.push(("leave, 1 of 3 nodes".to_owned(), leave_duration));
    cli.run_morpheus(&["teardown", "bench"])?;
    Ok(times)
}

/// Runs `change` while publishing to both benchmark streams. Returns its duration and each stream's longest gap between
/// acknowledgements. Fails if an acknowledged message is lost.
fn measure_under_load<T>(
    label: &str,
    addresses: &[SocketAddr],
    change: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<LabeledDurations> {
    let client = BlockingJetStreamTestClient::connect(addresses);
    for (name, _) in STREAMS {
        // Purge the stream, because each publisher numbers its messages from 1.
        client.run(|jetstream| async move { get_stream_with_retry(&jetstream, name).await.purge().await })?;
    }
    let publishers = STREAMS.map(|(name, _)| BackgroundPublisher::start(addresses.to_vec(), name));
    let wait_for_ack = |publisher: &BackgroundPublisher| {
        let count = publisher.acknowledged_count();
        wait_until("the stream acknowledges messages", || {
            (publisher.acknowledged_count() > count).then_some(())
        });
    };
    publishers.iter().for_each(wait_for_ack);
    let started_at = Instant::now();
    change()?;
    let mut times = vec![(label.to_owned(), started_at.elapsed())];
    publishers.iter().for_each(wait_for_ack);
    for ((name, replicas), published) in STREAMS.into_iter().zip(publishers.map(BackgroundPublisher::stop)) {
        let stored_numbers = client.run(|jetstream| async move { stored_numbers(&jetstream, name).await });
        let lost = published.acknowledged.iter().filter(|number| !stored_numbers.contains(number)).count();
        ensure!(lost == 0, "{label}: stream {name} lost {lost} acknowledged messages");
        times.push((format!("{label}, longest R{replicas} write gap"), published.longest_gap));
    }
    Ok(times)
}
