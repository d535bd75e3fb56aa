//! Tracks whether each peer is reachable, without contacting the healthy ones at every probe.
//!
//! A peer with a route counts as reachable while a [connection](super::peer_connection) to it stays open. Any other peer
//! is dialed. A peer is unreachable only if this node has failed to connect to its cluster port or finds its server
//! frozen, and never on the word of another node, because morpheus takes each node's result as independent evidence.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::Poll;
use std::time::{Duration, Instant};

use forest_basics::clock_skew::ClockSkew;
use forest_core::keys::ca::skew_invalidates_certificates;
use forest_core::nats::monitor::Routez;
use forest_core::registry::RegisteredNode;
use futures::FutureExt as _;
use futures::future::join_all;
use jiff::Timestamp;
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};

use super::path_mtu::PathMtuMonitor;
use super::peer_connection::{PeerConnectionEnd, PeerKeepaliveConnection};
use super::{REQUEST_TIMEOUT, source_mismatch};
use crate::config::AgentSettings;
use crate::node::{ObservedShare, PeerOutage, PeerReachabilityResult, ProberReport};
use crate::servers::engine::EngineProperties;

/// Pause before a peer is dialed again, for each peer without an open connection. It limits a node to about five
/// attempts a second while many peers are starting.
const REDIAL_DELAY_PER_PEER: Duration = Duration::from_millis(200);
const MAX_REDIAL_DELAY: Duration = Duration::from_secs(4);
/// Time that a new peer gets to establish a route before the cause of a missing one is investigated.
const NEW_PEER_ROUTE_TIMEOUT: Duration = Duration::from_secs(15);
/// The same time for each peer, if the sum is longer. The routes of a large forest take longer to form, and every node
/// investigating every other would slow them down further.
const ROUTE_TIMEOUT_PER_PEER: Duration = Duration::from_millis(1500);
/// Time that an exiting server gets to close its other sockets after the connection to it has ended.
const SOCKET_CLOSE_DELAY: Duration = Duration::from_millis(50);
/// Minimum interval between two rechecks of connected peers. It allows one at each probe of an idle node.
const RECHECK_INTERVAL: Duration = Duration::from_millis(4500);
/// Number of connected peers that are rechecked together. It covers both peers in a forest of three nodes.
const PEERS_PER_RECHECK: usize = 2;
/// Minimum interval between two probes that one peer's lost connections start, so that it cannot cause a busy loop.
const MIN_LOSS_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a message on its route shows that a peer works. An idle server sends its statistics every 10 s.
const ROUTE_TRAFFIC_TTL: Duration = Duration::from_secs(15);
/// Time without a response after which a server counts as frozen. The request needs none of a busy server's locks.
const FROZEN_TIMEOUT: Duration = Duration::from_secs(8);

/// The reachability of all peers.
#[derive(Debug)]
pub(super) struct PeerReachabilityTracker {
    peers: Vec<TrackedPeer>,
    last_recheck: Instant,
    reports: mpsc::Sender<ProberReport>,
}

#[derive(Debug)]
struct TrackedPeer {
    node: RegisteredNode,
    tracked_since: Instant,
    /// Whether the engine lists a route to the peer.
    is_routed: bool,
    rtt: Option<Duration>,
    connection: Option<PeerKeepaliveConnection>,
    /// The connection of an earlier dial, until the server responds on it. The kernel also accepts connections for a
    /// process that is frozen.
    unanswered: Option<PeerKeepaliveConnection>,
    /// Whether the connection has ended since the peer was last dialed.
    has_lost_connection: bool,
    /// Time at which the end of a connection last started a probe.
    lost_at: Option<Instant>,
    /// `None` if the peer must be dialed at once.
    last_dial: Option<PeerDialResult>,
    /// Set while the peer has a route but cannot be dialed.
    traffic: Option<RouteTraffic>,
    path: PathMtuMonitor,
}

/// The messages from a peer that cannot be dialed. They tell a route that works from one that is merely still listed.
#[derive(Debug, Default)]
struct RouteTraffic {
    message_count: Option<u64>,
    last_message_at: Option<Instant>,
}

#[derive(Debug)]
struct PeerDialResult {
    finished_at: Instant,
    error: Option<PeerConnectError>,
    unlisted_source: Option<IpAddr>,
    clock_skew: Option<ClockSkew>,
}

impl PeerReachabilityTracker {
    /// Creates a tracker without peers, which announces the loss of a connected peer on `reports`.
    pub(super) fn new(reports: mpsc::Sender<ProberReport>) -> Self {
        Self { peers: Vec::new(), last_recheck: Instant::now(), reports }
    }

