//! The prober: periodically probes the engine and the peers, and sends the results to the reconciler. It changes
//! nothing.

pub(crate) mod engine;
mod local_clients;
mod local_servers;
mod nimsforest;
mod schedule;
mod source_mismatch;
mod unreachable_peers;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::ca::skew_invalidates_certificates;
use forest_core::clock_skew::ClockSkew;
use forest_core::nats_monitor::{Routez, RoutezEntry};
use forest_core::registry::{RegisteredNode, RegistryNodeEntry};
use futures::future::join_all;
use jiff::Timestamp;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use crate::cluster::membership::witness_assignment_for;
use crate::cluster::observe;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::nats::client::CachedNatsClient;
use crate::nats::liveness::{LivenessProbeResult, PortProbeResult, probe_client_port};
use crate::nats::monitor::{MonitoringClient, dial_address};
use crate::nimsforest::proxy::ProxyErrorReceiver;
use crate::node::{
    ClientCounts, EngineProbeResult, NodeHealthProbeResult, ObservedNodeState, ObservedShare,
    PeerReachabilityResult, ProbedClusterState, SystemAccountEndpoint,
};
use crate::poll_schedule::idle_poll_interval;
use crate::stream_inventory::StreamHealthReceiver;
use crate::supervisor::ChildProcessStatus;
use engine::{EngineHealthProber, EngineProbeAddresses};
use local_clients::EngineClientCounter;
use schedule::{ClusterMembershipFingerprint, MIN_PROBE_INTERVAL, fast_probe_interval};
use unreachable_peers::UnreachablePeerCache;

/// Timeout of a single request in a health probe.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum delay before a log line triggers a probe, so that an engine that logs constantly is not probed more often.
const LOG_TRIGGER_DELAY: Duration = Duration::from_secs(1);

/// Runs the probe loop until the reconciler closes its channels. `engine_pid` carries the engine's pid, `status` its
/// supervisor's status, and `observed` the observed state, which lists the peers. The results include the latest
/// `stream_health`.
#[expect(clippy::disallowed_methods, reason = "probing is a periodic task")]
pub async fn run(
    settings: Arc<AgentSettings>,
    mut engine_pid: watch::Receiver<Option<u32>>,
    mut status: watch::Receiver<ChildProcessStatus>,
    mut observed: watch::Receiver<ObservedNodeState>,
    results: mpsc::Sender<NodeHealthProbeResult>,
    proxy_errors: Option<ProxyErrorReceiver>,
    mut stream_health: StreamHealthReceiver,
) {
    let mut server_prober = match NodeServerProber::new() {
        Ok(prober) => prober,
        Err(err) => {
            tracing::error!(%err, "failed to create the probe client; the engine will not be probed");
            return;
        }
    };
    let mut fast_probes = 0;
    let mut previous_trigger = ClusterMembershipFingerprint::default();
    // Peers that had a route at the previous probe.
    let mut routed_peers: BTreeSet<String> = BTreeSet::new();
    let mut unreachable_peers = UnreachablePeerCache::default();
    loop {
        let started_at = Instant::now();
        let pid = *engine_pid.borrow_and_update();
        status.mark_unchanged();
        let state = observed.borrow().clone();
        let targets = unreachable_peers.peers_to_probe(&state.share.peers().peers, pid, started_at);
        let servers = server_prober.run(&settings, &state, pid, &targets);
        let peer_connects =
            targets.iter().map(|peer| check_peer_reachable(peer, routed_peers.contains(peer.id.as_str())));
        let nimsforest_probe = nimsforest::probe_application(&state.nimsforest.runs, pid, started_at);
        let probes = async { tokio::join!(servers, join_all(peer_connects), nimsforest_probe) };
        let ((engine, view, clients), peer_connects, nimsforest_health) = tokio::select! {
            outputs = probes => outputs,
            // The engine process changed. The old one will not respond, so start again with the new one.
            Ok(()) = engine_pid.changed() => continue,
        };
        let routes = engine.as_ref().and_then(|engine| engine.routez.as_ref().ok());
        let peers = targets.into_iter().zip(peer_connects);
        let own_entry = source_mismatch::own_entry(&settings, &state.share);
        let own_entry = own_entry.as_ref();
        let peers =
            join_all(peers.map(|(peer, connect_result)| {
                evaluate_peer(&settings, peer, connect_result, routes, own_entry)
            }));
        let witness = probe_witness(&settings, &state.share, state.witness.pid, engine.as_ref(), &view);
        let (peers, witness) = tokio::join!(peers, witness);
        let peers = unreachable_peers.complete(peers);
        let latest_stream_health = stream_health.borrow_and_update().clone();
        let jetstream =
            engine.as_ref().and_then(|engine| engine.jetstream_usage(latest_stream_health)).map(Arc::new);
        routed_peers = peers.iter().filter(|peer| peer.has_route).map(|peer| peer.node.clone()).collect();
        let proxy_error = proxy_errors.as_ref().and_then(|proxy_errors| proxy_errors.borrow().clone());
        let finished_at = Instant::now();
        let result = NodeHealthProbeResult {
            pid,
            engine,
            witness,
            peers,
            nimsforest_health,
            view,
            jetstream,
            clients,
            proxy_error,
            finished_at,
        };
        let is_engine_ok = result.is_engine_healthy()
            && result.is_jetstream_healthy()
            && state.nimsforest.is_ready_if_active(&settings, &state.share, started_at);
        if is_engine_ok && EngineProperties::of(&settings).has_standby_server {
            unreachable_peers.healthy_pid = pid;
        }
        let trigger = ClusterMembershipFingerprint::from_observed(&state);
        // Probe faster during transitions that finish within seconds, because something is waiting for them.
        let is_transitioning =
            (result.engine.is_some() && !is_engine_ok) || trigger.is_membership_changing(&result);
        let is_healthy = is_engine_ok && !is_transitioning && !result.has_connectivity_problem();
        if results.send(result).await.is_err() {
            return;
        }
        fast_probes = if is_transitioning && previous_trigger == trigger { fast_probes + 1 } else { 0 };
        previous_trigger = trigger;
        // The interval is measured from start to start, so that a probe that waited for an unreachable peer does not
        // delay the next one.
        let normal_delay = settings.poll_interval.saturating_sub(started_at.elapsed());
        let is_idle = state.is_idle && is_healthy;
        let max_delay = if is_idle {
            idle_poll_interval(settings.poll_interval).saturating_sub(started_at.elapsed())
        } else {
            normal_delay
        };
        let delay = if is_transitioning {
            fast_probe_interval(fast_probes, started_at.elapsed()).min(max_delay)
        } else {
            max_delay
        };
        tokio::select! {
            () = tokio::time::sleep(delay.max(MIN_PROBE_INTERVAL.min(settings.poll_interval))) => {}
            changed = engine_pid.changed() => if changed.is_err() { return },
            () = wait_for_state(&mut observed, |observed| ClusterMembershipFingerprint::from_observed(observed) != previous_trigger || (is_idle && !observed.is_idle)) => {}
            Ok(()) = stream_health.changed() => {}
            // An unhealthy engine may log endlessly and is already probed often enough.
            () = wait_for_log_line(&mut status), if is_healthy => {}
        }
    }
}

