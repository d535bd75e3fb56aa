//! Decides which replica counts can be restored now. Pure.
//!
//! A stream is restored first, and its consumers once all of its replicas are current, because a consumer cannot have
//! more replicas than its stream. With too few nodes for the whole count, a stream gets one replica for each node.
//!
//! The server adds replicas only when the configured count rises. It can leave a group with fewer than that count: 2.12.8
//! does so with a consumer whose stream was scaled down after a peer-remove, and 2.15.1 with a stream whose server was
//! evacuated and then stayed. Such a group is first scaled down to the replicas that it has, and then restored.

use forest_core::streams::scale_down::{
    ScalableObjectKind, ScaleDownRecord, config_scaled_to, configured_replicas,
};
use forest_core::streams::{
    DataAvailability, InventoryCompleteness, InventoryStream, ReplicaState, ReplicationState, StreamInventory,
};
use serde_json::Value;

/// The nodes and streams that a restore must leave out.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaRestoreLimits {
    /// Nodes that `morpheus replace` is about to remove. A replica for one of them would have to be dropped again.
    pub(super) replaced_nodes: Vec<String>,
    /// Streams that the engine's own controller scales.
    pub(super) self_managed_streams: &'static [&'static str],
}

/// An update of a stream or a consumer that has a scale-down record or lacks replicas.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReplicaCountChange {
    pub(super) stream: String,
    /// The consumer to update, or `None` for the stream itself.
    pub(super) consumer: Option<String>,
    /// The replica count that is configured now.
    from: usize,
    /// The new replica count. If it equals `from`, the update only removes an obsolete record. If it is lower, it
    /// is the number of replicas that the meta leader has assigned.
    to: usize,
}

impl ReplicaCountChange {
    /// Names the stream or consumer.
    pub(super) fn subject(&self) -> String {
        match &self.consumer {
            Some(consumer) => format!("consumer {} > {consumer}", self.stream),
            None => format!("stream {}", self.stream),
        }
    }

    /// Describes the change after it was made.
    pub(super) fn describe(&self) -> String {
        let subject = self.subject();
        let Self { from, to, .. } = self;
        if from == to {
            format!(
                "{subject} has been reconfigured since it was scaled down, and keeps its replica count of {to}"
            )
        } else if to < from {
            format!(
                "{subject} had only {to} of {from} replicas assigned, and is scaled down and up to get the others"
            )
        } else {
            format!("scaled {subject} back up from {from} to {to} replicas")
        }
    }

    /// Returns whether the change lowers the replica count, and to what.
    pub(super) fn lowered_count(&self) -> Option<usize> {
        (self.to < self.from).then_some(self.to)
    }

    /// Returns whether the change raises the replica count, and to what.
    pub(super) fn raised_count(&self) -> Option<usize> {
        (self.to > self.from).then_some(self.to)
    }

    /// Returns the same change with `count` as the new replica count.
    pub(super) fn with_count(&self, count: usize) -> Self {
        Self { to: count, ..self.clone() }
    }

    /// Returns whether the `STREAM.INFO` or `CONSUMER.INFO` response `info` allows the change. A group lacks replicas
    /// for a good reason while 2.15 is adding them.
    pub(super) fn fits_group(&self, info: &Value) -> bool {
        let followers = info["cluster"]["replicas"].as_array().map_or(0, Vec::len);
        self.lowered_count()
            .is_none_or(|count| info["cluster"]["desired"].is_null() && followers + 1 == count)
    }

    /// Applies the change to the JSON configuration that the server reports now. Returns `None` if the change no longer
    /// fits it, as after an update by the user.
    pub(super) fn updated_config(&self, config: &Value) -> Option<Value> {
        let kind =
            if self.consumer.is_some() { ScalableObjectKind::Consumer } else { ScalableObjectKind::Stream };
        let configured = configured_replicas(config);
        if let Some(count) = self.lowered_count() {
            return (configured == self.from).then(|| config_scaled_to(kind, config, count));
        }
        match ScaleDownRecord::from_config(config)?.count_to_restore(kind, configured) {
            Some(desired) if configured == self.from && self.from < self.to && self.to <= desired => {
                Some(config_scaled_to(kind, config, self.to))
            }
            None if self.from == self.to => Some(config_scaled_to(kind, config, configured)),
            _ => None,
        }
    }
}

