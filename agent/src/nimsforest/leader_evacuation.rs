//! Moves the leaders of NimsForest's streams and consumers off the nodes whose servers are about to stop.
//!
//! A stopping server hands its leaderships over too, but at a moment when a webhook may be on its way to `RIVER`, and to a
//! random follower. That can be the next active node, which would then have to pass them on one by one while webhooks wait.
//!
//! Each group gets one attempt, because a failed transfer needs a pause. A leader that stays costs only time,
//! as [`super::plan`] checks them all before a start.

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::{LeaderRefusal, choose_leader};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use forest_jetstream::leadership::{GroupName, GroupReport, LeaderMover};
use futures::future::join_all;
use tokio::time::timeout;

use super::streams::{DECOMPOSER, HOLDER_MANAGED_STREAMS, HUMUS, RIVER};
use crate::node::nimsforest::webhooks::{WebhookHandle, WebhookHold};

/// Maximum time for one group. A transfer takes about 20 ms, and the election after a failed one is not awaited.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum wait for a follower to be current. Under traffic, there are moments at which none is.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Moves the leaders off `stopping_nodes`, which are in the order of their stops, all at once. NimsForest must be idle, and
/// must not be fed.
///
/// Only the transfer of `RIVER` can cost a webhook, so it comes last, with webhooks held. They stay held until the result
/// is dropped.
pub(super) async fn evacuate_leaders(
    nats: &NatsClient,
    leaders: &LeaderMover,
    stopping_nodes: &[&str],
    webhooks: &WebhookHandle,
) -> WebhookHold {
    let mut groups = vec![GroupName::consumer(HUMUS, DECOMPOSER)];
    for stream in HOLDER_MANAGED_STREAMS.into_iter().filter(|stream| *stream != RIVER) {
        groups.push(GroupName::stream(stream));
    }
    join_all(groups.iter().map(|group| evacuate_group(nats, leaders, *group, stopping_nodes))).await;

    let hold = webhooks.hold().await;
    evacuate_group(nats, leaders, GroupName::stream(RIVER), stopping_nodes).await;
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
    stopping_nodes: &[&str],
) {
    match timeout(TRANSFER_TIMEOUT, transfer_once(nats, leaders, group, stopping_nodes)).await {
        Ok(Ok(())) => {}
        Ok(Err(err)) if err.is(NatsApiErrorKind::StreamNotFound) => {}
        Ok(Err(err)) => tracing::info!(?group, %err, "failed to move a leader before a stop"),
        Err(_) => tracing::info!(?group, "timed out moving a leader before a stop"),
    }
}

/// Asks the leader of `group` to step down if it is on one of `stopping_nodes`, and waits until another one responds.
async fn transfer_once(
    nats: &NatsClient,
    leaders: &LeaderMover,
    group: GroupName<'_>,
    stopping_nodes: &[&str],
) -> NatsResult<()> {
    let poller = Poller::new(FOLLOWER_TIMEOUT, POLL_INTERVAL);
    loop {
        let report = nats.group_report(group).await?;
        if !stopping_nodes.contains(&report.group.leader.as_str()) {
            return Ok(());
        }
        if let Some(successor) = choose_successor(&report, stopping_nodes) {
            return leaders.transfer(nats, group, successor).await.map(drop);
        }
        if !poller.pause().await {
            return Ok(());
        }
    }
}

/// Returns a follower that keeps running and may lead. There is no time to ask the followers themselves.
///
/// If those are all suspect, the first of `stopping_nodes` to stop hands over to a later one. Its server would otherwise
/// pick a follower at random.
pub(super) fn choose_successor<'a>(report: &'a GroupReport, stopping_nodes: &[&str]) -> Option<&'a str> {
    if report.group.desired.is_some() {
        return None;
    }
    let followers = report.followers().filter(|follower| !stopping_nodes.contains(&follower.node));
    match choose_leader(followers, 0) {
        Err(LeaderRefusal::Suspect) if stopping_nodes.first() == Some(&report.group.leader.as_str()) => {
            choose_leader(report.followers(), 0).ok()
        }
        result => result.ok(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn leader_moves_only_to_a_current_follower_that_keeps_running() {
        let replicas =
            json!([{"name": "n2", "current": true}, {"name": "n3"}, {"name": "n4", "current": true}]);
        let mut report: GroupReport =
            serde_json::from_value(json!({"cluster": {"leader": "n1", "replicas": replicas}})).unwrap();

        assert_eq!(choose_successor(&report, &["n1", "n2"]), Some("n4"));
        assert_eq!(choose_successor(&report, &["n1", "n2", "n4"]), None);

        report.group.desired = Some(json!({}));
        assert_eq!(choose_successor(&report, &["n1"]), None);
    }

    #[test]
    fn next_active_node_takes_over_rather_than_a_suspect_replica() {
        let replicas = json!([{"name": "n2", "current": true}, {"name": "n3", "current": true}]);
        let config = json!({"metadata": {"forest.suspect_replicas": "n2"}});
        let report = json!({"cluster": {"leader": "n1", "replicas": replicas}, "config": config});
        let report: GroupReport = serde_json::from_value(report).unwrap();

        assert_eq!(choose_successor(&report, &["n1", "n3"]), Some("n3"));
        assert_eq!(choose_successor(&report, &["n3", "n1"]), None);
    }
}
