//! Probes nodes over HTTP: the agent's `/health` and the engine's `/varz`. All nodes are probed concurrently, with
//! short timeouts and never through a proxy.
//!
//! A successful response from an agent is authenticated: it came over TLS with the key that the document lists, through
//! ssh, or over loopback. The engine's monitoring port has no TLS, so a response that has crossed a network is only
//! displayed, and taken as a sign that the server is running.
//!
//! An agent trusts requests through ssh and over loopback. Those over TLS carry a view token, so that it trusts them too.

mod route;
#[cfg(test)]
pub(crate) mod samples;
mod silent_nodes;
mod trust;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::error::root_cause_message;
use forest_basics::http::request_failure::{CertificateRejection, RequestFailure, RequestFailureKind};
use forest_basics::http::{self, BodyReadError, ProxyPolicy, TrustRoots};
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::HealthStatus;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_core::diagnosis::{NodeLiveness, NodeObservation, describe_cause, describe_fault};
use forest_core::health::{AgentStep, EngineLoad, HealthCheckName, HealthReport, NimsforestRole};
use forest_core::keys::NodePublicKey;
use forest_core::nats::monitor::Varz;
use forest_core::output::{AgentEventLogEntry, AgentEventsResponse, AgentIdentity};
use forest_core::registry::RegistryNodeEntry;
use forest_core::registry::model::{HEALTH_PORT, MONITOR_PORT};
use forest_core::rpc::MAX_MESSAGE_BYTES;
use forest_core::streams::{StreamHealthReport, StreamInventory};
use futures::FutureExt as _;
use futures::future::join_all;
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::trust::{ForestTrust, ForestTrustCache};
use crate::error::CliError;
use crate::share::registry_client::RegistryClient;

pub(crate) use route::NodePortForwarder;

/// The NATS client port of the nodes that morpheus creates.
const CLIENT_PORT: u16 = 4222;
/// Total timeout for one HTTP request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the monitoring port may still respond after the agent has. A firewall drops the request silently, and
/// a request that is not dropped needs fewer round trips than the agent's TLS.
const MONITOR_GRACE_PERIOD: Duration = Duration::from_millis(50);
/// A public IPv6 address for a route lookup. No packet is ever sent to it.
const IPV6_ROUTE_CHECK_ADDRESS: &str = "[2a01:4f8::1]:443";
/// Maximum size of a node's HTTP response, in bytes.
const MAX_BODY_BYTES: usize = 4 << 20;
/// Timeout of a request for the stream inventory, which the agent gathers from all servers first. It can be
/// several megabytes, and the link may be slow.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(20);

/// The address and ports at which a node is probed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProbeAddress {
    pub node: NodeId,
    pub ip: IpAddr,
    pub health_port: u16,
    pub monitor_port: u16,
}

impl NodeProbeAddress {
    /// Builds the probe target for a registry entry. Returns `None` if its ID or address is invalid.
    pub fn from_entry(entry: &RegistryNodeEntry) -> Option<Self> {
        Some(Self {
            node: entry.id.parse().ok()?,
            ip: entry.ip.parse().ok()?,
            health_port: entry.health_port(),
            monitor_port: entry.monitor_port(),
        })
    }

    /// Builds the probe target for the entry of `node`, if it has registered itself.
    pub fn from_entries(entries: &[RegistryNodeEntry], node: &NodeId) -> Option<Self> {
        entries.iter().find(|entry| entry.id == node.as_str()).and_then(Self::from_entry)
    }

    /// Builds a node's probe target with the default ports.
    pub fn with_default_ports(node: NodeId, ip: IpAddr) -> Self {
        Self { node, ip, health_port: HEALTH_PORT, monitor_port: MONITOR_PORT }
    }
}

/// An agent's `/health` response.
#[derive(Debug, Clone, PartialEq)]
pub struct FetchedAgentHealthReport {
    /// The agent's parsed health report.
    pub report: HealthReport,
    /// The raw JSON body of the `/health` response.
    pub body: Value,
}

