//! Chooses how requests reach a node that has a tunnel: directly if its agent responds there, and otherwise through the
//! tunnel.
//!
//! Both routes authenticate the node: the direct one with TLS, and the tunnel with the SSH host key. An address at which
//! another node responds is not used.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::error::root_cause_message;
use forest_basics::http::TrustRoots;
use forest_basics::http::request_failure::RequestFailure;
use forest_basics::id::NodeId;
use forest_core::output::AgentIdentity;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::Deserialize;

use super::{
    NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeHttpRequest, client_builder,
    explain_tls_failure,
};
use crate::error::CliError;

/// Time for which a route is used after the agent has responded on it.
const WORKING_ROUTE_TTL: Duration = Duration::from_secs(60);
/// Time for which a failed search for a route is remembered, so that concurrent requests do not each repeat it.
const FAILED_ROUTE_TTL: Duration = Duration::from_millis(300);

/// An authenticated and encrypted path to the loopback ports of a node's machine.
pub(crate) trait NodePortForwarder: Debug + Send + Sync {
    /// Returns a Unix socket that leads to `port`. A TCP port would also admit the other users of this machine, whom the
    /// agent would trust as local callers.
    fn forward(&self, port: u16) -> BoxFuture<'_, Result<PathBuf, CliError>>;

    /// Returns whether the machine is known to accept TCP connections for the tunnel. That takes one round trip, whereas
    /// opening the tunnel takes many. The caller sets the timeout.
    fn accepts_connections(&self) -> BoxFuture<'_, bool>;
}

/// The tunnels of the nodes that have one.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeTunnels(Arc<Mutex<BTreeMap<NodeId, NodeTunnel>>>);

#[derive(Debug, Clone)]
struct NodeTunnel {
    forwarder: Arc<dyn NodePortForwarder>,
    /// The only address at which the node may be queried directly.
    direct_ip: Option<IpAddr>,
    route: Arc<tokio::sync::Mutex<Option<SelectedRoute>>>,
}

#[derive(Debug, Clone)]
struct SelectedRoute {
    target: NodeProbeAddress,
    is_direct: bool,
    /// The reason that the agent did not respond on any route.
    failure: Option<NodeProbeError>,
    expires_at: Instant,
}

/// The part of a health report that names its node.
#[derive(Deserialize)]
struct RespondingNode {
    node_id: String,
}

impl NodeProbeHttpClient {
    /// Makes requests to `node` go through `forwarder`, unless its agent responds at `direct_ip`.
    pub(crate) fn set_tunnel(
        &self,
        node: &NodeId,
        forwarder: Arc<dyn NodePortForwarder>,
        direct_ip: Option<IpAddr>,
    ) {
        let mut tunnels = self.tunnels.0.lock();
        let route = tunnels.get(node).map(|tunnel| Arc::clone(&tunnel.route)).unwrap_or_default();
        tunnels.insert(node.clone(), NodeTunnel { forwarder, direct_ip, route });
    }

    /// Returns the address from which a node sees this machine connect. The request never goes through a tunnel.
    pub(crate) async fn address_seen_by(&self, target: &NodeProbeAddress) -> Result<IpAddr, NodeProbeError> {
        let request = self.prepare_direct_request(target, target.health_port, "livez").await?;
        request.fetch_json().await.map(|identity: AgentIdentity| identity.caller)
    }

    /// Like [`Self::address_seen_by`], but returns `None` without trying the direct route if the tunnel is in use.
    pub(crate) async fn source_of_direct_route(&self, target: &NodeProbeAddress) -> Option<IpAddr> {
        let request = self.prepare_request(target, target.health_port, "livez").await.ok()?;
        if request.is_to_loopback() && !target.ip.is_loopback() {
            return None;
        }
        request.fetch_json().await.ok().map(|identity: AgentIdentity| identity.caller)
    }

    /// Returns whether a request to the address of `target` is meant to reach its node without a tunnel.
    pub(crate) fn may_be_direct(&self, target: &NodeProbeAddress) -> bool {
        self.find_tunnel(&target.node).is_none_or(|tunnel| tunnel.direct_ip == Some(target.ip))
    }

    /// Returns whether `node` has a tunnel that [accepts connections](NodePortForwarder::accepts_connections).
    pub(super) async fn tunnel_accepts_connections(&self, node: &NodeId) -> bool {
        let Some(tunnel) = self.find_tunnel(node) else { return false };
        tunnel.forwarder.accepts_connections().await
    }

    fn find_tunnel(&self, node: &NodeId) -> Option<NodeTunnel> {
        self.tunnels.0.lock().get(node).cloned()
    }

