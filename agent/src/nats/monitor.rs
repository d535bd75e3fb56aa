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

use crate::fault::{format_chain, root_cause_message};
pub use crate::nats::error::NatsServerRequestError;

/// Maximum response size in bytes. It is small because hundreds of peers may be queried at once, and any program could
/// be listening at a peer's address.
const MAX_PEER_RESPONSE_BYTES: usize = 256 << 10;
/// Maximum response size in bytes for endpoints that are queried only on the local server. Even a large forest stays
/// far below it.
const MAX_LOCAL_RESPONSE_BYTES: usize = 4 << 20;
/// Timeout for a one-off request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of `/healthz` requests while the response is inconclusive.
const MAX_HEALTHZ_ATTEMPTS: usize = 5;
const ROUTEZ_PATH: &str = "/routez";
const JSZ_STREAMS_WITH_CONFIG_PATH: &str = "/jsz?accounts=true&streams=true&config=true";
/// The `/jsz` URL path for stream details without the stream configurations, which make up half of the response.
const JSZ_STREAMS_PATH: &str = "/jsz?accounts=true&streams=true";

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
    /// Cluster information from `/varz`. A standalone server has the default value.
    #[serde(default)]
    pub cluster: VarzCluster,
    /// CPU usage in percent of one core.
    #[serde(default)]
    pub cpu: f64,
    /// Number of CPU cores on the machine.
    #[serde(default)]
    pub cores: u32,
    /// Resident memory of the server process in bytes.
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
    /// The status that `/healthz` reports: `ok`, or an error status.
    pub status: String,
    /// Description of the error that `/healthz` reports. Empty if the server is healthy.
    #[serde(default)]
    pub error: String,
}

impl Healthz {
    /// Returns whether the server reports that its listeners are not all ready yet. `/healthz` has no error code for
    /// this, so its text is classified here.
    pub fn is_starting(&self) -> bool {
        self.status != "ok" && self.error.contains("ready for connections")
    }

    /// Returns whether the `/healthz` response is inconclusive.
    ///
    /// The server allows one millisecond for checking its listeners. On a busy machine that can expire before the check
    /// has run. A healthy server then returns an error that names no listener (seen with 2.15.1).
    fn is_inconclusive(&self) -> bool {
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
    pub fn lacks_meta_leader(&self) -> bool {
        self.meta_cluster.as_ref().is_some_and(|meta| meta.leader.is_empty())
    }
}

/// Limits in /jsz, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JszConfig {
    /// The server's limit for memory streams, in bytes.
    pub max_memory: u64,
    /// The server's limit for file streams, in bytes.
    pub max_storage: u64,
}

/// A stream that a server has a replica of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostedStream {
    /// The stream name, or `ACCOUNT/STREAM` for a stream outside the global account.
    pub name: String,
    /// Configured number of stream replicas, or 0 if the configuration was not requested.
    pub replicas: u64,
    /// Creation time of the stream.
    pub created: Option<Timestamp>,
    pub messages: u64,
    pub bytes: u64,
    /// The stream's leader and replicas. `None` on a standalone server.
    pub group: Option<StreamRaftGroup>,
}

/// The Raft group of a stream, as reported by one of its servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamRaftGroup {
    /// Name of the stream leader; empty while there is none.
    pub leader: String,
    /// The stream's replicas on other servers. Only the leader knows their state.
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
struct JszAccounts {
    #[serde(default)]
    account_details: Vec<JszAccount>,
}

#[derive(Debug, Deserialize)]
struct JszAccount {
    name: String,
    #[serde(default)]
    stream_detail: Vec<JszStreamDetail>,
}

