//! Takes a consistent copy of one stream and its consumers while clients use it. It changes nothing on the server.
//!
//! The server's own snapshot is the fast way to read the messages, but it is not a point-in-time copy. This module
//! reads along, and corrects it as follows (measured with 2.12.8 and 2.15.1):
//!
//! | Flaw of a plain snapshot | Correction |
//! | --- | --- |
//! | It lacks a key that is overwritten before the server reaches it. | [`keys`] appends later messages until every key is there. |
//! | It omits, rewinds or advances consumers. | [`consumers`] reads their positions first. |
//! | It breaks off when a message block empties or the reader pauses. | The last attempt requests each message, see [`messages`]. |
//!
//! Messages that an earlier backup has in one of its [`ranges`] are not written again, unless [`compare`] finds
//! that the range has changed.

mod compare;
mod consumers;
mod copy;
pub(super) mod keys;
pub(super) mod messages;
pub(super) mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use copy::{CopyMethod, CopyPlan, copy_stream};
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, StorageType, StreamConfig, StreamInfo, StreamState};
use futures::StreamExt as _;
use ranges::{CapturedRanges, RangeOptions};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::record::SnapshotFormat;
use super::restore_marker::is_being_restored;
use super::{ProgressCallback, SnapshotError, SnapshotSink, StreamBackupRecord};
use crate::api::BOOTSTRAP_STREAM;
use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::snapshot::origin_order::order_origins_first;

/// Maximum wait for a stream and its consumers to respond, which allows for a leader election.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_INFO_REQUESTS: usize = 16;
/// Number of snapshots that may fail before the messages are requested one by one.
const MAX_SNAPSHOT_ATTEMPTS: u32 = 2;

/// A stream that a backup of the whole forest covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupCandidate {
    /// The qualified name of the stream.
    pub name: String,
    /// Uncompressed size of the messages. It is 0 if the stream did not respond.
    pub bytes: u64,
}

/// The result of [`capture_stream`].
#[derive(Debug)]
pub enum CaptureOutcome {
    /// The snapshot has been passed to the sink, whose last file the caller must still complete.
    Captured {
        /// The description of the snapshot.
        record: Box<StreamBackupRecord>,
        /// The ranges of the archive, or `None` if it is one piece.
        ranges: Option<CapturedRanges>,
    },
    /// The stream cannot be part of a backup.
    Skipped {
        /// The explanation for the operator.
        reason: String,
    },
}

/// Lists the streams in groups that must be copied one after the other: a mirror or a sourcing stream precedes its origins.
/// If its copy were ahead of theirs, it would skip new messages after a restore. The streams in `excluded` are left out.
///
/// # Errors
/// Fails with `snapshot_failed` if the meta leader does not respond.
pub async fn list_backup_candidates(
    nats: &NatsClient,
    excluded: &[&str],
) -> Result<Vec<Vec<BackupCandidate>>, Fault> {
    let poller = Poller::new(AVAILABILITY_TIMEOUT, POLL_INTERVAL);
    let mut names = poller
        .until(|| nats.stream_names())
        .await
        .map_err(|err| Fault::new(Reason::SnapshotFailed, format!("failed to list the streams: {err}")))?;
    names.retain(|name| !excluded.contains(&name.as_str()) && name != BOOTSTRAP_STREAM);

    let requests = futures::stream::iter(names).map(async |name| {
        let info = poller.until(|| nats.stream_info_if_exists(&name)).await;
        (name, info.ok().flatten().unwrap_or_default())
    });
    let infos: BTreeMap<String, StreamInfo> =
        requests.buffer_unordered(MAX_CONCURRENT_INFO_REQUESTS).collect().await;

    let mut facts = BTreeMap::new();
    for (name, info) in &infos {
        let record =
            StreamBackupRecord { name: name.clone(), config: info.config.clone(), ..Default::default() };
        facts.insert(name.clone(), record);
    }
    // A stream that did not respond may turn out to read from any other.
    let (unknown, known): (Vec<_>, Vec<_>) =
        order_origins_first(&facts).into_iter().rev().partition(|(_, record)| record.config.name.is_empty());

    let candidate = |name: &str| BackupCandidate { name: name.to_owned(), bytes: infos[name].state.bytes };
    let mut groups = vec![unknown.into_iter().map(|(name, _)| candidate(name)).collect()];
    let mut group = Vec::new();
    let mut origins = BTreeSet::new();
    for (name, record) in known {
        if origins.contains(name) {
            groups.push(std::mem::take(&mut group));
            origins.clear();
        }
        origins.extend(record.local_origins());
        group.push(candidate(name));
    }
    groups.push(group);
    Ok(groups)
}

/// Returns a digest that changes with the messages, the configuration and the consumers of `stream`, without reading
/// any message. Returns `None` if the stream or one of its consumers does not respond.
pub async fn stream_fingerprint(nats: &NatsClient, stream: &str) -> Option<String> {
    let (nats, name) = nats.resolve(stream).await.ok()?;
    let live = LiveStream::read(&nats, name, true).await.ok()??;
    if !live.unavailable_consumers.is_empty() {
        return None;
    }
    Some(live.fingerprint())
}

/// Writes a snapshot of `stream` and its lasting consumers to `sink`. The record names consumers that stay unavailable.
///
/// # Errors
/// Fails with `snapshot_failed` if the stream stays unavailable, and with the fault of the
/// sink if it cannot be written.
pub async fn capture_stream(
    nats: &NatsClient,
    stream: &str,
    options: RangeOptions<'_>,
    sink: &mut dyn SnapshotSink,
    progress: ProgressCallback<'_>,
) -> Result<CaptureOutcome, Fault> {
    let result = capture_with_retries(nats, stream, options, sink, progress).await;
    result.map_err(|err| err.to_fault(Reason::SnapshotFailed, &format!("failed to back up stream {stream}")))
}

