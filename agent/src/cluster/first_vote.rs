//! The order in which two servers start that are to elect their first leader: the second once the first takes routes.
//!
//! One that dials too early tries again only a second later; by then both have called for a vote, and the next one comes
//! 4 to 9 s after that (measured on 2.15.1).

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::jetstream::monitor::dialable;

/// A server that is about to be started takes routes within so long, or later than it is waited for.
const STARTS: Duration = Duration::from_secs(3);
/// Between two tries to reach its route port.
const DIAL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits, for a moment, until a server takes routes at `at`. One that does not come holds nobody back.
pub async fn until_listens(at: SocketAddr) {
    let listens = async {
        while TcpStream::connect(dialable(at)).await.is_err() {
            sleep(DIAL_INTERVAL).await;
        }
    };
    let _ = timeout(STARTS, listens).await;
}
