//! The prober: periodically probes the engine and the peers, and sends the results to the reconciler. It changes
//! nothing, except that it has a new engine announce itself to the meta leader, and records the digest of that engine's
//! binary.
//!
//! A probe runs at the poll interval, and also when the engine logs a line, the connection to a peer ends or the
//! membership changes. While all peers are healthy, the number of its requests does not depend on the size of the forest.

pub(crate) mod binaries;
mod denied_inboxes;
pub(crate) mod engine;
mod local_clients;
mod local_servers;
mod member_lag;
mod path_mtu;
mod peer_connection;
mod peers;
mod schedule;
mod source_mismatch;
mod stalls;
mod store_load;
mod unreachable_peers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::registry::RegisteredNode;
use forest_host::aligned_timer::{IDLE_RECHECK_INTERVAL, next_aligned_tick};
use forest_host::supervisor::ChildProcessStatus;
use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::liveness::{LivenessProbeResult, PortProbeResult, probe_client_port};
use forest_jetstream::monitor::{MonitoringClient, dial_address};
use forest_jetstream::system::announce_server;
use tokio::sync::{mpsc, watch};

use self::denied_inboxes::DeniedInboxTracker;
use self::engine::{EngineHealthProber, EngineProbeAddresses};
use self::local_clients::{EngineClientCounter, RateMeter};
use self::member_lag::MemberLagTracker;
use self::peers::PeerReachabilityTracker;
use self::schedule::{
    ClusterMembershipFingerprint, MIN_PROBE_INTERVAL, fast_probe_interval, min_probe_pause,
};
use self::stalls::ServerStallMonitor;
use self::unreachable_peers::UnreachablePeerCache;
use crate::config::AgentSettings;
use crate::data::stream_inventory::{LocalServerConnections, StreamHealthReceiver, StreamInventoryGatherer};
use crate::membership::meta_leader;
use crate::membership::observe::{self, PeerLeaderSearch};
use crate::membership::plan::witness_assignment_for;
use crate::nimsforest::process::probe::probe_application;
use crate::nimsforest::proxy::ProxyErrorReceiver;
use crate::node::{
    ClientCounts, EngineProbeResult, NodeHealthProbeResult, ObservedNodeState, ObservedShare,
    ProbedClusterState, ProberReport,
};
use crate::poll_schedule::idle_poll_interval;
use crate::servers::engine::EngineProperties;

/// Timeout of a single request in a health probe.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum delay before a log line triggers a probe, so that an engine that logs constantly is not probed more often.
const LOG_TRIGGER_DELAY: Duration = Duration::from_secs(1);
/// Minimum pause between two probes of a healthy node that has lost a peer, whose restart takes seconds.
const MISSING_PEER_PAUSE: Duration = Duration::from_millis(300);

