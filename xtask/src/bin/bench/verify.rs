//! Compares `morpheus stream verify` and `backup verify` with `backup create`, for many small R3 streams.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;

use crate::backup::{create_small_streams, number_from, plant};
use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::median;

const ROUNDS: usize = 3;
/// The environment variable that overrides the number of streams.
const STREAMS_VARIABLE: &str = "FOREST_BENCH_STREAMS";
const DEFAULT_STREAMS: usize = 300;

pub(crate) fn run() -> anyhow::Result<()> {
    let streams = number_from(STREAMS_VARIABLE, DEFAULT_STREAMS)?;
    let server = forest_tests::nats::server().display().to_string();
    println!("== verification of {streams} small R3 streams (medians of {ROUNDS} alternating runs)");

    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        plant(&cli, 3)?.run(|jetstream| create_small_streams(jetstream, streams, 3));

        let mut backups = Vec::new();
        let mut comparisons = Vec::new();
        let mut trial_restores = Vec::new();
        for _ in 0..ROUNDS {
            time(&cli, &["backup", "create", "bench", "--full"], &mut backups)?;

            let report = time(&cli, &["stream", "verify", "bench"], &mut comparisons)?;
            ensure!(count_streams(&report, "outcome", &"identical".into()) == streams, "{report}");

            let report =
                time(&cli, &["backup", "verify", "bench", "--engine-binary", &server], &mut trial_restores)?;
            ensure!(count_streams(&report, "problem", &Value::Null) == streams, "{report}");
        }

        let reference = median(backups.into_iter()).as_secs_f64();
        println!("  {}: backup create {reference:.2} s", build.name);
        for (command, times) in [("stream verify", comparisons), ("backup verify", trial_restores)] {
            let seconds = median(times.into_iter()).as_secs_f64();
            println!("  {}: {command} {seconds:.2} s, ratio {:.1}", build.name, seconds / reference);
        }
    }
    Ok(())
}

fn time(cli: &BenchmarkCliSandbox, args: &[&str], times: &mut Vec<Duration>) -> anyhow::Result<Value> {
    let started_at = Instant::now();
    let output = cli.run_morpheus(args)?;
    times.push(started_at.elapsed());
    Ok(output)
}

/// Returns the number of streams in `report` whose `key` has `value`.
fn count_streams(report: &Value, key: &str, value: &Value) -> usize {
    report["streams"].as_array().into_iter().flatten().filter(|stream| stream[key] == *value).count()
}