/// A failed request to a node's agent or engine. `url` has the node's IP address, and `cause` is the root cause only,
/// because the outer errors of the HTTP client repeat the URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeProbeError {
    #[error("failed to create a TLS client for {url}: {cause}")]
    TlsSetup { url: String, cause: String },
    #[error("request to {url} failed: {cause}")]
    Transport { url: String, cause: RequestFailure },
    #[error("request to {url} timed out after {} s", REQUEST_TIMEOUT.as_secs())]
    TimedOut { url: String },
    #[error("{url} does not accept this machine as an operator")]
    Forbidden { url: String },
    #[error("the node responds neither to this machine nor to its peers")]
    Silent,
    #[error("the response from {url} exceeds the size limit")]
    TooLarge { url: String },
    #[error("{url} returned invalid JSON: {cause}")]
    InvalidJson { url: String, cause: String },
    #[error("{url} returned an invalid health report: {cause}")]
    InvalidReport { url: String, cause: String },
    #[error("{url} belongs to a different node, {}", node.escape_default())]
    DifferentNode { url: String, node: String },
    #[error("the agent is running, but the TLS connection to {url} failed: {cause}")]
    TlsRejected { url: String, cause: String },
    /// The agent does not accept TLS yet. `is_fault` is set unless that is a normal part of its startup.
    #[error("the agent has no certificate yet; its unauthenticated report says: {problem}")]
    NoCertificate { problem: String, is_fault: bool },
}

impl NodeProbeError {
    /// Returns whether the node's agent seems to be running, although it could not be authenticated.
    pub fn is_unauthenticated_response(&self) -> bool {
        matches!(self, Self::TlsRejected { .. } | Self::NoCertificate { .. })
    }
}

#[cfg(test)]
impl NodeProbeError {
    pub fn refused() -> Self {
        let cause =
            RequestFailure { kind: RequestFailureKind::Refused, message: "connection refused".to_owned() };
        Self::Transport { url: "http://node/health".to_owned(), cause }
    }
}

/// The result of probing one node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeProbeResult {
    pub target: NodeProbeAddress,
    /// The agent's `/health` response, or the reason that the request failed.
    pub health: Result<FetchedAgentHealthReport, NodeProbeError>,
    /// The engine's `/varz` response, or the reason that the request failed. Anyone on the network can forge it, so
    /// decisions use [`Self::authenticated_varz`].
    pub varz: Result<Varz, NodeProbeError>,
}

impl NodeProbeResult {
    /// Returns the agent's health report, if it has sent a verified one.
    pub(crate) fn report(&self) -> Option<&HealthReport> {
        self.health.as_ref().ok().map(|health| &health.report)
    }

    /// Returns the outcome of the probe as the diagnosis classifies it.
    pub fn observation(&self) -> NodeObservation<'_> {
        match &self.health {
            Ok(health) => NodeObservation::Reported(&health.report),
            Err(
                NodeProbeError::TlsRejected { .. }
                | NodeProbeError::NoCertificate { .. }
                | NodeProbeError::TooLarge { .. }
                | NodeProbeError::InvalidJson { .. }
                | NodeProbeError::InvalidReport { .. },
            ) => NodeObservation::Unverified,
            Err(_) if self.varz.is_ok() => NodeObservation::ServerOnly,
            Err(_) => NodeObservation::Silent,
        }
    }

    /// Returns the node's NimsForest role, as reported by its agent.
    pub fn role(&self) -> NimsforestRole {
        self.health.as_ref().map_or(NimsforestRole::None, |health| health.report.role)
    }

    /// Returns the client address of the node, if an authenticated response shows that this machine can reach it.
    pub fn client_address(&self) -> Option<SocketAddr> {
        let port = match self.authenticated_varz() {
            // NimsForest uses a different port after each start, so its agent forwards a fixed port to it.
            Some(_) if self.role() == NimsforestRole::Active => CLIENT_PORT,
            Some(varz) => varz.port,
            None => {
                let report = self.report()?;
                if report.checks[HealthCheckName::NatsServer].status == HealthStatus::Fail {
                    return None;
                }
                report.remote_client_port?
            }
        };

        if port == 0 {
            return None;
        }
        Some(SocketAddr::new(self.target.ip, port))
    }

    /// Returns the engine's `/varz` response if it did not cross a network.
    pub fn authenticated_varz(&self) -> Option<&Varz> {
        if !self.target.ip.is_loopback() {
            return None;
        }
        self.varz.as_ref().ok()
    }

    /// Returns the engine's load according to an authenticated response, if one has it.
    pub fn authenticated_load(&self) -> Option<EngineLoad> {
        let reported = self.report().map(|report| report.load);
        // `/varz` is the second choice, because it counts the agent's connections and no external clients.
        reported.filter(|load| load.cpu_percent.is_some()).or(self.authenticated_varz().map(varz_load))
    }

    /// Returns the engine's load for display. It is unauthenticated if only the monitoring port reports it.
    pub fn load(&self) -> EngineLoad {
        self.authenticated_load().or(self.varz.as_ref().ok().map(varz_load)).unwrap_or_default()
    }
}

