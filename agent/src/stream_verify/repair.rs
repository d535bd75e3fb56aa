//! Discards the bad replicas of a stream, and has the server copy new ones from a leader of the agreeing majority.
//!
//! The stream is scaled down and up again, because a peer removal does not work without a spare node: 2.15.1 refuses it,
//! and 2.12.8 removes the peer, reports a failure and does not add it again (see
//! `findings/nats-server-removes-a-peer-and-reports-failure.sh`). A scale-down keeps the leader, but the server chooses
//! the other replicas:
//!
//! - From 2.15, evacuating a peer while the scale-down is in progress makes it the one that goes.
//! - Before 2.15, the stream is scaled down further until the bad replica is gone.
//!
//! The scale-down is recorded, so the agents restore the replica count if this process is killed.

use std::time::Duration;

use forest_core::nats_monitor::{ConsumerInfo, RaftGroup, RaftPeer, StreamInfo};
use forest_core::streams::scale_down::{ScalableObjectKind, ScaleDownRecord, configured_replicas};
use forest_core::streams::verification::ReplicaRepairPlan;
use forest_core::wait::Poller;
use serde_json::Value;

use super::{INVENTORY_MAX_AGE, POLL_INTERVAL, STALL_TIMEOUT, StreamVerifier, StreamVerifyError};
use crate::health::client;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::nats::quirks;
use crate::nats::source_position::SourcePinOutcome;

/// Timeout for a stream to reach a new size. From 2.15, that includes copying its messages.
const RESIZE_TIMEOUT: Duration = Duration::from_hours(1);

impl StreamVerifier {
    /// Replaces the replicas that `plan` discards. It tries to restore the original replica counts even if it fails.
    pub(super) async fn rebuild(
        &mut self,
        name: &str,
        plan: &ReplicaRepairPlan<'_>,
    ) -> Result<(), StreamVerifyError> {
        let discarded: Vec<_> = plan.discarded.iter().copied().collect();
        self.progress.announce(&format!("rebuilding the replica on {}", discarded.join(", ")));
        self.wait_for_consumer_leaders(name).await?;
        self.pin_sources(name).await?;
        self.record_failed_replicas(name, &plan.discarded).await?;
        let info = self.elect_source(name, plan).await?;
        let consumers: Vec<Value> = self.nats.fetch_all_pages(&format!("CONSUMER.LIST.{name}")).await?;
        let discarding = self.discard_replicas(&info, &consumers, plan).await;
        let restoring = self.restore_counts(&info, &consumers, plan).await;
        discarding.and(restoring)?;
        // An older inventory would still show the discarded replicas.
        Poller::without_timeout(INVENTORY_MAX_AGE).pause().await;
        self.inventory = client::fetch_streams(self.agent).await?;
        Ok(())
    }

