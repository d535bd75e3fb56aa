//! Measures what many streams cost on a local forest of three nodes.

use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use forest_tests::process::signal;
use procfs::process::Process;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::PAIRS;
use crate::build::{BenchmarkCliSandbox, BenchmarkedBinaries, builds_to_compare};
use crate::declarations::{spec, time_apply};

/// Time after a plant until the agents have slowed down to their idle schedule.
const WARM_UP_DELAY: Duration = Duration::from_secs(40);

/// Counts the traffic between the agents and their servers. It needs root and tcpdump.
pub(crate) fn run_replicated() -> anyhow::Result<()> {
    println!("== 300 empty streams with three replicas and one consumer each");
    for build in builds_to_compare() {
        let cli = plant(&build, 300, 3)?;
        let nodes = cli.node_addresses("bench")?;
        let idle_minute = describe_traffic(&nodes, || {
            idle(Duration::from_mins(1));
            Ok(())
        })?;
        println!("  {}: an idle minute: {idle_minute}", build.name);
        let restart = describe_traffic(&nodes, || cli.run_morpheus(&["node", "restart", "bench"]).map(drop))?;
        println!("  {}: a rolling restart: {restart}", build.name);
    }
    Ok(())
}

/// Measures the memory of the agents, and the CPU time of `morpheus status`.
pub(crate) fn run_declared() -> anyhow::Result<()> {
    println!("== 1,000 declared streams with one replica and one consumer each");
    for build in builds_to_compare() {
        let cli = plant(&build, 1000, 1)?;
        let mut kibibytes = 0;
        for pid in cli.agent_pids() {
            kibibytes = kibibytes.max(Process::new(pid.try_into()?)?.status()?.rssanon.unwrap_or_default());
        }
        let before = cpu_time_of_children()?;
        for _ in 0..PAIRS {
            cli.run_morpheus(&["status", "bench"])?;
        }
        let cpu_time = cpu_time_of_children()?.saturating_sub(before) / u32::try_from(PAIRS)?;
        println!("  {}: anonymous memory of the busiest agent: {kibibytes} KiB", build.name);
        println!("  {}: CPU time of `status`: {cpu_time:.0?}", build.name);
    }
    Ok(())
}

fn plant(
    build: &BenchmarkedBinaries,
    streams: usize,
    replicas: usize,
) -> anyhow::Result<BenchmarkCliSandbox> {
    let mut spec = spec(streams, replicas);
    spec["jetstream"] = json!({"sync": "2m"});
    for (_, stream) in spec.get_mut("streams").and_then(Value::as_object_mut).into_iter().flatten() {
        stream["consumers"] = json!({"worker": {}});
    }
    let cli = build.new_cli_env()?;
    time_apply(&cli, &spec, "applied")?;
    idle(WARM_UP_DELAY);
    Ok(cli)
}

#[expect(clippy::disallowed_methods, reason = "the sleep is a warm-up or a measurement period")]
fn idle(period: Duration) {
    std::thread::sleep(period);
}

fn cpu_time_of_children() -> anyhow::Result<Duration> {
    let stat = Process::myself()?.stat()?;
    Ok(Duration::from_millis(u64::try_from(stat.cutime + stat.cstime)? * 1000 / procfs::ticks_per_second()))
}

/// Describes the traffic on the client and monitoring ports of `nodes` during `work`.
fn describe_traffic(nodes: &[IpAddr], work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<String> {
    let file = tempfile::NamedTempFile::new()?;
    let hosts: Vec<_> = nodes.iter().map(|ip| format!("host {ip}")).collect();
    let mut tcpdump = Command::new("tcpdump")
        .args(["-i", "lo", "-B", "262144", "-Z", "root", "-w"])
        .arg(file.path())
        .arg(format!("({}) and (tcp port 4222 or tcp port 8222)", hosts.join(" or ")))
        .stderr(Stdio::piped())
        .spawn()
        .context("failed to start tcpdump")?;
    let mut log =
        BufReader::new(tcpdump.stderr.take().context("tcpdump has no output")?).lines().map_while(Result::ok);
    ensure!(
        log.any(|line| line.contains("listening on")),
        "tcpdump cannot capture; run the benchmark as root"
    );
    let result = work();
    // The kernel hands packets to tcpdump once a second.
    idle(Duration::from_secs(1));
    signal(tcpdump.id(), Signal::INT);
    tcpdump.wait()?;
    result?;
    ensure!(log.any(|line| line == "0 packets dropped by kernel"), "the capture is incomplete");
    let bytes = std::fs::read(file.path())?;
    let text = String::from_utf8_lossy(&bytes);
    let [published, fetched, listings, changes, claims] =
        ["PUB ", "GET /", "PUB $JS.API.CONSUMER.NAMES", "PUB $JS.API.CONSUMER.CREATE", "PUB $FOREST.MOVER"]
            .map(|pattern| text.matches(pattern).count());
    Ok(format!(
        "{} kB and {} requests, of which {listings} list consumers, {changes} change them and {claims} claim streams",
        bytes.len() / 1000,
        published + fetched
    ))
}
