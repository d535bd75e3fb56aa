//! Checks that a node's ports are free by briefly binding each one.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::Duration;

use forest_basics::platform::proc;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use procfs_core::net::{TcpNetEntries, TcpState};
use procfs_core::{ExplicitSystemInfo, FromBufReadSI as _};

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
    networks_with_listener(&proc::path("net/tcp").and_then(std::fs::read).unwrap_or_default())
}

/// Returns the loopback networks that have a listener in `table`, which has the format of `/proc/net/tcp`.
fn networks_with_listener(table: &[u8]) -> BTreeSet<LoopbackNetwork> {
    // The crate `procfs` would find these itself, but does not build for macOS. Only the byte order matters here.
    let is_little_endian = cfg!(target_endian = "little");
    let system =
        ExplicitSystemInfo { is_little_endian, boot_time_secs: 0, ticks_per_second: 0, page_size: 0 };

    let sockets = TcpNetEntries::from_buf_read(table, &system).map(|table| table.0).unwrap_or_default();
    let networks = sockets.iter().filter_map(|socket| match socket.local_address {
        SocketAddr::V4(address) if socket.state == TcpState::Listen => {
            LoopbackNetwork::containing(*address.ip())
        }
        _ => None,
    });
    networks.collect()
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
    fn only_listeners_count_and_their_addresses_are_read_in_the_byte_order_of_the_kernel() {
        // The kernel prints the bytes of an address as one integer. Reversed, each of these is in another network.
        let row = |ip: [u8; 4], state: &str| {
            format!("0: {:08X}:1F90 00000000:0000 {state} 0:0 00:0 0 1000 0 7\n", u32::from_ne_bytes(ip))
        };
        let listener = row([127, 3, 4, 127], "0A");
        let connection = row([127, 5, 6, 127], "01");

        let networks = networks_with_listener(format!("sl local_address\n{listener}{connection}").as_bytes());

        assert_eq!(networks, BTreeSet::from(["127.3.4".parse().unwrap()]));
    }
}
