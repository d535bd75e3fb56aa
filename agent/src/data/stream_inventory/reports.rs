//! Collects the reports of all servers at once, and says why one is missing.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_core::nats::monitor::Jsz;
use forest_core::streams::{StreamInventory, StreamServerResponses, UnreadNode};
use forest_jetstream::error::NatsResult;
use forest_jetstream::system;
use futures::future::join_all;
use tokio::time::timeout;

use super::gather::StreamInventoryGatherer;
use super::timeouts::timed_out;
use super::timeouts::within_timeout;
use crate::node::NodeStatus;

/// Timeout for a server whose machine is reported as down. Its route lingers for 15 s or more. It is still asked, because
/// it may have returned since that report.
const DOWN_PEER_TIMEOUT: Duration = Duration::from_millis(250);

impl StreamInventoryGatherer {
    pub(super) async fn read_servers(&self, time_limit: Duration) -> StreamServerResponses {
        self.read_servers_except(&BTreeSet::new(), time_limit).await
    }

    pub(super) async fn read_servers_except(
        &self,
        skipped: &BTreeSet<String>,
        time_limit: Duration,
    ) -> StreamServerResponses {
        let mut peers = self.context.observed.borrow().share.peers().peers.clone();
        peers.retain(|peer| !skipped.contains(peer.id.as_str()));
        let started_at = Instant::now();
        let reader = timeout(time_limit, self.connect_reader()).await.unwrap_or_else(|_| Err(timed_out()));
        let remaining = time_limit.saturating_sub(started_at.elapsed());

        let local = (self.context.settings.node.to_string(), None);
        let nodes = peers.iter().map(|peer| (peer.id.to_string(), Some(peer))).chain([local]);
        let down = down_peers(&self.context.status_updates.borrow());
        let mut reads = Vec::new();
        for (node, peer) in nodes {
            let reader = &reader;
            let remaining = if down.contains(&node) { remaining.min(DOWN_PEER_TIMEOUT) } else { remaining };
            reads.push(async move {
                let result = match reader {
                    Ok(reader) => {
                        timeout(remaining, reader.read(peer)).await.unwrap_or_else(|_| Err(timed_out()))
                    }
                    Err(err) => Err(err.clone()),
                };
                (node, result)
            });
        }

        let node_ids = self.context.observed.borrow().share.peers().node_ids();
        let mut responses = StreamServerResponses::default();
        if let Ok(reader) = &reader {
            responses.routed_servers.clone_from(&reader.routed);
        }
        for (node_id, result) in join_all(reads).await {
            let (error, may_be_running) = match result {
                Ok(jsz) if jsz.disabled => ("JetStream is not enabled".to_owned(), false),
                Ok(mut jsz) => {
                    system::resolve_replica_names(&mut jsz, &node_ids);
                    responses.servers.insert(node_id, jsz);
                    continue;
                }
                Err(_) if down.contains(&node_id) && responses.routed_servers.contains(&node_id) => {
                    ("its machine does not answer".to_owned(), false)
                }
                Err(err) => {
                    let is_local = node_id == self.context.settings.node.as_str();
                    let is_routed = responses.routed_servers.contains(&node_id);
                    (err.cause.to_string(), reader.is_err() || is_local || is_routed)
                }
            };
            responses.unread_nodes.push(UnreadNode { node_id, error, may_be_running });
        }
        responses
    }

    /// Returns the name and the report of a witness, or `None` if there is no way to it.
    pub(super) async fn read_witness(&self, name: &str) -> NatsResult<Option<(String, Jsz)>> {
        let reader = self.connect_reader().await?;
        let Some(system) = self.context.connect_system().await? else { return Ok(None) };
        if !reader.routed.contains(name) {
            return Ok(None);
        }
        Ok(Some((name.to_owned(), reader.request_jsz(&system, name).await?)))
    }

    /// Asks the servers why they do not run `object`, which has the form `STREAM` or `STREAM > CONSUMER`.
    pub(super) async fn find_cause(&self, inventory: &StreamInventory, object: &str) -> Option<String> {
        let reader = within_timeout(self.connect_reader()).await.ok()?;
        let peers = self.context.observed.borrow().share.peers();
        let mut checks = vec![reader.check_assignments(None)];
        for peer in &peers.peers {
            if inventory.has_read(peer.id.as_str()) {
                checks.push(reader.check_assignments(Some(peer)));
            }
        }
        let results = join_all(checks).await;
        // The server that has failed to create the object says the most about it.
        let causes = results.iter().flatten().filter_map(|details| details.cause(object));
        causes.max_by_key(|cause| cause.len()).map(str::to_owned)
    }
}

/// Returns the ids of the peers that the health probe reports as down.
fn down_peers(node_status: &NodeStatus) -> BTreeSet<String> {
    node_status.peers().filter(|peer| peer.is_down()).map(|peer| peer.node.clone()).collect()
}
