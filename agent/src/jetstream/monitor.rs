//! Client and response types for the HTTP monitoring port of nats-server (8222).
//!
//! Parsing is tolerant: a key that a server version lacks gets its default value, and unknown keys are ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::try_join_all;
use jiff::{SignedDuration, Timestamp};
use reqwest::{Client, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::fault::{chain, innermost};

/// Maximum response size in bytes. It is small because hundreds of peers may be queried at once, and any program could
/// be listening at a peer's address.
const MAX_ANSWER: usize = 256 << 10;
/// Maximum response size in bytes for endpoints that are queried only on the local server. Even a large forest stays
/// far below it.
const MAX_OWN: usize = 4 << 20;
/// Timeout for a one-off request.
const ANSWER: Duration = Duration::from_secs(1);
/// Maximum number of `/healthz` requests while the response is inconclusive.
const VERDICT_TRIES: usize = 5;
const ROUTES: &str = "/routez";
const STREAMS: &str = "/jsz?accounts=true&streams=true&config=true";
/// Stream details without the stream configurations, which make up half of the response.
const HELD: &str = "/jsz?accounts=true&streams=true";

/// A request that failed or got an unusable response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {why}")]
pub struct Unanswered {
    /// The request, including the address it was sent to.
    pub what: String,
    /// The cause of the failure.
    pub why: String,
}

/// The `/varz` response: general server information.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Varz {
    /// The server name. An engine is named after its node id.
    pub server_name: String,
    pub version: String,
    /// Address that clients connect to; may be unspecified.
    #[serde(default)]
    pub host: String,
    /// Port that clients connect to. A random port is reported as 0 permanently if `/varz` was queried before the
    /// server chose it.
    pub port: u16,
    /// Time of the last configuration load, in RFC 3339 format.
    #[serde(default)]
    pub config_load_time: String,
    /// Cluster information. A standalone server has the default value.
    #[serde(default)]
    pub cluster: VarzCluster,
    /// CPU usage in percent of one core.
    #[serde(default)]
    pub cpu: f64,
    /// Number of CPU cores on the machine.
    #[serde(default)]
    pub cores: u32,
    /// Resident memory, bytes.
    #[serde(default)]
    pub mem: u64,
    #[serde(default)]
    pub connections: u64,
    /// Maximum number of client connections. A negative value means that no clients are accepted.
    #[serde(default)]
    pub max_connections: i64,
    /// Number of clients that the server dropped because they did not keep up.
    #[serde(default)]
    pub slow_consumers: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VarzCluster {
    pub name: String,
}

/// The `/healthz` response: the server's own health check.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Healthz {
    /// `ok`, or an error status.
    pub status: String,
    /// Description of the error. Empty if the server is healthy.
    #[serde(default)]
    pub error: String,
}

impl Healthz {
    /// Returns whether the server reports that its listeners are not all ready yet.
    pub fn is_starting(&self) -> bool {
        self.status != "ok" && self.error.contains("ready for connections")
    }

    /// Returns whether the response is inconclusive.
    ///
    /// The server allows one millisecond for checking its listeners. On a busy machine that can expire before the check
    /// has run. A healthy server then returns an error that names no listener (seen with 2.15.1).
    fn says_nothing(&self) -> bool {
        self.is_starting() && self.error.trim_end().ends_with(':')
    }
}

/// The `/jsz` response: JetStream usage and meta group state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Jsz {
    /// Whether JetStream is disabled.
    pub disabled: bool,
    /// Bytes in memory streams.
    pub memory: u64,
    /// Bytes in file streams.
    pub storage: u64,
    pub config: JszConfig,
    pub streams: u64,
    pub consumers: u64,
    pub messages: u64,
    /// The meta group; `None` on a standalone server.
    pub meta_cluster: Option<MetaCluster>,
}

impl Jsz {
    /// Returns whether the server is in a meta group that has no leader.
    pub fn lacks_leader(&self) -> bool {
        self.meta_cluster.as_ref().is_some_and(|meta| meta.leader.is_empty())
    }
}

/// Limits in /jsz, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JszConfig {
    /// Limit for memory streams.
    pub max_memory: u64,
    /// Limit for file streams.
    pub max_storage: u64,
}

/// A stream that a server has a replica of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The stream name, or `ACCOUNT/STREAM` for a stream outside the global account.
    pub name: String,
    /// Configured number of replicas, or 0 if the configuration was not requested.
    pub replicas: u64,
    /// Creation time of the stream.
    pub created: Option<Timestamp>,
    pub messages: u64,
    pub bytes: u64,
    /// The stream's leader and replicas. `None` on a standalone server.
    pub group: Option<StreamGroup>,
}