async fn capture_with_retries(
    nats: &NatsClient,
    stream: &str,
    options: RangeOptions<'_>,
    sink: &mut dyn SnapshotSink,
    progress: ProgressCallback<'_>,
) -> Result<CaptureOutcome, SnapshotError> {
    let (nats, name) = &nats.resolve(stream).await?;
    let mut failures = 0;
    loop {
        let Some(live) = LiveStream::read_when_available(nats, name).await? else {
            return Ok(CaptureOutcome::Skipped { reason: "it was deleted during the backup".to_owned() });
        };
        // This is a failure, so that retention keeps the backup from which the restore can be resumed.
        if is_being_restored(live.config()) {
            return Err(SnapshotError::Mismatch("its restore has not finished".to_owned()));
        }
        if let Some(reason) = live.reason_to_skip() {
            return Ok(CaptureOutcome::Skipped { reason });
        }

        let plan = CopyPlan::prepare(nats, &live, options).await;
        if failures == 0 && plan.has_few_changes(nats, &live) {
            let method = CopyMethod::ChangeRequests;
            match copy_stream(nats, &live, stream, method, plan.clone(), sink, progress).await {
                Ok(outcome) => return Ok(outcome),
                Err(err) if err.is_file_failure() => return Err(err),
                Err(err) => tracing::debug!(stream, "reading the whole stream: {err}"),
            }
        }

        let method =
            if failures < MAX_SNAPSHOT_ATTEMPTS { CopyMethod::Snapshot } else { CopyMethod::MessageRequests };
        match copy_stream(nats, &live, stream, method, plan, sink, progress).await {
            Ok(outcome) => return Ok(outcome),
            Err(err) if method == CopyMethod::MessageRequests || err.is_file_failure() => {
                return Err(err);
            }
            Err(err) => {
                tracing::debug!(stream, "the snapshot is unusable: {err}");
                // Another snapshot of a bucket that is being overwritten would be no better.
                let is_lasting = matches!(err, SnapshotError::Mismatch(_));
                failures = if is_lasting { MAX_SNAPSHOT_ATTEMPTS } else { failures + 1 };
            }
        }
    }
}

/// A stream and its lasting consumers, as their leaders report them.
struct LiveStream {
    /// The name of the stream in its account.
    name: String,
    /// The `STREAM.INFO` response.
    info: StreamInfo,
    leader_version: NatsVersion,
    consumers: Vec<ConsumerInfo>,
    unavailable_consumers: Vec<String>,
}

impl LiveStream {
    /// Returns `None` if the stream does not exist.
    async fn read(nats: &NatsClient, name: &str, with_consumers: bool) -> NatsResult<Option<Self>> {
        let subject = format!("STREAM.INFO.{name}");
        let Some(info) = nats.stream_info_if_exists(name).await? else { return Ok(None) };
        let version = info.config.metadata.get("_nats.ver").and_then(|version| version.parse().ok());
        let leader_version =
            version.ok_or_else(|| nats.request_error(&subject, "the response has no server version"))?;
        let (consumers, unavailable_consumers) = if with_consumers {
            consumers::list_lasting_consumers(nats, name).await?
        } else {
            (Vec::new(), Vec::new())
        };
        Ok(Some(Self { name: name.to_owned(), info, leader_version, consumers, unavailable_consumers }))
    }

    /// Reads the stream until it and its consumers respond, or the time is up.
    async fn read_when_available(nats: &NatsClient, name: &str) -> NatsResult<Option<Self>> {
        let poller = Poller::new(AVAILABILITY_TIMEOUT, POLL_INTERVAL);
        loop {
            let live = poller.until(|| Self::read(nats, name, true)).await?;
            if live.as_ref().is_none_or(|live| live.unavailable_consumers.is_empty()) || !poller.pause().await
            {
                return Ok(live);
            }
        }
    }

    fn config(&self) -> &StreamConfig {
        &self.info.config
    }

    fn format(&self) -> SnapshotFormat {
        SnapshotFormat::written_by(self.leader_version)
    }

    /// Messages are immutable, so every change to them raises the last sequence or lowers the count. The times tell a
    /// recreated stream from the earlier one.
    fn fingerprint(&self) -> String {
        let describe = |info: &ConsumerInfo| {
            json!([info.name, info.config, info.delivered.position(), info.ack_floor, info.num_ack_pending])
        };
        let consumers: Vec<_> = self.consumers.iter().map(describe).collect();
        let StreamState { messages, bytes, first_seq, last_seq, first_ts, last_ts } = &self.info.state;
        let created = self.info.created;
        let input = json!([
            self.config(),
            created,
            messages,
            bytes,
            first_seq,
            last_seq,
            first_ts,
            last_ts,
            consumers
        ]);
        const_hex::encode(&Sha256::digest(input.to_string())[..16])
    }

    fn reason_to_skip(&self) -> Option<String> {
        let is_unsupported =
            self.config().storage == StorageType::Memory && self.format() == SnapshotFormat::StoreFiles;
        if !is_unsupported {
            return None;
        }
        Some(format!(
            "nats-server {} cannot back up a memory stream; this needs 2.15 or later",
            self.leader_version
        ))
    }
}
