//! Probes nodes over HTTP: the agent's `/health` and the engine's `/varz`. All nodes are probed concurrently, with
//! short timeouts and never through a proxy.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use forest_core::error::innermost;
use forest_core::health::{HealthReport, Load, Role};
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Entry;
use forest_core::registry::model::{HEALTH_PORT, MONITOR_PORT};
use futures::future::join_all;
use reqwest::{Certificate, Client, ClientBuilder, Response};
use serde::Deserialize;
use serde_json::Value;

use crate::failure::{Failure, chain};
use crate::forest::inventory::Jsz;

/// The client port of planted nodes.
const CLIENT_PORT: u16 = 4222;
/// Total timeout for one request.
const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum duration of one event stream before it is reopened.
const LISTENING: Duration = Duration::from_hours(1);
/// Idle timeout of an event stream. An agent sends three keep-alives in this time.
const SILENCE: Duration = Duration::from_secs(30);
/// A public IPv6 address for a route lookup. No packet is ever sent to it.
const FAR_AWAY: &str = "[2a01:4f8::1]:443";
/// Maximum size of a response, in bytes.
const MAX_BODY: usize = 4 << 20;

/// The address and ports at which a node is probed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub node: NodeId,
    pub ip: IpAddr,
    pub health_port: u16,
    pub monitor_port: u16,
    /// The forest's CA certificates as PEM, if the agent is probed over TLS.
    pub authority: Option<Arc<str>>,
}

impl Target {
    /// Builds the target for a registry entry. Returns `None` if its ID or address is invalid.
    pub fn of(entry: &Entry) -> Option<Self> {
        Some(Self {
            node: entry.id.parse().ok()?,
            ip: entry.ip.parse().ok()?,
            health_port: entry.health_port(),
            monitor_port: entry.monitor_port(),
            authority: None,
        })
    }

    /// Builds a target with the default ports.
    pub fn at(node: NodeId, ip: IpAddr) -> Self {
        Self { node, ip, health_port: HEALTH_PORT, monitor_port: MONITOR_PORT, authority: None }
    }
}

/// An agent's `/health` response.
#[derive(Debug, Clone, PartialEq)]
pub struct Health {
    /// The parsed report.
    pub report: HealthReport,
    /// The raw JSON body.
    pub body: Value,
}

/// The fields of an engine's `/varz` response that morpheus uses.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Varz {
    pub version: String,
    /// The listen address for clients.
    pub host: String,
    /// The client port.
    pub port: u16,
    /// CPU load, in percent of one core.
    pub cpu: f64,
    /// Resident memory in bytes.
    pub mem: f64,
    pub connections: u64,
    /// Total number of messages received.
    pub in_msgs: u64,
}

impl Varz {
    /// Returns whether the server accepts clients from other machines.
    fn is_open(&self) -> bool {
        self.host != "localhost" && !self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

/// The result of probing one node.
#[derive(Debug, Clone, PartialEq)]
pub struct Look {
    pub target: Target,
    /// The agent's response, or the reason that the request failed.
    pub health: Result<Health, String>,
    /// The engine's response, or the reason that the request failed.
    pub varz: Result<Varz, String>,
}

impl Look {
    /// Returns the node's NimsForest role, as reported by its agent.
    pub fn role(&self) -> Role {
        self.health.as_ref().map_or(Role::None, |health| health.report.role)
    }

    /// Returns the client address of the node, if it is reachable from this machine.
    pub fn client(&self) -> Option<SocketAddr> {
        let varz = self.varz.as_ref().ok()?;
        let ip = self.target.ip;
        if self.role() == Role::Active {
            // NimsForest uses a different port after each start, so its agent forwards a fixed port to it.
            return ip.is_loopback().then(|| SocketAddr::new(ip, CLIENT_PORT));
        }
        let is_there = varz.port != 0 && (ip.is_loopback() || varz.is_open());
        is_there.then(|| SocketAddr::new(ip, varz.port))
    }

    /// Returns the engine's load from `/varz`, or from the agent's report if the monitoring port is not reachable.
    pub fn load(&self) -> Load {
        match &self.varz {
            Ok(varz) => Load {
                cpu_percent: Some(varz.cpu),
                mem_mb: Some(varz.mem / 1_048_576.0),
                connections: Some(varz.connections),
            },
            Err(_) => self.health.as_ref().map(|health| health.report.load).unwrap_or_default(),
        }
    }
}

/// A state change on a node, as reported by its agent. Only the node's own host and its peers receive the message text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Event {
    /// The time of the event, in RFC 3339.
    pub time: String,
    /// The name of the step or check that changed.
    pub step: String,
    pub status: String,
    pub reason: Option<String>,
    pub message: String,
}

#[derive(Deserialize)]
struct Told {
    events: Vec<Event>,
}

/// A stream of server-sent events, each of which carries one state change.
pub struct Changes {
    answer: Response,
    rest: Vec<u8>,
}

impl Changes {
    /// Returns the next event, or `None` if the stream has closed, timed out or exceeded the size limit.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                if let Some(event) =
                    line.strip_prefix(b"data:").and_then(|data| serde_json::from_slice(data).ok())
                {
                    return Some(event);
                }
            }
            let chunk = tokio::time::timeout(SILENCE, self.answer.chunk()).await.ok()?.ok()??;
            self.rest.extend_from_slice(&chunk);
            if self.rest.len() > MAX_BODY {
                return None;
            }
        }
    }
}

