//! Restores a batch of streams, and removes those again that fail.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::StreamConfig;
use forest_core::streams::StreamContents;
use forest_core::streams::restore::TransferStage;
use futures::{StreamExt as _, stream};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::confirm::{StreamFailures, check_contents, wait_for_consumers, wait_for_replicas};
use super::plan::{StreamRestoreStep, with_replica_count};
use super::proposals::PROPOSAL_PERIOD;
use super::replicate::add_replicas;
use super::send::send_snapshot;
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsRequestErrorCause};
use crate::hedge::hedge_request;
use crate::observer::ClusterObserver;
use crate::snapshot::expiry::ExpiryTally;
use crate::snapshot::format::store_files::record_bytes;
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::restore_marker::{mark_unfinished, restore_id, restore_subject};
use crate::snapshot::transfer::SnapshotUpload;
use crate::snapshot::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};

/// Number of attempts for one stream. A cluster occasionally loses a consumer's position, and a pause of this
/// process makes the server give up.
const MAX_ATTEMPTS: u32 = 3;
/// Number of streams for which requests are in flight at once.
pub(super) const MAX_CONCURRENT_STREAMS: usize = 32;
/// Maximum time for which a request is repeated, which allows for a leader election.
pub(super) const REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a server has given up a restore that receives no data.
const ABANDONED_RESTORE_TIMEOUT: Duration = Duration::from_secs(6);
/// The wildcard for the id in the subject of an unfinished stream.
const ANY_RESTORE: &str = "*";

/// Restores streams into the server or cluster behind `nats`.
pub(crate) struct StreamRestorer<'a> {
    pub nats: &'a NatsClient,
    /// The source of reports on the replicas, or `None` for a standalone server.
    pub observer: Option<&'a Arc<dyn ClusterObserver>>,
    pub source: &'a dyn SnapshotSource,
    pub progress: ProgressCallback<'a>,
    pub cancel: &'a CancellationToken,
}

/// One attempt to restore a stream.
struct RestoreAttempt<'a> {
    step: &'a StreamRestoreStep,
    /// Identifies the unfinished stream of this attempt.
    id: String,
    /// The stream as it is sent, with one replica and without its subjects.
    sent: StreamBackupRecord,
    /// What the server has counted once it has the snapshot, and after a failure the reason.
    result: Result<StreamContents, SnapshotError>,
}

impl<'a> RestoreAttempt<'a> {
    fn new(step: &'a StreamRestoreStep) -> Self {
        let id = format!("{:016x}", rand::random::<u64>());
        let unfinished =
            StreamBackupRecord { config: unfinished_config(&step.restored, &id), ..step.restored.clone() };
        Self { step, id, sent: with_replica_count(unfinished, 1), result: Ok(StreamContents::default()) }
    }
}

