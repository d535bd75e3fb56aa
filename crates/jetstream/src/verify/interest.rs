//! Compares the replicas of an interest stream by their sequence numbers.
//!
//! ```text
//!  each replica leads and lists its sequences ─► read the consumers' positions ─► look up each disputed message ─► judge
//! ```
//!
//! Only a leader answers these requests, and a consumer that read a follower would remove messages. The order of the steps
//! makes the result independent of traffic: a replica that lacked a message which a consumer had still not received afterwards
//! cannot have removed it for an acknowledgement.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, StreamInfo};
use forest_core::streams::{InventoryStream, SequenceReadings, StoredMessage, StoredSequences};
use jiff::Timestamp;
use serde_json::json;

use super::{POLL_INTERVAL, STALL_TIMEOUT, StreamVerifier, StreamVerifyError};
use crate::error::{NatsApiErrorKind, NatsResult};
use crate::hedge::hedge_request;
use crate::leadership::{GroupName, TransferOutcome};

/// Maximum number of deleted messages after a replica's first one. A server lists them all in one response, of about 8 MB.
const MAX_DELETED_MESSAGES: u64 = 1_000_000;
/// Maximum number of disputed messages that are looked up, each in a millisecond or two.
const MAX_LOOKUPS: usize = 20_000;

/// The result of comparing the sequence numbers.
pub(super) enum SequenceComparison {
    /// The replicas on these nodes lack a message that a consumer needs. The others have all of them.
    Gaps(BTreeSet<String>),
    /// The replicas differ in too many messages, or have deleted too many.
    TooLarge,
}

