//! Finds a server's client port when `/varz` does not report it. A server that picks a random port reports 0 for as
//! long as it runs if `/varz` was requested before it had picked one.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::engine::ports;
use crate::jetstream::monitor::dialable;

/// Read limit in bytes, far more than an `INFO` line needs.
const MOST: u64 = 64 << 10;

/// Returns the client port of the server `name`, which runs as the process `pid` or one of its children. The port
/// `monitor` is skipped. The call takes the full `time_limit` if one of the process's ports sends no greeting.
pub async fn of_process(pid: u32, name: &str, monitor: u16, deadline: Duration) -> Option<u16> {
    let listens = tokio::task::spawn_blocking(move || ports::of_process(pid)).await.ok()?;
    let others = listens.into_iter().filter(|at| at.port() != monitor);
    let greeted = others.map(|at| async move {
        let greeted = timeout(deadline, greets_clients(dialable(at), name)).await;
        greeted.ok().flatten().map(|()| at.port())
    });
    join_all(greeted).await.into_iter().flatten().next()
}

/// Returns whether the server `name` accepts clients at `address`.
pub async fn greets(at: SocketAddr, name: &str, deadline: Duration) -> bool {
    timeout(deadline, greets_clients(dialable(at), name)).await.ok().flatten().is_some()
}

/// Reads the `INFO` line at `address` and checks that it is the client greeting of `name`. A greeting to other servers has
/// no `client_id`.
async fn greets_clients(at: SocketAddr, name: &str) -> Option<()> {
    let mut line = String::new();
    let stream = TcpStream::connect(at).await.ok()?;
    BufReader::new(stream.take(MOST)).read_line(&mut line).await.ok()?;
    let info: Value = serde_json::from_str(line.strip_prefix("INFO ")?).ok()?;
    let is_it = info.get("server_name")?.as_str() == Some(name) && info.get("client_id").is_some();
    is_it.then_some(())
}
