//! Compares the contents of each stream's replicas, and rebuilds those that differ from an agreeing majority.
//!
//! ```text
//!  wait for the replicas ─► read them side by side ─► read disputed messages again ─► judge
//!            ▲                                                                          │
//!            └────────────────────────────── repair (once) ◄────────────────────────────┘
//! ```
//!
//! It reads in batches, several small streams at once and a large one alone. Reading would consume the messages of
//! other streams, so it compares a work queue by its counts, and an interest stream by its sequence numbers. Without a repair,
//! it only records failed replicas in a stream's metadata, and lets each replica of an interest stream lead for a moment.

mod interest;
mod pacing;
mod reader;
mod repair;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::suspicion::{failed_replicas, set_failed_replicas};
use forest_core::streams::verification::{
    DivergenceTally, ReplicaComparison, ReplicaRepairPlan, ReplicaRepairRefusal, ReplicaVerification,
    StreamVerification, VerificationOutcome, VerificationReport,
};
use forest_core::streams::{InventoryCompleteness, InventoryStream, StreamInventory};
use futures::future::{join_all, try_join_all};
use interest::SequenceComparison;
use pacing::{Throttle, VerificationProgress, WorkBudget};
use parking_lot::Mutex;
use reader::{ReplicaReader, TemporaryConsumers};

use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult, NatsServerRequestError};
use crate::leadership::LeaderMover;
use crate::mover::MoveError;
use crate::observer::ClusterObserver;

/// The pauses before the passes that confirm a disagreement. They give every server the time to apply a removal, and to
/// expire a message although its clock is behind.
const CONFIRMATION_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// Time for which a replica that is behind may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a difference in message counts must last.
const COUNT_CONFIRMATION_DELAY: Duration = Duration::from_secs(3);
/// Time between the first two inventories, in which consumers that keep up finish their messages.
const SECOND_INVENTORY_DELAY: Duration = Duration::from_secs(1);
/// Time for which a failed listing of the streams is repeated. The list of a thousand streams can be late just after a
/// node has returned, which is when `morpheus node repair` compares replicas.
const LISTING_TIMEOUT: Duration = Duration::from_secs(20);
const LISTING_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive attempts to read the replicas that may fail without comparing a single message.
const MAX_FRUITLESS_ATTEMPTS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The details of a stream that cannot be read.
const COUNTS_ONLY: &str = "reading would consume its messages, so only their counts were compared";
const SEQUENCES_ONLY: &str =
    "reading would consume its messages, so only their sequence numbers were compared";

/// The streams to verify, and the response to a divergence.
#[derive(Debug, Clone, Copy)]
pub struct VerificationOptions<'a> {
    /// The streams to verify. An empty list selects all of them.
    pub streams: &'a [String],
    /// Whether to rebuild the replicas that differ from an agreeing majority.
    pub repair: bool,
    /// Whether a repair may discard messages that the majority lacks.
    pub accept_data_loss: bool,
    /// Whether to take one stream at a time and to pause, so that the servers spend about a fifth of the time on it.
    pub is_throttled: bool,
}

