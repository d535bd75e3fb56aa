//! A connection flood on the agent's HTTP port neither blocks reconciliation nor locks out other clients.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use forest_tests::flood::ConnectionFlood;
use forest_tests::node::{agent_binary, node_builder};
use forest_tests::wait::wait_until;
use forest_tests::{executables, nats, process};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// Maximum memory use of the agent, in bytes.
const MAX_MEMORY_BYTES: u64 = 64 << 20;

#[test]
#[ignore = "slow: make test-slow"]
fn agent_responds_and_restarts_nats_server_in_bounded_memory_during_an_http_connection_flood() {
    // Test with the systemd unit's file descriptor limit (or the hard limit, if that is lower) and with a very low one.
    for limit in ["65536 2>/dev/null || ulimit -n $(ulimit -Hn)", "256"] {
        let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
        let limited = grove.path("limited");
        let agent = agent_binary().display().to_string();
        executables::write_script(&limited, &format!("#!/bin/sh\nulimit -n {limit}\nexec {agent} \"$@\"\n"));
        grove.start_with_binary(&limited);
        grove.wait_until_healthy();
        let engine = grove.engine_pid();

        let flood = ConnectionFlood::start(grove.health_address(), 10_000);
        let killed_at = Instant::now();
        process::signal(engine, Signal::KILL);
        let mut latencies = Vec::new();
        let mut memory = 0;
        wait_until("a new engine is healthy", || {
            let requested_at = Instant::now();
            // The test only requires a response during the flood.
            let health = grove.health();
            latencies.push(requested_at.elapsed());
            memory = memory.max(process::resident_memory(grove.agent_pid()));
            let pid = health["engine"]["pid"].as_u64().filter(|pid| *pid != u64::from(engine));
            pid.filter(|_| health["checks"]["nats:server"][0]["status"] == "pass")
        });
        let recovery_time = killed_at.elapsed();
        latencies.sort();
        let p90 = latencies[latencies.len() * 9 / 10];
        println!(
            "{limit}: recovered in {recovery_time:?}, {} responses, p90 {p90:?}, {} KiB",
            latencies.len(),
            memory >> 10
        );
        assert!(memory < MAX_MEMORY_BYTES, "the agent uses {} MiB of memory", memory >> 20);
        drop(flood);
        grove.wait_until_healthy();
        assert_eq!(grove.stop(), Some(0));
    }
}

/// Number of simulated browsers that show the node's web page.
const PAGE_COUNT: u8 = 100;
/// Number of browsers per source address.
const PAGES_PER_ADDRESS: u8 = 15;

async fn get(to: SocketAddr, from: Ipv4Addr, path: &str) -> BufReader<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    let mut stream = socket.connect(to).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    BufReader::new(stream)
}

/// Loads the web page, and returns its size in bytes.
async fn load_page(to: SocketAddr, from: Ipv4Addr) -> usize {
    // A response that does not start within five seconds is aborted, and the page then tries again.
    for _ in 0..20 {
        let mut page = String::new();
        let read = get(to, from, "/").await.read_to_string(&mut page).await;
        if read.is_ok() && page.contains("</html>") {
            return page.len();
        }
    }
    panic!("failed to load the page in 20 attempts");
}

#[test]
#[ignore = "slow: make test-slow"]
fn hundred_open_status_web_pages_refresh_at_once_without_blocking_the_agent() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    let to = grove.health_address();
    let runtime = Runtime::new().unwrap();
    let mut pages = JoinSet::new();
    for n in 0..PAGE_COUNT {
        let from = Ipv4Addr::new(127, 0, 78, n / PAGES_PER_ADDRESS + 1);
        pages.spawn_on(load_page(to, from), runtime.handle());
    }
    process::signal(engine, Signal::KILL);
    let sizes = runtime.block_on(pages.join_all());
    assert_eq!(sizes.len(), usize::from(PAGE_COUNT));
    grove.wait_until_healthy();
    let memory = process::resident_memory(grove.agent_pid());
    println!("{PAGE_COUNT} pages of {} bytes, {} KiB", sizes[0], memory >> 10);
    assert!(memory < MAX_MEMORY_BYTES, "the agent uses {} MiB of memory", memory >> 20);
    assert_eq!(grove.stop(), Some(0));
}
