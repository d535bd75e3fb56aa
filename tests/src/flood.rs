//! Floods one port with thousands of stalled connections from dedicated source addresses. Closed connections reconnect,
//! until the flood is dropped.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};

use crate::node::built_binary;

/// Maximum connections per process of a connection flood, because the clients have a file descriptor limit too.
const MAX_CONNECTIONS_PER_PROCESS: usize = 500;

/// The processes that generate a TCP connection flood, each with its own source address.
#[derive(Debug)]
pub struct ConnectionFlood(Vec<Child>);

impl ConnectionFlood {
    /// Starts a TCP connection flood against `target`, which must be in 127.0.0.0/8. Half of the `connections` send an
    /// incomplete request, and the others send nothing. Returns once every connection has been established or has
    /// failed.
    ///
    /// # Panics
    /// Panics if a process cannot be started or exits.
    #[must_use]
    pub fn start(target: SocketAddr, connections: usize) -> Self {
        let sources = connections.div_ceil(MAX_CONNECTIONS_PER_PROCESS);
        let child = |n: usize| {
            let source = Ipv4Addr::new(
                127,
                0,
                77,
                u8::try_from(n + 1).expect("a flood supports at most 255 processes"),
            );
            let mut command = Command::new(built_binary("flood"));
            command.args([target.to_string(), source.to_string()]);
            command.args([["half", "idle"][n % 2], &MAX_CONNECTIONS_PER_PROCESS.to_string()]);
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("failed to start a flood process")
        };
        let mut flood = Self((0..sources).map(child).collect());
        for child in &mut flood.0 {
            let first_line = child.stdout.take().and_then(|out| BufReader::new(out).lines().next());
            assert!(
                matches!(first_line, Some(Ok(line)) if line == "open"),
                "a flood process exited before it opened its connections"
            );
        }
        flood
    }
}

impl Drop for ConnectionFlood {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