impl StreamRestorer<'_> {
    /// Restores streams that do not exist and do not read from each other. Each gets its subjects once it has been
    /// verified. Returns a result for each step.
    pub(crate) async fn restore(
        &self,
        steps: &[&StreamRestoreStep],
    ) -> Vec<Result<StreamContents, SnapshotError>> {
        let mut attempts: Vec<_> = steps.iter().map(|step| RestoreAttempt::new(step)).collect();
        self.run(attempts.iter_mut().collect()).await;

        for _ in 1..MAX_ATTEMPTS {
            let mut repeated = Vec::new();
            for attempt in &mut attempts {
                if !self.cancel.is_cancelled()
                    && let Err(err) = &attempt.result
                    && is_transient(err)
                {
                    tracing::warn!(stream = attempt.sent.name, "repeating the restore: {err}");
                    *attempt = RestoreAttempt::new(attempt.step);
                    repeated.push(attempt);
                }
            }
            self.run(repeated).await;
        }

        attempts.into_iter().map(|attempt| attempt.result).collect()
    }

    /// Takes all `attempts` through each stage before the next, so that one reading of the servers confirms them all.
    async fn run(&self, mut attempts: Vec<&mut RestoreAttempt<'_>>) {
        let names: Vec<_> = attempts.iter().map(|attempt| attempt.sent.name.as_str()).collect();
        self.source.prefetch(&names);
        let load = async |attempt: &mut &mut RestoreAttempt<'_>| attempt.result = self.load(attempt).await;
        stream::iter(&mut attempts).for_each_concurrent(MAX_CONCURRENT_STREAMS, load).await;

        let loaded = attempts.iter().filter(|attempt| attempt.result.is_ok()).map(|attempt| &**attempt);
        let mut failures = self.cancel.run_until_cancelled(self.confirm(loaded.collect())).await;
        for attempt in attempts.iter_mut().filter(|attempt| attempt.result.is_ok()) {
            let failure = failures
                .as_mut()
                .map_or(Some(SnapshotError::Cancelled), |failures| failures.remove(&attempt.sent.name));
            if let Some(err) = failure {
                attempt.result = Err(err);
            }
        }
        attempts.retain(|attempt| attempt.result.is_err());
        self.discard(&attempts).await;
    }

    /// Sends the snapshot, and returns what the server has counted.
    async fn load(&self, attempt: &RestoreAttempt<'_>) -> Result<StreamContents, SnapshotError> {
        let record = &attempt.sent;
        if self.cancel.is_cancelled() {
            return Err(SnapshotError::Cancelled);
        }

        let (nats, _) = self.nats.resolve(&record.name).await?;
        let mut upload = SnapshotUpload::start(&nats, &record.config, &record.api_state()).await?;

        let work = async {
            let mut meter = TransferMeter::start(
                self.progress,
                &record.name,
                TransferStage::Restoring,
                record.contents.bytes,
            );
            let mut tally = ExpiryTally::default();
            let on_message = |message: &SnapshotMessage<'_>| {
                tally.observe(&record.config, message);
                meter.advance(record_bytes(message));
            };
            send_snapshot(self.source, attempt.step.stored_format, record, &mut upload, on_message).await?;
            let contents = StreamContents::from(upload.finish().await?.state);
            check_contents(record, contents, &tally).map(|()| contents)
        };

        let result = self.cancel.run_until_cancelled(work).await.unwrap_or(Err(SnapshotError::Cancelled));
        if result.is_err() {
            upload.abort().await;
        }
        result
    }

    /// Checks the consumers, adds and checks the replicas, and opens the streams to clients.
    async fn confirm(&self, attempts: Vec<&RestoreAttempt<'_>>) -> StreamFailures {
        let mut sent: Vec<_> = attempts.iter().map(|attempt| &attempt.sent).collect();
        let mut failures =
            collect_failures(&sent, |record| wait_for_consumers(self.nats, record, self.observer.is_some()))
                .await;

        let remaining = |failures: &StreamFailures, min_replicas| {
            let records = attempts.iter().map(|attempt| &attempt.step.restored);
            records
                .filter(|record| {
                    record.config.num_replicas >= min_replicas && !failures.contains_key(&record.name)
                })
                .collect::<Vec<_>>()
        };
        if let Some(observer) = self.observer {
            sent.retain(|record| !failures.contains_key(&record.name));
            failures.extend(wait_for_replicas(&**observer, &sent).await);
            failures.extend(add_replicas(self.nats, observer, &remaining(&failures, 2), self.progress).await);
            failures.extend(wait_for_replicas(&**observer, &remaining(&failures, 2)).await);
        }

        let open = async |record: &StreamBackupRecord| {
            let update = || self.nats.update_stream(&record.name, |config| config.clone_from(&record.config));
            Ok(Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(update).await?)
        };
        failures.extend(collect_failures(&remaining(&failures, 0), open).await);
        failures
    }

    /// Deletes what the `attempts` have left of their streams. A stream that has been opened to clients, or that a client
    /// has created since, is kept. So is an unavailable mirror, which could be either.
    async fn discard(&self, attempts: &[&mut RestoreAttempt<'_>]) {
        if self.observer.is_some() && attempts.iter().any(|attempt| !attempt.sent.consumers.is_empty()) {
            Poller::without_timeout(PROPOSAL_PERIOD).pause().await;
        }
        let discard = async |name: &str, id: &str| {
            // A mirror has no subjects.
            let is_own = has_restore_subject(self.nats, name, id).await
                || read_existing_config(self.nats, name)
                    .await
                    .is_some_and(|config| restore_id(&config) == Some(id));
            if is_own && let Err(err) = self.nats.delete_stream(name).await {
                tracing::warn!(stream = name, "failed to delete the unfinished stream: {err}");
            }
        };
        stream::iter(attempts)
            .for_each_concurrent(MAX_CONCURRENT_STREAMS, |attempt| discard(&attempt.sent.name, &attempt.id))
            .await;
    }
}

