//! Finds the ports that must be closed so that NimsForest's random client port is closed before the process starts.
//!
//! The kernel picks that port from its ephemeral range, and nftables cannot match the owner of a listening socket. The
//! whole range is therefore closed to new connections, except for the ports on which other programs listen.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;

use procfs::process::{Process, all_processes};

use crate::servers::engine::nimsforest::STORE_VARIABLE;
use crate::servers::engine::ports;

/// The file that holds the ephemeral port range, for IPv6 too.
const PORT_RANGE_FILE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The range that is closed if the kernel's range cannot be read.
const UNPRIVILEGED_PORTS: RangeInclusive<u16> = 1024..=u16::MAX;

/// A range of ports that is closed to new connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedPortRange {
    pub ports: RangeInclusive<u16>,
    /// The ports in the range that stay open.
    pub exceptions: BTreeSet<u16>,
}

impl ClosedPortRange {
    /// Returns the range that contains any port that a NimsForest on the store `data_dir` may pick. Another program's
    /// port is an exception if the address on which it listens `is_reachable`. This call blocks.
    pub fn for_nimsforest(data_dir: &Path, is_reachable: fn(IpAddr) -> bool) -> Self {
        let text = std::fs::read_to_string(PORT_RANGE_FILE).unwrap_or_default();
        let range = parse_range(&text).unwrap_or(UNPRIVILEGED_PORTS);
        let listening = || -> BTreeSet<u16> {
            let reachable = ports::listeners().filter(|(address, _)| is_reachable(address.ip()));
            reachable.map(|(address, _)| address.port()).filter(|port| range.contains(port)).collect()
        };
        let mut exceptions = listening();
        if !exceptions.is_empty() {
            let own = nimsforest_ports(data_dir);
            // List the ports again, because NimsForest may have exited before its process was found.
            let still_listening = listening();
            exceptions.retain(|port| !own.contains(port) && still_listening.contains(port));
        }
        Self { ports: range, exceptions }
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let mut bounds = text.split_whitespace().map(str::parse::<u16>);
    Some(bounds.next()?.ok()?..=bounds.next()?.ok()?)
}

/// Returns the ports on which NimsForest listens. The process is found by its environment, because it may have started
/// after the caller observed the engine's pid.
fn nimsforest_ports(data_dir: &Path) -> BTreeSet<u16> {
    let uses_store = |process: &Process| {
        let environment = process.environ().unwrap_or_default();
        environment.get(OsStr::new(STORE_VARIABLE)).is_some_and(|store| Path::new(store) == data_dir)
    };
    let processes = all_processes().into_iter().flatten().flatten().filter(uses_store);
    let addresses = processes.flat_map(|process| ports::listen_addresses(process.pid.unsigned_abs()));
    addresses.map(|address| address.port()).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn ephemeral_ports_of_other_programs_stay_open_and_those_of_nimsforest_do_not() {
        let store = tempfile::tempdir().unwrap();
        let [other, own] = [(); 2].map(|()| TcpListener::bind("0.0.0.0:0").unwrap());
        let [other_port, own_port] = [&other, &own].map(|listener| listener.local_addr().unwrap().port());
        let mut engine = Command::new("sleep")
            .arg("600")
            .env(STORE_VARIABLE, store.path())
            .stdin(OwnedFd::from(own))
            .spawn()
            .unwrap();
        // The environment of a process is briefly empty during its exec.
        let _ = (0..10_000).any(|_| !nimsforest_ports(store.path()).is_empty());
        let closed = ClosedPortRange::for_nimsforest(store.path(), |_| true);
        engine.kill().unwrap();
        engine.wait().unwrap();
        assert!(closed.ports.contains(&own_port) && !closed.exceptions.contains(&own_port), "{closed:?}");
        assert!(closed.exceptions.contains(&other_port), "{closed:?}");
    }
}
