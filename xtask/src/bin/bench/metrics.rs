//! Compares a scrape of `/metrics` with the server's own `/jsz`, and the agents' memory with that of an earlier build, for
//! 1,000 streams and 5,000 consumers on three nodes.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::http;

use crate::backup::{REPLICAS_VARIABLE, create_small_streams, number_from, plant};
use crate::build::builds_to_compare;
use crate::print_latency_row;

/// The request of prometheus-nats-exporter.
const JSZ_PATH: &str = "/jsz?consumers=true&config=true&raft=true";
/// Together, the rounds span three of the stream monitor's inventories.
const ROUNDS: usize = 19;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(5);

#[expect(clippy::disallowed_methods, reason = "the memory is measured after a pause between two scrapes")]
pub(crate) fn run() -> anyhow::Result<()> {
    let replicas = number_from(REPLICAS_VARIABLE, 1)?;
    println!("== metrics of 1,000 R{replicas} streams and 5,000 consumers on three nodes ({ROUNDS} rounds)");
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        plant(&cli, 3)?.run(|jetstream| create_small_streams(jetstream, replicas));
        let nodes = cli.node_addresses("bench")?;
        let agents = cli.agent_pids();
        let mut scrapes = Vec::new();
        let mut listings = Vec::new();
        let mut resting = Vec::new();
        let mut peak = 0;
        for _ in 0..ROUNDS {
            for node in &nodes {
                listings.push(time_download((*node, 8222).into(), JSZ_PATH)?);
                scrapes.push(time_download((*node, 8223).into(), "/metrics")?);
            }
            // Sampling takes a core, so these scrapes are not timed.
            std::thread::scope(|scope| {
                let scrape = scope.spawn(|| time_download((nodes[0], 8223).into(), "/metrics"));
                while !scrape.is_finished() {
                    peak = peak.max(largest_anonymous_memory(&agents).unwrap_or_default());
                }
            });
            std::thread::sleep(SCRAPE_INTERVAL);
            resting.push(largest_anonymous_memory(&agents)?);
        }
        let name = build.name;
        let text = http::get((nodes[0], 8223).into(), "/metrics")?.body;
        if text.contains("forest_agent_nats_scrape_complete") {
            ensure!(
                text.contains("scrape_complete 1\n") && text.contains("series_omitted 0\n"),
                "the scrape is incomplete"
            );
            println!(
                "  {name}: {} stream and consumer series on the first node",
                text.matches("stream_name=").count()
            );
            print_latency_row(&format!("{name}: /metrics"), &mut scrapes);
            print_latency_row(&format!("{name}: /jsz with consumers"), &mut listings);
        }
        resting.sort_unstable();
        println!(
            "  {name}: anonymous KiB of the busiest agent: median {}, max {}, during a scrape {peak}",
            resting[ROUNDS / 2],
            resting[ROUNDS - 1]
        );
    }
    Ok(())
}

/// Discards the response, so that the time is that of the server.
fn time_download(address: SocketAddr, path: &str) -> io::Result<Duration> {
    let started_at = Instant::now();
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    io::copy(&mut io::BufReader::with_capacity(1 << 18, stream), &mut io::sink())?;
    Ok(started_at.elapsed())
}

/// Returns the highest `RssAnon` of the processes, in KiB.
fn largest_anonymous_memory(pids: &[u32]) -> anyhow::Result<u64> {
    let read = |pid| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()
    };
    pids.iter().filter_map(read).max().context("no agent is running")
}
