//! Detects the nodes that a failover must not rely on, and closes the local routes to a dead lease holder.
//!
//! The meta leader of nats-server 2.12.8 reports a silent server as current for about 16 s, which is most of the
//! lease. The agent therefore connects to the holder itself once its renewals are overdue. The result only decides what
//! is prepared in advance. Whether a node may run NimsForest depends on the lease alone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_core::registry::RegisteredNode;
use forest_shared_file::{Clock, SystemClock};
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::lease::{LeaderLease, LeaderLeaseTracker};
use super::stale_routes;
use crate::config::AgentSettings;
use crate::node::ObservedNodeState;

/// Age of the lease at which its holder is overdue, having missed three renewals.
pub(super) const OVERDUE_LEASE_AGE: Duration = Duration::from_secs(6);
/// Timeout for connecting to a node. It allows for one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a node is presumed down after the last evidence. It covers the successor's start.
pub(super) const PRESUMED_DOWN_PERIOD: Duration = Duration::from_secs(10);
/// Time after which routes are closed to a recent holder that is not current in the meta group. A restart takes less.
const NOT_CURRENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the nodes that are down. Every time is the time since boot.
#[derive(Debug, Default)]
pub(super) struct DownNodeDetector {
    /// The nodes that are presumed down, each with the time at which that presumption ends.
    presumed_down: BTreeMap<String, Duration>,
    /// Recent holders that are not current in the meta group, each with the time since when and whether the local routes
    /// to it have been closed.
    not_current: BTreeMap<String, (Duration, bool)>,
}

impl DownNodeDetector {
    /// Returns the nodes that are presumed down.
    pub fn names(&self) -> BTreeSet<String> {
        self.presumed_down.keys().cloned().collect()
    }

    /// Presumes the previous holder down if it has released the lease because it is shutting down.
    pub fn note_release(&mut self, local_node: &str, tracker: &LeaderLeaseTracker) {
        let lease = tracker.last_lease().map(|stored| &stored.lease);
        if let Some(lease) = lease.filter(|it| it.released_for_shutdown && it.previous_holder != local_node) {
            self.presume_down(&lease.previous_holder);
        }
    }

    /// Checks an overdue holder, and all peers if this node `is_shutting_down`. Closes the routes to a dead holder, which
    /// would keep its consumer bound for a minute and delay the stop of the local server by up to ten seconds.
    pub async fn update(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedNodeState,
        tracker: &LeaderLeaseTracker,
        is_shutting_down: bool,
    ) {
        let now = SystemClock.boottime();
        self.presumed_down.retain(|_, until| *until > now);

        let Some(lease) = tracker.last_lease().map(|stored| &stored.lease) else { return };
        let is_overdue = !lease.failover_disabled && tracker.lease_age(now) >= OVERDUE_LEASE_AGE;
        let was_presumed_down = self.presumed_down.remove(&lease.holder).is_some();
        if was_presumed_down && is_overdue {
            self.presume_down(&lease.holder);
        }

        let peers = observed.share.peers();
        let is_overdue_holder = |node: &RegisteredNode| is_overdue && node.id.as_str() == lease.holder;
        let suspects: Vec<&RegisteredNode> = (peers.peers.iter())
            .filter(|node| is_shutting_down || is_overdue_holder(node))
            .filter(|node| !self.presumed_down.contains_key(node.id.as_str()))
            .collect();

        let results = join_all(suspects.iter().copied().map(is_reachable)).await;
        for (node, is_up) in suspects.into_iter().zip(results) {
            if is_up {
                continue;
            }
            if is_overdue_holder(node) {
                close_routes(node, settings).await;
            }
            self.presume_down(node.id.as_str());
        }

        let is_renewed = tracker.lease_age(now) < OVERDUE_LEASE_AGE;
        self.close_routes_to_lagging_holders(settings, observed, lease, is_renewed).await;
    }

    fn presume_down(&mut self, node: &str) {
        self.presumed_down.insert(node.to_owned(), SystemClock.boottime() + PRESUMED_DOWN_PERIOD);
    }

    /// Closes the routes to the current or previous holder if the meta leader reports it as not current. This covers a
    /// server that hangs on a reachable host.
    ///
    /// A holder whose lease `is_renewed` does not hang. It can be reported as not current for seconds after a failover, and
    /// closing its routes then would fail the webhooks that it is storing.
    async fn close_routes_to_lagging_holders(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedNodeState,
        lease: &LeaderLease,
        is_renewed: bool,
    ) {
        let Some(group) = &observed.cluster.view.meta_group else { return };
        let is_recent_holder = |node: &&RegisteredNode| {
            [&lease.holder, &lease.previous_holder].iter().any(|name| **name == node.id.as_str())
        };
        for node in observed.share.peers().peers.iter().filter(is_recent_holder) {
            if group.has_current_member(node.id.as_str()) {
                self.not_current.remove(node.id.as_str());
                continue;
            }
            let now = SystemClock.boottime();
            let (since, routes_closed) = self.not_current.entry(node.id.to_string()).or_insert((now, false));
            let is_working = is_renewed && node.id.as_str() == lease.holder;
            if !*routes_closed && !is_working && now.saturating_sub(*since) >= NOT_CURRENT_TIMEOUT {
                // After a failure, the next attempt follows after the same timeout.
                *since = now;
                *routes_closed = close_routes(node, settings).await;
            }
        }
    }
}

/// Returns whether the node's server accepts connections. It uses the monitoring port, because every connection to the
/// cluster port leaves two lines in the server's log.
async fn is_reachable(node: &RegisteredNode) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(node.monitor_addr())).await, Ok(Ok(_)))
}

/// Closes the routes to `node` and logs the result. Returns whether they are closed.
async fn close_routes(node: &RegisteredNode, settings: &AgentSettings) -> bool {
    let result = stale_routes::close_routes(node.cluster_addr(), settings).await;
    match &result {
        Ok(()) => tracing::info!(node = %node.id, "closed stale routes to unreachable node"),
        Err(err) => {
            tracing::warn!(node = %node.id, "failed to close stale routes, which delays a failover: {err:#}");
        }
    }
    result.is_ok()
}