/// The reason why one stream could not be verified or repaired.
#[derive(Debug, thiserror::Error)]
enum StreamVerifyError {
    #[error(transparent)]
    Request(#[from] NatsServerRequestError),
    #[error(transparent)]
    Move(#[from] MoveError),
    #[error(transparent)]
    Refused(#[from] ReplicaRepairRefusal),
    #[error("the stream is {0}")]
    Unavailable(&'static str),
    #[error("the stream has been deleted")]
    Deleted,
    #[error("timed out waiting until {0}")]
    Stalled(String),
}

/// Verifies the selected streams, and passes a line to `progress` every few seconds.
///
/// # Errors
/// Fails if `observer` fails, or if a selected stream does not exist. A failure that concerns
/// one stream is part of the report.
pub async fn verify_streams(
    nats: NatsClient,
    observer: Arc<dyn ClusterObserver>,
    options: VerificationOptions<'_>,
    progress: fn(&str),
) -> Result<VerificationReport, Fault> {
    let inventory = wait_for_listing(observer.as_ref()).await;
    let inventory = inventory.map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()))?;
    let is_listed = inventory.completeness != InventoryCompleteness::Unknown;
    let listing_error = if is_listed { None } else { inventory.listing_error.clone() };

    let names: BTreeSet<String> = match options.streams {
        [] => inventory.streams.iter().map(|stream| stream.name.clone()).collect(),
        selected => selected.iter().cloned().collect(),
    };
    if let Some(name) = names.iter().find(|name| is_listed && inventory.stream(name).is_none()) {
        return Err(Fault::new(
            Reason::StreamUnknown,
            format!("stream `{}` not found", name.escape_default()),
        ));
    }

    let shared = &SharedVerification {
        first_inventory: Arc::clone(&inventory),
        latest_inventory: Mutex::new(inventory),
        leaders: LeaderMover::default(),
    };
    let budget = &WorkBudget::new();
    let nats = &nats;
    let observer = &observer;
    let total = names.len();
    let verifications = names.iter().enumerate().map(|(index, name)| async move {
        // A repair moves replicas, and a throttled verification must leave the servers to the clients.
        let must_be_alone = options.repair || options.is_throttled;
        let contents = shared.first_inventory.stream(name).and_then(|stream| stream.contents);
        let _share = budget.admit(if must_be_alone { None } else { contents }).await;

        let mut verifier = StreamVerifier {
            nats,
            observer,
            shared,
            inventory: shared.latest_inventory(),
            progress: VerificationProgress::new(progress, name, index + 1, total),
            throttle: Throttle::new(options.is_throttled),
        };
        // The box keeps the futures of the waiting streams small.
        let result = Box::pin(verifier.verify_and_repair(name, options)).await;
        verifier.throttle.pause().await;
        result
    });
    let streams = join_all(verifications).await;
    Ok(VerificationReport { listing_error, streams })
}

/// Returns the first inventory in which the streams are listed, or the last one after [`LISTING_TIMEOUT`].
async fn wait_for_listing(observer: &dyn ClusterObserver) -> NatsResult<Arc<StreamInventory>> {
    let poller = Poller::new(LISTING_TIMEOUT, LISTING_RETRY_INTERVAL);
    loop {
        let inventory = observer.inventory().await?;
        if inventory.completeness != InventoryCompleteness::Unknown || !poller.pause().await {
            return Ok(inventory);
        }
    }
}

fn has_damage(replicas: &[ReplicaVerification]) -> bool {
    replicas.iter().any(ReplicaVerification::is_damaged)
}

/// How much of a stream was compared.
enum Coverage {
    Complete,
    /// Some or all of it was left out on purpose, for this reason.
    Skipped(String),
    /// Some or all of it could not be compared, for this reason.
    Failed(String),
}

/// The state that the verifiers of all streams share.
struct SharedVerification {
    first_inventory: Arc<StreamInventory>,
    latest_inventory: Mutex<Arc<StreamInventory>>,
    leaders: LeaderMover,
}

impl SharedVerification {
    fn latest_inventory(&self) -> Arc<StreamInventory> {
        Arc::clone(&self.latest_inventory.lock())
    }
}

/// Verifies one stream.
struct StreamVerifier<'a> {
    nats: &'a NatsClient,
    observer: &'a Arc<dyn ClusterObserver>,
    shared: &'a SharedVerification,
    /// The inventory by which the stream is judged. It is renewed only when it is too old, because it covers the whole forest.
    inventory: Arc<StreamInventory>,
    progress: VerificationProgress,
    throttle: Throttle,
}

impl StreamVerifier<'_> {
    async fn renew_inventory(&mut self) -> NatsResult<()> {
        self.inventory = self.observer.inventory().await?;
        let mut latest = self.shared.latest_inventory.lock();
        *latest = Arc::clone(&self.inventory);
        Ok(())
    }

    async fn verify_and_repair(
        &mut self,
        name: &str,
        options: VerificationOptions<'_>,
    ) -> StreamVerification {
        let mut result = self.verify(name).await;
        if !options.repair || result.outcome != VerificationOutcome::Diverged {
            return result;
        }

        let repair = async {
            let assigned = self.stream(name)?.replication.replicas.len();
            let plan = ReplicaRepairPlan::new(&result.replicas, assigned, options.accept_data_loss)?;
            self.rebuild(name, &plan).await
        };
        if let Err(err) = repair.await {
            result.detail = Some(format!("not repaired: {err}"));
            return result;
        }

        let second = self.verify(name).await;
        match second.outcome {
            VerificationOutcome::Identical | VerificationOutcome::Skipped => StreamVerification {
                outcome: VerificationOutcome::Repaired,
                replicas: result.replicas,
                ..second
            },
            _ => {
                let cause = second.detail.as_deref().unwrap_or("the replicas still differ");
                StreamVerification { detail: Some(format!("after the repair: {cause}")), ..second }
            }
        }
    }