    /// Sets the peers to track. Nothing is kept about a peer whose addresses or ports have changed.
    pub(super) fn set_peers(&mut self, nodes: &[RegisteredNode]) {
        if self.peers.iter().map(|peer| &peer.node).eq(nodes) {
            return;
        }
        let mut previous = std::mem::take(&mut self.peers);
        for node in nodes {
            self.peers.push(match previous.iter().position(|peer| peer.node == *node) {
                Some(index) => previous.swap_remove(index),
                None => TrackedPeer::new(node.clone()),
            });
        }
    }

    /// Records the engine's routes. A peer that has gained or lost its route must be dialed again.
    pub(super) fn set_routes(&mut self, routez: Option<&Routez>) {
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        let mut message_counts = BTreeMap::<_, u64>::new();
        for route in routez.iter().flat_map(|routez| &routez.routes) {
            routes.entry(route.remote_name.as_str()).or_default().push(route);
            let count = message_counts.entry(route.remote_name.as_str()).or_default();
            *count = count.saturating_add(route.in_msgs);
        }
        for peer in &mut self.peers {
            peer.record_traffic(message_counts.get(peer.node.id.as_str()).copied());
            let pool = routes.remove(peer.node.id.as_str()).unwrap_or_default();
            let is_unreachable = peer.last_dial.as_ref().is_some_and(|dial| dial.error.is_some());
            peer.path.update(if is_unreachable { None } else { Some(peer.node.agent_addr()) }, pool.len());

            let route = pool.last();
            peer.rtt = route.and_then(|route| route.round_trip());
            if std::mem::replace(&mut peer.is_routed, route.is_some()) != route.is_some() {
                peer.connection = None;
                // A lost route only confirms a failed attempt, and repeating that could take seconds.
                peer.last_dial.take_if(|dial| route.is_some() || dial.error.is_none());
            }
        }
    }

    /// Schedules a dial of the connected peers with the oldest results, because only a new connection reveals a
    /// firewall that lets established ones pass. Their open connections stay, which costs less than replacing them.
    pub(super) fn schedule_rechecks(&mut self, now: Instant) {
        for peer in &mut self.peers {
            if peer.is_frozen() && peer.connection.is_some() {
                peer.last_dial = None;
            }
        }
        if now < self.last_recheck + RECHECK_INTERVAL {
            return;
        }
        let mut connected: Vec<_> = self.peers.iter_mut().filter(|peer| peer.connection.is_some()).collect();
        connected.sort_by_key(|peer| peer.last_dial.as_ref().map(|dial| dial.finished_at));
        for peer in connected.into_iter().take(PEERS_PER_RECHECK) {
            self.last_recheck = now;
            peer.last_dial = None;
        }
    }

    /// Waits until the connection to a peer ends. Cancel safe.
    pub(super) async fn connection_lost(&mut self) {
        poll_fn(|context| {
            let mut result = Poll::Pending;
            let mut is_any_silent = false;
            for peer in &mut self.peers {
                let Some(connection) = &mut peer.connection else { continue };
                let Poll::Ready(end) = connection.poll_closed(context) else { continue };
                is_any_silent |= end == PeerConnectionEnd::Silent;
                peer.connection = None;
                if peer.lost_at.is_none_or(|lost_at| lost_at.elapsed() >= MIN_LOSS_INTERVAL) {
                    peer.lost_at = Some(Instant::now());
                    peer.last_dial = None;
                    peer.has_lost_connection = true;
                    result = Poll::Ready(());
                }
            }
            // A partition silences several peers, whose timeouts should run together and not one after another.
            for peer in self.peers.iter_mut().filter(|peer| is_any_silent && peer.connection.is_some()) {
                peer.connection = None;
                peer.last_dial = None;
            }
            result
        })
        .await;
    }

    /// Runs `work`, and meanwhile dials the peers that are due at `now` or lose their connection. A failed peer can make
    /// both wait for a timeout. Cancel safe.
    pub(super) async fn dial_during<T>(
        &mut self,
        settings: &AgentSettings,
        share: &ObservedShare,
        now: Instant,
        work: impl Future<Output = T>,
    ) -> T {
        let finished = Notify::new();
        let dials = async {
            loop {
                self.dial_due_peers(settings, share, now).await;
                tokio::select! {
                    biased;
                    () = finished.notified() => break,
                    () = self.connection_lost() => {}
                }
            }
        };
        let (output, ()) = tokio::join!(work.inspect(|_| finished.notify_one()), dials);
        output
    }

