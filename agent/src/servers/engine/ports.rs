//! Finds the process that listens on a TCP port, and the ports on which a process listens.
//!
//! This module reads only `/proc`. Identifying another user's process requires permission to inspect it.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use procfs::FromBufReadSI as _;
use procfs::net::{TcpNetEntries, TcpNetEntry};
use procfs::process::{FDInfo, FDTarget, Process, all_processes};

/// The process that listens on a port.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
pub enum PortOwner {
    /// The port is held by a process whose pid and name are known.
    #[displaydoc("pid {pid} ({name})")]
    Process {
        pid: u32,
        /// The kernel's name for the process, at most 15 bytes before escaping.
        name: String,
    },
    /// The port is held by a process that the agent has no permission to identify.
    #[displaydoc("a process of another user")]
    Unidentified,
}

/// Returns the process that listens on `port` at an address that conflicts with `ip`, if any. Without an `ip`, every
/// address conflicts. Blocks for a few milliseconds.
pub fn find_owner(ip: Option<IpAddr>, port: u16) -> Option<PortOwner> {
    let conflicts = |(address, _): &(SocketAddr, u64)| address.port() == port && overlaps(address.ip(), ip);
    let inodes: HashSet<u64> = listeners().filter(conflicts).map(|(_, inode)| inode).collect();
    if inodes.is_empty() {
        return None;
    }
    let owns_socket = |process: &Process| !socket_inodes(process).is_disjoint(&inodes);
    let process = all_processes().into_iter().flatten().flatten().find(owns_socket);
    Some(process.map_or(PortOwner::Unidentified, |process| {
        let name = process.stat().map(|stat| stat.comm).unwrap_or_default();
        PortOwner::Process { pid: process.pid.unsigned_abs(), name: name.escape_default().to_string() }
    }))
}

/// Returns the listen addresses of the process `pid` and its direct children. Blocks for a few milliseconds.
pub fn listen_addresses(pid: u32) -> Vec<SocketAddr> {
    let process = |pid: u32| Process::new(i32::try_from(pid).ok()?).ok();
    let Some(parent) = process(pid) else { return Vec::new() };
    let children = parent.tasks().into_iter().flatten().flatten().filter_map(|task| task.children().ok());
    let children: Vec<_> = children.flatten().filter_map(process).collect();
    let inodes: HashSet<u64> = children.iter().chain([&parent]).flat_map(socket_inodes).collect();
    listeners().filter(|(_, inode)| inodes.contains(inode)).map(|(address, _)| address).collect()
}

/// Returns the address and inode of every listening TCP socket.
pub fn listeners() -> impl Iterator<Item = (SocketAddr, u64)> {
    ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(read_listeners).flatten().map(|socket| {
        let address = socket.local_address;
        (SocketAddr::new(address.ip().to_canonical(), address.port()), socket.inode)
    })
}

/// Reads the listening sockets from the table at `path`. They come first (see the kernel's `proc_net_tcp.rst`), so this
/// skips the connections, of which a server can have thousands.
fn read_listeners(path: &str) -> Option<Vec<TcpNetEntry>> {
    let lines = BufReader::new(File::open(path).ok()?).lines().map_while(Result::ok);
    let is_header_or_listener = |line: &String| matches!(line.split_whitespace().nth(3), Some("st" | "0A"));
    let table = lines.take_while(is_header_or_listener).collect::<Vec<_>>().join("\n");
    Some(TcpNetEntries::from_buf_read(table.as_bytes(), procfs::current_system_info()).ok()?.0)
}

/// Returns the inodes of the sockets that a process has open.
fn socket_inodes(process: &Process) -> HashSet<u64> {
    let inode = |fd: FDInfo| match fd.target {
        FDTarget::Socket(inode) => Some(inode),
        _ => None,
    };
    process.fd().into_iter().flatten().flatten().filter_map(inode).collect()
}

fn overlaps(bound: IpAddr, requested: Option<IpAddr>) -> bool {
    requested
        .is_none_or(|requested| bound.is_unspecified() || requested.is_unspecified() || bound == requested)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn port_owner_lookup_finds_the_current_process_for_a_port_it_listens_on() {
        for address in ["127.0.0.1:0", "[::1]:0", "0.0.0.0:0"] {
            let socket = TcpListener::bind(address).unwrap();
            let bound = socket.local_addr().unwrap();
            let Some(PortOwner::Process { pid, name }) = find_owner(Some(bound.ip()), bound.port()) else {
                panic!("no owning process found for {address}")
            };
            assert_eq!(pid, std::process::id());
            assert!(!name.is_empty());
            assert!(listen_addresses(pid).contains(&bound));
        }
    }

    #[test]
    fn port_owner_lookup_ignores_a_listener_on_the_same_port_of_another_address() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_eq!(find_owner(Some("127.0.0.2".parse().unwrap()), port), None);
        assert!(find_owner(Some("0.0.0.0".parse().unwrap()), port).is_some());
    }
}