    async fn verify(&mut self, name: &str) -> StreamVerification {
        let mut replicas = Vec::new();
        let coverage = match self.examine(name, &mut replicas).await {
            Ok(coverage) => coverage,
            Err(StreamVerifyError::Request(err)) if err.is(NatsApiErrorKind::StreamNotFound) => {
                Coverage::Skipped(StreamVerifyError::Deleted.to_string())
            }
            Err(err @ StreamVerifyError::Deleted) => Coverage::Skipped(err.to_string()),
            Err(err) => Coverage::Failed(err.to_string()),
        };

        let (mut outcome, detail) = match coverage {
            Coverage::Complete => (VerificationOutcome::Identical, None),
            Coverage::Skipped(detail) => (VerificationOutcome::Skipped, Some(detail)),
            Coverage::Failed(detail) => (VerificationOutcome::Failed, Some(detail)),
        };
        if has_damage(&replicas) {
            outcome = VerificationOutcome::Diverged;
        }
        StreamVerification { name: name.to_owned(), outcome, detail, replicas }
    }

    /// Compares as much of the stream as possible and stores the findings in `replicas`.
    async fn examine(
        &mut self,
        name: &str,
        replicas: &mut Vec<ReplicaVerification>,
    ) -> Result<Coverage, StreamVerifyError> {
        let skipped = |reason: &str| Ok(Coverage::Skipped(reason.to_owned()));
        let replication = &self.stream(name)?.replication;
        // After a peer removal, a stream can have one replica although more are configured.
        let is_alone = replication.leader.is_some() && replication.replicas.len() == 1;
        if is_alone || replication.desired_replicas == Some(1) {
            return skipped("it has only one replica");
        }

        // Every request would only time out. The inventory may be old, so it is renewed before giving up.
        if self.check_leaders(name).is_err() {
            self.renew_inventory().await?;
            self.check_leaders(name)?;
        }

        let info = self.wait_for_replicas(name).await?;
        let stream = self.stream(name)?.clone();
        let unread = stream.replication.replicas.iter().filter(|replica| replica.contents.is_none());
        let unread: Vec<_> = unread.map(|replica| replica.node_id.as_str()).collect();

        let is_readable = info.config.has_limits_retention();
        let mut coverage = Coverage::Skipped(COUNTS_ONLY.to_owned());
        if is_readable {
            *replicas = self.compare(&stream, &info).await?;
            coverage = Coverage::Complete;

            // The inventory finds unequal counts by itself, and a replica that was not compared keeps its record.
            let mut failed = failed_replicas(&info.config.metadata);
            failed.retain(|node| unread.contains(node));
            let damaged = replicas.iter().filter(|replica| replica.is_damaged());
            failed.extend(damaged.map(|replica| replica.node_id.as_str()));
            if failed != failed_replicas(&info.config.metadata) {
                self.record_failed_replicas(name, &failed).await?;
            }
        } else if stream.has_interest_retention()
            && unread.is_empty()
            && let SequenceComparison::Gaps(nodes) = self.compare_sequences(name, &info).await?
        {
            self.record_gaps(name, &info, &nodes).await?;
            coverage = Coverage::Skipped(SEQUENCES_ONLY.to_owned());
        }

        if !has_damage(replicas) {
            let counted = self.confirm_counts(name).await?;
            // A replica can miscount although it delivers every message. The agents report that, so it counts too.
            if has_damage(&counted) || !is_readable {
                *replicas = counted;
            }
        }

        if !unread.is_empty() {
            return Ok(Coverage::Failed(format!("no replica is running on {}", unread.join(", "))));
        }
        Ok(coverage)
    }

    /// Records that exactly the replicas on `nodes` have gaps, and renews the inventory, by which the stream is judged.
    async fn record_gaps(
        &mut self,
        name: &str,
        info: &StreamInfo,
        nodes: &BTreeSet<String>,
    ) -> NatsResult<()> {
        let failed = nodes.iter().map(String::as_str).collect();
        if failed != failed_replicas(&info.config.metadata) {
            self.record_failed_replicas(name, &failed).await?;
            self.renew_inventory().await?;
        }
        Ok(())
    }

