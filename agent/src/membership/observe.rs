//! Observes the cluster: the meta group, and whether any member reports a meta leader. All requests are read-only.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_core::health::HealthCheckName;
use forest_core::nats::monitor::Jsz;
use forest_core::registry::RegisteredNode;
use forest_core::signed_document::ForestDocument;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use forest_jetstream::meta_leader::MetaLeaderClient;
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::system::{self, MetaGroup};
use futures::stream::{FuturesUnordered, StreamExt as _};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::agent_client::{AgentEndpoint, fetch_health};
use crate::node::{EngineProbeResult, PeerReportedLeader, ProbedClusterState, SystemAccountEndpoint};
use crate::servers::engine::store::options::ReportedJetStreamStore;

/// Pause between two searches of all peers for a meta leader, for each peer beyond the second.
const SEARCH_PAUSE_PER_PEER: Duration = Duration::from_millis(100);
/// Timeout for asking one peer, which is part of a probe.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds a peer that reports a meta leader, usually with requests to only one of them.
///
/// Every result comes from a new response. A leader may be found a few seconds late, which is safe, because a node that
/// knows of no leader only waits.
#[derive(Debug, Default)]
pub struct PeerLeaderSearch {
    /// The peer that reported a leader at the previous search.
    last_source: Option<String>,
    next_full_search: Option<Instant>,
}

impl PeerLeaderSearch {
    /// Returns one of `peers` and the leader that it reports. In a new forest, the `founder` is the first to have one.
    pub async fn find(
        &mut self,
        document: &ForestDocument,
        peers: &[RegisteredNode],
        founder: Option<&str>,
    ) -> Option<PeerReportedLeader> {
        let pause = SEARCH_PAUSE_PER_PEER * u32::try_from(peers.len().saturating_sub(2)).unwrap_or(u32::MAX);
        let is_full_search_due = self.next_full_search.is_none_or(|due_at| Instant::now() >= due_at);
        let preferred = match self.last_source.as_deref() {
            Some(source) => Some(source),
            None if is_full_search_due => None,
            None => founder,
        };
        let (first, others): (Vec<_>, Vec<_>) =
            peers.iter().partition(|peer| Some(peer.id.as_str()) == preferred);

        let mut found = find_peer_with_leader(document, &first).await;
        if found.is_none() && (is_full_search_due || self.last_source.is_some()) {
            found = find_peer_with_leader(document, &others).await;
            self.next_full_search = Some(Instant::now() + pause);
        }
        self.last_source = found.as_ref().map(|report| report.peer.clone());
        found
    }
}

/// Probes the cluster through the local engine. `engine` is its latest probe result, with its pid at that time.
/// `route_address` returns that of a server.
pub async fn observe_cluster(
    cached_client: &mut CachedNatsClient,
    monitor: &MonitoringClient,
    engine: Option<(&EngineProbeResult, u32)>,
    sys: Option<SystemAccountEndpoint>,
    peers: &[RegisteredNode],
    route_address: impl Fn(&str) -> Option<SocketAddr>,
) -> ProbedClusterState {
    let local_engine = engine.filter(|(probe, _)| probe.own_varz().is_some());
    let varz = local_engine.and_then(|(probe, _)| probe.varz.as_ref().ok());
    let config_loaded_at = varz.and_then(|varz| varz.config_load_time.parse().ok());

    let jsz = local_engine.and_then(|(probe, _)| probe.jsz.as_ref().ok());
    let reported_leader = jsz.and_then(meta_leader_name);
    let meta_group_size = jsz.and_then(|jsz| jsz.meta_cluster.as_ref()).map_or(0, |meta| meta.cluster_size);

    let mut meta_group = None;
    let mut witness_replicas = Some(Vec::new());
    match (&reported_leader, sys) {
        (None, _) => {}
        (Some(leader), Some(sys)) => {
            let leader_id = local_engine.and_then(|(probe, _)| probe.routez.as_ref().ok()?.server_id(leader));
            (meta_group, witness_replicas) =
                query_system_account(cached_client, sys, leader_id, monitor.request_timeout()).await;
        }
        (Some(leader), None) => {
            let own_jsz = local_engine.filter(|(probe, _)| probe.node.as_str() == leader).and(jsz);
            meta_group = match own_jsz {
                Some(jsz) => MetaGroup::from_jsz(jsz),
                None => fetch_group_from_leader(monitor, peers, leader, route_address(leader)).await,
            };
        }
    }

    ProbedClusterState {
        responding_pid: local_engine.map(|(_, pid)| pid),
        version: varz.and_then(|varz| varz.version.parse().ok()),
        config_loaded_at,
        reported_leader,
        store: jsz.and_then(ReportedJetStreamStore::from_jsz),
        meta_group_size,
        meta_group,
        are_witness_replicas_unknown: witness_replicas.is_none(),
        witness_replicas: witness_replicas.unwrap_or_default(),
        ..ProbedClusterState::default()
    }
}