impl StreamVerifier<'_> {
    /// Compares the replicas of the interest stream `name`, of which `info` is a recent report.
    ///
    /// Afterwards, its leader is the same as before, unless that has a gap.
    pub(super) async fn compare_sequences(
        &mut self,
        name: &str,
        info: &StreamInfo,
    ) -> Result<SequenceComparison, StreamVerifyError> {
        if !self.may_have_gap(name).await? {
            return Ok(SequenceComparison::Gaps(BTreeSet::new()));
        }

        let stream = self.wait_until_comparable(name).await?;
        let mut contents = stream.replication.replicas.iter().filter_map(|replica| replica.contents);
        if contents.any(|contents| contents.deleted() > MAX_DELETED_MESSAGES) {
            return Ok(SequenceComparison::TooLarge);
        }

        self.progress.announce("comparing the replicas' sequence numbers");
        let result = self.find_gaps(&stream, info).await;

        let has_gap =
            |node: &&str| matches!(&result, Ok(SequenceComparison::Gaps(nodes)) if nodes.contains(*node));
        let group = &stream.replication;
        let mut leaders = group.leader.as_deref().into_iter().chain(group.nodes());
        if let Some(leader) = leaders.find(|node| !has_gap(node)) {
            self.lead_from(&stream, leader).await?;
        }
        result
    }

    /// Returns `false` if two inventories rule out a gap, which spares most streams any change of leader.
    async fn may_have_gap(&mut self, name: &str) -> Result<bool, StreamVerifyError> {
        self.ensure_second_inventory().await?;
        let stream = self.stream(name)?;
        let is_on_record = !stream.replicas_to_rebuild().is_empty();
        Ok(is_on_record
            || self
                .shared
                .first_inventory
                .stream(name)
                .is_none_or(|earlier| stream.may_have_gap_since(earlier)))
    }

    async fn wait_until_comparable(&mut self, name: &str) -> Result<InventoryStream, StreamVerifyError> {
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            self.renew_inventory().await?;
            let stream = self.stream(name)?;
            if stream.can_compare_sequences() {
                return Ok(stream.clone());
            }

            let condition = "every replica is current and has its consumers";
            self.progress.update(&format!("waiting until {condition}"));
            poller.pause_or(StreamVerifyError::Stalled(condition.to_owned())).await?;
        }
    }

    async fn find_gaps(
        &self,
        stream: &InventoryStream,
        info: &StreamInfo,
    ) -> Result<SequenceComparison, StreamVerifyError> {
        // The present leader comes first, which saves one change of leader.
        let group = &stream.replication;
        let followers = group.followers().map(|replica| replica.node_id.as_str());
        let mut replicas = BTreeMap::new();
        for node in group.leader.as_deref().into_iter().chain(followers) {
            replicas.insert(node, self.read_sequences(stream, node).await?);
        }

        let consumers = self.read_consumers(stream).await?;
        let readings = SequenceReadings { config: &info.config, replicas, consumers };

        let mut gaps = BTreeSet::new();
        let mut unneeded = BTreeSet::new();
        for (holder, held) in &readings.replicas {
            for (node, own) in &readings.replicas {
                for seq in readings.disputed(own, held) {
                    if gaps.contains(*node) {
                        break;
                    }
                    if unneeded.contains(&seq) {
                        continue;
                    }
                    if unneeded.len() >= MAX_LOOKUPS {
                        return Ok(SequenceComparison::TooLarge);
                    }

                    let message = self.read_message(stream, holder, seq).await?;
                    if message.is_some_and(|message| readings.is_needed(&message, Timestamp::now())) {
                        gaps.insert((*node).to_owned());
                    } else {
                        unneeded.insert(seq);
                    }
                }
            }
        }
        Ok(SequenceComparison::Gaps(gaps))
    }

    /// Returns the sequence numbers that the replica on `node` holds.
    async fn read_sequences(
        &self,
        stream: &InventoryStream,
        node: &str,
    ) -> Result<StoredSequences, StreamVerifyError> {
        let request = json!({"deleted_details": true});
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            self.lead_from(stream, node).await?;
            let mut response =
                hedge_request(|| self.nats.stream_request("STREAM.INFO", &stream.name, None, &request))
                    .await?;
            let sequences: StoredSequences =
                self.nats.parse_response("STREAM.INFO", response["state"].take())?;

            // Another comparison may have moved the leader meanwhile.
            if response["cluster"]["leader"] == node && sequences.is_consistent() {
                return Ok(sequences);
            }
            poller.pause_or(StreamVerifyError::Stalled(format!("{node} lists its sequence numbers"))).await?;
        }
    }

    /// Returns the leaders' reports on the consumers that still exist.
    async fn read_consumers(&self, stream: &InventoryStream) -> NatsResult<Vec<ConsumerInfo>> {
        let mut consumers = Vec::new();
        for consumer in &stream.consumers {
            match hedge_request(|| self.nats.consumer_info(&stream.name, &consumer.name)).await {
                Err(err) if err.is(NatsApiErrorKind::ConsumerNotFound) => {}
                info => consumers.push(info?),
            }
        }
        Ok(consumers)
    }

    /// Returns the message `seq`, or `None` if the replica on `holder` has removed it by now.
    async fn read_message(
        &self,
        stream: &InventoryStream,
        holder: &str,
        seq: u64,
    ) -> Result<Option<StoredMessage>, StreamVerifyError> {
        let request = json!({"seq": seq});
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            self.lead_from(stream, holder).await?;
            match hedge_request(|| self.nats.find_message(&stream.name, &request)).await {
                Ok(Some(message)) => return Ok(self.nats.parse_response("STREAM.MSG.GET", message)?),
                Ok(None) if self.leads(stream, holder).await => return Ok(None),
                Ok(None) | Err(_) => {}
            }

            poller
                .pause_or(StreamVerifyError::Stalled(format!("{holder} looks up the message {seq}")))
                .await?;
        }
    }

    /// Waits until the replica on `node` leads the stream. It may be a suspect one, because only a leader can be examined.
    async fn lead_from(&self, stream: &InventoryStream, node: &str) -> Result<(), StreamVerifyError> {
        let name = stream.name.as_str();
        let poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        loop {
            let outcome = if stream.has_sources() && !self.leads(stream, node).await {
                self.shared.leaders.transfer_with_sources(self.nats, name, node).await
            } else {
                self.shared.leaders.transfer(self.nats, GroupName::stream(name), node).await
            };
            // A request fails during an election, so an error is no reason to give up.
            if matches!(outcome, Ok(TransferOutcome::Confirmed)) {
                return Ok(());
            }

            // With equal pauses, two comparisons could take the leader from each other for ever.
            let pause = POLL_INTERVAL.mul_f64(rand::random_range(0.2..2.0));
            poller
                .with_interval(pause)
                .pause_or(StreamVerifyError::Stalled(format!("{node} leads the stream")))
                .await?;
        }
    }

    async fn leads(&self, stream: &InventoryStream, node: &str) -> bool {
        let info = hedge_request(|| self.nats.stream_info(&stream.name)).await;
        info.is_ok_and(|info| info.cluster.is_some_and(|group| group.leader == node))
    }
}