/// Probes the servers on this node, and keeps its connections between probes.
struct NodeServerProber {
    engine: EngineHealthProber,
    monitor: MonitoringClient,
    system_client: CachedNatsClient,
    client_counter: EngineClientCounter,
}

impl NodeServerProber {
    fn new() -> Result<Self, reqwest::Error> {
        Ok(Self {
            engine: EngineHealthProber::new(REQUEST_TIMEOUT)?,
            monitor: MonitoringClient::new(REQUEST_TIMEOUT)?,
            system_client: CachedNatsClient::default(),
            client_counter: EngineClientCounter::default(),
        })
    }

    /// Returns the responses of the engine `pid`, the servers' view of the cluster, and their clients. Cancel safe.
    async fn run(
        &mut self,
        settings: &AgentSettings,
        state: &ObservedNodeState,
        pid: Option<u32>,
        peers: &[RegisteredNode],
    ) -> (Option<EngineProbeResult>, ProbedClusterState, ClientCounts) {
        self.engine.set_pid(pid);
        let engine = if pid.is_some() { Some(self.engine.run(&engine_target(settings)).await) } else { None };
        let process = engine.as_ref().zip(pid);
        let system_endpoint = SystemAccountEndpoint::select(settings, &state.cluster_member());
        let (mut view, local) = tokio::join!(
            observe::observe_cluster(&mut self.system_client, &self.monitor, process, system_endpoint, peers),
            self.client_counter.count(&self.monitor, settings.listen.monitor, process),
        );
        let servers = local_servers::probe(settings, state, &mut self.system_client, engine.as_ref()).await;
        view.foreign_routes = servers.foreign_routes;
        view.unsolicited_targets = servers.unsolicited_targets;
        (engine, view, ClientCounts { local, external: servers.external_clients })
    }
}

/// Waits until the observed state satisfies `predicate`.
async fn wait_for_state(
    observed: &mut watch::Receiver<ObservedNodeState>,
    predicate: impl FnMut(&ObservedNodeState) -> bool,
) {
    // An error means that the sender is gone and the prober is about to stop.
    let _ = observed.wait_for(predicate).await;
}

/// Waits until the engine logs a line, as it does when a route closes or the leader changes.
#[expect(clippy::disallowed_methods, reason = "the delay debounces log lines")]
async fn wait_for_log_line(status: &mut watch::Receiver<ChildProcessStatus>) {
    tokio::time::sleep(LOG_TRIGGER_DELAY).await;
    let _ = status.changed().await;
}

