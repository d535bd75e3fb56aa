//! Decides from the stream inventory whether a stream can leave a node. Pure.

use forest_core::streams::{ConsumerSettings, InventoryStream, ReplicationState};

/// Returns the replication of `stream` and of each consumer, with the consumer's name.
fn raft_groups(stream: &InventoryStream) -> impl Iterator<Item = (Option<&str>, &ReplicationState)> {
    let consumers =
        stream.consumers.iter().map(|consumer| (Some(consumer.name.as_str()), &consumer.replication));
    std::iter::once((None, &stream.replication)).chain(consumers)
}

/// Returns whether a replica of `stream` or of a consumer is assigned to `node`.
pub(super) fn is_on(stream: &InventoryStream, node: &str) -> bool {
    raft_groups(stream).any(|(_, group)| group.replica_on(node).is_some())
}

/// Returns whether `stream` has a replica on `node`, and no move has started.
pub(super) fn is_at_rest_on(stream: &InventoryStream, node: &str) -> bool {
    let group = &stream.replication;
    group.replica_on(node).is_some()
        && !group.reconfiguring
        && group.replicas.len() <= group.configured.desired_for_stream()
}

/// Returns whether a server other than that of `node` runs a replica of `stream`.
pub(super) fn runs_elsewhere(stream: &InventoryStream, node: &str) -> bool {
    stream.replication.replicas.iter().any(|replica| replica.node_id != node && replica.is_running())
}

/// Returns the reason why `stream` cannot safely be taken off `node` now, if there is one.
pub(super) fn find_obstacle(stream: &InventoryStream, node: &str) -> Option<String> {
    // Any replica may come to lead while the new one is copied from the leader.
    let suspect = stream.suspect_replicas().into_iter().find(|suspect| *suspect != node);
    if let Some(suspect) = suspect.or(stream.suspect_leader()) {
        return Some(format!(
            "its replica on {suspect} has diverged; run `morpheus stream verify FOREST --repair`"
        ));
    }

    // A client replaces its transient consumer, so that one need not work.
    let is_transient = |name: &str| {
        stream
            .consumer(name)
            .and_then(|consumer| consumer.settings)
            .is_some_and(ConsumerSettings::is_transient)
    };
    let mut lasting = raft_groups(stream).filter(|(consumer, _)| !consumer.is_some_and(is_transient));
    lasting.find_map(|(consumer, group)| {
        let subject = consumer.map_or_else(|| "it".to_owned(), |name| format!("its consumer {name}"));
        match group.replicas.iter().find(|replica| replica.node_id != node && !replica.is_running()) {
            Some(replica) => {
                Some(format!("{subject} has a replica on {} that is not running", replica.node_id))
            }
            None if group.replicas.is_empty() => Some(format!("{subject} is offline")),
            None if group.leader.is_none() => Some(format!("{subject} has no leader")),
            None => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamInventory, StreamServerResponses};
    use serde_json::{Value, json};

    use super::*;

    /// Returns a stream on `n1`, `n2` and `n3`, led by `n1`, whose replicas end at `last_seqs`. `None` is not running.
    fn stream(last_seqs: [Option<u64>; 3], assigned_consumers: &[&str]) -> InventoryStream {
        let server = |(index, last_seq): (usize, Option<u64>)| {
            let followers = json!([{"name": "n2", "current": true}, {"name": "n3", "current": true}]);
            let detail = last_seq.map(|last_seq| {
                json!({
                    "name": "orders", "config": {"num_replicas": 3}, "state": {"last_seq": last_seq},
                    "cluster": {"leader": "n1", "replicas": followers},
                })
            });
            let jsz = json!({"account_details": [{"name": "$G", "stream_detail": detail.into_iter().collect::<Value>()}]});
            (format!("n{}", index + 1), serde_json::from_value(jsz).unwrap())
        };
        let servers = last_seqs.into_iter().enumerate().map(server).collect();
        let consumers = assigned_consumers.iter().map(|name| (*name).to_owned()).collect();
        let assigned = AssignedStreams::Listed([("orders".to_owned(), consumers)].into());
        StreamInventory::build(&StreamServerResponses { servers, ..Default::default() }, &assigned)
            .streams
            .remove(0)
    }

    #[test]
    fn consumer_that_does_not_work_is_no_obstacle_if_its_client_replaces_it() {
        for (ack_policy, is_obstacle) in [("none", false), ("explicit", true)] {
            let info = serde_json::from_value(json!({"config": {"ack_policy": ack_policy}})).unwrap();
            let mut watched = stream([Some(9); 3], &["watcher"]);
            watched.consumers[0].settings = Some(ConsumerSettings::from_info(&info, None));

            assert_eq!(find_obstacle(&watched, "n3").is_some(), is_obstacle, "{ack_policy}");
        }
    }

    #[test]
    fn stopped_or_diverged_replica_is_an_obstacle_unless_it_is_a_follower_on_the_leaving_node() {
        let stopped = stream([Some(9), Some(9), None], &[]);
        assert_eq!(find_obstacle(&stopped, "n2").unwrap(), "it has a replica on n3 that is not running");
        assert_eq!(find_obstacle(&stopped, "n3"), None);
        assert_eq!(
            find_obstacle(&stream([Some(9); 3], &["mail"]), "n3").unwrap(),
            "its consumer mail is offline"
        );

        for (suspect, leaving, is_obstacle) in [(2, "n3", false), (2, "n2", true), (0, "n1", true)] {
            let mut diverged = stream([Some(9); 3], &[]);
            diverged.replication.replicas[suspect].suspicion = Some(ReplicaSuspicion::MessageCount);
            assert_eq!(find_obstacle(&diverged, leaving).is_some(), is_obstacle, "{suspect} {leaving}");
        }
    }
}
