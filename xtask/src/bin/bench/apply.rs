//! Measures `morpheus apply` on a local three-node forest: without a change, against `morpheus status`, and with a
//! reloadable change, against editing the files of three bare nats-servers and signaling them.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_tests::wait::wait_until;
use forest_tests::{http, nats, process};
use rustix::process::Signal;

use crate::bare::{BenchmarkServerProcesses, bare_server_config};
use crate::build::builds_to_compare;
use crate::{PAIRS, print_latency_row};

const NODES: u8 = 3;
const MIB: usize = 1 << 20;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== apply on a three-node forest ({PAIRS} alternating pairs)");
    let cli = builds_to_compare()[0].new_cli_env()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("bench.yaml").display().to_string();
    let base = format!("name: bench\nnodes: {NODES}\nengine: {{ binary: {} }}\n", nats::server().display());
    let apply = |expected: &str| {
        let output = cli.run_morpheus(&["apply", "-f", &file])?;
        ensure!(output["result"] == expected, "the result is not `{expected}`: {output:#}");
        Ok(())
    };
    fs::write(&file, &base)?;
    apply("applied")?;
    let addresses = wait_until("the forest is healthy", || cli.node_addresses("bench").ok());

    let mut unchanged_times = Vec::new();
    let mut status_times = Vec::new();
    for _ in 0..PAIRS {
        unchanged_times.push(time(|| apply("unchanged"))?);
        status_times.push(time(|| cli.run_morpheus(&["status", "bench"]).map(drop))?);
    }
    print_latency_row("morpheus apply without a change", &mut unchanged_times);
    print_latency_row("morpheus status", &mut status_times);

    let bare_servers = start_bare_servers(dir.path())?;
    let mut reload_times = Vec::new();
    let mut bare_times = Vec::new();
    for max_payload in [2 * MIB, 4 * MIB].into_iter().cycle().take(PAIRS) {
        fs::write(&file, format!("{base}server: {{ max_payload: {max_payload} }}\n"))?;
        reload_times.push(time(|| {
            apply("applied")?;
            addresses.iter().for_each(|ip| wait_for_max_payload(*ip, max_payload));
            Ok(())
        })?);
        bare_times.push(time(|| {
            write_bare_configs(dir.path(), max_payload)?;
            bare_servers.0.iter().for_each(|server| process::signal(server.id(), Signal::HUP));
            (1..=NODES).for_each(|n| wait_for_max_payload(bare_address(n).into(), max_payload));
            Ok(())
        })?);
    }
    print_latency_row("morpheus apply, until three nodes have a new max_payload", &mut reload_times);
    print_latency_row("bare nats-servers: edit the files and send SIGHUP", &mut bare_times);
    cli.run_morpheus(&["teardown", "bench"]).map(drop)
}

fn time(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    let started_at = Instant::now();
    work()?;
    Ok(started_at.elapsed())
}

fn wait_for_max_payload(ip: IpAddr, bytes: usize) {
    wait_until("the server reports the limit", || {
        (http::get((ip, 8222).into(), "/varz").ok()?.json()["max_payload"] == bytes).then_some(())
    });
}

fn bare_address(n: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 200, 200, n)
}

fn write_bare_configs(dir: &Path, max_payload: usize) -> anyhow::Result<()> {
    for n in 1..=NODES {
        // The store limits are explicit, like those that the agent writes.
        let config = bare_server_config(dir, n, NODES, bare_address)
            .replace("jetstream {", "jetstream { max_file_store: 64MB, max_memory_store: 64MB,");
        fs::write(dir.join(format!("{n}.conf")), format!("{config}max_payload: {max_payload}\n"))?;
    }
    Ok(())
}

fn start_bare_servers(dir: &Path) -> anyhow::Result<BenchmarkServerProcesses> {
    write_bare_configs(dir, MIB)?;
    let mut servers = BenchmarkServerProcesses(Vec::new());
    for n in 1..=NODES {
        let config = dir.join(format!("{n}.conf"));
        servers.0.push(Command::new(nats::server()).arg("-c").arg(config).stderr(Stdio::null()).spawn()?);
        wait_for_max_payload(bare_address(n).into(), MIB);
    }
    Ok(servers)
}