/// Reads a stream after its restore, and returns its contents, or the `loaded` ones if it has grown since.
///
/// # Errors
/// Fails if the stream is absent, does not respond, or has gone back.
pub(crate) async fn read_restored(
    nats: &NatsClient,
    name: &str,
    loaded: StreamContents,
) -> Result<StreamContents, SnapshotError> {
    let read = || async {
        let contents = StreamContents::from(hedge_request(|| nats.stream_info(name)).await?.state);
        if contents.last_seq < loaded.last_seq {
            return Err(SnapshotError::Mismatch(format!(
                "it has gone back from sequence {} to {}",
                loaded.last_seq, contents.last_seq
            )));
        }
        Ok(if contents.messages < loaded.messages { contents } else { loaded })
    };
    Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(read).await
}

/// Runs `work` for several of `records` at once.
async fn collect_failures<'a, F: Future<Output = Result<(), SnapshotError>>>(
    records: &[&'a StreamBackupRecord],
    work: impl Fn(&'a StreamBackupRecord) -> F,
) -> StreamFailures {
    let results =
        stream::iter(records).map(async |record| Some((record.name.clone(), work(record).await.err()?)));
    results.buffer_unordered(MAX_CONCURRENT_STREAMS).filter_map(std::future::ready).collect().await
}

/// Returns the configuration that a stream has until its restore is verified.
fn unfinished_config(record: &StreamBackupRecord, restore_id: &str) -> StreamConfig {
    let mut config = record.config.clone();
    // Sources would start before the stream has its replicas. They also remove messages from a work queue, which deleting
    // the unfinished stream would lose.
    config.sources.clear();
    mark_unfinished(&mut config, restore_id);

    // The update that opens the stream applies `max_age` too, but spares the messages that never expire.
    if record.risks_permanent_messages() {
        config.max_age = 0;
    }

    // A snapshot can hold a message from before `max_msg_size` was lowered. It can also hold overwritten values, and the
    // server would make room for those by dropping the oldest keys.
    let needs = [
        (&mut config.max_msg_size, record.largest_message_bytes),
        (&mut config.max_msgs, record.contents.messages),
        (&mut config.max_bytes, record.contents.bytes),
    ];
    for (limit, needed) in needs {
        if *limit > 0 {
            *limit = i64::try_from(needed).unwrap_or(i64::MAX).max(*limit);
        }
    }
    config
}

fn is_transient(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Request(err) => {
            !matches!(err.cause, NatsRequestErrorCause::Api(_)) || err.is(NatsApiErrorKind::ConsumerNotFound)
        }
        SnapshotError::BrokenOff(_) | SnapshotError::Mismatch(_) | SnapshotError::Replication(_) => true,
        _ => false,
    }
}

/// Returns the configuration of the stream `name`, an empty one if it stays unavailable, or `None` if it does not exist.
///
/// An abandoned restore can leave a name that is assigned but has no stream. Its configuration is only the mark of an
/// unfinished restore.
pub(super) async fn read_existing_config(nats: &NatsClient, name: &str) -> Option<StreamConfig> {
    let is_unfinished = has_restore_subject(nats, name, ANY_RESTORE).await;
    let timeout = if is_unfinished { ABANDONED_RESTORE_TIMEOUT } else { REQUEST_RETRY_TIMEOUT };
    let read = || hedge_request(|| nats.stream_info_if_exists(name));
    if let Ok(info) = Poller::new(timeout, POLL_INTERVAL).until(read).await {
        return info.map(|info| info.config);
    }
    let mut config = StreamConfig::default();
    if has_restore_subject(nats, name, ANY_RESTORE).await {
        mark_unfinished(&mut config, ANY_RESTORE);
    }
    Some(config)
}

/// Returns whether the meta leader confirms that the stream `name` has the temporary subject of the restore `id`. It knows
/// the subjects even of a stream that no server runs.
async fn has_restore_subject(nats: &NatsClient, name: &str, id: &str) -> bool {
    let Ok((nats, name)) = nats.resolve(name).await else { return false };
    let listens_on = async |subject: String| {
        let response = nats.jetstream_request("STREAM.NAMES", &json!({"subject": subject})).await.ok()?;
        Some(response["streams"].as_array().is_some_and(|names| names.contains(&json!(name))))
    };
    // A stream whose subject starts with a wildcard matches the second subject too.
    let subject = restore_subject(id);
    listens_on(subject.clone()).await == Some(true)
        && listens_on(format!("_NOT{subject}")).await == Some(false)
}
