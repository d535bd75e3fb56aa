//! Measures the plan of a recovery from a distant bucket with many backups, on a computer that has only the operator key.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_core::keys::OperatorKey;
use forest_tests::nats;
use forest_tests::s3_server::{BACKUP_URL, S3Implementation, S3Server};
use serde_json::{Value, json};

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::print_latency_row;

const PAIRS: usize = 3;
const BACKUPS: usize = 200;
const REQUEST_DELAY: Duration = Duration::from_millis(30);

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== plan of a recovery from {BACKUPS} backups, {REQUEST_DELAY:?} per request ({PAIRS} alternating pairs)"
    );
    if !S3Server::is_installed() {
        println!("  skipped: it needs MinIO, which `tools/install.sh s3` installs");
        return Ok(());
    }

    let server = S3Server::start(S3Implementation::Minio);
    let mut variables = server.operator_env().to_vec();
    variables.push(("MORPHEUS_OPERATOR_KEY", OperatorKey::generate()?.seed().expose().to_owned()));

    // The earlier build writes the backups, so that both can read the same ones.
    let builds = builds_to_compare();
    let newest = fill_bucket(builds.last().context("there is no build")?, &variables)?;
    server.delay_reads(REQUEST_DELAY);

    let engine = nats::server().display().to_string();
    let restore =
        ["backup", "restore", "bench", "--from", BACKUP_URL, "--dry-run", "--engine-binary", &engine];
    let mut times = vec![Vec::new(); builds.len()];
    let mut requests = vec![0; builds.len()];
    for _ in 0..PAIRS {
        for (index, build) in builds.iter().enumerate() {
            let new_computer = build.new_cli_env()?;
            let _ = server.take_read_count();
            let started_at = Instant::now();
            let plan = new_computer.run_morpheus_with(&restore, &variables)?;
            times[index].push(started_at.elapsed());
            requests[index] = server.take_read_count();
            ensure!(plan["details"]["backup"]["id"] == newest, "the plan has another backup: {plan:#}");
        }
    }

    for (index, build) in builds.iter().enumerate() {
        print_latency_row(&format!("{}: {} requests", build.name, requests[index]), &mut times[index]);
    }
    if let [now, before] = times.as_slice() {
        let ratio = now[PAIRS / 2].div_duration_f64(before[PAIRS / 2]);
        println!("  ratio of the medians: {ratio:.3}");
    }
    Ok(())
}

/// Takes the backups of a forest that is then lost, and returns the id of the last one.
fn fill_bucket(build: &BenchmarkedBinaries, variables: &[(&str, String)]) -> anyhow::Result<Value> {
    let cli = build.new_cli_env()?;
    let spec = json!({"name": "bench", "engine": {"binary": nats::server()}, "streams": {"ORDERS": {}}});
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, spec.to_string())?;
    cli.run_morpheus_with(&["apply", "-f", &file.path().to_string_lossy()], variables)?;

    let mut created = Value::Null;
    for _ in 0..BACKUPS {
        created = cli.run_morpheus_with(&["backup", "create", "bench", "--to", BACKUP_URL], variables)?;
    }
    Ok(created["backup"]["id"].take())
}