/// Runs the probe loop until the reconciler closes its channels. `engine_pid` carries the engine's pid, `status` its
/// supervisor's status, `ingress` that of the ingress server, and `observed` the observed state, which lists the peers. The results include the latest
/// `stream_health`, whose `gatherer` may use the connections of an idle prober.
#[expect(clippy::disallowed_methods, reason = "probing is a periodic task")]
pub async fn run(
    settings: Arc<AgentSettings>,
    mut engine_pid: watch::Receiver<Option<u32>>,
    (mut status, ingress): (watch::Receiver<ChildProcessStatus>, watch::Receiver<ChildProcessStatus>),
    mut observed: watch::Receiver<ObservedNodeState>,
    results: mpsc::Sender<ProberReport>,
    proxy_errors: Option<ProxyErrorReceiver>,
    (gatherer, mut stream_health): (StreamInventoryGatherer, StreamHealthReceiver),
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
    let mut peer_tracker = PeerReachabilityTracker::new(results.clone());
    let mut last_full_probe = Instant::now();
    // The previous responses of a healthy engine, if nothing has happened since.
    let mut baseline: Option<EngineProbeResult> = None;
    let mut unreachable_peers = UnreachablePeerCache::default();

    loop {
        // Decide what to probe, and whether the previous responses still count.
        let started_at = Instant::now();
        let pid = *engine_pid.borrow_and_update();
        let has_logged = status.borrow_and_update().has_changed();
        let state = observed.borrow().clone();
        let targets = unreachable_peers.peers_to_probe(&state.share.peers().peers, pid, started_at);
        peer_tracker.set_peers(&targets);
        peer_tracker.schedule_rechecks(started_at);
        if has_logged || started_at >= last_full_probe + IDLE_RECHECK_INTERVAL {
            baseline = None;
        }
        if baseline.is_none() {
            last_full_probe = started_at;
        }

        if let Some(document) = &state.share.document {
            server_prober.denied_inboxes.read_log(&ingress.borrow(), document.content(), started_at);
        }

        // Probe the local servers, and dial the peers meanwhile.
        let servers = server_prober.run(&settings, &state, pid, &targets, baseline.take());
        let nimsforest_probe = probe_application(&state.nimsforest.runs, pid, started_at, REQUEST_TIMEOUT);
        let probes = Box::pin(async { tokio::join!(servers, nimsforest_probe) });
        let (ProbedServers { engine, view, clients, users_with_denied_inbox }, nimsforest_health) = tokio::select! {
            outputs = peer_tracker.dial_during(&settings, &state.share, started_at, probes) => outputs,
            // The engine process changed. The old one will not respond, so start again with the new one.
            Ok(()) = engine_pid.changed() => continue,
        };
        peer_tracker.set_routes(engine.as_ref().and_then(|engine| engine.routez.as_ref().ok()));
        let witness = probe_witness(&settings, &state.share, state.witness.pid, engine.as_ref(), &view);
        let witness = peer_tracker.dial_during(&settings, &state.share, started_at, witness).await;

        let peers = unreachable_peers.complete(peer_tracker.results());
        let latest_stream_health = stream_health.borrow_and_update().clone();
        let jetstream =
            engine.as_ref().and_then(|engine| engine.jetstream_usage(latest_stream_health)).map(Arc::new);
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
            users_with_denied_inbox,
            proxy_error,
            is_server_slow: server_prober.stalls.is_slow(),
            finished_at,
        };

        // The result determines how soon and how thoroughly to probe again.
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
        let is_idle = state.is_idle && is_healthy;
        let is_settled = is_idle && result.is_settled(&settings, &state.share);

        let next_baseline = if is_settled { result.engine.clone() } else { None };
        gatherer.share_connections(if is_settled { server_prober.connections() } else { None });

        let is_waiting = !is_engine_ok || trigger.involves(settings.node.as_str());
        let min_pause = min_probe_pause(targets.len(), is_waiting);
        let is_missing_peer = !is_waiting && result.has_connectivity_problem();
        let min_delay = if is_missing_peer { min_pause.max(MISSING_PEER_PAUSE) } else { min_pause };
        if results.send(ProberReport::Finished(Box::new(result))).await.is_err() {
            return;
        }

        fast_probes = if is_transitioning && previous_trigger == trigger { fast_probes + 1 } else { 0 };
        previous_trigger = trigger;
        // The interval is measured from start to start, so that a probe that waited for an unreachable peer does not
        // delay the next one.
        let interval =
            if is_idle { idle_poll_interval(settings.poll_interval) } else { settings.poll_interval };
        let due_at = if is_idle { next_aligned_tick(interval, started_at) } else { started_at + interval };
        let max_delay = due_at.saturating_duration_since(Instant::now());
        let delay = if is_transitioning {
            fast_probe_interval(fast_probes, started_at.elapsed()).max(min_delay).min(max_delay)
        } else {
            max_delay
        };

        tokio::select! {
            () = tokio::time::sleep(delay.max(MIN_PROBE_INTERVAL.min(settings.poll_interval))) => baseline = next_baseline,
            () = peer_tracker.connection_lost() => {}
            changed = engine_pid.changed() => if changed.is_err() { return },
            () = wait_for_change(&mut observed, &previous_trigger, is_idle, finished_at + min_pause) => {}
            Ok(()) = stream_health.changed() => {}
            // An unhealthy engine may log endlessly and is already probed often enough.
            () = wait_for_log_line(&status, finished_at + LOG_TRIGGER_DELAY), if is_healthy => {}
        }
    }
}

