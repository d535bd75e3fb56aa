//! Answers a load balancer's health check, `GET /readyz/PORT`: may this node get connections to that port?
//!
//! `/readyz` itself would not do. It fails on every node during an election, when they can still hold and store webhooks,
//! and it passes on a node that is about to stop or has no certificate.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use forest_basics::reason::HealthStatus;
use forest_core::health::HealthCheckName;
use forest_core::output::HttpProbeStatus;
use forest_core::signed_document::BalancerCheck;
use forest_core::spec::NimsforestHttpPorts;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::ApplicationPorts;
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::node::{NodeStatus, ObservedNodeState};

/// Time for which a node passes without a way to the cluster. It holds webhooks for longer than that, and a rolling restart
/// must not take one node after another out of service.
const DISCONNECTION_TOLERANCE: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The condition under which a port works on a node.
#[derive(Debug, PartialEq, Eq)]
enum Requirement {
    /// A running ingress server.
    Ingress { needs_certificate: bool },
    /// Listeners on these local ports.
    Application { ports: Vec<u16>, needs_certificate: bool, needs_cluster: bool },
}

struct BalancerCheckState {
    context: NodeContext,
    ports: ApplicationPorts,
    last_connected: Mutex<Option<Instant>>,
}

/// Returns the route of the check, for the health port.
pub fn router(context: NodeContext, ports: ApplicationPorts) -> Router {
    let state = Arc::new(BalancerCheckState { context, ports, last_connected: Mutex::default() });
    let answer = move |Path(port): Path<u16>| async move {
        let is_ready = state.serves(port).await;
        let code = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (code, Json(json!({"status": HttpProbeStatus::pass_if(is_ready)})))
    };
    Router::new().route(&format!("{}{{port}}", BalancerCheck::PATH_PREFIX), get(answer))
}

impl BalancerCheckState {
    async fn serves(&self, port: u16) -> bool {
        let node_status = Arc::clone(&self.context.status_updates.borrow());
        let has_cluster = self.was_recently_connected(&node_status);
        if !self.is_in_service() {
            return false;
        }

        match requirement(&node_status, port) {
            None => false,
            Some(Requirement::Ingress { needs_certificate }) => {
                node_status.network.ingress_endpoint.is_some()
                    && (!needs_certificate || has_certificate(&node_status))
            }
            Some(Requirement::Application { ports, needs_certificate, needs_cluster }) => {
                if needs_certificate && !has_certificate(&node_status) || needs_cluster && !has_cluster {
                    return false;
                }
                for port in ports {
                    let connection =
                        timeout(CONNECT_TIMEOUT, TcpStream::connect((Ipv4Addr::LOCALHOST, port)));
                    if !matches!(connection.await, Ok(Ok(_))) {
                        return false;
                    }
                }
                true
            }
        }
    }

    fn is_in_service(&self) -> bool {
        let observed = self.context.observed.borrow();
        let is_member = observed.share.admitted().is_some() && observed.share.removed_at.is_none();
        is_member && !self.ports.is_draining(&self.context.settings, &observed)
    }

    fn was_recently_connected(&self, node_status: &NodeStatus) -> bool {
        let mut last_connected = self.last_connected.lock();
        if is_connected(node_status) {
            *last_connected = Some(Instant::now());
        }
        last_connected.is_some_and(|time| time.elapsed() < DISCONNECTION_TOLERANCE)
    }
}

/// Returns `None` unless the forest has a load balancer that forwards `port`. Anyone can ask, and must
/// learn nothing of other ports.
fn requirement(node_status: &NodeStatus, port: u16) -> Option<Requirement> {
    let document = node_status.cluster.signed_document.as_ref()?.content();
    let spec = &document.spec;
    if !spec.hetzner.load_balancer && document.load_balancer().addresses.is_empty() {
        return None;
    }
    if spec.client_ports().contains(&port) {
        return Some(Requirement::Ingress { needs_certificate: spec.clients.has_automatic_certificate() });
    }

    let entry = spec.firewall_ports().into_iter().find(|entry| entry.public_port() == port)?;
    let webhook_port = NimsforestHttpPorts::from_env(document.engine_variables()).webhooks;
    Some(Requirement::Application {
        ports: entry.tls_port.into_iter().chain([entry.port]).collect(),
        needs_certificate: spec.has_automatic_certificate(&entry),
        needs_cluster: node_status.engine.properties.has_standby_server && entry.port == webhook_port,
    })
}

