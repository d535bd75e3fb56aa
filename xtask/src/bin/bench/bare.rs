//! Compares the time until `morpheus plant local` is healthy with the time until the same number of bare nats-servers
//! elect a meta leader. The difference is the cost of supervision, registry, credentials and witness.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use forest_tests::wait::wait_until;
use forest_tests::{http, nats};

use crate::build::{BenchmarkedBinaries, builds_to_compare};
use crate::print_latency_row;

const ROUNDS: usize = 9;
const BOOTSTRAP_RUNS: usize = 50;
/// The minimum time before a server starts another Raft election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) fn run() -> anyhow::Result<()> {
    let builds = builds_to_compare();
    for nodes in [1, 3, 5] {
        println!("== {nodes}-node forest, until JetStream is usable ({ROUNDS} alternating rounds)");
        let mut times = vec![Vec::new(); builds.len()];
        let mut baseline_times = Vec::new();
        for _ in 0..ROUNDS {
            for (build, times) in builds.iter().zip(&mut times) {
                times.push(time_plant(build, nodes, &nats::server())?);
            }
            baseline_times.push(time_bare_cluster(nodes)?);
        }
        for (build, times) in builds.iter().zip(&mut times) {
            print_latency_row(&format!("morpheus plant local, every /health passes: {}", build.name), times);
        }
        print_latency_row("bare nats-servers from a script, no agent, no secrets", &mut baseline_times);
    }
    Ok(())
}

/// Bootstraps many single-node forests. The slow runs show how often the first election fails.
pub(crate) fn bench_bootstrap() -> anyhow::Result<()> {
    println!("== bootstrap of a single-node forest with its witness ({BOOTSTRAP_RUNS} runs)");
    let build = &builds_to_compare()[0];
    let server = nats::server();
    let mut times: Vec<_> =
        (0..BOOTSTRAP_RUNS).map(|_| time_plant(build, 1, &server)).collect::<Result<_, _>>()?;
    let slow_count = times.iter().filter(|elapsed| **elapsed >= ELECTION_TIMEOUT).count();
    let name = server.file_name().unwrap_or_default().display();
    print_latency_row(&format!("{name}, {slow_count} needed a second election: now"), &mut times);
    Ok(())
}

fn time_plant(build: &BenchmarkedBinaries, nodes: u8, server: &Path) -> anyhow::Result<Duration> {
    let cli = build.new_cli_env()?;
    let server = server.display().to_string();
    let count = nodes.to_string();
    let started_at = Instant::now();
    cli.run_morpheus(&["plant", "local", "--nodes", &count, "--name", "bench", "--engine-binary", &server])?;
    let elapsed = started_at.elapsed();
    cli.run_morpheus(&["teardown", "bench"])?;
    Ok(elapsed)
}

/// The server processes of one benchmark round, which are killed on drop.
pub(crate) struct BenchmarkServerProcesses(pub(crate) Vec<Child>);

impl Drop for BenchmarkServerProcesses {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn time_bare_cluster(nodes: u8) -> anyhow::Result<Duration> {
    let dir = tempfile::tempdir()?;
    let address = |n: u8| Ipv4Addr::new(127, 200, 200, n);
    let mut servers = BenchmarkServerProcesses(Vec::new());
    let started_at = Instant::now();
    for n in 1..=nodes {
        let config = dir.path().join(format!("{n}.conf"));
        std::fs::write(&config, bare_server_config(dir.path(), n, nodes, address))?;
        let child = Command::new(nats::server()).arg("-c").arg(&config).stderr(Stdio::null()).spawn()?;
        servers.0.push(child);
    }
    for n in 1..=nodes {
        let monitor: SocketAddr = (address(n), 8222).into();
        wait_until("JetStream is usable", || {
            let jsz = http::get(monitor, "/jsz").ok()?.json();
            let usable =
                nodes == 1 || jsz["meta_cluster"]["leader"].as_str().is_some_and(|leader| !leader.is_empty());
            usable.then_some(())
        });
    }
    Ok(started_at.elapsed())
}

/// Returns the configuration of the agentless baseline nats-server `n` out of `nodes`.
pub(crate) fn bare_server_config(dir: &Path, n: u8, nodes: u8, address: impl Fn(u8) -> Ipv4Addr) -> String {
    let routes: Vec<_> = (1..=nodes).map(|n| format!("\"nats://{}:6222\"", address(n))).collect();
    let ip = address(n);
    let routes = routes.join(", ");
    let cluster = match nodes {
        1 => String::new(),
        _ => format!("cluster {{ name: bare, listen: \"{ip}:6222\", routes: [{routes}] }}\n"),
    };
    format!(
        "server_name: bare-{n}\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\n\
         jetstream {{ store_dir: \"{}\" }}\n{cluster}",
        dir.join(format!("store-{n}")).display()
    )
}