/// The cache key of a TLS client: the node, its address and the trusted CA certificates.
type Known = (NodeId, SocketAddr, Arc<str>);

#[derive(Debug, Clone)]
pub struct Http {
    plain: Client,
    /// One TLS client per node and address, because each certificate is issued for the node's name instead of its
    /// address.
    encrypted: Arc<Mutex<Vec<(Known, Client)>>>,
}

impl Http {
    /// Creates a client. The process-wide TLS provider must already be installed.
    pub fn new() -> Result<Self, Failure> {
        // This client is for plain HTTP, so skip loading the system's certificates.
        let client = client().tls_certs_only([]).build();
        client
            .map(|plain| Self { plain, encrypted: Arc::default() })
            .map_err(|err| Failure::new(Reason::NotSupported, format!("failed to create the HTTP client: {}", chain(&err))))
    }

    /// Chooses the HTTP client and the URL for a request to a port of a node.
    fn way(&self, target: &Target, port: u16, path: &str) -> Result<Way, String> {
        let at = SocketAddr::new(target.ip, port);
        let Some(authority) = target.authority.as_ref().filter(|_| port == target.health_port) else {
            let url = format!("http://{at}/{path}");
            return Ok(Way { client: self.plain.clone(), shown: url.clone(), url });
        };
        let url = format!("https://{}:{port}/{path}", target.node);
        let shown = format!("https://{at}/{path}");
        let known = (target.node.clone(), at, Arc::clone(authority));
        let mut encrypted = self.encrypted.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, client)) = encrypted.iter().find(|(of, _)| *of == known) {
            return Ok(Way { client: client.clone(), url, shown });
        }
        let failed = |err: reqwest::Error| format!("failed to create a TLS client for {shown}: {}", innermost(&err));
        let roots = Certificate::from_pem_bundle(authority.as_bytes()).map_err(failed)?;
        let client =
            client().tls_certs_only(roots).resolve(target.node.as_str(), at).build().map_err(failed)?;
        encrypted.push((known, client.clone()));
        Ok(Way { client, url, shown })
    }

    /// Probes the agents and engines of all nodes concurrently.
    pub async fn look(&self, targets: &[Target]) -> Vec<Look> {
        join_all(targets.iter().map(|target| async {
            let (health, varz) = futures::join!(self.health(target), self.varz(target));
            Look { target: target.clone(), health, varz }
        }))
        .await
    }

    /// Returns the targets whose agents fail three probes in a row. A node that is only slow or being upgraded responds
    /// within that time.
    pub async fn silent(&self, mut targets: Vec<Target>) -> Vec<Target> {
        for round in 0..3 {
            if round > 0 && !targets.is_empty() {
                tokio::time::sleep(DEADLINE).await;
            }
            let looks = self.look(&targets).await.into_iter();
            targets = looks.filter(|look| look.health.is_err()).map(|look| look.target).collect();
        }
        targets
    }

    /// Fetches the health report of one agent.
    ///
    /// # Errors
    /// Returns a message with the URL if the request fails, the body is invalid, or a different node responds.
    pub async fn health(&self, target: &Target) -> Result<Health, String> {
        let way = self.way(target, target.health_port, "health")?;
        let url = &way.shown;
        // A 503 response also contains a report.
        let body: Value = way.get().await?;
        let report =
            HealthReport::deserialize(&body).map_err(|err| format!("{url} returned an invalid health report: {err}"))?;
        if report.node_id != target.node.as_str() {
            return Err(format!("{url} belongs to a different node, {}", report.node_id.escape_default()));
        }
        Ok(Health { report, body })
    }

    async fn varz(&self, target: &Target) -> Result<Varz, String> {
        self.way(target, target.monitor_port, "varz")?.get().await
    }

    /// Fetches the recent events of a node, oldest first.
    ///
    /// # Errors
    /// Returns a message with the URL if the request fails.
    pub async fn events(&self, target: &Target) -> Result<Vec<Event>, String> {
        let told: Told = self.way(target, target.health_port, "events")?.get().await?;
        Ok(told.events)
    }

    /// Subscribes to the future events of a node.
    ///
    /// # Errors
    /// Returns a message with the URL if the request fails.
    pub async fn changes(&self, target: &Target) -> Result<Changes, String> {
        let Way { client, url, shown } = self.way(target, target.health_port, "events?follow")?;
        let asked = client.get(&url).timeout(LISTENING).send();
        let answer = tokio::time::timeout(DEADLINE, asked).await;
        let answer = answer.map_err(|_| format!("request to {shown} timed out after {} s", DEADLINE.as_secs()))?;
        let answer = answer.map_err(|err| format!("request to {shown} failed: {}", innermost(&err)))?;
        Ok(Changes { answer, rest: Vec::new() })
    }

    /// Fetches the streams and consumers of one engine.
    ///
    /// # Errors
    /// Returns a message with the URL if the request fails.
    pub async fn jsz(&self, target: &Target) -> Result<Jsz, String> {
        let path = "jsz?streams=true&consumers=true&config=true";
        self.way(target, target.monitor_port, path)?.get().await
    }

    /// Fetches the raw JSON at `path` from a port of a node.
    ///
    /// # Errors
    /// Returns a message with the URL if the request fails.
    pub async fn raw(&self, target: &Target, port: u16, path: &str) -> Result<Value, String> {
        self.way(target, port, path)?.get().await
    }
}