/// Returns the client URLs of the engines that respond and accept clients from this machine.
pub fn client_urls(probes: &[NodeProbeResult]) -> Vec<String> {
    probes
        .iter()
        .filter_map(NodeProbeResult::client_address)
        .map(|address| format!("nats://{address}"))
        .collect()
}

/// Returns the health reports of the nodes that have responded.
pub(crate) fn reports(probes: &[NodeProbeResult]) -> impl Iterator<Item = &HealthReport> {
    probes.iter().flat_map(|probe| &probe.health).map(|health| &health.report)
}

/// Describes a node that responds but is unhealthy, including the cause.
pub(crate) fn describe_unhealthy_node(probe: &NodeProbeResult) -> Option<String> {
    let report = probe.report()?;
    let node = &probe.target.node;
    match report.status {
        HealthStatus::Pass => None,
        HealthStatus::Warn => Some(format!("{node} has a warning: {}", describe_cause(report))),
        HealthStatus::Fail => Some(format!("{node} is unhealthy: {}", describe_cause(report))),
    }
}

/// Judges `node` from the probes of the whole forest. The node itself need not be among them.
pub(crate) fn liveness(node: &NodeId, probes: &[NodeProbeResult]) -> NodeLiveness {
    let own = probes.iter().find(|probe| probe.target.node == *node);
    let reports = probes.iter().filter_map(|probe| probe.observation().report());
    NodeLiveness::of(
        node.as_str(),
        own.map_or(NodeObservation::Silent, NodeProbeResult::observation),
        reports,
    )
}

fn varz_load(varz: &Varz) -> EngineLoad {
    EngineLoad {
        cpu_percent: Some(varz.cpu),
        mem_mb: Some(varz.memory_mib()),
        connections: Some(varz.connections),
        ..EngineLoad::default()
    }
}

#[derive(Debug, Clone)]
pub struct NodeProbeHttpClient {
    plain_client: Client,
    /// One TLS client for each key that an agent must have.
    tls_clients: Arc<Mutex<Vec<(NodePublicKey, Client)>>>,
    trust: ForestTrustCache,
    tunnels: route::NodeTunnels,
    /// The agents that answer in place of the network. Every request except `/health` is then refused.
    #[cfg(test)]
    pub(crate) simulated_agents: Option<Arc<dyn SimulatedAgents>>,
}

/// The `/health` endpoints of a simulated forest.
#[cfg(test)]
#[async_trait::async_trait]
pub(crate) trait SimulatedAgents: std::fmt::Debug + Send + Sync {
    async fn health(&self, node: &NodeId) -> Result<HealthReport, NodeProbeError>;
}

/// Finds out whether the failure `error` of a request over TLS means that the agent is unreachable, by asking it again
/// without TLS. That response is not authenticated, so it only ever replaces one error with another.
async fn explain_tls_failure(
    http: &NodeProbeHttpClient,
    target: &NodeProbeAddress,
    error: NodeProbeError,
) -> NodeProbeError {
    let (url, cause, kind) = match &error {
        NodeProbeError::Transport { url, cause } => (url, &cause.message, cause.kind),
        NodeProbeError::TlsSetup { url, cause } => (url, cause, RequestFailureKind::Other),
        _ => return error,
    };
    let is_key_unknown = matches!(error, NodeProbeError::TlsSetup { .. });
    if !url.starts_with("https:") || kind == RequestFailureKind::Refused {
        return error;
    }

    match http.get_unauthenticated::<AgentIdentity>(target, "livez").await {
        Ok(identity) if identity.node_id == target.node => {}
        Err(unreachable) if is_key_unknown => return unreachable,
        _ => return error,
    }

    // An agent without a certificate closes the connection, whereas rustls names a certificate that it rejects.
    if !is_key_unknown
        && !matches!(kind, RequestFailureKind::Certificate(_))
        && let Ok(report) = http.get_unauthenticated::<HealthReport>(target, "health").await
        && report.step != AgentStep::Ready
    {
        let problem = describe_cause(&report);
        return NodeProbeError::NoCertificate { problem, is_fault: describe_fault(&report).is_some() };
    }

    let is_other_key = kind == RequestFailureKind::Certificate(CertificateRejection::OtherKey);
    let cause = if is_other_key { "the signed document lists another key for this node" } else { cause };
    NodeProbeError::TlsRejected { url: url.clone(), cause: cause.to_owned() }
}

