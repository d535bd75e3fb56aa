//! The monitoring port of a nats-server, 8222: which questions there are, and their answers.
//!
//! The answers are read tolerantly: a key that a version does not have is its default, a key we do not use is
//! passed over.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::try_join_all;
use jiff::{SignedDuration, Timestamp};
use reqwest::{Client, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::fault::{chain, innermost};

/// The most bytes of an answer that are read. Peers are asked too, hundreds at once, and at their addresses may be
/// anybody.
const MAX_ANSWER: usize = 256 << 10;
/// The same of what our own server alone is asked; that of a large forest stays far below.
const MAX_OWN: usize = 4 << 20;
/// From a server that is asked for once.
const ANSWER: Duration = Duration::from_secs(1);
/// So often a /healthz is asked that says nothing.
const VERDICT_TRIES: usize = 5;
const ROUTES: &str = "/routez";
const STREAMS: &str = "/jsz?accounts=true&streams=true&config=true";
/// The same without what they are configured to be, which is half of it.
const HELD: &str = "/jsz?accounts=true&streams=true";

/// A question that was not answered as it should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {why}")]
pub struct Unanswered {
    /// What was asked, with the address.
    pub what: String,
    /// What came instead.
    pub why: String,
}

/// /varz: the server in general.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Varz {
    /// Its name: the node's id, if it is ours.
    pub server_name: String,
    pub version: String,
    /// Address that clients connect to; may be unspecified.
    #[serde(default)]
    pub host: String,
    /// Port that clients connect to; 0 for ever where it is random and was asked for before it was known.
    pub port: u16,
    /// When it last read its configuration, RFC 3339.
    #[serde(default)]
    pub config_load_time: String,
    /// Its cluster; the default on a standalone server.
    #[serde(default)]
    pub cluster: VarzCluster,
    /// Per cent of one core.
    #[serde(default)]
    pub cpu: f64,
    /// Cores of the machine.
    #[serde(default)]
    pub cores: u32,
    /// Resident memory, bytes.
    #[serde(default)]
    pub mem: u64,
    #[serde(default)]
    pub connections: u64,
    /// The most clients it takes; below 0: none.
    #[serde(default)]
    pub max_connections: i64,
    /// Clients it had to drop because they did not keep up.
    #[serde(default)]
    pub slow_consumers: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct VarzCluster {
    pub name: String,
}

/// /healthz: the server on itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Healthz {
    /// `ok`, or what is wrong.
    pub status: String,
    /// What is wrong, in words.
    #[serde(default)]
    pub error: String,
}

impl Healthz {
    /// Does it not listen everywhere yet?
    pub fn is_starting(&self) -> bool {
        self.status != "ok" && self.error.contains("ready for connections")
    }

    /// A server gives itself a millisecond to look whether it listens. On a busy machine that may be over before it has
    /// looked at all: it then answers with an error that names no listener (seen with 2.15.1), and is as well as before.
    fn says_nothing(&self) -> bool {
        self.is_starting() && self.error.trim_end().ends_with(':')
    }
}

/// /jsz: JetStream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Jsz {
    /// Not enabled.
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
    /// Is this a member of a group that has no leader?
    pub fn lacks_leader(&self) -> bool {
        self.meta_cluster.as_ref().is_some_and(|meta| meta.leader.is_empty())
    }
}

/// Limits in /jsz, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JszConfig {
    /// Of memory streams.
    pub max_memory: u64,
    /// Of file streams.
    pub max_storage: u64,
}

/// A stream that a server has a copy of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// Its name; that of another account's bears the account's: `ACCOUNT/STREAM`.
    pub name: String,
    /// How many copies there are.
    pub replicas: u64,
    /// When it was made.
    pub created: Option<Timestamp>,
    pub messages: u64,
    pub bytes: u64,
    /// Who has it; `None` on a standalone server.
    pub group: Option<StreamGroup>,
}

/// The servers that have a stream, as one of them sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamGroup {
    /// Name of the leader; empty while there is none.
    pub leader: String,
    /// The others; only the leader knows how far they are.
    pub replicas: Vec<StreamReplica>,
}

/// A copy of a stream as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamReplica {
    pub name: String,
    /// Has it all that the leader has?
    pub current: bool,
    pub offline: bool,
    /// How many changes it is behind.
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

/// The meta group as one server sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaCluster {
    /// Name of the leader; empty while there is none.
    pub leader: String,
    /// How many servers make it up.
    pub cluster_size: u64,
    /// The others; only the leader knows them.
    pub replicas: Vec<MetaReplica>,
}

/// A member of the meta group as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaReplica {
    pub name: String,
    /// Id of the raft peer.
    pub peer: String,
    /// Has it all that the leader has?
    pub current: bool,
    /// Gone for minutes.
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
    /// How long a sign takes there and back, as Go writes it: `1.234ms`.
    pub rtt: String,
}