    /// Dials the peers that have no result, or no connection and no result that was recent at `now`. Cancel safe.
    async fn dial_due_peers(&mut self, settings: &AgentSettings, share: &ObservedShare, now: Instant) {
        self.connection_lost().now_or_never();
        let is_unconfirmed = |peer: &&mut TrackedPeer| peer.connection.is_none() || peer.last_dial.is_none();
        let unconfirmed: Vec<_> = self.peers.iter_mut().filter(is_unconfirmed).collect();
        let count = u32::try_from(unconfirmed.len()).unwrap_or(u32::MAX);
        let delay = REDIAL_DELAY_PER_PEER.saturating_mul(count).min(MAX_REDIAL_DELAY);
        let mut dials = Vec::new();
        let mut is_any_routed = false;
        for peer in unconfirmed {
            if peer.last_dial.as_ref().is_none_or(|dial| now >= dial.finished_at + delay) {
                is_any_routed |= peer.is_routed && peer.last_dial.is_none();
                dials.push(peer.dial(settings, share));
            }
        }
        join_all(dials).await;
        if is_any_routed {
            self.report_lost_peers();
        }
    }

    fn report_lost_peers(&self) {
        let has_failed = |peer: &&TrackedPeer| {
            peer.is_routed && peer.last_dial.as_ref().is_some_and(|dial| dial.error.is_some())
        };
        let lost: Vec<_> = self.peers.iter().filter(has_failed).filter_map(TrackedPeer::result).collect();
        if !lost.is_empty() {
            // If the channel is full, the finished probe reports them.
            let _ = self.reports.try_send(ProberReport::LostPeers(lost));
        }
    }

    /// Returns the result for each peer. Call it directly after [`Self::dial_during`], which leaves none without one.
    pub(super) fn results(&self) -> Vec<PeerReachabilityResult> {
        self.peers.iter().filter_map(TrackedPeer::result).collect()
    }
}

impl TrackedPeer {
    fn new(node: RegisteredNode) -> Self {
        Self {
            node,
            tracked_since: Instant::now(),
            is_routed: false,
            rtt: None,
            connection: None,
            unanswered: None,
            has_lost_connection: false,
            lost_at: None,
            last_dial: None,
            traffic: None,
            path: PathMtuMonitor::new(Instant::now() + NEW_PEER_ROUTE_TIMEOUT),
        }
    }

    /// Records the number of messages that the peer's routes have delivered, which is `None` without a route.
    fn record_traffic(&mut self, message_count: Option<u64>) {
        if message_count.is_none() || self.last_dial.as_ref().is_none_or(|dial| dial.error.is_none()) {
            self.traffic = None;
        } else if let Some(traffic) = &mut self.traffic {
            if traffic.message_count.is_some() && message_count > traffic.message_count {
                traffic.last_message_at = Some(Instant::now());
            }
            traffic.message_count = message_count;
        } else {
            // The first count is ignored, because it may have been read before the peer failed.
            self.traffic = Some(RouteTraffic::default());
        }
    }

    fn is_frozen(&mut self) -> bool {
        self.unanswered.take_if(|connection| !connection.is_unanswered());
        self.unanswered.as_ref().is_some_and(|connection| connection.opened_at.elapsed() >= FROZEN_TIMEOUT)
    }

    /// Sends a request on `stream`, unless an earlier one is still unanswered.
    async fn expect_response(&mut self, stream: TcpStream) {
        if self.unanswered.is_none() {
            self.unanswered = PeerKeepaliveConnection::hold(stream).await.ok();
        }
    }

    async fn dial(&mut self, settings: &AgentSettings, share: &ObservedShare) {
        let is_forest_growing = share
            .cluster_record()
            .is_none_or(|record| record.is_pair_bootstrap || !record.join_slots.is_empty());
        let peers = u32::try_from(share.peers().peers.len()).unwrap_or(u32::MAX);
        let route_timeout = NEW_PEER_ROUTE_TIMEOUT.max(ROUTE_TIMEOUT_PER_PEER * peers);
        let is_joining = is_forest_growing && self.tracked_since.elapsed() < route_timeout;
        let (connection, error) = match self.connect(is_joining).await {
            Ok(connection) => (connection, None),
            Err(err) => (None, Some(err)),
        };

        // Suspect a firewall only if the connection was not refused and the peer is not on loopback, because a firewall
        // drops packets silently.
        let is_dropped = error
            .as_ref()
            .is_some_and(|error| !error.is_refused() && !matches!(error, PeerConnectError::Frozen))
            && !self.node.address.ip().is_loopback();
        let unlisted_source = if is_dropped && let Some(entry) = source_mismatch::own_entry(settings, share) {
            source_mismatch::unlisted_source_address(self.node.agent_addr(), &entry).await
        } else {
            None
        };

        let lacks_tls_route = !is_joining
            && error.is_none()
            && !self.is_routed
            && EngineProperties::of(settings).secures_routes;
        let clock_skew = if lacks_tls_route { harmful_clock_skew(settings, &self.node).await } else { None };

        if error.is_some() || self.connection.is_none() {
            self.connection = connection;
        }
        self.has_lost_connection = false;
        self.last_dial =
            Some(PeerDialResult { finished_at: Instant::now(), error, unlisted_source, clock_skew });
    }