impl NodeProbeHttpClient {
    /// Creates an HTTP client for probing nodes. It reaches no agent on another machine until it knows the forest.
    pub fn new() -> Result<Self, CliError> {
        let plain_client =
            client_builder(TrustRoots::Empty).build().map_err(|err| CliError::http_client_setup(&err))?;
        let trust = ForestTrustCache::default();
        Ok(Self {
            plain_client,
            tls_clients: Arc::default(),
            trust,
            tunnels: route::NodeTunnels::default(),
            #[cfg(test)]
            simulated_agents: None,
        })
    }

    /// Makes the client identify agents by their keys in the signed document of `forest`.
    pub(crate) fn trust_forest(&self, registry_client: &RegistryClient, forest: &ForestId) {
        let registry_client = registry_client.clone();
        let forest = forest.clone();
        self.trust.set_source(move || ForestTrust::read(&registry_client, &forest));
    }

    fn prepare_plain_request(&self, address: SocketAddr, path: &str) -> NodeProbeHttpRequest {
        let url = format!("http://{address}/{path}");
        NodeProbeHttpRequest {
            client: self.plain_client.clone(),
            display_url: url.clone(),
            url,
            view_token: None,
        }
    }

    /// Fetches JSON from an agent without TLS. The response may be forged, so it can only explain a failure.
    pub(super) async fn get_unauthenticated<T: DeserializeOwned>(
        &self,
        target: &NodeProbeAddress,
        path: &str,
    ) -> Result<T, NodeProbeError> {
        self.prepare_plain_request(SocketAddr::new(target.ip, target.health_port), path).fetch_json().await
    }

    /// Chooses the HTTP client and the URL for a direct request to a port of a node.
    async fn prepare_direct_request(
        &self,
        target: &NodeProbeAddress,
        port: u16,
        path: &str,
    ) -> Result<NodeProbeHttpRequest, NodeProbeError> {
        let address = SocketAddr::new(target.ip, port);
        if port != target.health_port || target.ip.is_loopback() {
            return Ok(self.prepare_plain_request(address, path));
        }

        let url = format!("https://{address}/{path}");
        let setup_error = |cause: String| NodeProbeError::TlsSetup { url: url.clone(), cause };
        let trust = self
            .trust
            .get()
            .await
            .map_err(|err| setup_error(format!("the forest's members are unknown: {err}")))?;
        let key = trust
            .document
            .key_of(&target.node)
            .ok_or_else(|| setup_error("the signed document lists no key for this node".to_owned()))?;

        let client = self.tls_client(key).map_err(|err| setup_error(root_cause_message(&err)))?;
        Ok(NodeProbeHttpRequest {
            client,
            display_url: url.clone(),
            url,
            view_token: trust.view_token(&target.node),
        })
    }

    /// Returns the client that accepts only the agent with `key`.
    fn tls_client(&self, key: &NodePublicKey) -> reqwest::Result<Client> {
        let mut clients = self.tls_clients.lock();
        if let Some((_, client)) = clients.iter().find(|(other, _)| other == key) {
            return Ok(client.clone());
        }
        let client = client_builder(TrustRoots::PublicKey(key.identity_spki())).build()?;
        clients.push((key.clone(), client.clone()));
        Ok(client)
    }

    /// Probes the agents and engines of all nodes concurrently, and gives each the full timeout. Commands that only
    /// display the results use [`Self::probe_for_display`].
    pub async fn probe_all(&self, targets: &[NodeProbeAddress]) -> Vec<NodeProbeResult> {
        join_all(targets.iter().map(|target| self.probe(target))).await
    }