fn client() -> ClientBuilder {
    // The connect timeout allows for one lost packet, which is retransmitted after a second.
    Client::builder().no_proxy().connect_timeout(DEADLINE * 3 / 4).timeout(DEADLINE)
}

/// A prepared GET request.
struct Way {
    client: Client,
    url: String,
    /// The URL for messages, which has the IP address instead of the node name.
    shown: String,
}

impl Way {
    /// Sends the request and parses the JSON response.
    ///
    /// A timeout after connecting is retried once, because either side may just have been slow. With TLS a connect
    /// timeout is retried too: the handshake is part of connecting, so a slow server cannot be distinguished from a
    /// dead one.
    async fn get<T: for<'de> Deserialize<'de>>(&self) -> Result<T, String> {
        let url = &self.shown;
        let is_slow =
            |err: &reqwest::Error| err.is_timeout() && (!err.is_connect() || self.url.starts_with("https:"));
        let mut answer = self.ask().await;
        if answer.as_ref().is_err_and(is_slow) {
            answer = self.ask().await;
        }
        let body = answer.map_err(|err| match err.is_timeout() {
            true => format!("request to {url} timed out after {} s", DEADLINE.as_secs()),
            // The outer errors only repeat the URL.
            false => format!("request to {url} failed: {}", innermost(&err)),
        })?;
        if body.len() > MAX_BODY {
            return Err(format!("the response from {url} exceeds the size limit"));
        }
        serde_json::from_slice(&body).map_err(|err| format!("{url} returned invalid JSON: {err}"))
    }

    /// Returns the response body. Reading stops as soon as it exceeds the size limit.
    async fn ask(&self) -> Result<Vec<u8>, reqwest::Error> {
        let asked = Instant::now();
        let sent = self.client.get(&self.url).send().await;
        let told = sent.as_ref().map_or_else(|err| innermost(err), |answer| answer.status().to_string());
        tracing::debug!("GET {}: {told} in {} ms", self.shown, asked.elapsed().as_millis());
        let (mut answer, mut body) = (sent?, Vec::new());
        while body.len() <= MAX_BODY
            && let Some(chunk) = answer.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }
}

/// Returns whether this machine has a route to the IPv6 internet. It sends no packets.
pub fn has_ipv6() -> bool {
    UdpSocket::bind("[::]:0").is_ok_and(|socket| socket.connect(FAR_AWAY).is_ok())
}
