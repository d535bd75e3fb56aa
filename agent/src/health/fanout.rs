//! Collects the health of the whole forest with one request.
//!
//! Every agent subscribes to a subject in the system account through its local server. An agent that does not respond there
//! is queried over HTTP, as are all beside NimsForest, whose servers have no user in that account. A node that does not
//! respond in time is reported as unreachable, and one that is known to be down is not waited for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_core::output::AgentEventsResponse;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use tokio::sync::Mutex;
use tokio::time::{timeout, timeout_at};

use crate::agent_client::{self, ForestHealthSource, NodeHealth};
use crate::context::NodeContext;
use crate::health::full_report;
use crate::node::{PeerReachabilityResult, SystemAccountEndpoint};
use crate::servers::engine::EngineProperties;

/// Timeout for collecting the health reports of all nodes.
const FANOUT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of recent events that each node includes in its response to a health request.
const MAX_RECENT_EVENTS: usize = 30;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// One agent's side of collecting all nodes' health reports over NATS. It both sends and serves health requests.
#[derive(Debug, Clone)]
pub struct NatsHealthReportExchange {
    context: NodeContext,
    cached_client: Arc<Mutex<CachedNatsClient>>,
}

impl NatsHealthReportExchange {
    pub fn new(context: NodeContext) -> Self {
        Self { context, cached_client: Arc::default() }
    }

    fn subject(&self) -> String {
        format!("forest-agent.{}.health", self.context.settings.forest)
    }

    /// Serves health requests forever, reconnecting after the server has been down.
    #[expect(clippy::disallowed_methods, reason = "the delay limits the rate of reconnects")]
    pub async fn serve_requests(self) {
        loop {
            if let Ok(nats) = self.system_client().await
                && let Ok(mut requests) = nats.client().subscribe(self.subject()).await
            {
                while let Some(request) = requests.next().await {
                    let Some(reply) = request.reply else { continue };
                    let body = encode_response(&self.local_health());
                    // The requester may have disconnected by now.
                    let _ = nats.client().publish(reply, body.into()).await;
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    fn local_health(&self) -> NodeHealth {
        let node_status = Arc::clone(&self.context.status_updates.borrow());
        let skip_count = node_status.events.count().saturating_sub(MAX_RECENT_EVENTS);
        NodeHealth { report: full_report(&node_status), events: node_status.events.after(skip_count) }
    }

    async fn system_client(&self) -> NatsResult<NatsClient> {
        let sys =
            self.context.observed.borrow().cluster_member().system_account_endpoint(&self.context.settings);
        let SystemAccountEndpoint { address, key, .. } = sys.ok_or_else(|| {
            NatsServerRequestError::new(
                "failed to connect to the system account",
                "no local server accepts system requests yet",
            )
        })?;
        self.cached_client.lock().await.get_or_connect(address, Some(&key), CONNECT_TIMEOUT).await
    }

    /// Returns the ids of the peers whose latest probe meets `condition`.
    fn peers_where(&self, condition: fn(&PeerReachabilityResult) -> bool) -> BTreeSet<String> {
        let node_status = self.context.status_updates.borrow();
        node_status.peers().filter(|peer| condition(peer)).map(|peer| peer.node.clone()).collect()
    }

    async fn query_over_nats(&self, responses: &mut BTreeMap<NodeId, Option<NodeHealth>>) -> Option<()> {
        let nats = self.system_client().await.ok()?;
        let client = nats.client();
        let inbox = client.new_inbox();
        let mut replies = client.subscribe(inbox.clone()).await.ok()?;
        client.publish_with_reply(self.subject(), inbox, "".into()).await.ok()?;
        let deadline = tokio::time::Instant::now() + FANOUT_TIMEOUT;
        let down = self.peers_where(PeerReachabilityResult::is_down);
        while responses.iter().any(|(node, response)| response.is_none() && !down.contains(node.as_str())) {
            let reply = timeout_at(deadline, replies.next()).await.ok()??;
            if let Some(node_health) = decode_response(&reply.payload) {
                responses.insert(node_health.report.node_id.clone(), Some(node_health));
            }
        }
        Some(())
    }

    async fn collect_all(self) -> BTreeMap<NodeId, Option<NodeHealth>> {
        let peers = self.context.observed.borrow().share.peers().peers.clone().into_iter();
        let local = self.local_health();
        let has_system_user = EngineProperties::of(&self.context.settings).has_system_user;
        let mut responses: BTreeMap<_, _> = peers.clone().map(|node| (node.id, None)).collect();
        responses.insert(local.report.node_id.clone(), Some(local));

        if has_system_user {
            self.query_over_nats(&mut responses).await;
        }

        // Over HTTP, an agent responds even if its server is down, and only its report says why.
        let silent = self.peers_where(PeerReachabilityResult::is_silent);
        let document = self.context.observed.borrow().share.document.clone();
        let missing =
            peers.filter(|node| responses[&node.id].is_none() && !silent.contains(node.id.as_str()));
        let queries = join_all(missing.filter_map(|node| {
            let agent = agent_client::AgentEndpoint::of_peer(&node, document.as_ref()?.content())?;
            Some(query_over_http(node.id, agent))
        }));
        responses.extend(queries.await.into_iter().flatten().map(|(node, health)| (node, Some(health))));
        responses
    }
}

/// Serializes the health report with the recent events under the extra key `events`.
fn encode_response(node_health: &NodeHealth) -> Vec<u8> {
    let mut body = serde_json::to_value(&node_health.report).unwrap_or_default();
    body["events"] = serde_json::to_value(&node_health.events).unwrap_or_default();
    serde_json::to_vec(&body).unwrap_or_default()
}

fn decode_response(body: &[u8]) -> Option<NodeHealth> {
    let report = serde_json::from_slice(body).ok()?;
    let AgentEventsResponse { events } = serde_json::from_slice(body).ok()?;
    Some(NodeHealth { report, events })
}

/// Queries another node's agent over HTTP. A report with a different node id is discarded.
async fn query_over_http(node: NodeId, agent: agent_client::AgentEndpoint) -> Option<(NodeId, NodeHealth)> {
    let requests = async {
        tokio::join!(agent_client::fetch_health(agent.clone()), agent_client::fetch_events(agent.clone()))
    };
    let (report, events) = timeout(FANOUT_TIMEOUT, requests).await.ok()?;
    let report = report.ok().filter(|report| report.node_id == node)?;
    let events = events.unwrap_or_default();
    let events = events[events.len().saturating_sub(MAX_RECENT_EVENTS)..].to_vec();
    Some((node, NodeHealth { report, events }))
}

impl ForestHealthSource for NatsHealthReportExchange {
    fn query_all_nodes(&self) -> BoxFuture<'static, BTreeMap<NodeId, Option<NodeHealth>>> {
        Box::pin(self.clone().collect_all())
    }
}