/// The result of one probe of this node's servers.
struct ProbedServers {
    /// The engine's responses, or `None` if it is not running.
    engine: Option<EngineProbeResult>,
    view: ProbedClusterState,
    clients: ClientCounts,
    users_with_denied_inbox: Vec<String>,
}

/// Probes the servers on this node, and keeps its connections between probes.
struct NodeServerProber {
    engine: EngineHealthProber,
    monitor: MonitoringClient,
    system_client: CachedNatsClient,
    client_counter: EngineClientCounter,
    denied_inboxes: DeniedInboxTracker,
    message_rate: RateMeter,
    leader_search: PeerLeaderSearch,
    member_lag: MemberLagTracker,
    stalls: ServerStallMonitor,
    /// The pid of the engine, and the meta leader that its statistics have reached.
    announced: Option<(u32, String)>,
}

impl NodeServerProber {
    fn new() -> Result<Self, reqwest::Error> {
        let engine = EngineHealthProber::new(REQUEST_TIMEOUT)?;
        Ok(Self {
            monitor: engine.monitor.clone(),
            engine,
            leader_search: PeerLeaderSearch::default(),
            member_lag: MemberLagTracker::default(),
            system_client: CachedNatsClient::default(),
            client_counter: EngineClientCounter::default(),
            denied_inboxes: DeniedInboxTracker::default(),
            message_rate: RateMeter::default(),
            stalls: ServerStallMonitor::default(),
            announced: None,
        })
    }

    fn connections(&self) -> Option<LocalServerConnections> {
        Some(LocalServerConnections {
            monitor: self.monitor.clone(),
            client: self.engine.connected_client()?.clone(),
            system: self.system_client.connected()?.clone(),
        })
    }

    /// Returns the responses of the engine `pid`. Cancel safe.
    async fn probe_engine(
        &mut self,
        target: &EngineProbeAddresses,
        pid: Option<u32>,
        mut baseline: Option<EngineProbeResult>,
    ) -> Option<EngineProbeResult> {
        if self.engine.follow(pid) {
            self.stalls = ServerStallMonitor::default();
            baseline = None;
        }
        pid?;

        let started_at = Instant::now();
        let mut result = match baseline {
            None => self.engine.run(target).await,
            Some(baseline) => self.engine.refresh(target, baseline).await,
        };

        // A server that keeps stalling gets a second attempt. Its checks would otherwise alternate between passing and
        // failing, depending on the moment at which a probe starts.
        if self.stalls.has_recent_stall()
            && started_at.elapsed() >= REQUEST_TIMEOUT
            && result.has_failed_request()
        {
            result = self.engine.run(target).await;
        }
        Some(result)
    }

    /// Returns whether the engine has been announced to the present meta leader, or to any while there is none.
    fn is_announced(&self, view: &ProbedClusterState) -> bool {
        self.announced.as_ref().is_some_and(|(pid, leader)| {
            view.responding_pid == Some(*pid) && view.meta_leader().is_none_or(|present| present == leader)
        })
    }

    /// Makes the engine eligible for replicas, before the probe reports it as a member. Cancel safe.
    async fn announce_engine(&mut self, node: &str, view: &ProbedClusterState) {
        // Requests to an ingress server time out while it restarts, as it does in an upgrade. That says nothing about this
        // connection, on which the meta leader has just responded, and the next node's turn waits for the announcement.
        if !self.is_announced(view)
            && let Some(pid) = view.responding_pid
            && let Some(group) = view.meta_group.as_ref().filter(|group| group.has_member(node))
            && let Some(nats) = self.system_client.connected_despite_timeouts()
        {
            match announce_server(nats, node, &group.leader, REQUEST_TIMEOUT).await {
                Ok(()) => self.announced = Some((pid, group.leader.clone())),
                Err(err) => tracing::debug!(%err, "failed to announce the engine to the meta leader"),
            }
        }
    }