    /// Probes the agent and the engine of one node.
    pub(crate) async fn probe(&self, target: &NodeProbeAddress) -> NodeProbeResult {
        let health = self.health(target).shared();
        let varz = async {
            let request = self.prepare_request(target, target.monitor_port, "varz").await?;
            let mut response = pin!(request.fetch_json::<Varz>());
            if request.is_to_loopback() {
                return response.await;
            }
            tokio::select! {
                varz = &mut response => varz,
                Ok(_) = health.clone() => tokio::time::timeout(MONITOR_GRACE_PERIOD, response).await.unwrap_or_else(|_| {
                    let cause = RequestFailure::other("no response; the port is probably closed to this machine");
                    Err(NodeProbeError::Transport { url: request.display_url.clone(), cause })
                }),
            }
        };
        let (health, varz) = futures::join!(health.clone(), varz);
        NodeProbeResult { target: target.clone(), health, varz }
    }

    /// Returns the nodes whose agents fail three probes in a row. A node that is only slow or being upgraded responds
    /// within that time. An unauthenticated response counts too, because it can only keep a node from being given up.
    pub async fn filter_unreachable(&self, mut targets: Vec<NodeProbeAddress>) -> Vec<NodeProbeAddress> {
        let poller = Poller::without_timeout(REQUEST_TIMEOUT);
        for attempt in 0..3 {
            if attempt > 0 && !targets.is_empty() {
                poller.pause().await;
            }
            let probes = self.probe_all(&targets).await.into_iter();
            let is_silent = |probe: &NodeProbeResult| {
                probe.health.as_ref().is_err_and(|error| !error.is_unauthenticated_response())
            };
            targets = probes.filter(is_silent).map(|probe| probe.target).collect();
        }
        targets
    }

    /// Fetches the health report of one agent.
    ///
    /// # Errors
    /// Returns an error if the request fails, the agent cannot be authenticated, the body is invalid, or a different node
    /// responds.
    pub async fn health(
        &self,
        target: &NodeProbeAddress,
    ) -> Result<FetchedAgentHealthReport, NodeProbeError> {
        #[cfg(test)]
        if let Some(agents) = &self.simulated_agents {
            return Ok(FetchedAgentHealthReport {
                report: agents.health(&target.node).await?,
                body: Value::Null,
            });
        }
        match self.fetch_health(target).await {
            Err(NodeProbeError::TlsRejected { .. }) if self.trust.reload().await.is_ok() => {
                self.fetch_health(target).await
            }
            result => result,
        }
    }

    async fn fetch_health(
        &self,
        target: &NodeProbeAddress,
    ) -> Result<FetchedAgentHealthReport, NodeProbeError> {
        let request = self.prepare_request(target, target.health_port, "health").await?;
        // A 503 response also contains a report.
        let body: Value = match request.fetch_json().await {
            Err(error) => return Err(explain_tls_failure(self, target, error).await),
            Ok(body) => body,
        };
        let url = request.display_url;
        let report = HealthReport::deserialize(&body)
            .map_err(|err| NodeProbeError::InvalidReport { url: url.clone(), cause: err.to_string() })?;
        if report.node_id != target.node {
            return Err(NodeProbeError::DifferentNode { url, node: report.node_id.into() });
        }
        Ok(FetchedAgentHealthReport { report, body })
    }

    /// Fetches the recent events of a node, oldest first.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn events(&self, target: &NodeProbeAddress) -> Result<Vec<AgentEventLogEntry>, NodeProbeError> {
        let response: AgentEventsResponse =
            self.prepare_request(target, target.health_port, "events").await?.fetch_json().await?;
        Ok(response.events)
    }

    /// Fetches the forest's stream inventory from one agent.
    ///
    /// # Errors
    /// Returns an error if the request fails, or if the agent does not trust this machine.
    pub async fn streams(&self, target: &NodeProbeAddress) -> Result<StreamInventory, NodeProbeError> {
        self.fetch_gathered(target, "streams").await
    }

    /// Fetches the problems in a new inventory, or `None` if the agent does not monitor the streams.
    pub(crate) async fn stream_health(
        &self,
        target: &NodeProbeAddress,
    ) -> Result<Option<StreamHealthReport>, NodeProbeError> {
        self.fetch_gathered(target, "streams/health").await
    }

    /// Fetches a response for which the agent first reads all servers.
    async fn fetch_gathered<T: DeserializeOwned>(
        &self,
        target: &NodeProbeAddress,
        path: &str,
    ) -> Result<T, NodeProbeError> {
        let request = self.prepare_request(target, target.health_port, path).await?;
        let response = request.builder().timeout(STREAMS_TIMEOUT).send().await;
        if response.as_ref().is_ok_and(|response| response.status() == StatusCode::FORBIDDEN) {
            return Err(NodeProbeError::Forbidden { url: request.display_url });
        }
        // The same inventory can arrive as the result of an rpc request.
        let max_bytes = usize::try_from(MAX_MESSAGE_BYTES).unwrap_or(MAX_BODY_BYTES);
        let body = match response.and_then(Response::error_for_status) {
            Ok(response) => http::read_body(response, max_bytes).await,
            Err(err) => Err(BodyReadError::Transport(err)),
        };
        request.parse_json(body)
    }

    /// Fetches the raw JSON at `path` from a port of a node.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn get_json(
        &self,
        target: &NodeProbeAddress,
        port: u16,
        path: &str,
    ) -> Result<Value, NodeProbeError> {
        self.prepare_request(target, port, path).await?.fetch_json().await
    }
}