    /// Waits until every consumer has a leader. One without could have its only state on a replica that is discarded.
    async fn wait_for_consumer_leaders(&mut self, name: &str) -> Result<(), StreamVerifyError> {
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            self.inventory = client::fetch_streams(self.agent).await?;
            let mut consumers = self.stream(name)?.consumers.iter();
            let Some(consumer) = consumers.find(|consumer| consumer.replication.leader.is_none()) else {
                return Ok(());
            };
            poller
                .pause_or(StreamVerifyError::Stalled(format!("consumer {} has a leader", consumer.name)))
                .await?;
        }
    }

    /// Keeps a queue with sources from being refilled when its leader or its replicas change.
    async fn pin_sources(&self, name: &str) -> Result<(), StreamVerifyError> {
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        while self.nats.pin_source_positions(name).await? == SourcePinOutcome::SourcesBehind {
            poller
                .pause_or(StreamVerifyError::Stalled("the stream's sources have caught up".to_owned()))
                .await?;
        }
        Ok(())
    }

    /// Makes a replica of the majority the leader, and returns its report.
    async fn elect_source(
        &self,
        name: &str,
        plan: &ReplicaRepairPlan<'_>,
    ) -> Result<StreamInfo, StreamVerifyError> {
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            // Requests fail during the election, so only the result counts.
            if let Ok(info) = self.stream_info(name).await
                && let Some(group) = &info.cluster
            {
                if plan.sources.contains(group.leader.as_str()) {
                    return Ok(info);
                }
                if let Some(source) =
                    group.replicas.iter().find(|peer| plan.sources.contains(peer.name.as_str()))
                {
                    let _ = self.nats.transfer_stream_leadership(name, &source.name).await;
                }
            }
            poller.pause_or(StreamVerifyError::Stalled("an intact replica leads".to_owned())).await?;
        }
    }

    async fn discard_replicas(
        &mut self,
        original: &StreamInfo,
        consumers: &[Value],
        plan: &ReplicaRepairPlan<'_>,
    ) -> Result<(), StreamVerifyError> {
        let name = original.config.name.as_str();
        let version = self.nats.client().server_info().version.parse().ok();
        let can_evacuate = version.is_some_and(quirks::has_evacuation_api);
        for consumer in consumers {
            self.protect_consumer(original, consumer, can_evacuate).await?;
        }
        for count in (1..=plan.sources.len()).rev() {
            self.elect_source(name, plan).await?;
            self.nats.scale_down_stream(&self.nats.fetch_config(name, None).await?, count).await?;
            for node in plan.discarded.iter().filter(|_| can_evacuate) {
                // This is refused if the scale-down has already dropped the peer.
                let _ = self.nats.evacuate_replica(name, node).await;
            }
            let group = self.wait_for_size(name, count).await?;
            self.wait_for_consumers_to_follow(name, count).await?;
            let mut nodes = group.replicas.iter().map(|peer| &peer.name).chain([&group.leader]);
            if !nodes.any(|node| plan.discarded.contains(node.as_str())) {
                return Ok(self.record_failed_replicas(name, &[].into()).await?);
            }
        }
        Err(StreamVerifyError::Unavailable("still on a bad replica"))
    }

    /// Waits until no consumer has more than `count` replicas. 2.12.8 scales them down only after their stream.
    async fn wait_for_consumers_to_follow(&self, name: &str, count: usize) -> Result<(), StreamVerifyError> {
        let has_followed = |consumer: &ConsumerInfo| {
            let is_settled = |group: &RaftGroup| (1..=count).any(|size| has_settled(group, size));
            consumer.config.num_replicas <= count && consumer.cluster.as_ref().is_some_and(is_settled)
        };
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            // The list omits a consumer that is electing a leader.
            let names: Vec<String> = self.nats.fetch_all_pages(&format!("CONSUMER.NAMES.{name}")).await?;
            let listed = self.nats.fetch_all_pages::<ConsumerInfo>(&format!("CONSUMER.LIST.{name}")).await;
            if listed
                .is_ok_and(|consumers| consumers.len() == names.len() && consumers.iter().all(has_followed))
            {
                return Ok(());
            }
            poller
                .pause_or(StreamVerifyError::Stalled("the consumers have been scaled down".to_owned()))
                .await?;
        }
    }

    /// Gives a consumer the replica count with which it keeps its position while its stream is scaled.
    async fn protect_consumer(
        &self,
        stream: &StreamInfo,
        consumer: &Value,
        can_evacuate: bool,
    ) -> Result<(), StreamVerifyError> {
        let info: ConsumerInfo = self.nats.parse_response("CONSUMER.LIST", consumer.clone())?;
        let peers = info.cluster.map_or(0, |group| group.replicas.len()) + 1;
        let is_named = consumer["config"]["name"].is_string() || info.config.durable_name.is_some();
        let count = match stream.config.has_limits_retention() {
            // 2.15.1 can be slow to scale up a queue whose consumer names a count (12 to 24 s measured).
            false if info.config.num_replicas > 0 => 0,
            // 2.12.8 forgets the unacknowledged messages of a consumer that loses all of its replicas.
            true if !can_evacuate && is_named && peers < stream.config.num_replicas => {
                stream.config.num_replicas
            }
            _ => return Ok(()),
        };
        let mut config = consumer["config"].clone();
        config["num_replicas"] = count.into();
        let name = &stream.config.name;
        let subject = format!("CONSUMER.INFO.{name}.{}", info.name);
        if ignore_deleted(self.nats.update_config(name, Some(&info.name), &config).await)?.is_none() {
            return Ok(());
        }
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            match ignore_deleted(self.nats.jetstream_request(&subject, &Value::Null).await) {
                Ok(None) => return Ok(()),
                Ok(Some(response)) => {
                    let current: ConsumerInfo = self.nats.parse_response(&subject, response)?;
                    if current.cluster.is_some_and(|group| has_settled(&group, stream.config.num_replicas)) {
                        return Ok(());
                    }
                }
                Err(_) => {}
            }
            poller
                .pause_or(StreamVerifyError::Stalled(format!("consumer {} is replicated", info.name)))
                .await?;
        }
    }

    /// Scales the stream back up, and gives its consumers their original counts and metadata.
    async fn restore_counts(
        &mut self,
        original: &StreamInfo,
        consumers: &[Value],
        plan: &ReplicaRepairPlan<'_>,
    ) -> Result<(), StreamVerifyError> {
        let name = original.config.name.as_str();
        self.elect_source(name, plan).await?;
        let config = self.nats.fetch_config(name, None).await?;
        let count = count_after_repair(&config, original.config.num_replicas);
        let first_step = self.nats.scale_up_stream(&config, count).await?;
        if first_step < count {
            self.wait_for_size(name, first_step).await?;
            self.wait_for_consumers_to_follow(name, first_step).await?;
            self.nats.scale_up_stream(&self.nats.fetch_config(name, None).await?, count).await?;
        }
        self.wait_for_size(name, count).await?;
        for consumer in consumers {
            let original = &consumer["config"];
            let consumer = consumer["name"].as_str();
            let consumer_count = configured_replicas(original).min(count);
            let restore = || async {
                let mut config = self.nats.fetch_config(name, consumer).await?;
                if configured_replicas(&config) == consumer_count
                    && config["metadata"] == original["metadata"]
                {
                    return Ok(());
                }
                config["num_replicas"] = consumer_count.into();
                config["metadata"] = original["metadata"].clone();
                self.nats.update_config(name, consumer, &config).await
            };
            // A consumer does not respond while it elects a leader.
            Poller::new(STALL_TIMEOUT, POLL_INTERVAL)
                .until(|| async { ignore_deleted(restore().await) })
                .await?;
        }
        Ok(())
    }

    /// Waits until the stream has `count` current replicas, and returns its group.
    async fn wait_for_size(&mut self, name: &str, count: usize) -> Result<RaftGroup, StreamVerifyError> {
        let condition = format!("the stream's replica count is {count}");
        let poller = Poller::new(RESIZE_TIMEOUT, POLL_INTERVAL);
        loop {
            match self.stream_info(name).await {
                Ok(info) if info.config.num_replicas != count && poller.elapsed() >= STALL_TIMEOUT => {
                    return Err(StreamVerifyError::Unavailable("being scaled by someone else"));
                }
                Ok(StreamInfo { cluster: Some(group), .. }) if has_settled(&group, count) => {
                    return Ok(group);
                }
                Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => return Err(err.into()),
                _ => self.progress.update(&format!("waiting until {condition}")),
            }
            poller.pause_or(StreamVerifyError::Stalled(condition.clone())).await?;
        }
    }
}