/// Returns whether some stream or consumer has a scale-down record, could have one that was not read, or needs one.
pub(super) fn may_have_records(inventory: &StreamInventory) -> bool {
    let may_have_record = |replication: &ReplicationState| {
        replication.scaled_down_from.is_some()
            || replication.has_obsolete_scale_down_record
            || replication.desired_replicas.is_none_or(|desired| desired > replication.replicas.len())
    };
    inventory.completeness == InventoryCompleteness::Unknown
        || inventory.streams.iter().any(|stream| {
            may_have_record(&stream.replication)
                || stream.consumers.iter().any(|consumer| may_have_record(&consumer.replication))
        })
}

/// Returns the changes that can be made now.
pub(super) fn plan_replica_restore(
    inventory: &StreamInventory,
    limits: &ReplicaRestoreLimits,
) -> Vec<ReplicaCountChange> {
    if inventory.completeness == InventoryCompleteness::Unknown {
        return Vec::new();
    }
    let nodes =
        inventory.stores.iter().filter(|store| !limits.replaced_nodes.contains(&store.node_id)).count();
    // While a node is starting or down, a partial restore would soon be followed by another one.
    let reachable_count = |desired: usize| {
        (desired <= nodes || inventory.unread_nodes.is_empty()).then_some(desired.min(nodes))
    };
    let mut changes = Vec::new();
    for stream in inventory.streams.iter().filter(|stream| is_scalable(stream, limits)) {
        let change = |consumer: Option<&String>, replication: &ReplicationState, target: Option<usize>| {
            let from = replication.desired_replicas.filter(|_| is_in_sync(replication))?;
            // A consumer gets its record before its stream is scaled down, while it has more replicas than nodes. After a
            // peer-remove it even keeps that count, and the server rejects every update until the stream is restored.
            let is_obsolete = replication.has_obsolete_scale_down_record
                && from <= nodes
                && stream.replication.scaled_down_from.is_none();
            let to = target.filter(|to| *to > from).or(is_obsolete.then_some(from))?;
            Some(ReplicaCountChange { stream: stream.name.clone(), consumer: consumer.cloned(), from, to })
        };
        let fit_to_assigned = |consumer: Option<&String>, replication: &ReplicationState| {
            let from = replication.desired_replicas?;
            let to = replication.replicas.len();
            (to < from && from <= nodes && are_assigned_replicas_current(replication)).then(|| {
                ReplicaCountChange { stream: stream.name.clone(), consumer: consumer.cloned(), from, to }
            })
        };
        if !is_in_sync(&stream.replication) {
            changes.extend(fit_to_assigned(None, &stream.replication));
            continue;
        }
        let target = stream.replication.scaled_down_from.and_then(reachable_count);
        if let Some(change) = change(None, &stream.replication, target) {
            // A further empty replica could win the election of a consumer that has just got its second one.
            let is_electing = stream
                .consumers
                .iter()
                .any(|consumer| consumer.replication.availability == DataAvailability::Leaderless);
            changes.extend((change.from == 1 || !is_electing).then_some(change));
            continue;
        }
        changes.extend(stream.consumers.iter().filter_map(|consumer| {
            let target = consumer.replication.scaled_down_from.min(stream.replication.desired_replicas);
            change(Some(&consumer.name), &consumer.replication, target)
                .or_else(|| fit_to_assigned(Some(&consumer.name), &consumer.replication))
        }));
    }
    changes
}

