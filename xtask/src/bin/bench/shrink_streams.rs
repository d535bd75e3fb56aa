//! Measures `morpheus shrink` from three nodes to two with many streams and consumers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::Context;
use forest_core::wait::Poller;
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::nats;
use forest_tests::wait::{WAIT_TIMEOUT, wait_until};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::print_latency_row;

/// A pair takes about two minutes.
const PAIRS: usize = 2;
const STREAMS: usize = 300;
/// The durable consumers of each stream. They have three replicas, like the stream.
const CONSUMERS: [&str; 2] = ["billing", "shipping"];
/// Number of streams that are created or checked at once.
const CONCURRENCY: usize = 16;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run() -> anyhow::Result<()> {
    let consumers = STREAMS * CONSUMERS.len();
    println!(
        "== shrink from 3 nodes to 2, {STREAMS} R3 streams, {consumers} consumers ({PAIRS} alternating pairs)"
    );
    let builds = builds_to_compare();
    let mut results = vec![Vec::new(); builds.len()];
    for _ in 0..PAIRS {
        for (build, times) in builds.iter().zip(&mut results) {
            let elapsed = measure_shrink(&build.new_cli_env()?)
                .with_context(|| format!("failed with build `{}`", build.name))?;
            println!("  {}: {elapsed:.1?}", build.name);
            times.push(elapsed);
        }
    }
    for (build, times) in builds.iter().zip(&mut results) {
        print_latency_row(&format!("shrink: {}", build.name), times);
    }
    if let [now, before] = &results[..] {
        let ratio = now.iter().sum::<Duration>().div_duration_f64(before.iter().sum());
        println!("  total time, now / before: {ratio:.2} (goal: at most 0.50)");
    }
    Ok(())
}

/// Returns the duration of the shrink. Fails if a consumer does not have its stream's message afterwards.
fn measure_shrink(cli: &BenchmarkCliSandbox) -> anyhow::Result<Duration> {
    let engine = nats::server().display().to_string();
    cli.run_morpheus(&["plant", "local", "medium", "--name", "bench", "--engine-binary", &engine])?;
    let first = *cli.node_addresses("bench")?.first().context("the forest has no nodes")?;
    let client = BlockingJetStreamTestClient::connect(&[SocketAddr::new(first, 4222)]);
    client.run(async |jetstream| for_each_stream(|name| create_stream(&jetstream, name)).await)?;
    wait_until("the forest is healthy", || cli.run_morpheus(&["status", "bench"]).ok());

    let started_at = Instant::now();
    cli.run_morpheus(&["shrink", "bench", "bench-node-3"])?;
    let elapsed = started_at.elapsed();

    client.run(async |jetstream| for_each_stream(|name| check_stream(&jetstream, name)).await)?;
    Ok(elapsed)
}

async fn for_each_stream<F: Future<Output = anyhow::Result<()>>>(
    job: impl Fn(String) -> F,
) -> anyhow::Result<()> {
    stream::iter(0..STREAMS)
        .map(|index| job(format!("s{index}")))
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
}

async fn create_stream(jetstream: &Context, name: String) -> anyhow::Result<()> {
    request(jetstream, &format!("STREAM.CREATE.{name}"), &json!({"name": name, "num_replicas": 3})).await?;
    publish_with_retry(jetstream, &name, "payload").await;
    for consumer in CONSUMERS {
        let body =
            json!({"stream_name": name, "config": {"durable_name": consumer, "ack_policy": "explicit"}});
        request(jetstream, &format!("CONSUMER.CREATE.{name}.{consumer}"), &body).await?;
    }
    Ok(())
}

async fn check_stream(jetstream: &Context, name: String) -> anyhow::Result<()> {
    for consumer in CONSUMERS {
        let subject = format!("CONSUMER.INFO.{name}.{consumer}");
        // A consumer that is still taking over can report nothing pending.
        let has_message = || async {
            let info = request(jetstream, &subject, &json!({})).await?;
            ensure!(info["num_pending"].as_u64() >= Some(1), "{subject} shows no message: {info}");
            anyhow::Ok(())
        };
        Poller::new(WAIT_TIMEOUT, RETRY_INTERVAL).until(has_message).await?;
    }
    Ok(())
}

/// Repeats a JetStream API request until it succeeds, because busy servers drop some.
async fn request(jetstream: &Context, subject: &str, body: &Value) -> anyhow::Result<Value> {
    let attempt = || async {
        let response: Value = jetstream.request(subject.to_owned(), body).await?;
        ensure!(response["error"].is_null(), "{subject} failed: {response}");
        Ok(response)
    };
    Poller::new(WAIT_TIMEOUT, RETRY_INTERVAL).until(attempt).await
}
