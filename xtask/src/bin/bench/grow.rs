//! Compares `morpheus grow` with a sequential client on many nodes, some of them unreachable and some slow.
//!
//! Each simulated node serves `/health` and `/varz` on its own address. An unreachable node accepts connections but
//! never responds, which costs the caller its full timeout. A slow node takes most of the timeout.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::cloud::health_report;
use forest_tests::node::built_binary;
use forest_tests::{signed, statements};
use morpheus::testing::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const NODES: u8 = 200;
const UNREACHABLE_NODES: u8 = 20;
const SLOW_NODES: u8 = 10;
/// The response time of a simulated slow node in the benchmark, which is below the request timeout.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_millis(1500);
/// morpheus's request timeout. It is only printed here, for comparison.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of paired benchmark runs, sequential versus concurrent probing. It is small because a sequential pass
/// takes about a minute.
const PAIRS: usize = 3;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== grow over {NODES} nodes, {UNREACHABLE_NODES} unreachable, {SLOW_NODES} slow ({PAIRS} alternating pairs); \
         request timeout {REQUEST_TIMEOUT:?}"
    );
    let runtime = tokio::runtime::Runtime::new()?;
    let network = rand::random_range(120..=126);
    for n in 1..=NODES {
        for port in [8222, 8223] {
            let listener = runtime.block_on(TcpListener::bind((node_address(network, n), port)))?;
            runtime.spawn(serve_fake_node(listener, n, port));
        }
    }
    let dir = tempfile::tempdir()?;
    let registry = dir.path().join("registry.json");
    std::fs::write(
        &registry,
        json!({"version": 1, "forests": {"grove": {"id": "grove"}}, "nodes": {}}).to_string(),
    )?;
    signed::write_document(dir.path(), &signed::new_document("grove"), &signed::OPERATOR_KEY);
    for n in 1..=NODES {
        statements::add_member(&registry, &node_name(n), &node_address(network, n).to_string());
    }
    let config = format!("registry: {{ type: local, path: {}/registry.json }}\n", dir.path().display());
    std::fs::write(dir.path().join("config.yaml"), config)?;

    let mut concurrent = Vec::new();
    let mut sequential = Vec::new();
    for _ in 0..PAIRS {
        let started_at = Instant::now();
        let mut command = Command::new(built_binary("morpheus"));
        command.args(["grow", "grove", "--json", "--config", "config.yaml"]);
        command.current_dir(dir.path()).env_clear().env("HOME", dir.path());
        command.env("MORPHEUS_OPERATOR_KEY", signed::OPERATOR_KEY.seed().expose());
        let output = command.output()?;
        concurrent.push(started_at.elapsed());
        let report: Value =
            serde_json::from_slice(&output.stdout).context("`morpheus grow` printed invalid JSON")?;
        ensure!(
            report["reachable_nodes"] == NODES - UNREACHABLE_NODES && report["total_nodes"] == NODES,
            "{report:#}"
        );

        let started_at = Instant::now();
        let response_count = runtime.block_on(probe_sequentially(network))?;
        sequential.push(started_at.elapsed());
        ensure!(
            response_count == usize::from(NODES - UNREACHABLE_NODES),
            "unexpected number of responding agents: {response_count}"
        );
    }
    super::print_latency_row("morpheus grow: concurrent probes, whole command", &mut concurrent);
    super::print_latency_row("sequential probes, requests only", &mut sequential);
    Ok(())
}

fn node_name(n: u8) -> String {
    format!("grove-node-{n}")
}

fn node_address(network: u8, n: u8) -> IpAddr {
    Ipv4Addr::new(127, network, 7, n).into()
}

#[expect(clippy::disallowed_methods, reason = "the delay makes a node slow")]
async fn serve_fake_node(listener: TcpListener, n: u8, port: u16) {
    let mut stalled_connections = Vec::new();
    while let Ok((stream, _)) = listener.accept().await {
        match n {
            // Keep the connection open and never respond.
            _ if n <= UNREACHABLE_NODES => stalled_connections.push(stream),
            _ => {
                let delay =
                    if n <= UNREACHABLE_NODES + SLOW_NODES { SLOW_RESPONSE_DELAY } else { Duration::ZERO };
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    // A write error only means that the client disconnected.
                    let _ = respond(stream, n, port).await;
                });
            }
        }
    }
}

async fn respond(mut stream: TcpStream, n: u8, port: u16) -> std::io::Result<()> {
    let mut request = [0; 1024];
    stream.read(&mut request).await.map(drop)?;
    let body = match port {
        8222 => json!({"host": "127.0.0.1", "port": 4222, "cpu": 1.5, "mem": 15_000_000, "connections": 2}),
        _ => health_report(&node_name(n), std::net::Ipv6Addr::LOCALHOST, "ready", &[]),
    };
    let body = body.to_string();
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
    stream.write_all(format!("{head}{body}").as_bytes()).await
}

/// Probes the nodes sequentially and returns the number of agents that responded.
async fn probe_sequentially(network: u8) -> anyhow::Result<usize> {
    let http = NodeProbeHttpClient::new()?;
    let mut response_count = 0;
    for n in 1..=NODES {
        let health_address = SocketAddr::new(node_address(network, n), 8223);
        let target = NodeProbeAddress::with_default_ports(node_name(n).parse()?, health_address.ip());
        let probes = http.probe_all(std::slice::from_ref(&target)).await;
        response_count += probes.iter().filter(|probe| probe.health.is_ok()).count();
    }
    Ok(response_count)
}
