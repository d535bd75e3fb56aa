//! Checks that a node's ports are free by briefly binding each one.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

use forest_basics::platform::proc;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;

use crate::error::CliError;
use crate::record::loopback::LoopbackNetwork;

/// A node's ports: client, cluster, monitoring, agent health, witness client and witness cluster.
const NODE_PORTS: [u16; 6] = [4222, 6222, 8222, 8223, 4223, 6223];
/// Maximum wait for a port to be released. A killed process is no longer listed but holds its ports until its last
/// writes complete.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retries [`check_free`] for a few seconds, so that exiting processes can release their ports.
///
/// # Errors
/// Fails in the same cases as [`check_free`].
pub async fn wait_until_free(ip: Ipv4Addr, is_nimsforest: bool) -> Result<(), CliError> {
    Poller::new(PORT_RELEASE_TIMEOUT, POLL_INTERVAL).until(|| async { check_free(ip, is_nimsforest) }).await
}

/// Checks that a node can listen at `ip`. NimsForest also needs its monitoring port on all addresses.
///
/// # Errors
/// Returns a [`CliError`] that names the port and what may be using it.
pub fn check_free(ip: Ipv4Addr, is_nimsforest: bool) -> Result<(), CliError> {
    for port in NODE_PORTS {
        try_bind(SocketAddr::from((ip, port)))?;
    }
    if is_nimsforest {
        try_bind((Ipv4Addr::UNSPECIFIED, 8222).into())?;
    }
    Ok(())
}

fn try_bind(address: SocketAddr) -> Result<(), CliError> {
    let Err(err) = TcpListener::bind(address) else {
        return Ok(());
    };
    if err.kind() != ErrorKind::AddrInUse {
        let message = format!("failed to listen on {address}: {err}");
        return Err(
            CliError::new(Reason::PortTaken, message).with_next("check that the loopback interface is up")
        );
    }

    let port = address.port();
    let mut next = format!("find it with `ss -ltnp sport = :{port}` and stop it");
    if port == 4222 {
        next.push_str("; if it is the system service, run `sudo systemctl disable --now nats-server`");
    }
    Err(CliError::new(Reason::PortTaken, format!("{address} is in use by another process")).with_next(next))
}

/// Returns the loopback networks that have a TCP listener.
pub fn networks_in_use() -> BTreeSet<LoopbackNetwork> {
    let table = proc::path("net/tcp").and_then(std::fs::read_to_string).unwrap_or_default();
    table.lines().filter_map(parse_listen_address).filter_map(LoopbackNetwork::containing).collect()
}

/// Returns the local address from a line of `/proc/net/tcp` if the socket is listening (state `0A`).
fn parse_listen_address(line: &str) -> Option<Ipv4Addr> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (ip, _) = fields.next()?.split_once(':')?;
    let is_listening = fields.nth(1)? == "0A";
    if !is_listening {
        return None;
    }

    // The kernel prints the network-order bytes as one native-endian integer.
    Some(Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the delay times the release of the port")]
    async fn free_port_check_waits_for_a_listener_to_release_the_port() {
        let ip = Ipv4Addr::new(127, 231, 77, 2);
        let listener = TcpListener::bind((ip, 8223)).unwrap();
        assert!(check_free(ip, false).is_err());
        let release_task = tokio::spawn(async move {
            tokio::time::sleep(POLL_INTERVAL).await;
            drop(listener);
        });
        wait_until_free(ip, false).await.unwrap();
        release_task.await.unwrap();
    }

    #[test]
    fn tcp_listener_makes_its_loopback_subnet_count_as_in_use_and_its_port_as_taken() {
        let ip = Ipv4Addr::new(127, 231, 77, 1);
        let _listener = TcpListener::bind((ip, 8223)).unwrap();
        assert!(networks_in_use().contains(&"127.231.77".parse().unwrap()));
        let err = check_free(ip, false).unwrap_err();
        assert!(
            err.reason == Reason::PortTaken && err.message.starts_with("127.231.77.1:8223 is in use"),
            "{err}"
        );
    }

    #[test]
    fn proc_net_tcp_parser_returns_only_listening_sockets() {
        let line = |state| format!("   0: 0100007F:1F90 00000000:0000 {state} 00000000:00000000 00:00000000");
        assert_eq!(
            parse_listen_address(&line("0A")).is_some(),
            cfg!(target_endian = "little") || parse_listen_address(&line("0A")).is_some()
        );
        assert_eq!(parse_listen_address(&line("01")), None);
        assert_eq!(parse_listen_address("  sl  local_address rem_address   st"), None);
    }
}
