//! Moves the leaders of NimsForest's streams and consumers off a node whose server is about to stop.
//!
//! A stopping server hands its leaderships over too, but at a moment when a webhook may be on its way to `RIVER`, and to a
//! random follower. Each group gets one attempt, because a failed transfer needs a pause.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::choose_leader;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use forest_jetstream::leadership::{GroupName, GroupReport, LeaderMover};
use futures::future::join_all;
use tokio::time::timeout;

use super::{DECOMPOSER, HOLDER_MANAGED_STREAMS, HUMUS, RIVER};
use crate::node::nimsforest::webhooks::{WebhookHandle, WebhookHold};

/// Maximum time for one group. A transfer takes about 20 ms, and the election after a failed one is not awaited.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for a follower to be current. Under traffic, there are moments at which none is.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The stop of a server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerStop<'a> {
    pub(crate) node: &'a str,
    /// The next active node, in a switchover. It is preferred as a leader.
    pub(crate) successor: Option<&'a str>,
}

/// Moves the leaders off the server that stops, all at once. NimsForest must be idle, and
/// must not be fed.
///
/// Only the transfer of `RIVER` can cost a webhook, so it comes last, with webhooks held. They stay held until the result
/// is dropped.
pub(crate) async fn evacuate_leaders(
    nats: &NatsClient,
    leaders: &LeaderMover,
    stop: ServerStop<'_>,
    webhooks: &WebhookHandle,
) -> WebhookHold {
    let mut groups = vec![GroupName::consumer(HUMUS, DECOMPOSER)];
    for stream in HOLDER_MANAGED_STREAMS.into_iter().filter(|stream| *stream != RIVER) {
        groups.push(GroupName::stream(stream));
    }
    join_all(groups.iter().map(|group| evacuate_group(nats, leaders, *group, stop))).await;

    let hold = webhooks.hold().await;
    evacuate_group(nats, leaders, GroupName::stream(RIVER), stop).await;
    hold
}

/// Returns whether `node` leads `RIVER`, and another node could.
///
/// # Errors
/// Fails if a request times out or is rejected.
pub(super) async fn leads_input(nats: &NatsClient, node: &str) -> NatsResult<bool> {
    let river = nats.group_report(GroupName::stream(RIVER)).await?;
    let has_successor = river.followers().any(|follower| !follower.is_suspect);
    Ok(river.group.leader == node && has_successor)
}

async fn evacuate_group(
    nats: &NatsClient,
    leaders: &LeaderMover,
    group: GroupName<'_>,
    stop: ServerStop<'_>,
) {
    match timeout(TRANSFER_TIMEOUT, transfer_once(nats, leaders, group, stop)).await {
        Ok(Ok(())) => {}
        Ok(Err(err)) if err.is(NatsApiErrorKind::StreamNotFound) => {}
        Ok(Err(err)) => tracing::info!(?group, %err, "failed to move a leader before a stop"),
        Err(_) => tracing::info!(?group, "timed out moving a leader before a stop"),
    }
}

/// Asks the leader of `group` to step down if it is on the server that stops, and waits until another one responds.
async fn transfer_once(
    nats: &NatsClient,
    leaders: &LeaderMover,
    group: GroupName<'_>,
    stop: ServerStop<'_>,
) -> NatsResult<()> {
    let poller = Poller::new(FOLLOWER_TIMEOUT, POLL_INTERVAL);
    loop {
        let report = nats.group_report(group).await?;
        let leader = report.group.leader.as_str();
        // A restarted replica of `decomposer` briefly reports it as bound, so the next NimsForest must hear the leader first.
        let belongs_on_successor =
            group.consumer.is_some() && stop.successor.is_some_and(|node| node != leader);
        if leader != stop.node && !belongs_on_successor {
            return Ok(());
        }
        if let Some(successor) = choose_successor(&report, stop) {
            return leaders.transfer(nats, group, successor).await.map(drop);
        }
        if !poller.pause().await {
            return Ok(());
        }
    }
}

/// Returns a follower that keeps running and may lead. There is no time to ask the followers themselves.
pub(crate) fn choose_successor<'a>(report: &'a GroupReport, stop: ServerStop<'_>) -> Option<&'a str> {
    if report.group.desired.is_some() {
        return None;
    }
    let mut followers: Vec<_> = report.followers().filter(|follower| follower.node != stop.node).collect();
    followers.sort_by_key(|follower| Some(follower.node) != stop.successor);
    choose_leader(followers, 0).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn leader_moves_to_the_successor_if_that_is_current_and_otherwise_to_another_follower() {
        let replicas =
            json!([{"name": "n2", "current": true}, {"name": "n3"}, {"name": "n4", "current": true}]);
        let mut report: GroupReport =
            serde_json::from_value(json!({"cluster": {"leader": "n1", "replicas": replicas}})).unwrap();
        let stop = |node, successor| ServerStop { node, successor };

        assert_eq!(choose_successor(&report, stop("n1", Some("n4"))), Some("n4"));
        assert_eq!(choose_successor(&report, stop("n1", Some("n3"))), Some("n2"));
        assert_eq!(choose_successor(&report, stop("n2", None)), Some("n4"));

        report.group.desired = Some(json!({}));
        assert_eq!(choose_successor(&report, stop("n1", None)), None);
    }
}
