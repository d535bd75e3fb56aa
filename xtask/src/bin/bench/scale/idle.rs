//! Measures the resource usage of an idle agent, in a three-node forest without clients.
//!
//! Two daemons that are common on small machines are measured in the same minute, with similar work: monit checks one
//! of the servers, and the Prometheus node exporter is scraped.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use forest_tests::{http, nats, process};

use crate::build::builds_to_compare;
use crate::plant::BenchmarkServerProcesses;

/// Warm-up time for startup activity to finish before idle resource usage is measured.
const WARM_UP_DELAY: Duration = Duration::from_secs(60);
/// The length of the measurement of idle resource usage.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(60);
/// The Prometheus exporter's scrape interval, in seconds.
const SCRAPE_INTERVAL_SECS: u64 = 15;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== idle agent in a three-node forest without clients (median of the three agents)");
    let server = nats::server().display().to_string();
    let dir = tempfile::tempdir()?;
    let mut cli_envs = Vec::new();
    let mut subjects = Vec::new();
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        cli.run_morpheus(&["plant", "local", "medium", "--name", build.name, "--engine-binary", &server])?;
        subjects.push((build.name, cli.agent_pids()));
        cli_envs.push(cli);
    }
    let ip = cli_envs[0].node_addresses(subjects[0].0)?[0];
    let metrics = SocketAddr::new(ip, 9100);
    let mut daemons = BenchmarkServerProcesses(vec![start_monit(dir.path(), ip)?]);
    daemons.0.push(spawn_quietly(
        Command::new("prometheus-node-exporter").arg(format!("--web.listen-address={metrics}")),
    )?);
    subjects.extend(["monit", "exporter"].into_iter().zip(daemons.0.iter().map(|daemon| vec![daemon.id()])));
    sleep_for(WARM_UP_DELAY);
    std::thread::scope(|scope| {
        let measurements: Vec<_> =
            subjects.iter().map(|(name, pids)| (name, scope.spawn(|| measure_idle_usage(pids)))).collect();
        for _ in 0..MEASUREMENT_DURATION.as_secs() / SCRAPE_INTERVAL_SECS {
            http::get(metrics, "/metrics")?;
            sleep_for(Duration::from_secs(SCRAPE_INTERVAL_SECS));
        }
        for (name, measurement) in measurements {
            println!("  {name:<8} {}", measurement.join().expect("a measurement thread panicked")?);
        }
        Ok(())
    })
}

/// Starts monit, which checks the server at `ip` as often as an agent does.
fn start_monit(dir: &Path, ip: IpAddr) -> anyhow::Result<Child> {
    let files =
        ["pidfile", "idfile", "statefile"].map(|file| format!("set {file} {}/{file}\n", dir.display()));
    let check =
        format!("check host nats address {ip} if failed port 8222 protocol http request /healthz then alert");
    let config = dir.join("monitrc");
    fs::write(&config, format!("set daemon 5\n{}{check}\n", files.concat()))?;
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600))?;
    spawn_quietly(Command::new("monit").arg("-Ic").arg(config))
}

fn spawn_quietly(command: &mut Command) -> anyhow::Result<Child> {
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    child.with_context(|| {
        format!("failed to run {}: `make bench` installs it", command.get_program().display())
    })
}

fn measure_idle_usage(pids: &[u32]) -> anyhow::Result<String> {
    let before: Vec<_> = pids.iter().map(|pid| cpu_ticks(*pid)).collect::<Result<_, _>>()?;
    let mut threads = Vec::new();
    for _ in 0..MEASUREMENT_DURATION.as_secs() {
        sleep_for(Duration::from_secs(1));
        threads.push(median(pids.iter().map(|pid| process::thread_count(*pid) as u64).collect()));
    }
    threads.sort_unstable();
    let after: Vec<_> = pids.iter().map(|pid| cpu_ticks(*pid)).collect::<Result<_, _>>()?;
    let ticks = median(after.iter().zip(&before).map(|(after, before)| after - before).collect());
    let memory = median(pids.iter().map(|pid| process::resident_memory(*pid)).collect());
    let binary_metadata = pids.first().map(|pid| fs::metadata(format!("/proc/{pid}/exe")));
    // A tick is a hundredth of a second.
    #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
    let cpu = ticks as f64 / MEASUREMENT_DURATION.as_secs_f64();
    Ok(format!(
        "{:.1} MB of memory, {} to {} threads, {cpu:.2} % of a core, {:.1} MB binary",
        megabytes(memory),
        threads.first().context("no agent is running")?,
        threads[threads.len() - 1],
        megabytes(binary_metadata.context("no agent is running")??.len()),
    ))
}

#[expect(clippy::disallowed_methods, reason = "the sleep is the measurement period")]
fn sleep_for(time: Duration) {
    std::thread::sleep(time);
}

fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[expect(clippy::cast_precision_loss, reason = "the size is far below 2^52")]
fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Returns the process's CPU time so far, in clock ticks.
fn cpu_ticks(pid: u32) -> anyhow::Result<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split_whitespace();
    let times = fields.skip(11).take(2).map(str::parse::<u64>);
    Ok(times.sum::<Result<_, _>>()?)
}
