//! Responses about one server and its routes.

use std::time::Duration;

use forest_basics::time::parse_duration;
use serde::Deserialize;

/// The `/varz` response: general server information.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Varz {
    /// The server name. An engine is named after its node id.
    pub server_name: String,
    /// The server version, such as `2.15.1`.
    pub version: String,
    /// Address that clients connect to; may be unspecified.
    pub host: String,
    /// Port that clients connect to. A random port is reported as 0 permanently if `/varz` was queried before the
    /// server chose it.
    pub port: u16,
    /// Time of the last configuration load, in RFC 3339 format.
    pub config_load_time: String,
    /// The server's cluster. A standalone server has the default value.
    pub cluster: VarzCluster,
    /// The server's JetStream settings.
    pub jetstream: VarzJetStream,
    /// The server tags, by which streams are placed.
    pub tags: Vec<String>,
    /// CPU usage in percent of one core.
    pub cpu: f64,
    /// Resident memory of the server process in bytes.
    pub mem: u64,
    /// Number of route connections, of which there can be several to each peer.
    pub routes: usize,
    /// Number of connected clients.
    pub connections: u64,
    /// Number of client connections that the server has accepted since it started.
    pub total_connections: u64,
    /// Maximum number of client connections. A negative value means that no clients are accepted.
    pub max_connections: i64,
    /// Total number of messages that the server has received.
    pub in_msgs: u64,
    /// The connections that have read too slowly since the server started.
    pub slow_consumer_stats: SlowConsumerStats,
}

/// The `slow_consumer_stats` section of `/varz`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SlowConsumerStats {
    /// Number of clients. The server disconnects them, whereas a slow route can recover.
    pub clients: u64,
}

/// The client connections of a server, from its `/varz`. The default value stands for a server that was not read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionUsage {
    /// Number of connected clients.
    pub connections: u64,
    /// The limit for that number. A negative value means that no clients are accepted.
    pub max_connections: i64,
}

impl Varz {
    /// Returns the number of clients with its limit.
    #[must_use]
    pub fn connection_usage(&self) -> ConnectionUsage {
        ConnectionUsage { connections: self.connections, max_connections: self.max_connections }
    }

    /// Returns the resident memory of the server process in MiB.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "no server has petabytes of memory")]
    pub fn memory_mib(&self) -> f64 {
        self.mem as f64 / 1_048_576.0
    }
}

/// The `cluster` section of `/varz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VarzCluster {
    /// The cluster name.
    pub name: String,
}

/// The `jetstream` section of `/varz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VarzJetStream {
    /// The `jetstream.limits` block of the server's configuration.
    pub limits: JetStreamServerLimits,
}

/// Upper bounds for the settings of streams and consumers. A value that is not positive means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JetStreamServerLimits {
    /// Limit for a consumer's `max_ack_pending`, in messages.
    pub max_ack_pending: i64,
    /// Limit for a pull consumer's `max_batch`, in messages.
    pub max_request_batch: i64,
    /// Limit for a stream's `duplicate_window`, in nanoseconds.
    pub max_duplicate_window: i64,
}

/// The `/healthz` response: the server's own health check.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Healthz {
    /// Either `ok` or an error status. It is required, so that another program's JSON is not taken for a response.
    pub status: String,
    /// Description of the error. Empty if the server is healthy.
    #[serde(default)]
    pub error: String,
}

impl Healthz {
    /// Returns whether the server reports that its listeners are not all ready yet. `/healthz` has no error code for
    /// this, so its text is classified here.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.status != "ok" && self.error.contains("ready for connections")
    }

    /// Returns whether the response is inconclusive, so that the request should be repeated.
    ///
    /// The server allows one millisecond for checking its listeners. On a busy machine that can expire before the check
    /// has run. A healthy server then returns an error that names no listener (seen with 2.15.1).
    #[must_use]
    pub fn is_inconclusive(&self) -> bool {
        self.is_starting() && self.error.trim_end().ends_with(':')
    }
}

