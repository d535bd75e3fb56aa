//! Counts the engine's clients, without the agents' own connections.

use std::net::SocketAddr;

use forest_jetstream::client::AGENT_CLIENT_NAME;
use forest_jetstream::monitor::MonitoringClient;

use crate::node::EngineProbeResult;

/// Values of which at least one changes whenever a client connects or disconnects.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ConnectionFingerprint {
    pid: u32,
    open: u64,
    accepted: u64,
}

/// Counts the engine's clients. It lists the connections only if they have changed, because the list can be long.
#[derive(Default)]
pub(super) struct EngineClientCounter {
    last_count: Option<(ConnectionFingerprint, u64)>,
    is_confirmed: bool,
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
        if let Some((_, count)) =
            self.last_count.filter(|(last, _)| self.is_confirmed && *last == fingerprint)
        {
            return Some(count);
        }
        let connz = monitor.connz(address).await.ok()?;
        let count = connz.count_except(|connection| connection.name == AGENT_CLIENT_NAME);
        // A connection has no name until it has sent CONNECT, so a count is reused only once it has been seen twice.
        self.is_confirmed = self.last_count.replace((fingerprint, count)) == Some((fingerprint, count));
        Some(count)
    }
}
