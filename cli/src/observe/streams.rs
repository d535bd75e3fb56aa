//! Fetches the stream inventory and the stream problems from a forest's agents.

use forest_basics::reason::{HealthStatus, Reason};
use forest_core::rpc::ListStreams;
use forest_core::streams::{InventoryCompleteness, StreamHealthReport, StreamInventory};
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::transport::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeResult};

/// Number of nodes that are asked for the inventory. A second one helps if the first is cut off from the quorum.
const MAX_INVENTORY_ATTEMPTS: usize = 2;

/// Returns the stream health in the nodes' health reports.
pub(crate) fn reported_stream_health(probes: &[NodeProbeResult]) -> Option<StreamHealthReport> {
    StreamHealthReport::select(probes.iter().filter_map(NodeProbeResult::report))
        .map(|(_, health)| health.clone())
}

/// Returns the stream health in an inventory that starts after this call. If no agent provides one, it returns the
/// reported health, which is inconclusive unless the agents do not trust this machine.
pub(crate) async fn fresh_stream_health(
    http: &NodeProbeHttpClient,
    probes: &[NodeProbeResult],
) -> Option<StreamHealthReport> {
    let requests = probes.iter().filter(|probe| probe.health.is_ok()).map(|probe| async move {
        match http.stream_health(&probe.target).await? {
            // Only a second inventory tells the start of a problem from ordinary traffic.
            Some(health) if !health.settling && !health.unconfirmed.is_empty() => {
                http.stream_health(&probe.target).await
            }
            health => Ok(health),
        }
    });
    let responses = join_all(requests).await;
    let is_refused =
        responses.iter().any(|response| matches!(response, Err(NodeProbeError::Forbidden { .. })));
    if let Some(fresh) = responses.into_iter().flatten().flatten().max_by_key(StreamHealthReport::rank) {
        return Some(fresh);
    }

    let mut reported = reported_stream_health(probes)?;
    if !is_refused {
        // No conclusion is drawn from a report that is settling.
        reported.settling = true;
    }
    Some(reported)
}

impl LocatedForest<'_> {
    /// Returns the stream inventory for a command that stops servers, by the same route as that command's other steps.
    /// It decides whether data may be lost, and any client of the share could forge a response over TLS.
    ///
    /// # Errors
    /// Fails if no agent responds, or if the command cannot be run on a node.
    pub(crate) async fn stream_inventory_from_node(
        &self,
        probes: &[NodeProbeResult],
    ) -> Result<StreamInventory, CliError> {
        // morpheus can run no command on the nodes of a hand-made forest.
        if self.provider.kind().is_none() {
            return stream_inventory(self.provider.http(), self.record.id.as_str(), probes).await;
        }
        let fetch = async |target: &NodeProbeAddress| self.query(&target.node, ListStreams).await;
        best_inventory(self.record.id.as_str(), probes, fetch).await
    }
}

/// Returns the current stream inventory.
///
/// # Errors
/// Fails if no agent responds, or if the agents do not trust this machine.
pub(crate) async fn stream_inventory(
    http: &NodeProbeHttpClient,
    forest: &str,
    probes: &[NodeProbeResult],
) -> Result<StreamInventory, CliError> {
    let fetch = async |target: &NodeProbeAddress| {
        http.streams(target).await.map_err(|err| {
            let message = format!("failed to list the streams: {err}");
            match err {
                NodeProbeError::Forbidden { .. } => CliError::with_remedy(Reason::StreamsHidden, message),
                _ => CliError::new(Reason::AgentUnreachable, message)
                    .or_next("run `sudo forest-agent streams` on a node"),
            }
        })
    };
    best_inventory(forest, probes, fetch).await
}

/// Asks the nodes that are most likely to see the whole forest, and returns the first sufficient inventory, or else the one
/// that shows the most.
async fn best_inventory(
    forest: &str,
    probes: &[NodeProbeResult],
    fetch: impl AsyncFn(&NodeProbeAddress) -> Result<StreamInventory, CliError>,
) -> Result<StreamInventory, CliError> {
    let mut candidates: Vec<_> =
        probes.iter().filter_map(|probe| Some((&probe.target, probe.report()?))).collect();
    candidates.sort_by_key(|(_, report)| (report.status == HealthStatus::Fail, report.leader.is_none()));
    let message = format!("cannot list the streams, because no node of {forest} responds");
    let next = format!("run `morpheus doctor {forest}`");
    let mut best: Result<StreamInventory, _> =
        Err(CliError::new(Reason::AgentUnreachable, message).or_next(next));
    for (target, _) in candidates.into_iter().take(MAX_INVENTORY_ATTEMPTS) {
        best = match (best, fetch(target).await) {
            (_, Ok(new)) if is_sufficient(&new, target.node.as_str()) => return Ok(new),
            (Ok(old), Ok(new)) if coverage(&new) > coverage(&old) => Ok(new),
            (Ok(old), _) => Ok(old),
            (Err(_), new) => new,
        };
    }
    best
}

/// Returns whether `inventory`, which `node` has read, makes it needless to ask another node. One that was too busy to read
/// even its own server calls every stream offline.
fn is_sufficient(inventory: &StreamInventory, node: &str) -> bool {
    inventory.completeness != InventoryCompleteness::Unknown && inventory.has_read(node)
}

/// Returns a key that is greater for an inventory that shows more.
fn coverage(inventory: &StreamInventory) -> (bool, usize) {
    (inventory.completeness != InventoryCompleteness::Unknown, inventory.stores.len())
}

#[cfg(test)]
mod tests {
    use forest_core::nats::monitor::Jsz;
    use forest_core::streams::{AssignedStreams, StreamServerResponses};

    use super::*;

    fn listed_with_reports_of(nodes: &[&str]) -> StreamInventory {
        let mut responses = StreamServerResponses::default();
        responses.servers.extend(nodes.iter().map(|node| ((*node).to_owned(), Jsz::default())));
        StreamInventory::build(&responses, &AssignedStreams::Listed([].into()))
    }

    #[test]
    fn inventory_of_a_node_that_read_no_server_is_not_the_last_word() {
        let blind = listed_with_reports_of(&[]);
        let sound = listed_with_reports_of(&["n1", "n2"]);

        assert!(!is_sufficient(&blind, "n1"));
        assert!(is_sufficient(&sound, "n1"));
        assert!(coverage(&sound) > coverage(&blind));
    }
}
