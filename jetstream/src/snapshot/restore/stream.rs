//! Restores one stream, and removes it again if that fails.

use std::sync::Arc;
use std::time::Duration;

use forest_core::nats_monitor::{StreamConfig, StreamState};
use forest_core::streams::StreamContents;
use forest_core::streams::restore::TransferStage;
use forest_core::wait::Poller;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::confirm::{check_contents, wait_for_consumers, wait_for_replicas};
use super::marker::{mark_unfinished, restore_id, restore_subject};
use super::plan::StreamRestoreStep;
use super::replicate::{add_replicas, with_replica_count};
use super::send::send_snapshot;
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsServerRequestError};
use crate::hedge::hedge_request;
use crate::observer::ClusterObserver;
use crate::snapshot::capture::fetch_info_if_exists;
use crate::snapshot::format::SnapshotFormat;
use crate::snapshot::format::store_files::record_bytes;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::transfer::SnapshotUpload;
use crate::snapshot::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};

/// Number of attempts for one stream. A cluster occasionally loses a consumer's position, and a pause of this
/// process makes the server give up.
const MAX_ATTEMPTS: u32 = 3;
/// Maximum time for which a request is repeated, which allows for a leader election.
pub(super) const REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a server has given up a restore that receives no data.
const ABANDONED_RESTORE_TIMEOUT: Duration = Duration::from_secs(6);
/// The wildcard for the id in the subject of an unfinished stream.
const ANY_RESTORE: &str = "*";
/// Minimum age at which a restored stream is deleted. For a second, the server proposes missing consumers again, and
/// they would appear on the next stream of that name.
const CONSUMER_PROPOSAL_DELAY: Duration = Duration::from_millis(1500);

/// Restores streams into the server or cluster behind `nats`.
pub(crate) struct StreamRestorer<'a> {
    pub nats: &'a NatsClient,
    /// The source of reports on the replicas, or `None` for a standalone server.
    pub observer: Option<&'a Arc<dyn ClusterObserver>>,
    pub source: &'a dyn SnapshotSource,
    pub progress: ProgressCallback<'a>,
    pub cancel: &'a CancellationToken,
}

impl StreamRestorer<'_> {
    /// Restores a stream that does not exist, and gives it its subjects once it has been verified.
    pub(crate) async fn restore(&self, step: &StreamRestoreStep) -> Result<StreamContents, SnapshotError> {
        let mut attempts = 1;
        loop {
            match self.attempt(step).await {
                Err(err) if attempts < MAX_ATTEMPTS && is_transient(&err) && !self.cancel.is_cancelled() => {
                    tracing::warn!(stream = step.restored.name, "repeating the restore: {err}");
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    async fn attempt(&self, step: &StreamRestoreStep) -> Result<StreamContents, SnapshotError> {
        let record = &step.restored;
        let id = format!("{:016x}", rand::random::<u64>());
        let unfinished = StreamBackupRecord { config: unfinished_config(record, &id), ..record.clone() };
        let sent = with_replica_count(unfinished, 1);
        let (nats, _) = self.nats.resolve(&record.name).await?;
        let mut upload = SnapshotUpload::start(&nats, &sent.config, &sent.api_state()).await?;
        let work = async {
            let contents = self.load(step.stored_format, &sent, &mut upload).await?;
            if let Some(observer) = self.observer.filter(|_| record.config.num_replicas > 1) {
                add_replicas(self.nats, observer, record, self.progress).await?;
                wait_for_replicas(&**observer, record).await?;
            }
            let open = || self.nats.update_stream(&record.name, |config| config.clone_from(&record.config));
            Poller::new(REQUEST_RETRY_TIMEOUT, POLL_INTERVAL).until(open).await?;
            Ok(contents)
        };
        let result = self.cancel.run_until_cancelled(work).await.unwrap_or(Err(SnapshotError::Cancelled));
        if result.is_err() {
            upload.abort().await;
            if let Err(err) = self.discard(&record.name, &id).await {
                tracing::warn!(stream = record.name, "failed to delete the unfinished stream: {err}");
            }
        }
        result
    }

    /// Sends the snapshot, and confirms the result.
    async fn load(
        &self,
        stored_format: SnapshotFormat,
        record: &StreamBackupRecord,
        upload: &mut SnapshotUpload,
    ) -> Result<StreamContents, SnapshotError> {
        let mut meter = TransferMeter::start(
            self.progress,
            &record.name,
            TransferStage::Restoring,
            record.contents.bytes,
        );
        send_snapshot(self.source, stored_format, record, &mut *upload, |message| {
            meter.advance(record_bytes(message));
        })
        .await?;
        let StreamState { messages, bytes, first_seq, last_seq, .. } = upload.finish().await?.state;
        let contents = StreamContents { messages, bytes, first_seq, last_seq };
        check_contents(record, contents)?;
        wait_for_consumers(self.nats, record).await?;
        if let Some(observer) = self.observer {
            wait_for_replicas(&**observer, record).await?;
        }
        Ok(contents)
    }

    /// Deletes what the attempt `id` has left of a stream. A stream that has been opened to clients, or that a client has
    /// created since, is kept. So is an unavailable mirror, which could be either.
    #[expect(
        clippy::disallowed_methods,
        reason = "nothing shows when the server has stopped proposing consumers"
    )]
    async fn discard(&self, name: &str, id: &str) -> Result<(), NatsServerRequestError> {
        tokio::time::sleep(CONSUMER_PROPOSAL_DELAY).await;
        if has_restore_subject(self.nats, name, id).await {
            return delete_stream(self.nats, name).await;
        }
        // A mirror has no subjects.
        match read_existing_config(self.nats, name).await {
            Some(config) if restore_id(&config) == Some(id) => delete_stream(self.nats, name).await,
            _ => Ok(()),
        }
    }
}

/// Returns the configuration that a stream has until its restore is verified.
fn unfinished_config(record: &StreamBackupRecord, restore_id: &str) -> StreamConfig {
    let mut config = record.config.clone();
    // Sources would start before the stream has its replicas. They also remove messages from a work queue, which deleting
    // the unfinished stream would lose.
    config.sources.clear();
    mark_unfinished(&mut config, restore_id);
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
    let read = || hedge_request(|| fetch_info_if_exists(nats, name));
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

/// Deletes a stream if it exists.
pub(crate) async fn delete_stream(nats: &NatsClient, name: &str) -> Result<(), NatsServerRequestError> {
    match nats.stream_request("STREAM.DELETE", name, None, &Value::Null).await {
        // The meta leader also removes a stream whose own servers are unable to confirm it.
        Err(err) if nats.stream_names().await?.iter().any(|listed| listed == name) => Err(err),
        _ => Ok(()),
    }
}