/// The Raft group of a stream, as reported by one of its servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamGroup {
    /// Name of the leader; empty while there is none.
    pub leader: String,
    /// The other replicas. Only the leader knows their state.
    pub replicas: Vec<StreamReplica>,
}

/// A stream replica, as reported by the stream leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamReplica {
    pub name: String,
    /// Whether the replica has caught up with the leader.
    pub current: bool,
    pub offline: bool,
    /// Number of operations by which the replica is behind the leader.
    pub lag: u64,
}

/// /jsz with the streams of every account.
#[derive(Debug, Default, Deserialize)]
struct Accounts {
    #[serde(default)]
    account_details: Vec<Account>,
}

#[derive(Debug, Deserialize)]
struct Account {
    name: String,
    #[serde(default)]
    stream_detail: Vec<StreamDetail>,
}

#[derive(Debug, Deserialize)]
struct StreamDetail {
    name: String,
    created: Option<Timestamp>,
    #[serde(default)]
    config: StreamConfig,
    #[serde(default)]
    state: StreamState,
    cluster: Option<StreamGroup>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StreamState {
    messages: u64,
    bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct StreamConfig {
    num_replicas: u64,
}

/// The meta group, as reported by one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaCluster {
    /// Name of the leader; empty while there is none.
    pub leader: String,
    /// Number of servers in the meta group.
    pub cluster_size: u64,
    /// The other members. Only the leader reports them.
    pub replicas: Vec<MetaReplica>,
}

/// A member of the meta group, as reported by the meta leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaReplica {
    pub name: String,
    /// Id of the raft peer.
    pub peer: String,
    /// Whether the member has caught up with the leader.
    pub current: bool,
    /// Whether the member has been unreachable for minutes.
    pub offline: bool,
}

/// /routez: connections to the peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Routez {
    pub routes: Vec<Route>,
}

/// One connection to a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Route {
    /// server_id of the peer.
    pub remote_id: String,
    /// server_name of the peer.
    pub remote_name: String,
    /// Round-trip time in Go's duration format, such as `1.234ms`.
    pub rtt: String,
}

impl Route {
    /// Returns the round-trip time, or `None` if it has not been measured yet.
    pub fn round_trip(&self) -> Option<Duration> {
        self.rtt.parse::<SignedDuration>().ok()?.try_into().ok()
    }
}

/// Checks that the servers at these monitoring addresses have all caught up with the meta group. Call this before
/// scaling a stream up.
///
/// The leader reports a returning server as current as soon as it makes contact. That server may still have the Raft
/// log of a replica that was removed while it was down. Because the Raft group keeps its name, the server reuses that
/// log and refuses its vote. If one more server then goes down, the stream has no leader (measured with 2.12.8). This
/// check covers the common case only: some servers keep such a log after they have caught up (see `docs/limits.md`).
///
/// # Errors
/// Fails with the address of a server that has not caught up or does not respond.
pub async fn all_have_caught_up(servers: Vec<SocketAddr>) -> Result<(), Unanswered> {
    let failed = |err: reqwest::Error| Unanswered { what: "/healthz".to_owned(), why: chain(&err) };
    let monitor = Monitor::new(ANSWER).map_err(failed)?;
    try_join_all(servers.into_iter().map(|at| monitor.has_caught_up(at))).await.map(drop)
}

/// HTTP client for the monitoring port of any server. It keeps connections open between probes.
#[derive(Debug, Clone)]
pub struct Monitor {
    http: Client,
    deadline: Duration,
}

