//! Keeps the positions of one-replica consumers on running nodes while a dead node is peer-removed.
//!
//! Before 2.15, a peer-remove gives every durable consumer of an affected stream all of the stream's peers, even if it
//! had no replica on the removed server. The empty replicas can then elect one of themselves, which resets the consumer
//! to the first message (measured with 2.12.8). A consumer that is scaled up by its own configuration is safe from that,
//! so it is widened before the peer-remove and gets its own count back afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::streams::format_name_list;
use forest_core::streams::scale_down::configured_replicas;
use forest_core::wait::Poller;
use futures::future::join_all;

use super::mover::{StreamMover, list_consumers, with_replicas};
use super::plan::{NextStreamEvacuationAction, OriginalReplicaCounts};
use super::{ConsumerStatus, StreamStatus};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;

/// The smallest Raft group in which empty replicas can be a majority.
pub const MIN_ENDANGERED_REPLICAS: usize = 3;
/// Timeout for all consumers to be copied.
const WIDEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a stream without a leader is waited for. An election takes up to nine seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The original settings of the consumers that were widened, by stream.
#[derive(Debug, Default)]
pub struct WidenedSingleConsumers(BTreeMap<String, OriginalReplicaCounts>);

impl WidenedSingleConsumers {
    /// Widens the consumers that the peer-remove of `dead_node` endangers, and waits until they have been copied.
    ///
    /// # Errors
    /// Fails after 60 seconds with the names of the consumers that are not copied, or with the last failed request.
    pub async fn widen(&mut self, nats: &NatsClient, dead_node: &str) -> Result<(), NatsServerRequestError> {
        let poller = Poller::new(WIDEN_TIMEOUT, POLL_INTERVAL);
        loop {
            let error = match self.widen_once(nats, dead_node, poller.elapsed() < ELECTION_TIMEOUT).await {
                Ok(pending) if pending.is_empty() => return Ok(()),
                Ok(pending) => NatsServerRequestError::new(format_name_list(&pending), "not copied in time"),
                Err(err) => err,
            };
            poller.pause_or(error).await?;
        }
    }

    /// Gives the consumers their own counts back, and returns the streams for which that failed.
    pub async fn restore(self, nats: &NatsClient) -> Vec<String> {
        let restores = self.0.into_iter().map(|(stream, original)| async move {
            let is_restored = StreamMover::default().roll_back(nats, &stream, original).await;
            (!is_restored).then_some(stream)
        });
        join_all(restores).await.into_iter().flatten().collect()
    }

    /// Sends the updates that are due, and returns the names of the streams and consumers to wait for.
    async fn widen_once(
        &mut self,
        nats: &NatsClient,
        dead_node: &str,
        awaits_elections: bool,
    ) -> Result<Vec<String>, NatsServerRequestError> {
        let listing = nats.list_streams().await?;
        let mut pending = if awaits_elections { listing.leaderless } else { Vec::new() };
        let mut updates = Vec::new();
        for stream in listing.streams.iter().filter(|stream| is_endangered(stream, dead_node)) {
            let consumers = list_consumers(nats, &stream.name).await?;
            for consumer in &consumers {
                let is_single = consumer.is_durable() && configured_replicas(&consumer.config) == 1;
                if is_single {
                    let step = NextStreamEvacuationAction::WidenConsumers(vec![consumer.name.clone()]);
                    self.0.entry(stream.name.clone()).or_default().remember(&step, stream, &consumers);
                    let config = with_replicas(&consumer.config, stream.replicas);
                    updates.push((stream.name.as_str(), consumer.name.clone(), config));
                }
                let original = self.0.get(&stream.name);
                let is_widened =
                    original.is_some_and(|original| original.consumers.contains_key(&consumer.name));
                if is_widened && !is_copied(consumer, dead_node) {
                    pending.push(format!("{} > {}", stream.name, consumer.name));
                }
            }
        }
        // The response to an update waits for an election, so the next listing shows the result more reliably.
        let requests = updates
            .iter()
            .map(|(stream, name, config)| nats.update_config(stream, Some(name.as_str()), config));
        for err in join_all(requests).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%err, "a request to widen a consumer failed");
        }
        Ok(pending)
    }
}

fn is_endangered(stream: &StreamStatus, dead_node: &str) -> bool {
    // A leader that has restarted since the node died does not know its name.
    stream.replicas >= MIN_ENDANGERED_REPLICAS
        && (stream.has_replica_on(dead_node) || stream.followers.iter().any(|(_, is_current)| !is_current))
}

fn is_copied(consumer: &ConsumerStatus, dead_node: &str) -> bool {
    consumer.leader.is_some()
        && consumer.followers.iter().any(|(node, is_current)| *is_current && node != dead_node)
}
