//! Compares the latency of the agent's `/health` with nats-server's `/healthz` over eight keep-alive connections. Also
//! measures `/health` while the registry's file system hangs.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::hangfs::HangFs;
use forest_tests::nats;
use forest_tests::node::node;

use crate::row;

const CONNECTIONS: usize = 8;
/// Requests per connection and round.
const REQUESTS: usize = 1000;
const ROUNDS: usize = 5;

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== /health over {CONNECTIONS} connections, {ROUNDS} alternating rounds of {REQUESTS} requests each"
    );
    let (backing, mountpoint) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let mirror = HangFs::mount(backing.path(), mountpoint.path())?;
    let mut grove =
        node("grove-node-1", &nats::server()).registry(mountpoint.path().join("registry.json")).start();
    grove.until_pass();
    let agent = (grove.health_address(), "/health");
    let server = (SocketAddr::new(grove.ip.into(), 8222), "/healthz?js-enabled-only=true");
    let (mut ours, mut theirs, mut hanging) = (Rounds::default(), Rounds::default(), Rounds::default());
    for _ in 0..ROUNDS {
        ours.add(agent)?;
        theirs.add(server)?;
    }
    mirror.hang();
    grove.until_reason("registry:entry", "registry_hung");
    for _ in 0..ROUNDS {
        hanging.add(agent)?;
    }
    mirror.resume();
    ours.print("forest-agent: /health");
    hanging.print("/health while the share hangs");
    theirs.print("nats-server: /healthz");
    grove.stop();
    Ok(())
}

#[derive(Default)]
struct Rounds {
    times: Vec<Duration>,
    took: Duration,
}

impl Rounds {
    /// Runs one more round, over new connections.
    fn add(&mut self, (address, path): (SocketAddr, &str)) -> anyhow::Result<()> {
        let begun = Instant::now();
        let asked = std::thread::scope(|scope| {
            let all: Vec<_> = (0..CONNECTIONS).map(|_| scope.spawn(|| ask(address, path))).collect();
            all.into_iter().map(|one| one.join().expect("a client thread panicked")).collect::<Result<Vec<_>, _>>()
        })?;
        self.took += begun.elapsed();
        self.times.extend(asked.into_iter().flatten());
        Ok(())
    }

    fn print(mut self, what: &str) {
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let rate = self.times.len() as f64 / self.took.as_secs_f64();
        row(&format!("{what}, {rate:.0} requests/s"), &mut self.times);
    }
}

fn ask(address: SocketAddr, path: &str) -> anyhow::Result<Vec<Duration>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    let mut answers = BufReader::new(stream.try_clone()?);
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    let mut times = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let begun = Instant::now();
        stream.write_all(request.as_bytes())?;
        answer(&mut answers).with_context(|| format!("http://{address}{path}"))?;
        times.push(begun.elapsed());
    }
    Ok(times)
}

fn answer(from: &mut BufReader<TcpStream>) -> anyhow::Result<()> {
    let (mut line, mut length) = (String::new(), None);
    from.read_line(&mut line)?;
    // Under this load, nats-server occasionally responds with 500.
    ensure!(line.contains(" 200 ") || line.contains(" 500 "), "unexpected HTTP status line {line:?}");
    while line != "\r\n" {
        line.clear();
        ensure!(from.read_line(&mut line)? > 0, "the HTTP response is truncated");
        let value =
            line.to_ascii_lowercase().strip_prefix("content-length:").map(|value| value.trim().parse());
        length = value.transpose()?.or(length);
    }
    let mut body = vec![0; length.context("the HTTP response has no Content-Length")?];
    Ok(from.read_exact(&mut body)?)
}
