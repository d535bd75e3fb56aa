//! Start order for the two servers that elect the first meta leader: the second starts once the first accepts routes.
//!
//! A server that dials too early retries only after a second. By then both have started an election, and the next one
//! follows 4 to 9 s later (measured on 2.15.1).

use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::monitor::dial_address;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Maximum wait for the first of the two bootstrapping servers to accept routes before the second starts.
const ROUTE_PORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to connect to the route port.
const DIAL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits briefly for a server to accept routes at `addr`. A timeout is ignored, so a missing server does not block the
/// start.
pub async fn wait_for_route_port(addr: SocketAddr) {
    let is_listening = || async { TcpStream::connect(dial_address(addr)).await.is_ok() };
    // The timeout is outside the poller so that it also ends a connection attempt that gets no response.
    let _ =
        timeout(ROUTE_PORT_TIMEOUT, Poller::without_timeout(DIAL_INTERVAL).until_true(is_listening)).await;
}