    /// Returns the responses of the engine `pid`, the servers' view of the cluster, and their clients. Cancel safe.
    async fn run(
        &mut self,
        settings: &AgentSettings,
        state: &ObservedNodeState,
        pid: Option<u32>,
        peers: &[RegisteredNode],
        baseline: Option<EngineProbeResult>,
    ) -> ProbedServers {
        let started_at = Instant::now();
        let engine = self.probe_engine(&engine_target(settings), pid, baseline).await;

        let founder = state.share.cluster_record().map(|record| record.founder.as_str());
        let process = engine.as_ref().zip(pid);
        let system_endpoint = state.cluster_member().system_account_endpoint(settings);
        let route_to = |server: &str| meta_leader::route_address(settings, &state.share, server);
        let (mut view, local) = tokio::join!(
            observe::observe_cluster(
                &mut self.system_client,
                &self.monitor,
                process,
                system_endpoint,
                peers,
                route_to
            ),
            self.client_counter.count(&self.monitor, settings.listen.monitor, process),
        );
        if let (None, Some(document)) = (&view.reported_leader, &state.share.document) {
            view.peer_reported_leader = self.leader_search.find(document.content(), peers, founder).await;
        } else {
            self.leader_search = PeerLeaderSearch::default();
        }

        let servers =
            local_servers::probe(settings, state, &mut self.system_client, &self.monitor, engine.as_ref())
                .await;
        self.stalls.record_probe(started_at.elapsed(), &self.monitor, settings.listen.monitor);

        self.announce_engine(settings.node.as_str(), &view).await;
        view.is_unannounced = EngineProperties::of(settings).has_system_user && !self.is_announced(&view);
        view.briefly_behind = self.member_lag.briefly_behind(view.meta_group.as_ref(), Instant::now());
        view.foreign_routes = servers.foreign_routes;

        let messages = local
            .and(servers.external_messages)
            .map(|external| external.saturating_add(self.client_counter.messages));
        let messages_per_second = messages.and_then(|total| self.message_rate.record(total));
        let clients = ClientCounts {
            local,
            external: servers.external_clients,
            messages_per_second,
            external_slow_consumers: servers.external_slow_consumers,
        };

        let nats = self.system_client.connected();
        let is_closed = |cid| {
            local_servers::is_ingress_connection_closed(settings, nats, &self.monitor, engine.as_ref(), cid)
        };
        let users_with_denied_inbox = self.denied_inboxes.users(is_closed, Instant::now()).await;
        ProbedServers { engine, view, clients, users_with_denied_inbox }
    }
}

/// Waits until the membership differs from `previous` or the idle period ends, and at least until `earliest`.
async fn wait_for_change(
    observed: &mut watch::Receiver<ObservedNodeState>,
    previous: &ClusterMembershipFingerprint,
    was_idle: bool,
    earliest: Instant,
) {
    // An error means that the sender is gone and the prober is about to stop.
    let _ =
        observed.wait_for(|observed| !previous.matches(observed) || (was_idle && !observed.is_idle)).await;
    tokio::time::sleep_until(earliest.into()).await;
}

/// Waits until the engine logs a line, as it does when a route closes or the leader changes, and at least until
/// `earliest`.
async fn wait_for_log_line(status: &watch::Receiver<ChildProcessStatus>, earliest: Instant) {
    // A clone is used, so that the change stays visible if the timer starts the next probe first.
    let _ = status.clone().changed().await;
    tokio::time::sleep_until(earliest.into()).await;
}

/// Probes the local witness. Its port is probed only if the meta group does not list it as current.
/// Returns the result with the pid that it describes.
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
    let has_fixed_port = EngineProperties::of(settings).has_fixed_client_port;
    let client = if has_fixed_port { Some(settings.listen.client) } else { None };
    EngineProbeAddresses { node: settings.node.clone(), monitor: settings.listen.monitor, client }
}