fn client_builder(roots: TrustRoots) -> ClientBuilder {
    http::client_builder(ProxyPolicy::Direct, roots)
        // The connect timeout allows for one lost packet, which is retransmitted after a second.
        .connect_timeout(REQUEST_TIMEOUT * 3 / 4)
        .timeout(REQUEST_TIMEOUT)
}

/// A prepared GET request to a node's agent or engine.
struct NodeProbeHttpRequest {
    client: Client,
    url: String,
    /// The request URL to show in messages, which has the node's address instead of that of a tunnel.
    display_url: String,
    /// The proof that an operator sends the request. Only a request over TLS has one.
    view_token: Option<Secret>,
}

impl NodeProbeHttpRequest {
    fn builder(&self) -> RequestBuilder {
        let builder = self.client.get(&self.url);
        match &self.view_token {
            Some(token) => builder.bearer_auth(token.expose()),
            None => builder,
        }
    }

    /// Returns whether the request goes to a loopback address of this machine or, through a tunnel, of the node.
    fn is_to_loopback(&self) -> bool {
        self.url.starts_with("http://127.") || self.url.starts_with("http://[::1]")
    }

    /// Sends the request and parses the JSON response.
    ///
    /// A timeout after connecting is retried once, because either side may just have been slow. With TLS a connect
    /// timeout is retried too: the handshake is part of connecting, so a slow server cannot be distinguished from a
    /// dead one.
    async fn fetch_json<T: DeserializeOwned>(&self) -> Result<T, NodeProbeError> {
        let is_slow =
            |err: &reqwest::Error| err.is_timeout() && (!err.is_connect() || self.url.starts_with("https:"));
        let mut response = self.fetch_body().await;
        if matches!(&response, Err(BodyReadError::Transport(err)) if is_slow(err)) {
            response = self.fetch_body().await;
        }
        if matches!(&response, Err(BodyReadError::Transport(err)) if err.is_timeout()) {
            return Err(NodeProbeError::TimedOut { url: self.display_url.clone() });
        }
        self.parse_json(response)
    }

    fn parse_json<T: DeserializeOwned>(
        &self,
        body: Result<Vec<u8>, BodyReadError>,
    ) -> Result<T, NodeProbeError> {
        let url = || self.display_url.clone();
        let body = body.map_err(|err| match err {
            BodyReadError::Transport(err) => {
                NodeProbeError::Transport { url: url(), cause: RequestFailure::new(&err) }
            }
            BodyReadError::TooLarge { .. } => NodeProbeError::TooLarge { url: url() },
        })?;
        serde_json::from_slice(&body)
            .map_err(|err| NodeProbeError::InvalidJson { url: url(), cause: err.to_string() })
    }

    async fn fetch_body(&self) -> Result<Vec<u8>, BodyReadError> {
        let started_at = Instant::now();
        let result = self.builder().send().await;
        let outcome = result
            .as_ref()
            .map_or_else(|err| root_cause_message(err), |response| response.status().to_string());
        tracing::debug!("GET {}: {outcome} in {} ms", self.display_url, started_at.elapsed().as_millis());
        http::read_body(result?, MAX_BODY_BYTES).await
    }
}

/// Returns whether this machine has a route to the IPv6 internet. It sends no packets.
pub fn has_ipv6() -> bool {
    UdpSocket::bind("[::]:0").is_ok_and(|socket| socket.connect(IPV6_ROUTE_CHECK_ADDRESS).is_ok())
}