fn meta_leader_name(jsz: &Jsz) -> Option<String> {
    let leader = &jsz.meta_cluster.as_ref()?.leader;
    if leader.is_empty() { None } else { Some(leader.clone()) }
}

async fn find_peer_with_leader(
    document: &ForestDocument,
    peers: &[&RegisteredNode],
) -> Option<PeerReportedLeader> {
    let mut queries: FuturesUnordered<_> =
        peers.iter().map(|peer| timeout(PEER_TIMEOUT, ask_for_leader(document, peer))).collect();
    while let Some(response) = queries.next().await {
        if let Ok(Some(found)) = response {
            return Some(found);
        }
    }
    None
}

/// Asks the peer's agent over TLS, because the monitoring port of a nats-server is in plain text.
async fn ask_for_leader(document: &ForestDocument, peer: &RegisteredNode) -> Option<PeerReportedLeader> {
    // A connection shows that the server still runs, and that its firewall and its tunnel admit this node.
    TcpStream::connect(peer.monitor_addr()).await.ok()?;

    let report = fetch_health(AgentEndpoint::of_peer(peer, document)?).await.ok()?;
    if report.checks[HealthCheckName::NatsJetstream].has_reason(Reason::Stale) {
        return None;
    }
    Some(PeerReportedLeader { peer: peer.id.to_string(), leader: report.leader? })
}

/// Fetches the meta group from the leader's monitoring port, for nodes without a system account user. A witness has no
/// such port, and is asked on its `route`.
async fn fetch_group_from_leader(
    monitor: &MonitoringClient,
    peers: &[RegisteredNode],
    leader: &str,
    route: Option<SocketAddr>,
) -> Option<MetaGroup> {
    let Some(peer) = peers.iter().find(|peer| peer.id.as_str() == leader) else {
        return MetaLeaderClient::Route(route?).fetch_group(monitor.request_timeout()).await.ok()?;
    };
    let jsz = monitor.jsz(peer.monitor_addr()).await.ok()?;
    MetaGroup::from_jsz(&jsz).filter(|group| group.leader == leader)
}

/// Returns the meta group, and the replicas that the witness holds. Each is `None` if its request fails.
async fn query_system_account(
    cached_client: &mut CachedNatsClient,
    endpoint: SystemAccountEndpoint,
    leader_id: Option<&str>,
    request_timeout: Duration,
) -> (Option<MetaGroup>, Option<Vec<String>>) {
    let SystemAccountEndpoint { address, key, witness } = endpoint;
    let log_failure = |err| tracing::debug!(%err, "system account query failed");
    let nats = match cached_client.get_or_connect(address, Some(&key), request_timeout).await {
        Ok(nats) => nats,
        Err(err) => {
            log_failure(err);
            return (None, None);
        }
    };

    let on_witness = async {
        match &witness {
            Some(name) => list_replicas_on(&nats, name, request_timeout).await,
            None => Ok(Vec::new()),
        }
    };
    let (group, witness_replicas) =
        futures::join!(system::fetch_meta_group_from(&nats, leader_id, request_timeout), on_witness);
    (group.map_err(log_failure).unwrap_or_default(), witness_replicas.map_err(log_failure).ok())
}

/// Lists the streams on the server `name` through the system account. One of another account is `ACCOUNT/STREAM`.
async fn list_replicas_on(
    nats: &NatsClient,
    name: &str,
    request_timeout: Duration,
) -> NatsResult<Vec<String>> {
    let options = json!({"server_name": name, "accounts": true, "streams": true});
    let jsz: Jsz = nats.request_monitoring("$SYS.REQ.SERVER.PING.JSZ", &options, request_timeout).await?;
    let mut streams: Vec<_> = jsz.into_streams().map(|stream| stream.name).collect();
    streams.sort();
    Ok(streams)
}