    /// Renews the inventory if it is still the first one.
    async fn ensure_second_inventory(&mut self) -> NatsResult<()> {
        if Arc::ptr_eq(&self.shared.first_inventory, &self.inventory) {
            Poller::without_timeout(SECOND_INVENTORY_DELAY).pause().await;
            self.renew_inventory().await?;
        }
        Ok(())
    }

    /// Judges the replicas by their message counts. A difference must still be there in a later inventory.
    async fn confirm_counts(&mut self, name: &str) -> Result<Vec<ReplicaVerification>, StreamVerifyError> {
        let counted = self.stream(name)?.judge_by_counts();
        if counted.iter().all(|replica| replica.missing == 0) {
            return Ok(counted);
        }

        Poller::without_timeout(COUNT_CONFIRMATION_DELAY).pause().await;
        self.renew_inventory().await?;
        Ok(self.stream(name)?.judge_by_counts())
    }

    /// Compares the running replicas up to the last message that any of them is known to have.
    async fn compare(
        &mut self,
        stream: &InventoryStream,
        info: &StreamInfo,
    ) -> Result<Vec<ReplicaVerification>, StreamVerifyError> {
        let name = stream.name.as_str();
        let running = stream.replication.replicas.iter().filter(|replica| replica.contents.is_some());
        let mut replicas: Vec<_> = running.map(|replica| (replica.node_id.as_str(), 0)).collect();
        let mut tally = DivergenceTally::default();
        let mut scanned_seq = 0;
        self.progress.announce("comparing the replicas");

        // After the election of a stale leader, the lost messages are beyond its last one.
        let contents = stream.replication.replicas.iter().filter_map(|replica| replica.contents);
        let last_seq = contents.map(|contents| contents.last_seq).fold(info.state.last_seq, u64::max);
        while scanned_seq < last_seq {
            let mut comparison = ReplicaComparison::default();
            let remaining = scanned_seq + 1..=last_seq;
            scanned_seq = self.scan(name, &mut replicas, remaining, &mut comparison).await?;

            for delay in CONFIRMATION_DELAYS {
                let Some(disputed) = comparison.disputed_sequences() else { break };
                self.progress.announce("reading the disputed messages again");
                Poller::without_timeout(delay).pause().await;
                self.renew_inventory().await?;
                self.wait_for_replicas(name).await?;

                // Each server applies the limits by itself, and a replica with a gap has room for older messages.
                let retained_seq = match info.config.removes_oldest_messages() {
                    true => self.stream(name)?.majority_first_seq(),
                    false => 0,
                };
                let disputed = retained_seq.max(*disputed.start())..=*disputed.end();
                comparison = comparison.confirming();
                if !disputed.is_empty() {
                    self.scan(name, &mut replicas.clone(), disputed, &mut comparison).await?;
                }
            }
            tally.add(comparison);
        }

        Ok(tally.judge(&replicas, stream.replication.replicas.len()))
    }

    /// Reads `sequences` from the replicas side by side, and adds the messages of each to its count in `replicas`.
    /// Returns the last sequence number that was covered, which is lower than requested if `comparison` is full.
    ///
    /// A dropped connection or route loses deliveries, and the server does not repeat them. After a failed read, new
    /// readers therefore continue at the first message that has not been compared.
    async fn scan(
        &mut self,
        name: &str,
        replicas: &mut [(&str, u64)],
        sequences: RangeInclusive<u64>,
        comparison: &mut ReplicaComparison,
    ) -> NatsResult<u64> {
        let (mut next_seq, last_seq) = sequences.into_inner();
        let nodes: Vec<_> = replicas.iter().map(|(node, _)| *node).collect();
        let mut fruitless_attempts = 0;

        loop {
            let first_seq = next_seq;
            let (nats, name) = self.nats.resolve(name).await?;
            let mut consumers = TemporaryConsumers::new(&nats, name);
            let mut readers = match consumers.open_readers(&nodes, first_seq).await {
                Ok(readers) => readers,
                Err(err) => {
                    consumers.delete().await;
                    return Err(err);
                }
            };

            let progress = &mut self.progress;
            let throttle = &mut self.throttle;
            let pass = async {
                let mut digests = Vec::new();
                loop {
                    throttle.pause().await;
                    try_join_all(readers.iter_mut().map(|reader| reader.fill(last_seq))).await?;
                    while readers.iter().all(ReplicaReader::is_ready) {
                        let Some(seq) = readers.iter().filter_map(ReplicaReader::next_seq).min() else {
                            return Ok(last_seq);
                        };

                        digests.clear();
                        digests.extend(readers.iter_mut().map(|reader| reader.take(seq)));
                        for ((_, count), digest) in replicas.iter_mut().zip(&digests) {
                            *count += u64::from(digest.is_some());
                        }
                        comparison.record(seq, &digests);
                        if comparison.is_full() {
                            return Ok(seq);
                        }

                        next_seq = seq + 1;
                        if !readers.iter().all(ReplicaReader::is_ready) {
                            progress.update(&format!("at sequence {seq} of {last_seq}"));
                        }
                    }
                }
            };
            let result: NatsResult<u64> = pass.await;
            consumers.delete().await;

            fruitless_attempts = if next_seq == first_seq { fruitless_attempts + 1 } else { 0 };
            match result {
                Err(err) if fruitless_attempts < MAX_FRUITLESS_ATTEMPTS => {
                    self.progress.announce(&format!("{err}; resuming at sequence {next_seq}"));
                }
                result => return result,
            }
        }
    }