    /// Checks that the peer's cluster port is reachable. If the peer has a route or `is_joining`, reaching its
    /// monitoring port is enough, because every connection to the cluster port leaves two lines in the peer's log.
    #[expect(clippy::disallowed_methods, reason = "the delay lets an exiting server close its listener")]
    async fn connect(
        &mut self,
        is_joining: bool,
    ) -> Result<Option<PeerKeepaliveConnection>, PeerConnectError> {
        if self.is_frozen() {
            return Err(PeerConnectError::Frozen);
        }

        if (self.is_routed || is_joining)
            && !self.has_lost_connection
            && let Ok(stream) = try_connect(self.node.monitor_addr(), REQUEST_TIMEOUT / 2).await
        {
            if !self.is_routed || self.connection.is_some() {
                self.expect_response(stream).await;
                return Ok(None);
            }
            return Ok(PeerKeepaliveConnection::hold(stream).await.ok());
        }

        if self.has_lost_connection {
            tokio::time::sleep(SOCKET_CLOSE_DELAY).await;
        }
        try_connect(self.node.cluster_addr(), REQUEST_TIMEOUT).await?;

        if !self.is_routed
            && !is_joining
            && let Ok(stream) = try_connect(self.node.monitor_addr(), REQUEST_TIMEOUT / 2).await
        {
            self.expect_response(stream).await;
        }
        Ok(None)
    }

    fn result(&self) -> Option<PeerReachabilityResult> {
        let dial = self.last_dial.as_ref()?;
        let reachable = dial.error.is_none();
        let has_route = reachable && self.is_routed;
        let error = match &dial.error {
            Some(error) if dial.unlisted_source.is_some() => Some(format!(
                "{error}; the peer sees a source address that is not in this node's registry entry"
            )),
            None if !has_route => Some("the peer is reachable but has no route to this node".to_owned()),
            error => error.as_ref().map(ToString::to_string),
        };

        let last_message_at = self.traffic.as_ref().and_then(|traffic| traffic.last_message_at);
        let outage = match &dial.error {
            None => None,
            Some(_) if last_message_at.is_some_and(|at| at.elapsed() < ROUTE_TRAFFIC_TTL) => None,
            Some(error) if error.is_refused() || dial.unlisted_source.is_some() => Some(PeerOutage::Server),
            Some(_) => Some(PeerOutage::Machine),
        };

        Some(PeerReachabilityResult {
            node: self.node.id.to_string(),
            address: self.node.address.to_string(),
            reachable,
            has_route,
            rtt: if has_route { self.rtt } else { None },
            error,
            unlisted_source: dial.unlisted_source,
            clock_skew: dial.clock_skew,
            max_packet_bytes: self.path.max_packet_bytes(),
            outage,
        })
    }
}

#[derive(Debug, thiserror::Error)]
enum PeerConnectError {
    #[error("its machine accepts connections, but its server does not respond")]
    Frozen,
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

async fn try_connect(address: SocketAddr, timeout: Duration) -> Result<TcpStream, PeerConnectError> {
    let port = address.port();
    match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(err)) => Err(PeerConnectError::Failed { port, err }),
        Err(_) => Err(PeerConnectError::TimedOut { port, timeout }),
    }
}

/// Returns the skew of the peer's clock if it makes the two servers reject each other's certificates.
async fn harmful_clock_skew(settings: &AgentSettings, peer: &RegisteredNode) -> Option<ClockSkew> {
    let request = crate::agent_client::fetch_identity(peer.agent_addr());
    let identity = tokio::time::timeout(REQUEST_TIMEOUT / 2, request).await.ok()?.ok()?;
    ClockSkew::between(identity.time, Timestamp::now())
        .filter(|skew| skew_invalidates_certificates(*skew, settings.certificate_lifetime))
}

#[cfg(test)]
mod tests;