/// The `/connz` response: one page of the open client connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Connz {
    /// Number of connections on all pages.
    pub total: u64,
    /// The connections on this page.
    pub connections: Vec<ConnzEntry>,
}

impl Connz {
    /// Returns the number of connections, less those on this page for which `is_excluded` returns `true`.
    #[must_use]
    pub fn count_except(&self, is_excluded: impl Fn(&ConnzEntry) -> bool) -> u64 {
        let excluded = self.connections.iter().map(|connection| u64::from(is_excluded(connection))).sum();
        self.total.saturating_sub(excluded)
    }
}

/// One client connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ConnzEntry {
    /// The number of the connection. A later connection has a higher one.
    pub cid: u64,
    /// The name that the client has given itself.
    pub name: String,
    /// The client's user name or public nkey. It is empty before the login, and unless the request has set `auth`.
    pub authorized_user: String,
    /// Number of messages that the client has sent.
    pub in_msgs: u64,
    /// Its subscriptions with their counters. The list is empty unless the request has set `subs=detail`.
    pub subscriptions_list_detail: Vec<SubscriptionDetail>,
}

/// One subscription of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct SubscriptionDetail {
    /// The subject, which may have wildcards.
    pub subject: String,
    /// Number of messages that the server has sent for it.
    pub msgs: u64,
}

/// The `/accstatz` response: one server's traffic in each account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Accstatz {
    account_statz: Vec<AccountTraffic>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct AccountTraffic {
    acc: String,
    received: ReceivedMessages,
    slow_consumers: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct ReceivedMessages {
    msgs: u64,
    /// The part that other servers of the cluster have sent.
    routes: Option<Box<ReceivedMessages>>,
}

impl Accstatz {
    /// Returns the number of messages that the server has received from clients and leaf nodes since it started.
    #[must_use]
    pub fn client_messages(&self) -> u64 {
        let from_clients = |AccountTraffic { received, .. }: &AccountTraffic| {
            received.msgs.saturating_sub(received.routes.as_ref().map_or(0, |routes| routes.msgs))
        };
        self.client_accounts().map(from_clients).fold(0, u64::saturating_add)
    }

    /// Returns the number of clients and leaf nodes that have read too slowly since the server started.
    #[must_use]
    pub fn slow_consumers(&self) -> u64 {
        self.client_accounts().map(|account| account.slow_consumers).fold(0, u64::saturating_add)
    }

    fn client_accounts(&self) -> impl Iterator<Item = &AccountTraffic> {
        self.account_statz.iter().filter(|account| account.acc != "$SYS")
    }
}

/// The `/routez` response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Routez {
    /// The connections to the peers.
    pub routes: Vec<RoutezEntry>,
}

impl Routez {
    /// Returns the id of the server `name`, for use in a subject. Returns `None` if there is no route to it, or if the
    /// routes lead to several servers of that name, as they do while those of a crashed host have not timed out.
    #[must_use]
    pub fn server_id(&self, name: &str) -> Option<&str> {
        let mut routes = self.routes.iter().filter(|route| route.remote_name == name);
        let id = routes.next()?.remote_id.as_str();
        let is_valid = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_valid || routes.any(|route| route.remote_id != id) {
            return None;
        }
        Some(id)
    }
}

/// One route connection to a peer server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RoutezEntry {
    /// The peer's `server_id`.
    pub remote_id: String,
    /// The peer's `server_name`.
    pub remote_name: String,
    /// The IP address of the connection's other end.
    pub ip: String,
    /// The route's round-trip time in Go's duration format, such as `1.234ms`.
    pub rtt: String,
    /// Number of messages that this server has received on the route.
    pub in_msgs: u64,
}

impl RoutezEntry {
    /// Returns the route's round-trip time, or `None` if it has not been measured yet.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        parse_duration(&self.rtt).ok()
    }
}

/// The `server` section of a response to `$SYS.REQ.SERVER.PING`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ServerPingInfo {
    /// The server tags used for stream placement.
    pub tags: Vec<String>,
    /// The server version, such as `2.15.1`.
    pub ver: String,
}