fn is_scalable(stream: &InventoryStream, limits: &ReplicaRestoreLimits) -> bool {
    // The agent has no credentials for a stream of another account, whose name has a slash.
    !stream.name.contains('/')
        && !limits.self_managed_streams.contains(&stream.name.as_str())
        // A new replica is a copy of the leader's.
        && stream.suspect_leader().is_none()
}

/// Returns whether exactly the configured number of replicas is current, which is not so during a move.
fn is_in_sync(replication: &ReplicationState) -> bool {
    replication.availability == DataAvailability::Available
        && replication.desired_replicas == Some(replication.replicas.len())
        && are_assigned_replicas_current(replication)
}

fn are_assigned_replicas_current(replication: &ReplicationState) -> bool {
    replication.leader.is_some()
        && replication.replicas.iter().all(|replica| replica.state == ReplicaState::Current)
}

#[cfg(test)]
mod tests {
    use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamServerResponses, UnreadNode};
    use serde_json::json;

    use super::*;

    /// Returns a configuration that the agent has scaled from three replicas to one, and that now has `replicas`.
    fn scaled_down_config(replicas: usize) -> Value {
        let mut config = config_scaled_to(ScalableObjectKind::Stream, &json!({"num_replicas": 3}), 1);
        config["num_replicas"] = replicas.into();
        config
    }

    /// Returns a forest of `nodes` nodes with the stream `ORDERS` and its consumer `mail`, both led by `n1`.
    fn inventory(nodes: usize, stream: &Value, consumer: &Value) -> StreamInventory {
        let group = |config: &Value| {
            let followers =
                (2..=configured_replicas(config)).map(|n| json!({"name": format!("n{n}"), "current": true}));
            json!({"leader": "n1", "replicas": followers.collect::<Value>()})
        };
        let server = |n: usize| {
            let mail = json!({"name": "mail", "config": consumer, "cluster": group(consumer)});
            let consumers = Vec::from_iter((n <= configured_replicas(consumer)).then_some(mail));
            let orders = json!({"name": "ORDERS", "config": stream, "cluster": group(stream), "consumer_detail": consumers});
            let streams = Vec::from_iter((n <= configured_replicas(stream)).then_some(orders));
            let jsz = json!({"account_details": [{"name": "$G", "stream_detail": streams}]});
            (format!("n{n}"), serde_json::from_value(jsz).unwrap())
        };
        let responses =
            StreamServerResponses { servers: (1..=nodes).map(server).collect(), ..Default::default() };
        StreamInventory::build(
            &responses,
            &AssignedStreams::Listed([("ORDERS".to_owned(), Vec::new())].into()),
        )
    }

    fn planned(inventory: &StreamInventory, limits: &ReplicaRestoreLimits) -> Vec<(String, usize)> {
        plan_replica_restore(inventory, limits).iter().map(|change| (change.subject(), change.to)).collect()
    }

    #[test]
    fn stream_gets_one_replica_for_each_node_up_to_its_original_count_and_its_consumers_follow() {
        let one = scaled_down_config(1);
        let three = json!({"num_replicas": 3});
        let plan = |nodes, stream| planned(&inventory(nodes, stream, &one), &ReplicaRestoreLimits::default());
        assert_eq!(plan(1, &one), []);
        assert_eq!(plan(2, &one), [("stream ORDERS".to_owned(), 2)]);
        assert_eq!(plan(5, &one), [("stream ORDERS".to_owned(), 3)]);
        assert_eq!(plan(5, &three), [("consumer ORDERS > mail".to_owned(), 3)]);
        assert!(may_have_records(&inventory(3, &three, &one)));
        assert!(!may_have_records(&inventory(3, &three, &three)));
    }

    #[test]
    fn stream_gets_no_third_replica_while_a_consumer_elects_its_leader() {
        let two = config_scaled_to(ScalableObjectKind::Stream, &json!({"num_replicas": 3}), 2);
        let mut inventory = inventory(3, &two, &json!({"num_replicas": 2}));
        assert_eq!(planned(&inventory, &ReplicaRestoreLimits::default()), [("stream ORDERS".to_owned(), 3)]);
        inventory.streams[0].consumers[0].replication.availability = DataAvailability::Leaderless;
        assert_eq!(planned(&inventory, &ReplicaRestoreLimits::default()), []);
    }

    #[test]
    fn group_that_lacks_assigned_replicas_is_scaled_down_to_them_unless_the_server_is_adding_some() {
        let three = json!({"num_replicas": 3});
        let mut short = inventory(3, &three, &three);
        short.streams[0].consumers[0].replication.replicas.pop();
        assert!(may_have_records(&short));
        let changes = plan_replica_restore(&short, &ReplicaRestoreLimits::default());
        assert_eq!(changes[0].subject(), "consumer ORDERS > mail");
        assert_eq!(
            changes[0].updated_config(&three),
            Some(config_scaled_to(ScalableObjectKind::Consumer, &three, 2))
        );
        assert!(changes[0].fits_group(&json!({"cluster": {"replicas": [{}]}})));
        assert!(!changes[0].fits_group(&json!({"cluster": {"replicas": [{}], "desired": {}}})));

        short.streams[0].replication.replicas.pop();
        assert_eq!(planned(&short, &ReplicaRestoreLimits::default()), [("stream ORDERS".to_owned(), 2)]);
    }

    #[test]
    fn count_that_the_user_has_set_is_kept_and_the_obsolete_record_is_removed() {
        let edited = scaled_down_config(2);
        let inventory = inventory(3, &edited, &json!({"num_replicas": 1}));
        let changes = plan_replica_restore(&inventory, &ReplicaRestoreLimits::default());
        assert_eq!(changes[0].updated_config(&edited), Some(json!({"num_replicas": 2})));
    }

    #[test]
    fn planned_change_is_dropped_if_the_user_has_updated_the_stream_in_the_meantime() {
        let one = scaled_down_config(1);
        let changes = plan_replica_restore(&inventory(3, &one, &one), &ReplicaRestoreLimits::default());
        assert_eq!(changes[0].updated_config(&one), Some(json!({"num_replicas": 3})));
        assert_eq!(changes[0].updated_config(&scaled_down_config(2)), None);
        assert_eq!(changes[0].updated_config(&json!({"num_replicas": 1})), None);
    }

    #[test]
    fn record_of_a_consumer_whose_stream_is_about_to_be_scaled_down_is_kept() {
        let inventory = inventory(3, &json!({"num_replicas": 3}), &scaled_down_config(3));
        let limits = ReplicaRestoreLimits { replaced_nodes: vec!["n3".to_owned()], ..Default::default() };
        assert_eq!(planned(&inventory, &limits), []);
    }

    #[test]
    fn nothing_is_restored_for_a_replaced_node_a_self_managed_stream_a_suspect_leader_or_a_missing_node() {
        let one = scaled_down_config(1);
        let healthy = inventory(2, &one, &one);
        let limits = ReplicaRestoreLimits { replaced_nodes: vec!["n1".to_owned()], ..Default::default() };
        assert_eq!(planned(&healthy, &limits), []);
        let limits = ReplicaRestoreLimits { self_managed_streams: &["ORDERS"], ..Default::default() };
        assert_eq!(planned(&healthy, &limits), []);

        let mut suspect = healthy.clone();
        suspect.streams[0].replication.replicas[0].suspicion = Some(ReplicaSuspicion::FailedVerification);
        assert_eq!(planned(&suspect, &ReplicaRestoreLimits::default()), []);

        let mut partial = healthy;
        let error = "no route".to_owned();
        partial.unread_nodes.push(UnreadNode { node_id: "n3".to_owned(), error, may_be_running: false });
        assert_eq!(planned(&partial, &ReplicaRestoreLimits::default()), []);
    }
}