/// A certificate for earlier host names counts, because it still serves those until the next one has arrived.
fn has_certificate(node_status: &NodeStatus) -> bool {
    let background = node_status.background.borrow();
    let reported = background.acme.as_ref().and_then(|acme| acme.certificate.as_ref());
    node_status.network.acme_chain_and_key.borrow().is_some()
        && reported.is_none_or(|certificate| Timestamp::now() < certificate.not_after)
}

/// Returns whether a webhook can get from this node to NimsForest or into a stream, now or after an election.
fn is_connected(node_status: &NodeStatus) -> bool {
    let peers = node_status.peers().count();
    if peers == 0 {
        // No other node could take the request.
        return node_status.cluster.peer_ips.is_empty();
    }

    let routed = node_status.peers().filter(|peer| peer.has_route && !peer.is_down()).count();
    let is_server_up = node_status.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail;
    is_server_up && (node_status.cluster.leader.is_some() || 2 * (routed + 1) > peers + 1)
}

impl ApplicationPorts {
    /// Returns whether senders should go to other nodes, because this one is about to stop or to leave.
    pub fn is_draining(&self, settings: &AgentSettings, observed: &ObservedNodeState) -> bool {
        let is_drained =
            observed.share.admitted().is_some_and(|accepted| accepted.content().is_drained(&settings.node));
        is_drained || *self.is_stop_announced.borrow()
    }

    /// Fails the check from now on, and returns when a load balancer must have noticed that. It does nothing without
    /// one, or without another node.
    #[expect(clippy::disallowed_methods, reason = "a node cannot observe the load balancer")]
    pub async fn announce_stop(&self, context: &NodeContext) {
        let is_balanced = {
            let share = &context.observed.borrow().share;
            let has_balancer = share
                .admitted()
                .is_some_and(|accepted| !accepted.content().load_balancer().addresses.is_empty());
            has_balancer && share.removed_at.is_none() && !share.peers().peers.is_empty()
        };
        if is_balanced {
            self.is_stop_announced.send_replace(true);
            sleep(BalancerCheck::DETECTION_TIME).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{status_with_spec, test_node_status};
    use crate::node::{PeerOutage, PeerReachabilityResult};

    const PORTS: &str = "ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";

    #[test]
    fn only_the_ports_of_a_load_balancer_are_checked() {
        let balanced = status_with_spec(&format!("{PORTS}\nhetzner: {{ load_balancer: true }}"), |_| ());
        let application = |ports: &[u16], needs_certificate| {
            Some(Requirement::Application { ports: ports.to_vec(), needs_certificate, needs_cluster: false })
        };

        assert_eq!(requirement(&balanced, 443), application(&[443, 8081], true));
        assert_eq!(requirement(&balanced, 80), application(&[80], false));
        assert_eq!(requirement(&balanced, 4224), Some(Requirement::Ingress { needs_certificate: false }));
        assert_eq!([22, 4222, 8081].map(|port| requirement(&balanced, port)), [None, None, None]);
        assert_eq!(requirement(&status_with_spec(PORTS, |_| ()), 443), None);
    }

    #[test]
    fn node_takes_webhooks_during_an_election_but_not_when_it_is_cut_off() {
        let is_connected_with = |routes: [bool; 2]| {
            let peer = |has_route: bool| PeerReachabilityResult {
                node: String::new(),
                address: String::new(),
                reachable: has_route,
                has_route,
                rtt: None,
                error: None,
                unlisted_source: None,
                clock_skew: None,
                max_packet_bytes: None,
                outage: (!has_route).then_some(PeerOutage::Machine),
            };
            let mut node_status = test_node_status(Instant::now());
            node_status.cluster.leader = None;
            node_status.checks[HealthCheckName::PeersReachable].peers = Some(routes.map(peer).to_vec());
            is_connected(&node_status)
        };

        assert_eq!([[true, false], [false, false]].map(is_connected_with), [true, false]);
    }
}
