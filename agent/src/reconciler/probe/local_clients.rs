//! Counts the engine's clients and their messages, without the agents' own connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_core::nats::monitor::ConnzEntry;
use forest_jetstream::client::AGENT_CLIENT_NAME;
use forest_jetstream::monitor::MonitoringClient;

use crate::node::EngineProbeResult;

/// Minimum time over which a rate is measured. Probes can be milliseconds apart.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(1);

/// Values of which at least one changes whenever a client connects or disconnects.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ConnectionFingerprint {
    pid: u32,
    open: u64,
    accepted: u64,
}

/// Counts the engine's clients and their messages. The server's own totals include the agents' requests, so it adds up the
/// counters of the connections. It sends no request while the engine has no clients.
#[derive(Default)]
pub(super) struct EngineClientCounter {
    last_count: Option<(ConnectionFingerprint, u64)>,
    is_confirmed: bool,
    /// The messages from each connection in the last listing, by its number.
    messages_by_connection: BTreeMap<u64, u64>,
    highest_connection: Option<u64>,
    /// Number of messages that clients have sent since the first listing.
    pub(super) messages: u64,
}

impl EngineClientCounter {
    /// Returns the number of clients of the probed `engine` and its pid, or `None` if it does not respond at `address`.
    pub(super) async fn count(
        &mut self,
        monitor: &MonitoringClient,
        address: SocketAddr,
        engine: Option<(&EngineProbeResult, u32)>,
    ) -> Option<u64> {
        let (engine, pid) = engine?;
        let varz = engine.varz.as_ref().ok()?;
        let fingerprint =
            ConnectionFingerprint { pid, open: varz.connections, accepted: varz.total_connections };

        if self.last_count.is_some_and(|(last, _)| last.pid != pid) {
            *self = Self::default();
        }
        if self.is_confirmed && self.last_count == Some((fingerprint, 0)) {
            return Some(0);
        }

        let mut connz = monitor.connz(address).await.ok()?;
        let count = connz.count_except(|connection| connection.name == AGENT_CLIENT_NAME);

        // A client may have come and gone between two probes.
        if self.last_count.is_none_or(|(last, _)| last != fingerprint) {
            connz
                .connections
                .extend(monitor.closed_connections(address).await.unwrap_or_default().connections);
        }
        self.add_messages(&connz.connections);

        // A connection has no name until it has sent CONNECT, so a count is reused only once it has been seen twice.
        self.is_confirmed = self.last_count.replace((fingerprint, count)) == Some((fingerprint, count));
        Some(count)
    }

    fn add_messages(&mut self, connections: &[ConnzEntry]) {
        let clients = connections.iter().filter(|connection| connection.name != AGENT_CLIENT_NAME);
        let current: BTreeMap<u64, u64> = clients.map(|client| (client.cid, client.in_msgs)).collect();
        for (number, messages) in &current {
            // The messages of an older connection that was not listed may be of any age.
            let is_new = self.highest_connection.is_some_and(|highest| *number > highest);
            let earlier =
                self.messages_by_connection.get(number).unwrap_or(if is_new { &0 } else { messages });
            self.messages = self.messages.saturating_add(messages.saturating_sub(*earlier));
        }
        self.highest_connection =
            self.highest_connection.max(connections.iter().map(|connection| connection.cid).max());
        self.messages_by_connection = current;
    }
}

/// Turns the readings of a counter into its increase per second.
#[derive(Default)]
pub(super) struct RateMeter {
    previous: Option<(Instant, u64)>,
    rate: Option<f64>,
}

impl RateMeter {
    /// Records `total`, and returns the rate. There is none after the first reading, or after the counter was reset.
    pub(super) fn record(&mut self, total: u64) -> Option<f64> {
        if self.previous.is_none_or(|(time, _)| time.elapsed() >= MIN_RATE_WINDOW) {
            self.rate = self.previous.replace((Instant::now(), total)).and_then(|(time, earlier)| {
                Some(
                    f64::from(u32::try_from(total.checked_sub(earlier)?).ok()?)
                        / time.elapsed().as_secs_f64(),
                )
            });
        }
        self.rate
    }
}
