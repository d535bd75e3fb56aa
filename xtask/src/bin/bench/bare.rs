//! Clusters of nats-servers without agents, credentials or TLS, which are the baseline of the `scale` benchmark.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::ensure;
use forest_tests::wait::sleep_poll_interval;
use forest_tests::{http, nats};

/// The same limit as that of `morpheus plant local`.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);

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

/// Starts `nodes` servers at once, and returns the time until each passes `/healthz`, which needs a meta leader.
pub(crate) fn time_bare_cluster(nodes: u8) -> anyhow::Result<Duration> {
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
        while !http::get(monitor, "/healthz").is_ok_and(|response| response.code == 200) {
            ensure!(started_at.elapsed() < HEALTHY_TIMEOUT, "{nodes} bare servers did not become healthy");
            sleep_poll_interval();
        }
    }
    Ok(started_at.elapsed())
}

/// Returns the configuration of the agentless baseline nats-server `n` out of `nodes`.
fn bare_server_config(dir: &Path, n: u8, nodes: u8, address: impl Fn(u8) -> Ipv4Addr) -> String {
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
