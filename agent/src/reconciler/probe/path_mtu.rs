//! Finds out whether the network to a peer silently drops large packets.
//!
//! Connections over such a path open, and then stall at their first full segment. The measurement sends the peer's agent
//! requests that each fill one packet of a chosen size, so it needs neither ICMP nor privileges. It covers only this
//! direction, because the peer measures the other.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;

/// The size of a packet that every path carries (RFC 791).
const MIN_PACKET_BYTES: u16 = 576;
/// The size of the largest jumbo frames. The kernel sends less if the MTU of either end is lower.
const MAX_PACKET_BYTES: u16 = 9216;
/// Timeout for the largest packet. It outlasts the three seconds after which a kernel with `tcp_mtu_probing` copes by itself.
const FIRST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each further packet, in addition to some round trips. It allows for two retransmissions.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time from the start of one measurement to that of the next.
const MIN_INTERVAL: Duration = Duration::from_secs(10);

/// The result of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathState {
    Intact,
    /// Packets of more bytes than this are dropped.
    DropsAbove(u16),
    /// The agent did not respond, or the results contradict each other.
    Unknown,
}

/// Measures the path to one peer in the background: once, whenever a route is lost or missing, and until it is intact.
#[derive(Debug)]
pub(super) struct PathMtuMonitor {
    state: PathState,
    measurement: JoinSet<PathState>,
    next_start: Instant,
    route_count: usize,
    has_lost_route: bool,
}

impl PathMtuMonitor {
    /// Returns a monitor that measures nothing before `first_start`.
    pub(super) fn new(first_start: Instant) -> Self {
        Self {
            state: PathState::Unknown,
            measurement: JoinSet::new(),
            next_start: first_start,
            route_count: 0,
            has_lost_route: false,
        }
    }

    /// Records the number of route connections to the peer. Its `agent` is `None` while the peer is unreachable.
    pub(super) fn update(&mut self, agent: Option<SocketAddr>, route_count: usize) {
        // The idle connections of a pool survive, so the peer may never lose all of them.
        self.has_lost_route |= route_count < self.route_count || route_count == 0;
        self.route_count = route_count;
        if let Some(Ok(state)) = self.measurement.try_join_next() {
            self.state = state;
        }

        let Some(agent) = agent.filter(|agent| !agent.ip().is_loopback()) else {
            self.state = PathState::Unknown;
            return;
        };
        let is_in_doubt = self.has_lost_route || self.state != PathState::Intact;
        if is_in_doubt && self.measurement.is_empty() && Instant::now() >= self.next_start {
            self.has_lost_route = false;
            self.next_start = Instant::now() + MIN_INTERVAL;
            self.measurement.spawn(async move {
                measure(|bytes, patience| arrives(agent, bytes, patience)).await.unwrap_or(PathState::Unknown)
            });
        }
    }

    /// Returns the size of the largest packet that arrives, if larger ones are dropped.
    pub(super) fn max_packet_bytes(&self) -> Option<u16> {
        match self.state {
            PathState::DropsAbove(bytes) => Some(bytes),
            PathState::Intact | PathState::Unknown => None,
        }
    }
}

/// Searches for the largest packet that `arrives` within a timeout.
async fn measure<F>(arrives: impl Fn(u16, Duration) -> F) -> io::Result<PathState>
where
    F: Future<Output = io::Result<bool>>,
{
    if arrives(MAX_PACKET_BYTES, FIRST_TIMEOUT).await? {
        return Ok(PathState::Intact);
    }
    if !arrives(MIN_PACKET_BYTES, SEARCH_TIMEOUT).await? {
        return Ok(PathState::Unknown);
    }

    let mut passing = MIN_PACKET_BYTES;
    let mut dropped = MAX_PACKET_BYTES;
    while dropped - passing > 1 {
        let middle = passing.midpoint(dropped);
        if arrives(middle, SEARCH_TIMEOUT).await? {
            passing = middle;
        } else {
            dropped = middle;
        }
    }

    // A busy agent or a short outage fails packets of any size, so the boundary must show a second time.
    let is_confirmed = !arrives(dropped, SEARCH_TIMEOUT).await? && arrives(passing, SEARCH_TIMEOUT).await?;
    Ok(if is_confirmed { PathState::DropsAbove(passing) } else { PathState::Unknown })
}

/// Returns whether the `agent` responds to a request in an IP packet of `packet_bytes`, or of the MTU if that is lower.
async fn arrives(agent: SocketAddr, packet_bytes: u16, patience: Duration) -> io::Result<bool> {
    const START: &str = "GET /livez HTTP/1.1\r\nHost: agent\r\nConnection: close\r\nPadding: ";
    const END: &str = "\r\n\r\n";

    // These are the sizes of the IP and TCP headers. The kernel itself subtracts that of the TCP options.
    let (socket, header_bytes) =
        if agent.is_ipv4() { (TcpSocket::new_v4()?, 40) } else { (TcpSocket::new_v6()?, 60) };
    SockRef::from(&socket).set_tcp_mss(u32::from(packet_bytes - header_bytes))?;
    let started_at = Instant::now();
    let mut stream = timeout(REQUEST_TIMEOUT, socket.connect(agent)).await??;
    let round_trip = started_at.elapsed();

    let segment_bytes = SockRef::from(&stream).tcp_mss()? as usize;
    let padding = "x".repeat(segment_bytes.saturating_sub(START.len() + END.len()));
    stream.write_all([START, &padding, END].concat().as_bytes()).await?;

    match timeout(patience + round_trip * 4, stream.read_u8()).await {
        Ok(response) => response.map(|_| true),
        Err(_) => {
            // The kernel would otherwise retransmit the packet for minutes.
            SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
            Ok(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn measurement_finds_the_largest_packet_that_arrives() {
        for (limit, expected) in [
            (u16::MAX, PathState::Intact),
            (1450, PathState::DropsAbove(1450)),
            (1499, PathState::DropsAbove(1499)),
            (0, PathState::Unknown),
        ] {
            assert_eq!(measure(|bytes, _| ready(Ok(bytes <= limit))).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn agent_that_stalls_or_recovers_during_a_measurement_is_no_limit() {
        for answered in [1..3, 1..usize::MAX, 5..usize::MAX] {
            let count = Cell::new(0);
            let arrives = |_, _| ready(Ok(answered.contains(&count.replace(count.get() + 1))));

            assert_eq!(measure(arrives).await.unwrap(), PathState::Unknown, "{answered:?}");
        }
    }
}