#[derive(Debug, Deserialize)]
struct JszStreamDetail {
    name: String,
    created: Option<Timestamp>,
    #[serde(default)]
    config: JszStreamConfig,
    #[serde(default)]
    state: JszStreamState,
    cluster: Option<StreamRaftGroup>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct JszStreamState {
    messages: u64,
    bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct JszStreamConfig {
    num_replicas: u64,
}

/// The meta group, as reported by one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaCluster {
    /// Name of the meta leader; empty while there is none.
    pub leader: String,
    /// Number of servers in the meta group.
    pub cluster_size: u64,
    /// The meta group members other than the reporting server. Only the leader reports them.
    pub replicas: Vec<MetaReplica>,
}

/// A member of the meta group, as reported by the meta leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaReplica {
    pub name: String,
    /// Id of the raft peer.
    pub peer: String,
    /// Whether the meta group member has caught up with the leader.
    pub current: bool,
    /// Whether the meta group member has been unreachable for minutes.
    pub offline: bool,
}

/// /routez: connections to the peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Routez {
    pub routes: Vec<RoutezEntry>,
}

/// One route connection to a peer server, as listed by `/routez`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RoutezEntry {
    /// server_id of the peer.
    pub remote_id: String,
    /// server_name of the peer.
    pub remote_name: String,
    /// The route's round-trip time in Go's duration format, such as `1.234ms`.
    pub rtt: String,
}

impl RoutezEntry {
    /// Returns the route's round-trip time, or `None` if it has not been measured yet.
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
pub async fn check_all_caught_up(servers: Vec<SocketAddr>) -> Result<(), NatsServerRequestError> {
    let to_error = |err: reqwest::Error| NatsServerRequestError::new("/healthz", format_chain(&err));
    let monitor = MonitoringClient::new(REQUEST_TIMEOUT).map_err(to_error)?;
    try_join_all(servers.into_iter().map(|addr| monitor.check_caught_up(addr))).await.map(drop)
}

/// HTTP client for the monitoring port of any server. It keeps connections open between probes.
#[derive(Debug, Clone)]
pub struct MonitoringClient {
    http: Client,
    request_timeout: Duration,
}

impl MonitoringClient {
    /// Creates an HTTP client for the monitoring port that uses `request_timeout` as the timeout for each request.
    pub fn new(request_timeout: Duration) -> Result<Self, reqwest::Error> {
        install_crypto_provider();
        let http = Client::builder()
            .no_proxy()
            // The port speaks plain HTTP, so skip loading the hundreds of system root certificates.
            .tls_certs_only([])
            .timeout(request_timeout)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { http, request_timeout })
    }

    /// Returns the timeout for each request.
    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Fetches `/varz` from the server at `addr`.
    pub async fn varz(&self, addr: SocketAddr) -> Result<Varz, NatsServerRequestError> {
        self.get_json(addr, "/varz").await
    }

    /// Fetches `/healthz` from the server at `addr`, checking only the server itself and that JetStream is enabled. The
    /// body is parsed regardless of the HTTP status, because it describes the error.
    pub async fn healthz(&self, addr: SocketAddr) -> Result<Healthz, NatsServerRequestError> {
        self.healthz_with_retry(addr, "/healthz?js-enabled-only=true").await
    }

    async fn healthz_with_retry(
        &self,
        addr: SocketAddr,
        path: &str,
    ) -> Result<Healthz, NatsServerRequestError> {
        for _ in 1..MAX_HEALTHZ_ATTEMPTS {
            let response: Healthz = self.get_json(addr, path).await?;
            if !response.is_inconclusive() {
                return Ok(response);
            }
        }
        self.get_json(addr, path).await
    }

    /// Checks that the server at `addr` has applied everything that the meta group committed while the server was down.
    ///
    /// # Errors
    /// Fails if the server has not caught up yet or does not respond.
    pub async fn check_caught_up(&self, addr: SocketAddr) -> Result<(), NatsServerRequestError> {
        const PATH: &str = "/healthz?js-meta-only=true";
        let response = self.healthz_with_retry(addr, PATH).await?;
        let request = || format!("http://{}{PATH}", dial_address(addr));
        if response.status == "ok" {
            Ok(())
        } else {
            Err(NatsServerRequestError::new(request(), response.error))
        }
    }

