//! Measures `morpheus apply` with 500 declared streams and 1,000 consumers on a local three-node forest: their creation,
//! against a client that creates them one by one, and a run without changes, against `morpheus stream list`.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::wait::wait_until;
use serde_json::{Map, Value, json};

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::{PAIRS, print_latency_row};

const STREAMS: usize = 500;
const DRY_RUN_STREAMS: usize = 300;
const CONSUMERS: [&str; 2] = ["billing", "shipping"];

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== {STREAMS} declared streams with three replicas and two consumers each");
    // The creation is measured once, because it takes minutes.
    print_latency_row("a client creates them one by one", &mut [create_one_by_one(&plant()?)]);
    let cli = plant()?;
    print_latency_row("morpheus apply creates them", &mut [time_apply(&cli, &spec(STREAMS, 3), "applied")?]);
    let [mut unchanged, mut listed] = [const { Vec::new() }; 2];
    for _ in 0..PAIRS {
        unchanged.push(time_apply(&cli, &spec(STREAMS, 3), "unchanged")?);
        let started_at = Instant::now();
        cli.run_morpheus(&["stream", "list", "bench"])?;
        listed.push(started_at.elapsed());
    }
    print_latency_row("morpheus apply without a change", &mut unchanged);
    print_latency_row("morpheus stream list", &mut listed);
    Ok(())
}

/// Measures a dry run that changes one of 300 streams, in turns with each build. A larger `max_bytes` is the most expensive
/// change, because it also reads the room on the nodes.
pub(crate) fn run_dry() -> anyhow::Result<()> {
    println!("== a dry run that changes one of {DRY_RUN_STREAMS} declared streams");
    let mut forests = Vec::new();
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        time_apply(&cli, &spec(DRY_RUN_STREAMS, 1), "applied")?;
        forests.push((build.name, cli, Vec::new()));
    }
    for (field, value) in [("max_age", "1d"), ("max_bytes", "1MiB")] {
        let mut changed = spec(DRY_RUN_STREAMS, 1);
        changed["streams"]["S0"][field] = value.into();
        for _ in 0..PAIRS {
            for (_, cli, times) in &mut forests {
                times.push(time_apply(cli, &changed, "planned")?);
            }
        }
        for (name, _, times) in &mut forests {
            print_latency_row(&format!("{name}: {field}"), &mut std::mem::take(times));
        }
    }
    Ok(())
}

fn plant() -> anyhow::Result<BenchmarkCliSandbox> {
    let cli = builds_to_compare()[0].new_cli_env()?;
    time_apply(&cli, &spec(0, 3), "applied")?;
    Ok(cli)
}

/// Returns a spec with `count` streams.
pub(crate) fn spec(count: usize, replicas: usize) -> Value {
    let consumers: Map<_, _> = CONSUMERS.into_iter().map(|name| (name.to_owned(), json!({}))).collect();
    let declare = |n| {
        (
            format!("S{n}"),
            json!({"subjects": [format!("s{n}.>")], "num_replicas": replicas, "consumers": consumers}),
        )
    };
    let streams: Map<String, Value> = (0..count).map(declare).collect();
    json!({"name": "bench", "nodes": 3, "engine": {"binary": nats::server()}, "streams": streams})
}

/// Applies `spec`, and returns the time until the command has the `expected` result. For `planned`, it is a dry run.
pub(crate) fn time_apply(
    cli: &BenchmarkCliSandbox,
    spec: &Value,
    expected: &str,
) -> anyhow::Result<Duration> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), format!("{spec:#}"))?;
    let started_at = Instant::now();
    let flags: &[&str] = if expected == "planned" { &["--dry-run"] } else { &[] };
    let output = cli.run_morpheus(&[&["apply", "-f", &file.path().to_string_lossy()], flags].concat())?;
    ensure!(output["result"] == expected, "the result is not `{expected}`: {output:#}");
    Ok(started_at.elapsed())
}

fn create_one_by_one(cli: &BenchmarkCliSandbox) -> Duration {
    let addresses = wait_until("the forest is healthy", || cli.node_addresses("bench").ok());
    let client = BlockingJetStreamTestClient::connect(&[SocketAddr::new(addresses[0], 4222)]);
    let started_at = Instant::now();
    for n in 0..STREAMS {
        let name = format!("S{n}");
        client.request(
            &format!("STREAM.CREATE.{name}"),
            &json!({"name": name, "subjects": [format!("s{n}.>")], "num_replicas": 3}),
        );
        for consumer in CONSUMERS {
            let request =
                json!({"stream_name": name, "config": {"durable_name": consumer, "ack_policy": "explicit"}});
            client.request(&format!("CONSUMER.CREATE.{name}.{consumer}"), &request);
        }
    }
    started_at.elapsed()
}