/// Returns the replica count that a stream with the JSON configuration `config` should have after its repair. That is
/// the `original` one, unless the user has set another since the scale-down.
fn count_after_repair(config: &Value, original: usize) -> usize {
    let configured = configured_replicas(config);
    let record = ScaleDownRecord::from_config(config);
    let desired = record.and_then(|record| record.count_to_restore(ScalableObjectKind::Stream, configured));
    desired.map_or(configured, |desired| desired.min(original))
}

/// Returns whether `group` has exactly `count` members, all of them current, and no change in progress.
fn has_settled(group: &RaftGroup, count: usize) -> bool {
    !group.leader.is_empty()
        && group.desired.is_none()
        && group.replicas.len() + 1 == count
        && group.replicas.iter().all(RaftPeer::is_in_sync)
}

/// Turns the error for a consumer that its client has deleted in the meantime into `None`.
fn ignore_deleted<T>(result: Result<T, NatsServerRequestError>) -> Result<Option<T>, NatsServerRequestError> {
    match result {
        Err(err) if err.is(NatsApiErrorKind::ConsumerNotFound) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use forest_core::streams::scale_down::config_scaled_to;
    use serde_json::json;

    use super::*;

    #[test]
    fn repair_restores_the_original_count_unless_the_user_has_set_another() {
        let mut config = config_scaled_to(ScalableObjectKind::Stream, &json!({"num_replicas": 5}), 2);
        assert_eq!([count_after_repair(&config, 5), count_after_repair(&config, 3)], [5, 3]);
        config["num_replicas"] = 1.into();
        assert_eq!(count_after_repair(&config, 5), 1);
        assert_eq!(count_after_repair(&json!({"num_replicas": 2}), 5), 2);
    }
}
