//! Asking an agent: the local one for a person, another node's before its entry is taken over.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use forest_core::health::HealthReport;
use serde::Deserialize;

use crate::node::EventRecord;

/// How long an agent may take to answer. It answers from memory.
const DEADLINE: Duration = Duration::from_secs(2);
/// The most bytes of an answer that are read: anybody may be at the address that an entry names.
const MAX_ANSWER: usize = 1 << 20;
/// The same of one that speaks for a whole forest.
const MAX_FOREST: usize = 16 << 20;

/// Nobody could be asked: names the URL.
#[derive(Debug, thiserror::Error)]
#[error("no agent answers at {url}: {cause}")]
pub struct NoAnswer {
    url: String,
    cause: String,
    /// Nothing came at all, not even a refusal.
    is_silence: bool,
}

/// What `/livez` says of who answers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Identity {
    /// Its forest.
    pub forest_id: String,
    /// Its node.
    pub node_id: String,
    /// Its instance.
    pub instance: String,
    /// Random id of the agent process. It distinguishes a cloned machine from the original.
    pub process: String,
    /// Source address of the request, as the agent saw it.
    pub caller: IpAddr,
}

/// The report of the agent at `address`, whatever its status.
///
/// # Errors
/// [`NoAnswer`], if nothing that speaks our health report answers in time.
pub async fn health(address: SocketAddr) -> Result<HealthReport, NoAnswer> {
    get(address, "health", MAX_ANSWER).await
}

/// What changed lately on the node whose agent is at `address`, oldest first.
///
/// # Errors
/// [`NoAnswer`], if no agent answers in time.
pub async fn events(address: SocketAddr) -> Result<Vec<EventRecord>, NoAnswer> {
    #[derive(Deserialize)]
    struct Changed {
        events: Vec<EventRecord>,
    }
    get(address, "events", MAX_ANSWER).await.map(|changed: Changed| changed.events)
}

/// The reports of the whole forest, as the agent at `address` gathers them; who is silent is left out.
///
/// # Errors
/// [`NoAnswer`], if no agent answers in time.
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

/// Who the agent at `address` is.
///
/// # Errors
/// [`NoAnswer`], if no agent answers in time.
pub async fn identity(address: SocketAddr) -> Result<Identity, NoAnswer> {
    get(address, "livez", MAX_ANSWER).await
}

/// Where a server that listens on `listen` is reached from this host.
#[must_use]
pub fn local(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        // An agent on [::] takes both families; IPv4's loopback is there on every machine, IPv6's is not.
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

/// Asks twice where nothing comes: who is gone refuses, who is busy is silent for a moment.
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
            let cause = format!("what answers is no forest-agent (more than {} MiB)", most >> 20);
            return Err(NoAnswer { url, cause, is_silence: false });
        }
    }
    serde_json::from_slice(&body).map_err(|err| {
        let cause = format!("what answers is no forest-agent ({err})");
        NoAnswer { url: url.clone(), cause, is_silence: false }
    })
}

/// The innermost cause alone: reqwest's outer layers repeat the URL.
fn cause(err: &reqwest::Error) -> String {
    if err.is_timeout() {
        return format!("no answer within {} s", DEADLINE.as_secs());
    }
    let mut source: &dyn std::error::Error = err;
    while let Some(inner) = source.source() {
        source = inner;
    }
    source.to_string()
}
