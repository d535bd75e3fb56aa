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

use crate::build::builds;
use crate::plant::Servers;

/// Warm-up time for startup activity to finish. The next constant is the length of the measurement.
const SETTLED: Duration = Duration::from_secs(60);
const LOOKED_AT: Duration = Duration::from_secs(60);
/// The exporter's scrape interval, in seconds.
const SCRAPED: u64 = 15;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== idle agent in a three-node forest without clients (median of the three agents)");
    let (server, dir) = (nats::server().display().to_string(), tempfile::tempdir()?);
    let (mut laptops, mut all) = (Vec::new(), Vec::new());
    for build in builds() {
        let laptop = build.laptop()?;
        laptop.done(&["plant", "local", "medium", "--name", build.name, "--engine-binary", &server])?;
        all.push((build.name, laptop.agents()));
        laptops.push(laptop);
    }
    let ip = laptops[0].addresses(all[0].0)?[0];
    let metrics = SocketAddr::new(ip, 9100);
    let mut others = Servers(vec![monit(dir.path(), ip)?]);
    others.0.push(start(
        Command::new("prometheus-node-exporter").arg(format!("--web.listen-address={metrics}")),
    )?);
    all.extend(["monit", "exporter"].into_iter().zip(others.0.iter().map(|other| vec![other.id()])));
    pass(SETTLED);
    std::thread::scope(|scope| {
        let looks: Vec<_> = all.iter().map(|(name, pids)| (name, scope.spawn(|| rest(pids)))).collect();
        for _ in 0..LOOKED_AT.as_secs() / SCRAPED {
            http::get(metrics, "/metrics")?;
            pass(Duration::from_secs(SCRAPED));
        }
        for (name, look) in looks {
            println!("  {name:<8} {}", look.join().expect("a measurement thread panicked")?);
        }
        Ok(())
    })
}

/// Starts monit, which checks the server at `ip` as often as an agent does.
fn monit(dir: &Path, ip: IpAddr) -> anyhow::Result<Child> {
    let files =
        ["pidfile", "idfile", "statefile"].map(|file| format!("set {file} {}/{file}\n", dir.display()));
    let check =
        format!("check host nats address {ip} if failed port 8222 protocol http request /healthz then alert");
    let config = dir.join("monitrc");
    fs::write(&config, format!("set daemon 5\n{}{check}\n", files.concat()))?;
    fs::set_permissions(&config, fs::Permissions::from_mode(0o600))?;
    start(Command::new("monit").arg("-Ic").arg(config))
}

fn start(command: &mut Command) -> anyhow::Result<Child> {
    let started = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    started.with_context(|| {
        format!("failed to run {}: `make bench` installs it", command.get_program().display())
    })
}

fn rest(agents: &[u32]) -> anyhow::Result<String> {
    let before: Vec<_> = agents.iter().map(|pid| ticks(*pid)).collect::<Result<_, _>>()?;
    let mut threads = Vec::new();
    for _ in 0..LOOKED_AT.as_secs() {
        pass(Duration::from_secs(1));
        threads.push(middle(agents.iter().map(|pid| process::threads(*pid) as u64).collect()));
    }
    threads.sort_unstable();
    let after: Vec<_> = agents.iter().map(|pid| ticks(*pid)).collect::<Result<_, _>>()?;
    let ticks = middle(after.iter().zip(&before).map(|(after, before)| after - before).collect());
    let memory = middle(agents.iter().map(|pid| process::memory(*pid)).collect());
    let file = agents.first().map(|pid| fs::metadata(format!("/proc/{pid}/exe")));
    // A tick is a hundredth of a second.
    #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
    let cpu = ticks as f64 / LOOKED_AT.as_secs_f64();
    Ok(format!(
        "{:.1} MB of memory, {} to {} threads, {cpu:.2} % of a core, {:.1} MB binary",
        megabytes(memory),
        threads.first().context("no agent is running")?,
        threads[threads.len() - 1],
        megabytes(file.context("no agent is running")??.len()),
    ))
}

#[expect(clippy::disallowed_methods, reason = "the sleep is the measurement period")]
fn pass(time: Duration) {
    std::thread::sleep(time);
}

fn middle(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[expect(clippy::cast_precision_loss, reason = "the size is far below 2^52")]
fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Returns the process's CPU time so far, in clock ticks.
fn ticks(pid: u32) -> anyhow::Result<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split_whitespace();
    let times = fields.skip(11).take(2).map(str::parse::<u64>);
    Ok(times.sum::<Result<_, _>>()?)
}