    /// Chooses the route, the HTTP client and the URL for a request to a port of a node.
    pub(super) async fn prepare_request(
        &self,
        target: &NodeProbeAddress,
        port: u16,
        path: &str,
    ) -> Result<NodeProbeHttpRequest, NodeProbeError> {
        #[cfg(test)]
        if self.simulated_agents.is_some() {
            return Err(NodeProbeError::refused());
        }

        let Some(tunnel) = self.find_tunnel(&target.node) else {
            return match self.prepare_direct_request(target, port, path).await {
                Err(error) => Err(explain_tls_failure(self, target, error).await),
                request => request,
            };
        };

        let route = {
            let mut cached = tunnel.route.lock().await;
            match cached.clone().filter(|route| route.target == *target && Instant::now() < route.expires_at)
            {
                Some(route) => route,
                None => cached.insert(self.select_route(&tunnel, target).await).clone(),
            }
        };

        match route.failure {
            // The engine's port may respond although the agent is down.
            Some(failure) if port == target.health_port => Err(failure),
            _ if route.is_direct => self.prepare_direct_request(target, port, path).await,
            _ => tunnel.prepare_request(port, path).await,
        }
    }

    async fn select_route(&self, tunnel: &NodeTunnel, target: &NodeProbeAddress) -> SelectedRoute {
        let selected = |is_direct, failure: Option<NodeProbeError>| SelectedRoute {
            target: target.clone(),
            is_direct,
            expires_at: Instant::now() + if failure.is_some() { FAILED_ROUTE_TTL } else { WORKING_ROUTE_TTL },
            failure,
        };

        let mut direct_failure = None;
        if self.may_be_direct(target) {
            let request = self.prepare_direct_request(target, target.health_port, "health").await;
            match check_responding_node(request, target).await {
                Ok(()) => return selected(true, None),
                Err(failure) => direct_failure = Some(failure),
            }
        }

        let request = tunnel.prepare_request(target.health_port, "health").await;
        let Err(tunnel_failure) = check_responding_node(request, target).await else {
            return selected(false, None);
        };

        // A host reveals that it prohibits forwarding only when the first connection is made.
        let tunnel_refusal = tunnel.prepare_request(target.health_port, "health").await.err();
        if let Some(failure) = &mut direct_failure {
            *failure = explain_tls_failure(self, target, failure.clone()).await;
        }

        match (direct_failure, tunnel_refusal) {
            (None | Some(NodeProbeError::DifferentNode { .. }), refusal) => {
                selected(false, Some(refusal.unwrap_or(tunnel_failure)))
            }
            (
                Some(NodeProbeError::Transport { url, cause }),
                Some(NodeProbeError::Transport { cause: refusal, .. }),
            ) => {
                let cause = RequestFailure::other(format!("{cause}; {refusal}"));
                selected(true, Some(NodeProbeError::Transport { url, cause }))
            }
            (Some(NodeProbeError::TimedOut { url }), Some(NodeProbeError::Transport { cause, .. })) => {
                let cause = RequestFailure::other(format!("timed out; {cause}"));
                selected(true, Some(NodeProbeError::Transport { url, cause }))
            }
            (Some(failure), refusal) => selected(refusal.is_some(), Some(failure)),
        }
    }
}

/// Sends a request for a health report, and checks that the node of `target` is the one that responds.
async fn check_responding_node(
    request: Result<NodeProbeHttpRequest, NodeProbeError>,
    target: &NodeProbeAddress,
) -> Result<(), NodeProbeError> {
    let request = request?;
    let RespondingNode { node_id } = request.fetch_json().await?;
    if node_id == target.node.as_str() {
        return Ok(());
    }
    Err(NodeProbeError::DifferentNode { url: request.display_url, node: node_id })
}

impl NodeTunnel {
    async fn prepare_request(&self, port: u16, path: &str) -> Result<NodeProbeHttpRequest, NodeProbeError> {
        let display_url = format!(":{port}/{path} through ssh");
        let failed = |cause: String| NodeProbeError::Transport {
            url: display_url.clone(),
            cause: RequestFailure::other(cause),
        };
        let socket = self.forwarder.forward(port).await.map_err(|err| failed(err.to_string()))?;
        let client = client_builder(TrustRoots::Empty).unix_socket(socket.as_path()).build();
        let client = client.map_err(|err| failed(root_cause_message(&err)))?;
        Ok(NodeProbeHttpRequest {
            client,
            url: format!("http://127.0.0.1:{port}/{path}"),
            display_url,
            view_token: None,
        })
    }
}
