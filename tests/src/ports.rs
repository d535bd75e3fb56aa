//! Reserves TCP ports for a test. An ephemeral port that is bound and released again is not safe, because an outgoing
//! connection or another test can take it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};

/// A free local TCP port, reserved against other tests until this value is dropped.
#[derive(Debug)]
pub struct ReservedPort {
    /// The port number, which is below the kernel's ephemeral range.
    pub number: u16,
    /// By convention, the test that binds a UDP port owns the TCP port with the same number.
    _reservation: UdpSocket,
}

/// Reserves a free port.
#[must_use]
pub fn reserve_port() -> ReservedPort {
    loop {
        // Higher numbers are the fixed ports of the engine tests, each of which uses its own address.
        let number = rand::random_range(10_000..24_000);
        let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)) else { continue };
        let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        if any.iter().all(|ip| is_free(*ip, number)) {
            return ReservedPort { number, _reservation: reservation };
        }
    }
}

/// Returns whether the port is unused on `ip`. An unsupported address family counts as free.
fn is_free(ip: IpAddr, port: u16) -> bool {
    TcpListener::bind((ip, port)).map_or_else(|err| err.kind() != io::ErrorKind::AddrInUse, |_| true)
}