impl Route {
    /// How long a sign takes there and back; `None`: not measured yet.
    pub fn round_trip(&self) -> Option<Duration> {
        self.rtt.parse::<SignedDuration>().ok()?.try_into().ok()
    }
}

/// Have the servers monitored at these addresses caught up? To be asked before a stream gets a copy more: the leader calls
/// a server that comes back current as soon as it has heard of it, when it may still have the log of a copy that it lost
/// meanwhile. As the group's name stays the same, it goes on with that, refuses its vote, and with one server more away
/// nobody leads the stream (measured with 2.12.8). This closes the usual gap, not every one: some keep such a log though
/// they have caught up (docs/limits.md).
///
/// # Errors
/// Which has not, or does not answer.
pub async fn all_have_caught_up(servers: Vec<SocketAddr>) -> Result<(), Unanswered> {
    let failed = |err: reqwest::Error| Unanswered { what: "/healthz".to_owned(), why: chain(&err) };
    let monitor = Monitor::new(ANSWER).map_err(failed)?;
    try_join_all(servers.into_iter().map(|at| monitor.has_caught_up(at))).await.map(drop)
}

/// Asks one server after another; keeps connections open between two looks.
#[derive(Debug, Clone)]
pub struct Monitor {
    http: Client,
    deadline: Duration,
}

impl Monitor {
    /// A monitor that waits for each answer for `deadline`.
    pub fn new(deadline: Duration) -> Result<Self, reqwest::Error> {
        install_crypto();
        let http = Client::builder()
            .no_proxy()
            // Plain HTTP: the system's certificates, hundreds of them, would be read for nothing.
            .tls_certs_only([])
            .timeout(deadline)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { http, deadline })
    }

    /// How long it waits for each answer.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// /varz of the server at `at`.
    pub async fn varz(&self, at: SocketAddr) -> Result<Varz, Unanswered> {
        self.get(at, "/varz").await
    }

    /// /healthz of the server at `at`, of the server itself and of JetStream's being enabled. Its body says what
    /// is wrong, whatever the HTTP status.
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

    /// Has the server at `at` done all that the meta group decided while it was away?
    ///
    /// # Errors
    /// Not yet, or no answer.
    pub async fn has_caught_up(&self, at: SocketAddr) -> Result<(), Unanswered> {
        const PATH: &str = "/healthz?js-meta-only=true";
        let told = self.verdict(at, PATH).await?;
        let what = || format!("http://{}{PATH}", dialable(at));
        if told.status == "ok" { Ok(()) } else { Err(Unanswered { what: what(), why: told.error }) }
    }

    /// /jsz of the server at `at`.
    pub async fn jsz(&self, at: SocketAddr) -> Result<Jsz, Unanswered> {
        self.get(at, "/jsz").await
    }

    /// The streams that the server at `at` has a copy of.
    pub async fn streams(&self, at: SocketAddr) -> Result<Vec<Held>, Unanswered> {
        self.held(at, STREAMS).await
    }

    /// The same, without how many copies they are to have.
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

    /// /routez of the server at `at`.
    pub async fn routez(&self, at: SocketAddr) -> Result<Routez, Unanswered> {
        self.get(at, ROUTES).await
    }

    /// Does NimsForest's own /health at `at` say that it is well?
    pub async fn health(&self, at: SocketAddr) -> Result<(), Unanswered> {
        let url = format!("http://{}/health", dialable(at));
        let answer = self.read(&url, MAX_ANSWER).await;
        let well =
            answer.and_then(
                |(status, _)| {
                    if status.is_success() { Ok(()) } else { Err(format!("answers {status}")) }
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
                StatusCode::OK => format!("answers, but not as a nats-server does: {err}"),
                status => format!("answers {status}"),
            })
        });
        parsed.map_err(|why| Unanswered { what: url, why })
    }

    async fn read(&self, url: &str, most: usize) -> Result<(StatusCode, Vec<u8>), String> {
        let say = |err: reqwest::Error| {
            if err.is_timeout() {
                format!("no answer within {} ms", self.deadline.as_millis())
            } else {
                innermost(&err.without_url())
            }
        };
        let mut response = self.http.get(url).send().await.map_err(say)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(say)? {
            body.extend_from_slice(&chunk);
            if body.len() > most {
                return Err(format!("answers more than {} KiB", most >> 10));
            }
        }
        Ok((response.status(), body))
    }
}

/// Where to dial what listens at `listen`: the loopback address in place of the unspecified one.
pub fn dialable(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

/// Makes ring the process's TLS provider; without one, the first client panics. Again is harmless.
pub fn install_crypto() {
    // Fails where one is installed already, which is as good.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

#[cfg(test)]
mod tests;
