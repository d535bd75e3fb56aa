//! Measures what real client libraries notice in a restart, beside a frozen node and in an upgrade.
//!
//! Clients with their library's defaults and with the printed program run side by side, on a forest and on its baseline.
//! That separates the gains of the clients' settings from those of the forest. Each comparison runs once, because it
//! takes minutes, and because the stalls follow timers.

mod clients;
pub(crate) mod reference;

use std::path::Path;
use std::time::Duration;

use forest_tests::nats;
use forest_tests::process::signal;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use self::clients::{DEFAULTS, Disruption, Measurement, NODES, PRINTED, measure};
use self::reference::ReferenceCluster;
use crate::build::{BenchmarkCliSandbox, BenchmarkedBinaries, builds_to_compare};

const ALL_NODES: [usize; NODES] = [0, 1, 2];
const FROZEN_NODE: usize = 2;
const HEALTHY_NODES: [usize; 2] = [0, 1];

pub(crate) fn run_restart() -> anyhow::Result<()> {
    print_heading("a rolling restart");
    let (cli, login) = plant(&builds_to_compare()[0], &nats::server())?;
    let forest = measure(&login, &ALL_NODES, || cli.run_morpheus(&["node", "restart", "bench"]))?;
    print_rows("forest", &forest);
    drop(cli);

    let mut cluster = ReferenceCluster::start()?;
    let reference = measure(&cluster.login.clone(), &ALL_NODES, || {
        cluster.roll();
        Ok(())
    })?;
    print_rows("reference", &reference);

    let stall = |measurement: &Measurement, settings: &str| {
        let clients = measurement.clients.iter().filter(|client| client.settings == settings);
        longest(clients, |client| client.worker_stall)
    };
    for settings in [PRINTED, DEFAULTS] {
        let (measured, baseline) = (stall(&forest, settings), stall(&reference, settings));
        println!("  worker's stall with {settings} settings: {measured:.1?}, reference {baseline:.1?}");
    }
    print_ratio("rolling restart, against the reference", forest.duration, reference.duration, 0.25);
    Ok(())
}

pub(crate) fn run_freeze() -> anyhow::Result<()> {
    print_heading("a frozen node, seen from the others");
    let (cli, login) = plant(&builds_to_compare()[0], &nats::server())?;
    let forest = measure(&login, &HEALTHY_NODES, || {
        for pid in cli.node_pids("bench", &format!("bench-node-{}", FROZEN_NODE + 1)) {
            signal(pid, Signal::STOP);
        }
        Ok(())
    })?;
    print_rows("forest", &forest);
    drop(cli);

    let cluster = ReferenceCluster::start()?;
    let reference = measure(&cluster.login, &HEALTHY_NODES, || {
        signal(cluster.pid(FROZEN_NODE), Signal::STOP);
        Ok(())
    })?;
    print_rows("reference", &reference);

    let period = |measurement: &Measurement| longest(&measurement.clients, |client| client.failing_reads);
    print_ratio("failing reads, against the reference", period(&forest), period(&reference), 0.25);
    Ok(())
}

pub(crate) fn run_upgrade() -> anyhow::Result<()> {
    print_heading("an upgrade of nats-server");
    let new_server = nats::server().display().to_string();
    let mut durations = Vec::new();
    for build in builds_to_compare() {
        let (cli, login) = plant(&build, &nats::previous())?;
        let upgrade = || cli.run_morpheus(&["upgrade", "bench", "--engine-binary", &new_server]);
        let measurement = measure(&login, &ALL_NODES, upgrade)?;
        print_rows(build.name, &measurement);
        durations.push(measurement.duration);
    }

    match durations[..] {
        [now, before] => print_ratio("upgrade, against the build before", now, before, 0.5),
        _ => println!("  upgrade: {:.1?}; set FOREST_BEFORE to compare it with another build", durations[0]),
    }
    Ok(())
}

/// Plants a forest with the default sync policy, and returns it with the output of `user show` for its external user.
pub(crate) fn plant(
    build: &BenchmarkedBinaries,
    server: &Path,
) -> anyhow::Result<(BenchmarkCliSandbox, Value)> {
    plant_with_clients(build, server, &json!({}))
}

/// Like [`plant`], with this section `clients` in the spec.
pub(crate) fn plant_with_clients(
    build: &BenchmarkedBinaries,
    server: &Path,
    clients: &Value,
) -> anyhow::Result<(BenchmarkCliSandbox, Value)> {
    let spec = json!({
        "clients": clients,
        "name": "bench",
        "provider": "local",
        "nodes": NODES,
        "engine": {"binary": server},
        "users": {"shop": {"unrestricted": true}},
    });
    let file = NamedTempFile::new()?;
    std::fs::write(file.path(), spec.to_string())?;

    let cli = build.new_cli_env()?;
    cli.run_morpheus(&["apply", "-f", &file.path().to_string_lossy()])?;
    let login = cli.run_morpheus(&["user", "show", "bench", "shop"])?;
    Ok((cli, login))
}

fn longest<'a>(
    clients: impl IntoIterator<Item = &'a Disruption>,
    value: fn(&Disruption) -> Duration,
) -> Duration {
    clients.into_iter().map(value).max().unwrap_or_default()
}

fn print_heading(subject: &str) {
    println!("== {subject}, with real clients (seconds, worst client)");
    println!("  servers    library  settings  worker's stall  slowest publish  failing reads");
}

fn print_rows(servers: &str, measurement: &Measurement) {
    let is_alike =
        |one: &Disruption, other: &Disruption| (one.library, one.settings) == (other.library, other.settings);
    for group in measurement.clients.chunk_by(is_alike) {
        println!(
            "  {servers:<10} {:<8} {:<8} {:>15.1} {:>16.1} {:>14.1}",
            group[0].library,
            group[0].settings,
            longest(group, |client| client.worker_stall).as_secs_f64(),
            longest(group, |client| client.slowest_publish).as_secs_f64(),
            longest(group, |client| client.failing_reads).as_secs_f64(),
        );
    }
}

fn print_ratio(label: &str, ours: Duration, baseline: Duration, target: f64) {
    let ratio = ours.div_duration_f64(baseline);
    let verdict = if ratio <= target { "met" } else { "missed" };
    println!("  {label}: {ours:.1?} / {baseline:.1?} = {ratio:.2} (target {target}, {verdict})");
}
