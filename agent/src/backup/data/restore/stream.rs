//! Restores one stream, and removes it again if that fails.

use std::net::SocketAddr;
use std::time::Duration;

use forest_core::streams::StreamContents;
use forest_core::streams::restore::TransferStage;
use forest_core::streams::scale_down::configured_replicas;
use forest_core::wait::Poller;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::confirm::{check_contents, wait_for_consumers, wait_for_replicas};
use super::marker::{mark_unfinished, restore_id, restore_subject};
use super::plan::StreamRestoreStep;
use super::replicate::{log_consumer_positions, prepare_consumers, scale_up, with_one_replica};
use super::send::send_snapshot;
use crate::backup::data::capture::fetch_info_if_exists;
use crate::backup::data::format::SnapshotFormat;
use crate::backup::data::format::store_files::record_bytes;
use crate::backup::data::progress::TransferMeter;
use crate::backup::data::transfer::SnapshotUpload;
use crate::backup::data::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsServerRequestError};
use crate::nats::hedge::hedge_request;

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
pub struct StreamRestorer<'a> {
    pub nats: &'a NatsClient,
    /// The address of the agent that reports on the replicas, or `None` for a standalone server.
    pub agent: Option<SocketAddr>,
    pub source: &'a dyn SnapshotSource,
    pub progress: ProgressCallback<'a>,
    pub cancel: &'a CancellationToken,
}

impl StreamRestorer<'_> {
    /// Restores a stream that does not exist, and gives it its subjects once it has been verified.
    pub async fn restore(&self, step: &StreamRestoreStep) -> Result<StreamContents, SnapshotError> {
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
        let mut unfinished = StreamBackupRecord { config: unfinished_config(record, &id), ..record.clone() };
        let is_replicated = configured_replicas(&record.config) > 1;
        let is_scaled_up = is_replicated && !self.nats.may_elect_empty_consumer_replica();
        if is_replicated && !is_scaled_up {
            prepare_consumers(&mut unfinished);
        }
        let sent = if is_scaled_up { with_one_replica(&unfinished) } else { unfinished.clone() };
        let mut upload = SnapshotUpload::start(self.nats, &sent.config, &sent.api_state()).await?;
        let work = async {
            let contents = self.load(step.stored_format, &sent, &mut upload).await?;
            match self.agent {
                Some(agent) if is_scaled_up => scale_up(self.nats, agent, &unfinished, self.progress).await?,
                Some(agent) => log_consumer_positions(self.nats, agent, &unfinished).await?,
                None => {}
            }
            let open = || self.nats.update_config(&record.name, None, &record.config);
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
        let contents = self.nats.parse_response("STREAM.RESTORE", upload.finish().await?["state"].take())?;
        check_contents(record, contents)?;
        wait_for_consumers(self.nats, record).await?;
        if let Some(agent) = self.agent {
            wait_for_replicas(agent, record, self.progress).await?;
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
fn unfinished_config(record: &StreamBackupRecord, restore_id: &str) -> Value {
    let mut config = record.config.clone();
    // Sources would start before the stream has its replicas. They also remove messages from a work queue, which deleting
    // the unfinished stream would lose.
    if config["sources"].is_array() {
        config["sources"] = Value::Null;
        // Without sources or subjects, the stream would listen on its own name.
        config["subjects"] = json!([]);
    }
    mark_unfinished(&mut config, restore_id);
    // A snapshot can hold a message from before `max_msg_size` was lowered. It can also hold overwritten values, and the
    // server would make room for those by dropping the oldest keys.
    let needs = [
        ("max_msg_size", record.largest_message_bytes),
        ("max_msgs", record.contents.messages),
        ("max_bytes", record.contents.bytes),
    ];
    for (limit, needed) in needs {
        if config[limit].as_u64().is_some_and(|limit| limit > 0 && limit < needed) {
            config[limit] = json!(needed);
        }
    }
    config
}

fn is_transient(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Request(err) => {
            !matches!(err.cause, NatsRequestErrorCause::Api(_)) || err.is(NatsApiErrorKind::ConsumerNotFound)
        }
        SnapshotError::BrokenOff(_) | SnapshotError::Mismatch(_) => true,
        _ => false,
    }
}

/// Returns the configuration of the stream `name`, null if it stays unavailable, or `None` if it does not exist.
///
/// An abandoned restore can leave a name that is assigned but has no stream. Its configuration is only the mark of an
/// unfinished restore.
pub(super) async fn read_existing_config(nats: &NatsClient, name: &str) -> Option<Value> {
    let is_unfinished = has_restore_subject(nats, name, ANY_RESTORE).await;
    let timeout = if is_unfinished { ABANDONED_RESTORE_TIMEOUT } else { REQUEST_RETRY_TIMEOUT };
    let read = || hedge_request(|| fetch_info_if_exists(nats, name));
    if let Ok(info) = Poller::new(timeout, POLL_INTERVAL).until(read).await {
        return info.map(|mut info| info["config"].take());
    }
    let mut config = Value::Null;
    if has_restore_subject(nats, name, ANY_RESTORE).await {
        mark_unfinished(&mut config, ANY_RESTORE);
    }
    Some(config)
}

/// Returns whether the meta leader confirms that the stream `name` has the temporary subject of the restore `id`. It knows
/// the subjects even of a stream that no server runs.
async fn has_restore_subject(nats: &NatsClient, name: &str, id: &str) -> bool {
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
pub async fn delete_stream(nats: &NatsClient, name: &str) -> Result<(), NatsServerRequestError> {
    match nats.jetstream_request(&format!("STREAM.DELETE.{name}"), &Value::Null).await {
        // The meta leader also removes a stream whose own servers are unable to confirm it.
        Err(err) if nats.stream_names().await?.iter().any(|listed| listed == name) => Err(err),
        _ => Ok(()),
    }
}