/// Probes the local witness. Its port is probed only if the meta group does not list it as current.
async fn probe_witness(
    settings: &AgentSettings,
    share: &ObservedShare,
    pid: Option<u32>,
    engine: Option<&EngineProbeResult>,
    view: &ProbedClusterState,
) -> Option<(u32, LivenessProbeResult)> {
    let pid = pid?;
    let assignment = witness_assignment_for(share.cluster_record()?, settings.node.as_str())?;
    let jetstream_available = match &view.meta_group {
        Some(group) => Some(group.has_current_member(&assignment.name)),
        // Without a meta leader, the witness counts as failing only if the engine's own JetStream is up.
        None => engine
            .and_then(|engine| engine.liveness().jetstream_available)
            .filter(|is_up| *is_up)
            .map(|_| false),
    };
    let port_status = match jetstream_available {
        Some(true) => PortProbeResult::Responding,
        _ => probe_client_port(dial_address(settings.witness_listen().client), REQUEST_TIMEOUT).await,
    };
    Some((pid, LivenessProbeResult { port_status, jetstream_available }))
}

fn engine_target(settings: &AgentSettings) -> EngineProbeAddresses {
    let client = EngineProperties::of(settings).has_fixed_client_port.then_some(settings.listen.client);
    EngineProbeAddresses { node: settings.node.clone(), monitor: settings.listen.monitor, client }
}

#[derive(Debug, thiserror::Error)]
enum PeerConnectError {
    #[error("TCP {port}: {err}")]
    Failed { port: u16, err: io::Error },
    #[error("TCP {port}: connect timed out after {} s", timeout.as_secs())]
    TimedOut { port: u16, timeout: Duration },
}

impl PeerConnectError {
    fn is_refused(&self) -> bool {
        matches!(self, Self::Failed { err, .. } if err.kind() == io::ErrorKind::ConnectionRefused)
    }
}

/// Checks that the peer's cluster port is reachable. If a route to the peer exists, reaching its monitoring port is
/// enough, because every connection to the cluster port leaves two lines in the peer's log.
async fn check_peer_reachable(target: &RegisteredNode, has_route: bool) -> Result<(), PeerConnectError> {
    if has_route && try_connect(target.monitor_addr(), REQUEST_TIMEOUT / 2).await.is_ok() {
        return Ok(());
    }
    try_connect(target.cluster_addr(), REQUEST_TIMEOUT).await
}

async fn try_connect(address: SocketAddr, timeout: Duration) -> Result<(), PeerConnectError> {
    let port = address.port();
    match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(err)) => Err(PeerConnectError::Failed { port, err }),
        Err(_) => Err(PeerConnectError::TimedOut { port, timeout }),
    }
}

/// Returns the skew of the peer's clock if it makes the two servers reject each other's certificates.
async fn harmful_clock_skew(settings: &AgentSettings, peer: &RegisteredNode) -> Option<ClockSkew> {
    let request = crate::health::client::fetch_identity(peer.agent_addr());
    let identity = tokio::time::timeout(REQUEST_TIMEOUT / 2, request).await.ok()?.ok()?;
    ClockSkew::between(&identity.time, Timestamp::now())
        .filter(|skew| skew_invalidates_certificates(*skew, settings.certificate_lifetime))
}

async fn evaluate_peer(
    settings: &AgentSettings,
    target: RegisteredNode,
    connect_result: Result<(), PeerConnectError>,
    routes: Option<&Routez>,
    own_entry: Option<&RegistryNodeEntry>,
) -> PeerReachabilityResult {
    let reachable = connect_result.is_ok();
    let error = connect_result.err();
    let routes = routes.filter(|_| reachable).map_or(&[][..], |routez| &routez.routes);
    let peer_route = routes.iter().find(|route| route.remote_name == target.id.as_str());
    let has_route = peer_route.is_some();
    let rtt = peer_route.and_then(RoutezEntry::round_trip);
    // Suspect a firewall only if the connection was not refused and the peer is not on loopback, because a firewall
    // drops packets silently.
    let is_dropped = error.as_ref().is_some_and(|error| !error.is_refused());
    let unlisted_source = match own_entry.filter(|_| is_dropped && !target.address.ip().is_loopback()) {
        Some(own_entry) => source_mismatch::unlisted_source_address(target.agent_addr(), own_entry).await,
        None => None,
    };
    let needs_tls_route = reachable && !has_route && EngineProperties::of(settings).secures_routes;
    let clock_skew = if needs_tls_route { harmful_clock_skew(settings, &target).await } else { None };
    let error = match error {
        Some(error) if unlisted_source.is_some() => {
            Some(format!("{error}; the peer sees a source address that is not in this node's registry entry"))
        }
        None if !has_route => Some("the peer is reachable but has no route to this node".to_owned()),
        error => error.map(|error| error.to_string()),
    };
    PeerReachabilityResult {
        node: target.id.into(),
        address: target.address.to_string(),
        reachable,
        has_route,
        rtt,
        error,
        unlisted_source,
        clock_skew,
    }
}
