//! HTTP client for an agent's health port. The agent uses it to query other nodes, for example before it replaces
//! their registry entries.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::error::root_cause_message;
use forest_basics::http::{self, BodyReadError, ProxyPolicy, TrustRoots};
use forest_basics::id::NodeId;
use forest_core::health::HealthReport;
use forest_core::keys::NodePublicKey;
use forest_core::output::{AgentEventLogEntry, AgentEventsResponse, AgentIdentity, ErrorOutput};
use forest_core::registry::RegisteredNode;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::StreamInventory;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::dial_address;
use forest_jetstream::observer::ClusterObserver;
use futures::future::BoxFuture;

/// Timeout of an HTTP request to an agent. It is short because the agent responds from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum response size in bytes. Any server could be listening at the address in a registry entry.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Timeout of a request for the stream inventory, which the agent gathers from all servers first.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum size of the stream inventory in bytes. It is requested only from the local agent and its peers.
const MAX_STREAMS_BYTES: usize = 64 << 20;

/// An agent's health port, and the key that the agent must have. A bare address converts to an endpoint without a key,
/// which is for the local agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentEndpoint {
    pub address: SocketAddr,
    pub key: Option<NodePublicKey>,
}

impl AgentEndpoint {
    #[must_use]
    pub fn member(address: SocketAddr, key: &NodePublicKey) -> Self {
        Self { address, key: Some(key.clone()) }
    }

    /// Returns the endpoint of `peer`, or `None` if `document` does not list it.
    #[must_use]
    pub fn of_peer(peer: &RegisteredNode, document: &ForestDocument) -> Option<Self> {
        let (_, key) = document.admitted().find(|(id, _)| id.as_str() == peer.id.as_str())?;
        Some(Self::member(peer.agent_addr(), key))
    }
}

impl From<SocketAddr> for AgentEndpoint {
    fn from(address: SocketAddr) -> Self {
        Self { address, key: None }
    }
}

/// Error for a request that got no valid response from an agent. It includes the URL.
#[derive(Debug, thiserror::Error)]
#[error("failed to query the agent at {url}: {cause}")]
pub struct AgentRequestError {
    url: String,
    cause: String,
    /// Whether the request timed out, as opposed to being refused or getting an invalid response.
    is_timeout: bool,
}

/// Returns the health report of the agent at `address`, whatever its status.
///
/// # Errors
/// Returns [`AgentRequestError`] if no valid report arrives in time.
pub async fn fetch_health(address: impl Into<AgentEndpoint>) -> Result<HealthReport, AgentRequestError> {
    get(&address.into(), "health").await
}

/// Returns the recent events of the agent at `address`, oldest first.
///
/// # Errors
/// Returns [`AgentRequestError`] if no agent responds in time.
pub async fn fetch_events(
    address: impl Into<AgentEndpoint>,
) -> Result<Vec<AgentEventLogEntry>, AgentRequestError> {
    get(&address.into(), "events").await.map(|response: AgentEventsResponse| response.events)
}

/// Returns the identity that the agent at `address` claims. Use it only to explain a fault or to refuse an action.
///
/// # Errors
/// Returns [`AgentRequestError`] if no agent responds in time.
pub async fn fetch_identity(address: SocketAddr) -> Result<AgentIdentity, AgentRequestError> {
    get(&address.into(), "livez").await
}

/// Returns the forest's stream inventory from the agent at `address`.
///
/// # Errors
/// Returns [`AgentRequestError`] if no inventory arrives in time.
pub async fn fetch_streams(address: impl Into<AgentEndpoint>) -> Result<StreamInventory, AgentRequestError> {
    get_once(&address.into(), "streams", STREAMS_TIMEOUT, MAX_STREAMS_BYTES).await
}

/// The agent whose health port has this address. Commands see the servers through it.
#[derive(Debug, Clone, Copy)]
pub struct AgentClusterObserver(pub SocketAddr);

impl ClusterObserver for AgentClusterObserver {
    fn inventory(&self) -> BoxFuture<'_, NatsResult<Arc<StreamInventory>>> {
        let to_error =
            |err: AgentRequestError| NatsServerRequestError::new("the stream inventory", err.to_string());
        Box::pin(async move { fetch_streams(self.0).await.map(Arc::new).map_err(to_error) })
    }
}

/// Returns the address at which this host reaches a server that listens on `listen`.
#[must_use]
pub fn local_address(listen: SocketAddr) -> SocketAddr {
    // An agent on `[::]` accepts both families. The IPv4 loopback always exists, but the IPv6 one may not.
    if listen.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
        return (Ipv4Addr::LOCALHOST, listen.port()).into();
    }
    dial_address(listen)
}

/// Sends a GET request and retries once after a timeout. A stopped agent refuses the connection, whereas a busy one is
/// only slow.
async fn get<T: serde::de::DeserializeOwned>(
    address: &AgentEndpoint,
    path: &str,
) -> Result<T, AgentRequestError> {
    match get_once(address, path, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES).await {
        Err(err) if err.is_timeout => get_once(address, path, REQUEST_TIMEOUT, MAX_RESPONSE_BYTES).await,
        result => result,
    }
}

async fn get_once<T: serde::de::DeserializeOwned>(
    address: &AgentEndpoint,
    path: &str,
    timeout: Duration,
    max_bytes: usize,
) -> Result<T, AgentRequestError> {
    let (scheme, roots) = match &address.key {
        Some(key) => ("https", TrustRoots::PublicKey(key.identity_spki())),
        None => ("http", TrustRoots::Empty),
    };
    let url = format!("{scheme}://{}/{path}", address.address);
    let failure = |cause: String| AgentRequestError { url: url.clone(), cause, is_timeout: false };
    let to_error = |err: &reqwest::Error| AgentRequestError {
        is_timeout: err.is_timeout(),
        ..failure(root_cause(err, timeout))
    };

    let client = http::client_builder(ProxyPolicy::Direct, roots)
        .timeout(timeout)
        .build()
        .map_err(|err| to_error(&err))?;
    let response = client.get(&url).send().await.map_err(|err| to_error(&err))?;

    let foreign_response =
        |detail: String| failure(format!("the response is not from a forest-agent ({detail})"));
    let body = http::read_body(response, max_bytes).await.map_err(|err| match err {
        BodyReadError::Transport(err) => to_error(&err),
        BodyReadError::TooLarge { .. } => foreign_response(format!("larger than {} MiB", max_bytes >> 20)),
    })?;
    serde_json::from_slice(&body).map_err(|err| match serde_json::from_slice::<ErrorOutput>(&body) {
        Ok(refusal) => failure(refusal.error.to_string().replace(char::is_control, "?")),
        Err(_) => foreign_response(err.to_string()),
    })
}

/// Returns only the innermost cause, because reqwest's outer errors repeat the URL.
fn root_cause(err: &reqwest::Error, timeout: Duration) -> String {
    if err.is_timeout() {
        return format!("timed out after {} s", timeout.as_secs());
    }
    root_cause_message(err)
}

/// One node's health report and events.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    pub report: HealthReport,
    /// The node's recent events, oldest first.
    pub events: Vec<AgentEventLogEntry>,
}

/// Source of health data for the whole forest.
pub trait ForestHealthSource: Send + Sync {
    /// Queries every node. A node that does not respond in time maps to `None`.
    fn query_all_nodes(&self) -> BoxFuture<'static, BTreeMap<NodeId, Option<NodeHealth>>>;
}
