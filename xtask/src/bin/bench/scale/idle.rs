//! Measures the resource usage of idle agents, in forests without clients.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::http;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use tempfile::TempDir;

use super::forest::PlantedForest;
use super::results::{Metric, ScaleResults, megabytes};
use super::{SMALL_FOREST_NODES, sleep_until};
use crate::bare::BenchmarkServerProcesses;

const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// The length of a measurement, in scrape intervals. It includes the work that an idle agent does once a minute.
const SCRAPE_COUNT: u32 = 4;

/// Two daemons that are common on small machines and do similar work: monit checks a server, and the Prometheus node
/// exporter is scraped.
pub(super) struct ReferenceDaemons {
    processes: BenchmarkServerProcesses,
    exporter_address: SocketAddr,
    _dir: TempDir,
}

impl ReferenceDaemons {
    const NAMES: [&str; 2] = ["monit", "node_exporter"];

    /// Starts both daemons for the node at `ip`.
    pub(super) fn start(ip: IpAddr) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let exporter_address = SocketAddr::new(ip, 9100);
        let mut processes = BenchmarkServerProcesses(vec![start_monit(dir.path(), ip)?]);
        let mut exporter = Command::new("prometheus-node-exporter");
        processes.0.push(spawn_quietly(exporter.arg(format!("--web.listen-address={exporter_address}")))?);
        Ok(Self { processes, exporter_address, _dir: dir })
    }

    fn scrape(&self) -> anyhow::Result<()> {
        http::get(self.exporter_address, "/metrics").map(drop).context("failed to scrape the node exporter")
    }
}

/// The mean resource usage of several processes. Unlike the median, it includes work that only one agent does.
#[derive(Default)]
struct MeanUsage {
    cpu_seconds: f64,
    resident_megabytes: f64,
    anonymous_megabytes: f64,
    threads: f64,
}

impl MeanUsage {
    fn read(pids: &[u32]) -> anyhow::Result<Self> {
        ensure!(!pids.is_empty(), "no agent is running");
        let count = f64::from(u32::try_from(pids.len())?);
        let mut mean = Self::default();
        for &pid in pids {
            let pid = i32::try_from(pid)?;
            let status = procfs::process::Process::new(pid)?.status()?;
            // /proc counts CPU time in steps of 10 ms, which is as much as an idle agent uses in a whole measurement.
            let cpu_time = Duration::from(clock_getcpuclockid(Pid::from_raw(pid))?.now()?);
            mean.cpu_seconds += cpu_time.as_secs_f64() / count;
            mean.resident_megabytes += megabytes(status.vmrss.context("a process has exited")? << 10) / count;
            mean.anonymous_megabytes += megabytes(status.rssanon.unwrap_or_default() << 10) / count;
            mean.threads += f64::from(u32::try_from(status.threads)?) / count;
        }
        Ok(mean)
    }
}

/// Measures the agents of all `forests` and the `references` during the same period.
pub(super) fn measure(
    forests: &[PlantedForest],
    references: Option<&ReferenceDaemons>,
    results: &mut ScaleResults,
) -> anyhow::Result<()> {
    let mut subjects: Vec<_> =
        forests.iter().map(|forest| (forest.build, forest.nodes, forest.cli.agent_pids())).collect();
    if let Some(references) = references {
        // The first scrape is more expensive than later ones, and is not counted.
        references.scrape()?;
        let daemons = ReferenceDaemons::NAMES.into_iter().zip(&references.processes.0);
        subjects.extend(daemons.map(|(name, child)| (name, SMALL_FOREST_NODES, vec![child.id()])));
    }
    let first_readings: Vec<_> = subjects.iter().map(|(_, _, pids)| MeanUsage::read(pids)).collect();
    let started_at = Instant::now();
    for scrape in 1..=SCRAPE_COUNT {
        references.map_or(Ok(()), ReferenceDaemons::scrape)?;
        sleep_until(started_at + SCRAPE_INTERVAL * scrape);
    }
    for ((name, nodes, pids), first) in subjects.into_iter().zip(first_readings) {
        let readings = first.and_then(|first| Ok((first, MeanUsage::read(&pids)?)));
        let Some((first, last)) = results.check(name, readings) else { continue };
        let cpu_percent = 100.0 * (last.cpu_seconds - first.cpu_seconds) / started_at.elapsed().as_secs_f64();
        results.record(Metric::IdleCpu, name, nodes.into(), cpu_percent);
        results.record(Metric::IdleMemory, name, nodes.into(), last.resident_megabytes);
        results.record(Metric::IdleAnonymousMemory, name, nodes.into(), last.anonymous_megabytes);
        results.record(Metric::IdleThreads, name, nodes.into(), last.threads);
    }
    Ok(())
}

/// Starts monit, which checks the server at `ip` every five seconds.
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
