//! Switchover: moves NimsForest to another node before this node's engine is restarted. It uses the same mechanism as
//! [`super::promote`], started from the active node. A held process then replaces NimsForest here, which
//! serves as the restart.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::health::NimsforestRole;
use forest_jetstream::client::NatsClient;
use tokio::time::Instant;

use super::ControlOperation;
use crate::config::AgentSettings;
use crate::nimsforest::failover::lease::stream::{LeaderLeaseStreamClient, NimsforestSwitchoverRequest};
use crate::nimsforest::streams::{self, HOLDER_MANAGED_STREAMS, NimsforestStreamAndConsumerState};
use crate::servers::engine::nimsforest::stream_names::{HISTORY_STREAM, WEBHOOK_STREAM};

/// Interval between queries of the successor's health, which this node's status does not show.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for moving an idle NimsForest to another node, which normally takes a few seconds. If it fails, NimsForest is
/// restarted on this node.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(105);
/// Maximum wait for a node that can take over NimsForest. A replica is briefly not current after it has moved or its
/// server was busy.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(10);

impl ControlOperation {
    /// Moves NimsForest to another node. Returns `true` if it has left this node, and `false` if no other node took it
    /// over.
    pub(super) async fn switch_over(&mut self, timeout: Duration) -> bool {
        let search_deadline = Instant::now() + timeout.min(SUCCESSOR_TIMEOUT);
        let Some((lease_stream, successor)) = self.wait_for_successor(search_deadline).await else {
            return false;
        };

        self.note(format!("moving NimsForest to {successor} first"));
        let deadline = Instant::now() + timeout.min(SWITCHOVER_TIMEOUT);
        let mut request = NimsforestSwitchoverRequest::new(&lease_stream, &successor);
        let poller = Poller::with_deadline(deadline, SUCCESSOR_POLL_INTERVAL);
        while !poller.has_timed_out() {
            if self.report().role == NimsforestRole::Active {
                request.refresh().await;
                self.wait_for_next_status(deadline).await;
            } else if self.has_start_ended().await {
                return true;
            } else {
                poller.pause().await;
            }
        }

        request.withdraw().await;
        let is_still_active = self.report().role == NimsforestRole::Active;
        if is_still_active {
            self.note(format!("switchover to {successor} failed; restarting NimsForest on this node"));
        }
        !is_still_active
    }

    /// Waits until `deadline` for a node that can take over NimsForest, and returns it with the lease's stream. Returns
    /// `None` at once if NimsForest does not run on this node, or cannot fail over.
    async fn wait_for_successor(&mut self, deadline: Instant) -> Option<(LeaderLeaseStreamClient, String)> {
        loop {
            match find_successor(&self.daemon.settings).await {
                SuccessorSearch::Found { lease_stream, node } => return Some((*lease_stream, node)),
                SuccessorSearch::NotApplicable => return None,
                SuccessorSearch::NotReady => {}
            }
            if !self.wait_for_next_status(deadline).await {
                return None;
            }
        }
    }

    /// Returns whether NimsForest works or has failed on any node, because the chosen successor may have died. Waiting
    /// after a failure would delay a rollback.
    async fn has_start_ended(&self) -> bool {
        let nodes = self.daemon.forest_health.query_all_nodes().await;
        nodes.values().flatten().any(|health| health.report.nimsforest_start.is_some())
    }
}

enum SuccessorSearch {
    /// `node` can take over NimsForest.
    Found { lease_stream: Box<LeaderLeaseStreamClient>, node: String },
    /// No other node has a current replica of every NimsForest stream, or the streams do not respond.
    NotReady,
    /// NimsForest does not run on this node, or cannot fail over.
    NotApplicable,
}

async fn find_successor(settings: &AgentSettings) -> SuccessorSearch {
    let Ok(nats) = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await else {
        return SuccessorSearch::NotReady;
    };

    let lease_stream = LeaderLeaseStreamClient::new(nats.clone());
    let lease = match lease_stream.read_lease().await {
        Ok(Some(current)) => current.lease,
        Ok(None) => return SuccessorSearch::NotApplicable,
        Err(_) => return SuccessorSearch::NotReady,
    };
    if lease.holder != settings.node.as_str() || lease.failover_disabled {
        return SuccessorSearch::NotApplicable;
    }

    let Ok(state) = streams::fetch_state(&nats, &HOLDER_MANAGED_STREAMS).await else {
        return SuccessorSearch::NotReady;
    };
    match select_successor(&state, settings.node.as_str()) {
        Some(node) => SuccessorSearch::Found { lease_stream: Box::new(lease_stream), node },
        None => SuccessorSearch::NotReady,
    }
}

/// Returns the first other node that has a current replica of every NimsForest stream. Not all of them exist in every
/// forest, and NimsForest needs neither the stored webhooks nor the history.
fn select_successor(stream_state: &NimsforestStreamAndConsumerState, local_node: &str) -> Option<String> {
    let has_all_replicas = |node: &String| {
        let mut needed = stream_state
            .streams
            .iter()
            .filter(|stream| ![WEBHOOK_STREAM, HISTORY_STREAM].contains(&stream.name.as_str()));
        needed.all(|stream| stream.has_current_replica_on(node))
    };
    let first = stream_state.streams.first()?;
    let nodes = first.leader.iter().chain(first.followers.iter().map(|(node, _)| node));
    nodes.filter(|node| *node != local_node).find(|node| has_all_replicas(node)).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::stream_status::StreamStatus;
    use crate::servers::engine::nimsforest::stream_names::HELD;

    #[test]
    fn app_switchover_picks_the_first_node_with_current_replicas_of_all_streams() {
        let stream_state = |replicas: [(&str, bool); 2]| {
            let stream = |name: &str| StreamStatus {
                name: name.to_owned(),
                leader: Some("n1".to_owned()),
                followers: replicas.iter().map(|(node, current)| ((*node).to_owned(), *current)).collect(),
                ..StreamStatus::default()
            };
            NimsforestStreamAndConsumerState {
                streams: HOLDER_MANAGED_STREAMS.map(stream).to_vec(),
                ..NimsforestStreamAndConsumerState::default()
            }
        };
        assert_eq!(
            select_successor(&stream_state([("n2", true), ("n3", true)]), "n1").as_deref(),
            Some("n2")
        );
        assert_eq!(
            select_successor(&stream_state([("n2", false), ("n3", true)]), "n1").as_deref(),
            Some("n3")
        );
        assert_eq!(select_successor(&stream_state([("n2", false), ("n3", false)]), "n1"), None);
        assert_eq!(select_successor(&NimsforestStreamAndConsumerState::default(), "n1"), None);

        let mut with_queue = stream_state([("n2", true), ("n3", true)]);
        with_queue.streams.retain(|stream| stream.name != HELD);
        assert_eq!(select_successor(&with_queue, "n1").as_deref(), Some("n2"), "the queue has no {HELD}");
    }
}