    /// Waits until every running replica has all messages that the leader has now, and returns the leader's report.
    async fn wait_for_replicas(&mut self, name: &str) -> Result<StreamInfo, StreamVerifyError> {
        let info = self.nats.stream_info(name).await?;
        let mut poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
        let mut previous = None;
        loop {
            // The server's own flag does not do: it can call a replica current while it is empty.
            let replicas = self.stream(name)?.replication.replicas.iter();
            let positions =
                replicas.filter_map(|replica| Some((replica.contents?.last_seq, &replica.node_id)));
            let Some((seq, node)) = positions.min().filter(|(seq, _)| *seq < info.state.last_seq) else {
                return Ok(info);
            };
            let condition = format!("the replica on {node} has caught up ({seq} of {})", info.state.last_seq);
            self.progress.update(&format!("waiting until {condition}"));
            if previous.replace(seq) != Some(seq) {
                poller = Poller::new(STALL_TIMEOUT, POLL_INTERVAL);
            }
            poller.pause_or(StreamVerifyError::Stalled(condition)).await?;
            self.renew_inventory().await?;
        }
    }

    fn check_leaders(&self, name: &str) -> Result<(), StreamVerifyError> {
        match self.stream(name)?.replication.leader {
            None => Err(StreamVerifyError::Unavailable("leaderless")),
            Some(_) if self.inventory.completeness == InventoryCompleteness::Unknown => {
                Err(StreamVerifyError::Unavailable("unreadable, because the meta leader does not respond"))
            }
            Some(_) => Ok(()),
        }
    }

    /// Returns the stream in the latest inventory, if some server runs it.
    fn stream(&self, name: &str) -> Result<&InventoryStream, StreamVerifyError> {
        match self.inventory.stream(name) {
            Some(stream) if stream.settings.is_some() => Ok(stream),
            Some(_) => Err(StreamVerifyError::Unavailable("offline")),
            // The meta leader lists every stream, whether or not a server runs it.
            None if self.inventory.completeness != InventoryCompleteness::Unknown => {
                Err(StreamVerifyError::Deleted)
            }
            None => Err(StreamVerifyError::Unavailable("not listed")),
        }
    }

    async fn record_failed_replicas(&self, name: &str, nodes: &BTreeSet<&str>) -> NatsResult<()> {
        self.nats.update_stream(name, |config| set_failed_replicas(&mut config.metadata, nodes)).await
    }
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use tokio::time::Instant;

    use super::*;

    /// A forest whose meta leader lists the streams from this time on.
    #[derive(Debug)]
    struct LateListing(Instant);

    impl ClusterObserver for LateListing {
        fn inventory(&self) -> BoxFuture<'_, NatsResult<Arc<StreamInventory>>> {
            let mut inventory = StreamInventory::default();
            if Instant::now() >= self.0 {
                inventory.completeness = InventoryCompleteness::Complete;
            }
            Box::pin(async { Ok(Arc::new(inventory)) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_listing_is_repeated_for_a_limited_time() {
        for (delay, expected) in [
            (LISTING_TIMEOUT / 2, InventoryCompleteness::Complete),
            (LISTING_TIMEOUT * 2, InventoryCompleteness::Unknown),
        ] {
            let inventory = wait_for_listing(&LateListing(Instant::now() + delay)).await.unwrap();

            assert_eq!(inventory.completeness, expected);
        }
    }
}