    /// Fetches `/jsz` from the server at `addr`.
    pub async fn jsz(&self, addr: SocketAddr) -> Result<Jsz, NatsServerRequestError> {
        self.get_json(addr, "/jsz").await
    }

    /// Returns the streams that the server at `addr` has a replica of.
    pub async fn streams_with_config(
        &self,
        addr: SocketAddr,
    ) -> Result<Vec<HostedStream>, NatsServerRequestError> {
        self.fetch_streams(addr, JSZ_STREAMS_WITH_CONFIG_PATH).await
    }

    /// Returns the streams on the server at `addr` without their configured replica counts, which makes the request
    /// cheaper.
    pub async fn streams_without_config(
        &self,
        addr: SocketAddr,
    ) -> Result<Vec<HostedStream>, NatsServerRequestError> {
        self.fetch_streams(addr, JSZ_STREAMS_PATH).await
    }

    async fn fetch_streams(
        &self,
        addr: SocketAddr,
        path: &str,
    ) -> Result<Vec<HostedStream>, NatsServerRequestError> {
        let response: JszAccounts = self.get_json(addr, path).await?;
        let streams =
            response.account_details.into_iter().flat_map(|JszAccount { name: account, stream_detail }| {
                stream_detail.into_iter().map(
                    move |JszStreamDetail { name, created, config, state, cluster }| HostedStream {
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
    pub async fn routez(&self, addr: SocketAddr) -> Result<Routez, NatsServerRequestError> {
        self.get_json(addr, ROUTEZ_PATH).await
    }

    /// Checks that NimsForest's own `/health` endpoint at `addr` returns a success status.
    pub async fn check_nimsforest_health(&self, addr: SocketAddr) -> Result<(), NatsServerRequestError> {
        let url = format!("http://{}/health", dial_address(addr));
        let response = self.get_bytes(&url, MAX_PEER_RESPONSE_BYTES).await;
        let result = response.and_then(|(status, _)| {
            if status.is_success() { Ok(()) } else { Err(format!("HTTP status {status}")) }
        });
        result.map_err(|cause| NatsServerRequestError::new(url, cause))
    }

    async fn get_json<T: DeserializeOwned>(
        &self,
        addr: SocketAddr,
        path: &str,
    ) -> Result<T, NatsServerRequestError> {
        let url = format!("http://{}{path}", dial_address(addr));
        let max_bytes = if [ROUTEZ_PATH, JSZ_STREAMS_WITH_CONFIG_PATH, JSZ_STREAMS_PATH].contains(&path) {
            MAX_LOCAL_RESPONSE_BYTES
        } else {
            MAX_PEER_RESPONSE_BYTES
        };
        let response = self.get_bytes(&url, max_bytes).await;
        let parsed = response.and_then(|(status, body)| {
            serde_json::from_slice(&body).map_err(|err| match status {
                StatusCode::OK => format!("not a valid nats-server response: {err}"),
                status => format!("HTTP status {status}"),
            })
        });
        parsed.map_err(|cause| NatsServerRequestError::new(url, cause))
    }

    async fn get_bytes(&self, url: &str, max_bytes: usize) -> Result<(StatusCode, Vec<u8>), String> {
        let describe_error = |err: reqwest::Error| {
            if err.is_timeout() {
                format!("no response within {} ms", self.request_timeout.as_millis())
            } else {
                root_cause_message(&err.without_url())
            }
        };
        let mut response = self.http.get(url).send().await.map_err(describe_error)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(describe_error)? {
            body.extend_from_slice(&chunk);
            if body.len() > max_bytes {
                return Err(format!("response exceeds {} KiB", max_bytes >> 10));
            }
        }
        Ok((response.status(), body))
    }
}

/// Returns the address to dial for a listen address, replacing an unspecified IP with loopback.
pub fn dial_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

/// Installs `ring` as the process-wide TLS provider. Without a provider, creating the first client panics. Idempotent.
pub fn install_crypto_provider() {
    // This fails only if a provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

#[cfg(test)]
mod tests;
