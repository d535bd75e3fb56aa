//! Compares the latency of the agent's `/health` with nats-server's `/healthz` over eight keep-alive connections. Also
//! measures `/health` while the registry's file system hangs.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::hangfs::HangingFuseFilesystem;
use forest_tests::nats;
use forest_tests::node::node_builder;

use crate::print_latency_row;

const CONNECTIONS: usize = 8;
/// Number of HTTP requests per connection in each round of the `/health` latency benchmark.
const REQUESTS: usize = 1000;
const ROUNDS: usize = 5;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== /health over {CONNECTIONS} connections, {ROUNDS} alternating rounds of {REQUESTS} requests each"
    );
    let backing = tempfile::tempdir()?;
    let mountpoint = tempfile::tempdir()?;
    let hang_fs = HangingFuseFilesystem::mount(backing.path(), mountpoint.path())?;
    let mut node = node_builder("grove-node-1", &nats::server())
        .registry(mountpoint.path().join("registry.json"))
        .start();
    node.wait_until_healthy();
    let agent = (node.health_address(), "/health");
    let server = (SocketAddr::new(node.ip.into(), 8222), "/healthz?js-enabled-only=true");
    let mut agent_samples = LatencySamples::default();
    let mut server_samples = LatencySamples::default();
    let mut hung_share_samples = LatencySamples::default();
    for _ in 0..ROUNDS {
        agent_samples.measure_round(agent)?;
        server_samples.measure_round(server)?;
    }
    hang_fs.hang();
    node.wait_for_reason("registry:entry", "registry_hung");
    for _ in 0..ROUNDS {
        hung_share_samples.measure_round(agent)?;
    }
    hang_fs.resume();
    agent_samples.print("forest-agent: /health");
    hung_share_samples.print("/health while the share hangs");
    server_samples.print("nats-server: /healthz");
    node.stop();
    Ok(())
}

#[derive(Default)]
struct LatencySamples {
    times: Vec<Duration>,
    elapsed: Duration,
}

impl LatencySamples {
    /// Runs one more round of the HTTP latency benchmark, over new connections.
    fn measure_round(&mut self, (address, path): (SocketAddr, &str)) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let latencies = std::thread::scope(|scope| {
            let threads: Vec<_> =
                (0..CONNECTIONS).map(|_| scope.spawn(|| measure_latencies(address, path))).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a client thread panicked"))
                .collect::<Result<Vec<_>, _>>()
        })?;
        self.elapsed += started_at.elapsed();
        self.times.extend(latencies.into_iter().flatten());
        Ok(())
    }

    fn print(mut self, label: &str) {
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let rate = self.times.len() as f64 / self.elapsed.as_secs_f64();
        print_latency_row(&format!("{label}, {rate:.0} requests/s"), &mut self.times);
    }
}

fn measure_latencies(address: SocketAddr, path: &str) -> anyhow::Result<Vec<Duration>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    let mut times = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let started_at = Instant::now();
        stream.write_all(request.as_bytes())?;
        read_response(&mut reader).with_context(|| format!("http://{address}{path}"))?;
        times.push(started_at.elapsed());
    }
    Ok(times)
}

fn read_response(reader: &mut BufReader<TcpStream>) -> anyhow::Result<()> {
    let mut line = String::new();
    let mut length = None;
    reader.read_line(&mut line)?;
    // Under this load, nats-server occasionally responds with 500.
    ensure!(line.contains(" 200 ") || line.contains(" 500 "), "unexpected HTTP status line {line:?}");
    while line != "\r\n" {
        line.clear();
        ensure!(reader.read_line(&mut line)? > 0, "the HTTP response is truncated");
        let value =
            line.to_ascii_lowercase().strip_prefix("content-length:").map(|value| value.trim().parse());
        length = value.transpose()?.or(length);
    }
    let mut body = vec![0; length.context("the HTTP response has no Content-Length")?];
    Ok(reader.read_exact(&mut body)?)
}
