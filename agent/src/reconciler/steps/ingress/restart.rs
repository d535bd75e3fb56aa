//! Restarts the ingress servers one node at a time, and drains each one first.
//!
//! Nodes take turns in the order of their names. A node waits until each node before it reports a working ingress server
//! with the current settings, so that its clients have somewhere to go. The order needs no share, and the wait is
//! limited, because a restart may be what withdraws a user's access.

use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::signed_document::ExternalClientSettings;
use forest_host::supervisor::ChildProcessControlRequest;
use futures::future::join_all;

use super::IngressServerReconcileStep;
use crate::agent_client::{AgentEndpoint, fetch_health};
use crate::node::ObservedShare;
use crate::servers::engine::lame_duck;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::ingress::drain::drain_clients;

/// Time that clients get to finish their requests and move, after the server has announced lame duck mode.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for each preceding node. It covers a poll interval, a drain and a start.
const PER_NODE_TURN_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a peer's health report. It is short, because the other reconcile steps wait for this check.
const PEER_HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for a stopped server to exit. The supervisor kills one that does not.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A restart that is waiting for this node's turn.
#[derive(Clone, Copy)]
pub(super) struct PendingIngressRestart {
    pub(super) since: Instant,
    pub(super) has_turn: bool,
}

impl IngressServerReconcileStep {
    /// Asks the preceding nodes whether they are done, if a restart is pending. Returns whether it may now proceed.
    pub(super) async fn try_take_turn(
        &self,
        share: &ObservedShare,
        clients: &ExternalClientSettings,
    ) -> bool {
        let Some(pending) = self.state.lock().pending_restart else { return false };
        let peers = share.peers();
        let preceding: Vec<_> =
            peers.peers.iter().filter(|peer| peer.id.as_str() < self.settings.node.as_str()).collect();
        let timeout = PER_NODE_TURN_TIMEOUT * u32::try_from(preceding.len()).unwrap_or(u32::MAX);
        let digest = clients.digest();
        let agents = preceding
            .into_iter()
            .filter_map(|peer| AgentEndpoint::of_peer(peer, share.admitted()?.content()));
        let queries: Vec<_> = agents.map(|peer| is_restarting(peer, &digest)).collect();
        let has_turn = pending.since.elapsed() >= timeout || !join_all(queries).await.contains(&true);
        self.state.lock().pending_restart = Some(PendingIngressRestart { has_turn, ..pending });
        has_turn
    }

    /// Drains the server `pid` and stops it. The supervisor starts the next one immediately.
    pub(super) async fn drain_and_restart(&self, pid: u32, share: &ObservedShare) {
        // The clients of a single node have nowhere to go, so waiting for them would only prolong their outage.
        let grace_period = if share.peers().peers.is_empty() { Duration::ZERO } else { DRAIN_TIMEOUT };

        self.control.send(ChildProcessControlRequest::ExpectExit { pid });
        drain_clients(&self.settings, share.node_key(), pid, grace_period).await;
        self.restart(pid).await;
    }

    /// Stops the server `pid` without a drain. The supervisor starts the next one immediately.
    pub(super) async fn restart(&self, pid: u32) {
        self.control.send(ChildProcessControlRequest::ExpectExit { pid });
        self.control.send(ChildProcessControlRequest::Replace { pid });
        // Otherwise the next check could take the old process for one that has the new configuration.
        Poller::new(EXIT_TIMEOUT, POLL_INTERVAL).until_true(|| async { !lame_duck::is_alive(pid) }).await;
    }
}

/// Returns whether `spec` keeps those of the agent's own options that the running server cannot reload.
pub(super) fn keeps_start_only_options(spec: &ServerLaunchSpec) -> bool {
    let Ok(loaded) = std::fs::read_to_string(&spec.config_path) else { return false };
    start_only_lines(&loaded).eq(start_only_lines(spec.config.text()))
}

fn start_only_lines(config: &str) -> impl Iterator<Item = &str> {
    let starts = ["listen: ", "http: ", "max_pending: ", "no_tls: ", "websocket {", "mqtt {", "leafnodes {"];
    config.lines().map(str::trim_start).filter(move |line| starts.iter().any(|start| line.starts_with(start)))
}

/// Returns whether `peer` has yet to serve the client settings with this `digest`. A peer that is down restarts nothing.
async fn is_restarting(peer: AgentEndpoint, digest: &str) -> bool {
    match tokio::time::timeout(PEER_HEALTH_TIMEOUT, fetch_health(peer)).await {
        Ok(Ok(report)) => report.ingress.is_none_or(|ingress| ingress.users_digest != digest),
        Ok(Err(_)) => false,
        // The peer may only be busy.
        Err(_) => true,
    }
}
