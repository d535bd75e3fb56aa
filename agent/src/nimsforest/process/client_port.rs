//! Finds a server's client port when `/varz` does not report it. A server that picks a random port reports 0 for as
//! long as it runs if `/varz` was requested before it had picked one.

use std::net::SocketAddr;
use std::time::Duration;

use forest_jetstream::monitor::dial_address;
use futures::future::ready;
use futures::stream::{FuturesUnordered, StreamExt as _};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::servers::engine::ports;

/// Read limit in bytes, far more than an `INFO` line needs.
const MAX_INFO_BYTES: u64 = 64 << 10;

/// Returns the client port of the server `name`, which runs as the process `pid` or one of its children. The port
/// `monitor` is skipped. `time_limit` bounds the wait for a greeting, which the process's HTTP ports never send.
pub async fn find_for_process(pid: u32, name: &str, monitor: u16, time_limit: Duration) -> Option<u16> {
    let listen_addrs = tokio::task::spawn_blocking(move || ports::listen_addresses(pid)).await.ok()?;
    let candidates = listen_addrs.into_iter().filter(|address| address.port() != monitor);
    let probes = candidates
        .map(|address| async move { connect(address, name, time_limit).await.map(|_| address.port()) });
    probes.collect::<FuturesUnordered<_>>().filter_map(ready).next().await
}

/// Returns a connection to `address` if the server `name` accepts clients there. Its greeting has been read.
pub async fn connect(address: SocketAddr, name: &str, time_limit: Duration) -> Option<TcpStream> {
    timeout(time_limit, read_client_greeting(dial_address(address), name)).await.ok().flatten()
}

/// Returns whether the server `name` greets on the port `address`, of whatever kind that is.
pub async fn is_greeting(address: SocketAddr, name: &str, time_limit: Duration) -> bool {
    matches!(timeout(time_limit, read_greeting(address, name)).await, Ok(Some(_)))
}

/// A greeting to other servers has no `client_id`.
async fn read_client_greeting(address: SocketAddr, name: &str) -> Option<TcpStream> {
    let (stream, info) = read_greeting(address, name).await?;
    info.get("client_id").map(|_| stream)
}

/// Reads the `INFO` line at `address`, and checks that it is that of `name`.
async fn read_greeting(address: SocketAddr, name: &str) -> Option<(TcpStream, Value)> {
    let mut line = String::new();
    let mut stream = TcpStream::connect(address).await.ok()?;
    BufReader::new((&mut stream).take(MAX_INFO_BYTES)).read_line(&mut line).await.ok()?;

    let info: Value = serde_json::from_str(line.strip_prefix("INFO ")?).ok()?;
    if info["server_name"] == name { Some((stream, info)) } else { None }
}
