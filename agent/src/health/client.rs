//! HTTP client for an agent's health port. Commands use it to query the local agent, and the agent uses it to probe
//! another node before replacing that node's registry entry.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use forest_core::health::HealthReport;
use serde::Deserialize;

use crate::node::EventRecord;

/// Request timeout. It is short because the agent responds from memory.
const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum response size in bytes. Any server could be listening at the address in a registry entry.
const MAX_ANSWER: usize = 1 << 20;
/// Maximum size in bytes of a `/forest` response.
const MAX_FOREST: usize = 16 << 20;

/// Error for a request that got no valid response from an agent. It includes the URL.
#[derive(Debug, thiserror::Error)]
#[error("failed to query the agent at {url}: {cause}")]
pub struct NoAnswer {
    url: String,
    cause: String,
    /// Whether the request timed out, as opposed to being refused or getting an invalid response.
    is_silence: bool,
}

/// Identity of an agent, as returned by `/livez`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Identity {
    /// Id of the agent's forest.
    pub forest_id: String,
    /// Id of the agent's node.
    pub node_id: String,
    /// Instance id of the agent's installation.
    pub instance: String,
    /// Random id of the agent process. It distinguishes a cloned machine from the original.
    pub process: String,
    /// Source address of the request, as the agent saw it.
    pub caller: IpAddr,
}

/// Returns the health report of the agent at `address`, whatever its status.
///
/// # Errors
/// Returns [`NoAnswer`] if no valid report arrives in time.
pub async fn health(address: SocketAddr) -> Result<HealthReport, NoAnswer> {
    get(address, "health", MAX_ANSWER).await
}

/// Returns the recent events of the agent at `address`, oldest first.
///
/// # Errors
/// Returns [`NoAnswer`] if no agent responds in time.
pub async fn events(address: SocketAddr) -> Result<Vec<EventRecord>, NoAnswer> {
    #[derive(Deserialize)]
    struct Changed {
        events: Vec<EventRecord>,
    }
    get(address, "events", MAX_ANSWER).await.map(|changed: Changed| changed.events)
}

/// Returns the health reports of all reachable nodes, as collected by the agent at `address`.
///
/// # Errors
/// Returns [`NoAnswer`] if no agent responds in time.
pub async fn forest(address: SocketAddr) -> Result<Vec<HealthReport>, NoAnswer> {
    #[derive(Deserialize)]
    struct Whole {
        nodes: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        health: Option<HealthReport>,
    }
    let whole: Whole = get(address, "forest", MAX_FOREST).await?;
    Ok(whole.nodes.into_iter().filter_map(|member| member.health).collect())
}

/// Returns the identity of the agent at `address`.
///
/// # Errors
/// Returns [`NoAnswer`] if no agent responds in time.
pub async fn identity(address: SocketAddr) -> Result<Identity, NoAnswer> {
    get(address, "livez", MAX_ANSWER).await
}

/// Returns the address at which this host reaches a server that listens on `listen`.
#[must_use]
pub fn local(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        // An agent on `[::]` accepts both families. The IPv4 loopback always exists, but the IPv6 one may not.
        IpAddr::V6(ip) if ip.is_unspecified() => {
            if bindable(Ipv6Addr::LOCALHOST) {
                Ipv6Addr::LOCALHOST.into()
            } else {
                Ipv4Addr::LOCALHOST.into()
            }
        }
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

fn bindable(ip: Ipv6Addr) -> bool {
    std::net::UdpSocket::bind((ip, 0)).is_ok()
}

/// Sends a GET request and retries once after a timeout. A stopped agent refuses the connection, whereas a busy one is
/// only slow.
async fn get<T: serde::de::DeserializeOwned>(
    address: SocketAddr,
    path: &str,
    most: usize,
) -> Result<T, NoAnswer> {
    match get_once(address, path, most).await {
        Err(err) if err.is_silence => get_once(address, path, most).await,
        answer => answer,
    }
}

async fn get_once<T: serde::de::DeserializeOwned>(
    address: SocketAddr,
    path: &str,
    most: usize,
) -> Result<T, NoAnswer> {
    let url = format!("http://{address}/{path}");
    let failed =
        |err: &reqwest::Error| NoAnswer { url: url.clone(), cause: cause(err), is_silence: err.is_timeout() };
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(DEADLINE)
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .map_err(|err| failed(&err))?;
    let mut response = client.get(&url).send().await.map_err(|err| failed(&err))?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|err| failed(&err))? {
        body.extend_from_slice(&chunk);
        if body.len() > most {
            let cause = format!("the response is not from a forest-agent (larger than {} MiB)", most >> 20);
            return Err(NoAnswer { url, cause, is_silence: false });
        }
    }
    serde_json::from_slice(&body).map_err(|err| {
        let cause = format!("the response is not from a forest-agent ({err})");
        NoAnswer { url: url.clone(), cause, is_silence: false }
    })
}

/// Returns only the innermost cause, because reqwest's outer errors repeat the URL.
fn cause(err: &reqwest::Error) -> String {
    if err.is_timeout() {
        return format!("timed out after {} s", DEADLINE.as_secs());
    }
    let mut source: &dyn std::error::Error = err;
    while let Some(inner) = source.source() {
        source = inner;
    }
    source.to_string()
}
