//! Fetches newer signed documents from the other members of a closed forest, so that the share cannot withhold one.
//!
//! A node asks one peer at a time, in turn. It asks all of them when it starts, because it may have been off during a
//! revocation. The document of an open forest changes only on the share, and holds a key that must stay there.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::reason::HealthStatus;
use forest_core::health::HealthCheckName;
use forest_core::signed_document::SignedForestDocument;
use futures::StreamExt as _;
use tokio::sync::Notify;

use crate::agent_client::AgentEndpoint;
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::host::blocking::run_blocking;
use crate::node::{NodeStatus, ObservedShare};
use crate::share::{BuiltInShare, deliver_document};

/// Pause between two requests while a check suggests that the node has missed a change.
const TROUBLED_INTERVAL: Duration = Duration::from_secs(3);
/// Additional pause while no check does.
const QUIET_INTERVAL: Duration = Duration::from_secs(57);
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// Stores each newer document that a peer has, and requests a reconcile pass for it. Never returns.
#[expect(clippy::disallowed_methods, reason = "the delay limits the rate of requests")]
pub async fn fetch_documents_from_peers(context: NodeContext, reconcile_requests: Arc<Notify>) {
    let NodeContext { settings, observed, mut status_updates, .. } = context;
    // The requests use the protocol of the built-in share on every kind of share, because that authenticates both nodes.
    let client = BuiltInShare::new(Arc::clone(&settings));
    // Nodes begin at different peers, so that they do not all ask the same one.
    let first_turn = usize::from(rand::random::<u16>());
    for turn in first_turn..=usize::MAX {
        let (counter, mut agents) = peers_to_ask(&settings, &observed.borrow().share).unwrap_or_default();
        if turn > first_turn && !agents.is_empty() {
            agents = vec![agents.swap_remove(turn % agents.len())];
        }
        let requests = futures::stream::iter(agents).map(|agent| fetch(client.clone(), agent, counter));
        let mut responses = requests.buffer_unordered(MAX_CONCURRENT_REQUESTS);
        while let Some(response) = responses.next().await {
            let Some(file) = response else { continue };
            let settings = Arc::clone(&settings);
            match run_blocking(move || deliver_document(&settings, &file)).await {
                Ok(_) => reconcile_requests.notify_one(),
                Err(fault) => tracing::debug!("failed to use a peer's signed document: {fault}"),
            }
        }
        tokio::time::sleep(TROUBLED_INTERVAL).await;
        let _ = tokio::time::timeout(
            QUIET_INTERVAL,
            status_updates.wait_for(|node_status| is_troubled(node_status)),
        )
        .await;
    }
}

async fn fetch(client: BuiltInShare, agent: AgentEndpoint, after: u64) -> Option<SignedForestDocument> {
    run_blocking(move || Ok(client.fetch_document(&agent, after))).await.ok()?
}

/// Returns the counter that a document must exceed, and the agents of the other members.
fn peers_to_ask(settings: &AgentSettings, share: &ObservedShare) -> Option<(u64, Vec<AgentEndpoint>)> {
    let document =
        share.document.as_ref().filter(|known| !known.is_open() && share.removed_at.is_none())?.content();
    let is_superseded =
        settings.operator.instance.as_ref().is_some_and(|pinned| *pinned != document.instance);
    let agents =
        share.peers().peers.iter().filter_map(|peer| AgentEndpoint::of_peer(peer, document)).collect();
    Some((if is_superseded { 0 } else { document.counter }, agents))
}

fn is_troubled(node_status: &NodeStatus) -> bool {
    let checks = [HealthCheckName::PeersReachable, HealthCheckName::RegistryEntry];
    checks.into_iter().any(|name| node_status.checks[name].status != HealthStatus::Pass)
}
