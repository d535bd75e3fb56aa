//! Compares `morpheus stream verify` of a 1 GB R3 stream with reading that stream three times through one consumer.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::{Context, consumer, stream};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nats;
use futures::StreamExt as _;

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::print_latency_row;

const PAIRS: usize = 3;
const STREAM: &str = "large";
const MESSAGES: usize = 250_000;
const MESSAGE_BYTES: usize = 4000;
/// Number of messages whose acknowledgements are awaited at once.
const PUBLISH_CONCURRENCY: usize = 500;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== verify of an R3 stream, {MESSAGES} messages of {MESSAGE_BYTES} bytes ({PAIRS} alternating pairs)"
    );
    let cli = builds_to_compare().first().context("there is no build")?.new_cli_env()?;
    let server = nats::server().display().to_string();
    cli.run_morpheus(&["plant", "local", "medium", "--name", "bench", "--engine-binary", &server])?;
    let first_node = *cli.node_addresses("bench")?.first().context("the forest has no node")?;
    let client = BlockingJetStreamTestClient::connect(&[SocketAddr::new(first_node, 4222)]);
    client.run(fill_stream);
    // This also waits until the followers have stored everything, so that neither side competes with them.
    // It can fail while they are still busy.
    time_verify(&cli).or_else(|_| time_verify(&cli))?;
    let mut times = Vec::new();
    let mut baseline_times = Vec::new();
    let mut peak_memory = 0;
    for _ in 0..PAIRS {
        let (elapsed, memory) = time_verify(&cli)?;
        times.push(elapsed);
        peak_memory = peak_memory.max(memory);
        let started_at = Instant::now();
        (0..3).try_for_each(|_| client.run(read_stream))?;
        let baseline = started_at.elapsed();
        println!("  verify {elapsed:.1?} in {} MB, baseline {baseline:.1?}", memory / 1_000_000);
        baseline_times.push(baseline);
    }
    print_latency_row("morpheus stream verify", &mut times);
    print_latency_row("one consumer, three times", &mut baseline_times);
    println!(
        "  ratio of the medians {:.2} (target: at most 1.5), peak RSS {} MB (target: under 64)",
        times[PAIRS / 2].div_duration_f64(baseline_times[PAIRS / 2]),
        peak_memory / 1_000_000
    );
    cli.run_morpheus(&["teardown", "bench"]).map(drop)
}

/// Each message is repeated until it is acknowledged, because the servers can stall while they write several gigabytes.
async fn fill_stream(jetstream: Context) {
    let config = stream::Config { name: STREAM.to_owned(), num_replicas: 3, ..Default::default() };
    create_stream_with_retry(&jetstream, config).await;
    let payload = "x".repeat(MESSAGE_BYTES);
    publish_with_retry(&jetstream, STREAM, &payload).await;
    futures::stream::iter(1..MESSAGES)
        .for_each_concurrent(PUBLISH_CONCURRENCY, |_| publish_with_retry(&jetstream, STREAM, &payload))
        .await;
}

/// Reads the whole stream with the client library's default batches and without acknowledgements.
async fn read_stream(jetstream: Context) -> anyhow::Result<()> {
    let config = consumer::pull::OrderedConfig::default();
    let mut messages = jetstream.create_consumer_on_stream(config, STREAM).await?.messages().await?;
    for _ in 0..MESSAGES {
        messages.next().await.context("the consumer ended")??;
    }
    Ok(())
}

/// Returns the duration of one verification, and the peak resident memory in bytes of the process that did the work.
fn time_verify(cli: &BenchmarkCliSandbox) -> anyhow::Result<(Duration, u64)> {
    let measured = cli.measure_morpheus(&["stream", "verify", "bench"], &["forest-agent rpc"])?;
    let result = &measured.output["streams"][0];
    let has_read_all = (0..3).all(|index| result["replicas"][index]["messages"] == MESSAGES);
    ensure!(result["outcome"] == "identical" && has_read_all, "unexpected result: {result}");
    Ok((measured.elapsed, measured.peak_memory_bytes))
}