impl Monitor {
    /// Creates a client that uses `request_timeout` as the timeout for each request.
    pub fn new(deadline: Duration) -> Result<Self, reqwest::Error> {
        install_crypto();
        let http = Client::builder()
            .no_proxy()
            // The port speaks plain HTTP, so skip loading the hundreds of system root certificates.
            .tls_certs_only([])
            .timeout(deadline)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { http, deadline })
    }

    /// Returns the timeout for each request.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Fetches `/varz` from the server at `addr`.
    pub async fn varz(&self, at: SocketAddr) -> Result<Varz, Unanswered> {
        self.get(at, "/varz").await
    }

    /// Fetches `/healthz` from the server at `addr`, checking only the server itself and that JetStream is enabled. The
    /// body is parsed regardless of the HTTP status, because it describes the error.
    pub async fn healthz(&self, at: SocketAddr) -> Result<Healthz, Unanswered> {
        self.verdict(at, "/healthz?js-enabled-only=true").await
    }

    async fn verdict(&self, at: SocketAddr, path: &str) -> Result<Healthz, Unanswered> {
        for _ in 1..VERDICT_TRIES {
            let told: Healthz = self.get(at, path).await?;
            if !told.says_nothing() {
                return Ok(told);
            }
        }
        self.get(at, path).await
    }

    /// Checks that the server at `addr` has applied everything that the meta group committed while the server was down.
    ///
    /// # Errors
    /// Fails if the server has not caught up yet or does not respond.
    pub async fn has_caught_up(&self, at: SocketAddr) -> Result<(), Unanswered> {
        const PATH: &str = "/healthz?js-meta-only=true";
        let told = self.verdict(at, PATH).await?;
        let what = || format!("http://{}{PATH}", dialable(at));
        if told.status == "ok" { Ok(()) } else { Err(Unanswered { what: what(), why: told.error }) }
    }

    /// Fetches `/jsz` from the server at `addr`.
    pub async fn jsz(&self, at: SocketAddr) -> Result<Jsz, Unanswered> {
        self.get(at, "/jsz").await
    }

    /// Returns the streams that the server at `addr` has a replica of.
    pub async fn streams(&self, at: SocketAddr) -> Result<Vec<Held>, Unanswered> {
        self.held(at, STREAMS).await
    }

    /// Returns the streams on the server at `addr` without their configured replica counts, which makes the request
    /// cheaper.
    pub async fn holdings(&self, at: SocketAddr) -> Result<Vec<Held>, Unanswered> {
        self.held(at, HELD).await
    }

    async fn held(&self, at: SocketAddr, path: &str) -> Result<Vec<Held>, Unanswered> {
        let told: Accounts = self.get(at, path).await?;
        let streams =
            told.account_details.into_iter().flat_map(|Account { name: account, stream_detail }| {
                stream_detail.into_iter().map(
                    move |StreamDetail { name, created, config, state, cluster }| Held {
                        name: if account == "$G" { name } else { format!("{account}/{name}") },
                        replicas: config.num_replicas,
                        created,
                        messages: state.messages,
                        bytes: state.bytes,
                        group: cluster,
                    },
                )
            });
        Ok(streams.collect())
    }

    /// Fetches `/routez` from the server at `addr`.
    pub async fn routez(&self, at: SocketAddr) -> Result<Routez, Unanswered> {
        self.get(at, ROUTES).await
    }

    /// Checks that NimsForest's own `/health` endpoint at `addr` returns a success status.
    pub async fn health(&self, at: SocketAddr) -> Result<(), Unanswered> {
        let url = format!("http://{}/health", dialable(at));
        let answer = self.read(&url, MAX_ANSWER).await;
        let well =
            answer.and_then(
                |(status, _)| {
                    if status.is_success() { Ok(()) } else { Err(format!("HTTP status {status}")) }
                },
            );
        well.map_err(|why| Unanswered { what: url, why })
    }

    async fn get<T: DeserializeOwned>(&self, at: SocketAddr, path: &str) -> Result<T, Unanswered> {
        let url = format!("http://{}{path}", dialable(at));
        let most = if [ROUTES, STREAMS, HELD].contains(&path) { MAX_OWN } else { MAX_ANSWER };
        let answer = self.read(&url, most).await;
        let parsed = answer.and_then(|(status, body)| {
            serde_json::from_slice(&body).map_err(|err| match status {
                StatusCode::OK => format!("not a valid nats-server response: {err}"),
                status => format!("HTTP status {status}"),
            })
        });
        parsed.map_err(|why| Unanswered { what: url, why })
    }

    async fn read(&self, url: &str, most: usize) -> Result<(StatusCode, Vec<u8>), String> {
        let say = |err: reqwest::Error| {
            if err.is_timeout() {
                format!("no response within {} ms", self.deadline.as_millis())
            } else {
                innermost(&err.without_url())
            }
        };
        let mut response = self.http.get(url).send().await.map_err(say)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(say)? {
            body.extend_from_slice(&chunk);
            if body.len() > most {
                return Err(format!("response exceeds {} KiB", most >> 10));
            }
        }
        Ok((response.status(), body))
    }
}

/// Returns the address to dial for a listen address, replacing an unspecified IP with loopback.
pub fn dialable(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

/// Installs `ring` as the process-wide TLS provider. Without a provider, creating the first client panics. Idempotent.
pub fn install_crypto() {
    // This fails only if a provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

#[cfg(test)]
mod tests;
