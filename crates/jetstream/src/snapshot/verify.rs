//! Proves that snapshots can be restored, by restoring each into a temporary server and comparing the result.
//!
//! Each of the server's accounts holds one stream at a time, so no mirror or source adds messages. Only small streams are
//! verified side by side, so the server needs space only for the largest and for a snapshot of it.

use std::fs::File;
use std::io::{self, Read, Seek as _, Write as _};
use std::path::Path;

use forest_core::nats::account::unqualified;
use forest_core::nats::monitor::StreamConfig;
use forest_core::streams::restore::{SnapshotVerification, TransferStage};
use futures::future::try_join_all;
use tokio_util::sync::CancellationToken;

use super::format::archive;
use super::format::frames::{ChunkSource, FrameReader, SnapshotFile};
use super::progress::TransferMeter;
use super::record::SnapshotFormat;
use super::restore::plan::{StreamRestoreStep, check_max_payload, check_server_version};
use super::restore::stream::{StreamRestorer, read_restored};
use super::transfer::SnapshotDownload;
use super::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};
use crate::client::NatsClient;
use crate::error::NatsResult;

/// Maximum size in bytes of a stream that is verified beside others. Its snapshot is in memory meanwhile.
const MAX_SMALL_STREAM_BYTES: u64 = 1 << 20;

/// Restores each of `records` into an empty standalone server, and deletes it again. `accounts` has a client for at least
/// one of its accounts. `scratch_dir` must have room for the largest snapshot.
///
/// # Errors
/// Fails if the server stops responding. A failure that concerns one stream is part of the result.
pub async fn verify_snapshots(
    accounts: &[NatsClient],
    scratch_dir: &Path,
    records: &[StreamBackupRecord],
    source: &dyn SnapshotSource,
    progress: ProgressCallback<'_>,
) -> NatsResult<Vec<SnapshotVerification>> {
    let (small, mut alone): (Vec<_>, Vec<_>) = records.iter().partition(|record| {
        record.contents.bytes.max(source.prefetch_bytes(&record.name)) <= MAX_SMALL_STREAM_BYTES
    });

    let mut results = Vec::new();
    for batch in small.chunks(accounts.len()) {
        source.prefetch(&batch.iter().map(|record| record.name.as_str()).collect::<Vec<_>>());
        let mut loaded = Vec::new();
        for record in batch {
            match LoadedSnapshot::read(source, &record.name) {
                Ok(snapshot) => loaded.push((record, snapshot)),
                // One damaged file fails the prefetch of all, so only an attempt of its own shows which stream has it.
                Err(_) => alone.push(record),
            }
        }

        let verifications = accounts.iter().zip(&loaded).map(|(nats, (record, snapshot))| {
            verify_and_delete(nats, scratch_dir, record, snapshot, progress)
        });
        results.extend(try_join_all(verifications).await?);
    }

    for record in alone {
        let snapshot = SingleSnapshot { source, stream: &record.name };
        results.push(verify_and_delete(&accounts[0], scratch_dir, record, &snapshot, progress).await?);
    }
    results.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(results)
}

/// Verifies `snapshot`, which must open under any name, in the empty account of `nats`.
async fn verify_and_delete(
    nats: &NatsClient,
    scratch_dir: &Path,
    record: &StreamBackupRecord,
    snapshot: &dyn SnapshotSource,
    progress: ProgressCallback<'_>,
) -> NatsResult<SnapshotVerification> {
    let cancel = &CancellationToken::new();
    let restorer = StreamRestorer { nats, observer: None, source: snapshot, progress, cancel };
    let local = StreamBackupRecord { name: unqualified(&record.name).to_owned(), ..record.clone() };
    let result = verify_snapshot(&restorer, &local, scratch_dir).await;
    nats.delete_stream(&local.name).await?;

    Ok(SnapshotVerification {
        name: record.name.clone(),
        messages: result.as_ref().copied().unwrap_or_default(),
        consumers: record.consumers.len(),
        problem: result.err().map(|err| err.to_string()),
    })
}

/// The snapshot of `stream` in `source`, under any name.
struct SingleSnapshot<'a> {
    source: &'a dyn SnapshotSource,
    stream: &'a str,
}

impl SnapshotSource for SingleSnapshot<'_> {
    fn open(&self, _: &str) -> io::Result<Box<dyn Read + '_>> {
        self.source.open(self.stream)
    }
}

/// A snapshot in memory, under any name.
struct LoadedSnapshot(Vec<u8>);

impl LoadedSnapshot {
    fn read(source: &dyn SnapshotSource, stream: &str) -> io::Result<Self> {
        let mut bytes = Vec::new();
        source.open(stream)?.read_to_end(&mut bytes)?;
        Ok(Self(bytes))
    }
}

impl SnapshotSource for LoadedSnapshot {
    fn open(&self, _: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.0.as_slice()))
    }
}

/// Returns the number of messages that a restore brings back now.
async fn verify_snapshot(
    restorer: &StreamRestorer<'_>,
    record: &StreamBackupRecord,
    scratch_dir: &Path,
) -> Result<u64, SnapshotError> {
    let server = restorer.nats.client().server_info();
    let max_payload_bytes = record.max_payload_bytes.unwrap_or(server.max_payload as u64);
    let too_old = server.version.parse().ok().and_then(|version| check_server_version(record, version));
    if let Some(problem) = too_old.or_else(|| check_max_payload(record, max_payload_bytes)) {
        return Err(SnapshotError::Mismatch(format!("it {problem}")));
    }

    let restore = async |record: &StreamBackupRecord| {
        let config = StreamConfig { placement: None, ..record.config.clone() };
        let step = StreamRestoreStep::new(record, config, 1, max_payload_bytes);
        let loaded = restorer.restore(&[&step]).await.remove(0)?;
        read_restored(restorer.nats, &record.name, loaded).await
    };
    let restored = restore(record).await?;
    if restored.messages < record.contents.messages && record.config.expires_messages() {
        // An old backup must be compared in full, although its messages would expire in a forest.
        let mut lasting = record.clone();
        lasting.config.max_age = 0;
        lasting.config.allow_msg_ttl = false;
        lasting.config.other.shift_remove("subject_delete_marker_ttl");
        restorer.nats.delete_stream(&record.name).await?;
        restore(&lasting).await?;
    }

    // The server takes store files over as they are, and their checksums have been verified on the way.
    if record.format == SnapshotFormat::Archive {
        let meter = TransferMeter::start(
            restorer.progress,
            &record.name,
            TransferStage::Checking,
            record.contents.bytes,
        );
        let file = restorer.source.open(&record.name).map_err(SnapshotError::from_io)?;
        let stored = FrameReader::new(SnapshotFile(file));
        let served = SnapshotFile(download_snapshot(restorer.nats, &record.name, scratch_dir).await?);
        let equal_messages = compare_messages(stored, FrameReader::new(served), meter).await?;

        // A snapshot that has more messages than its stream's limits allow is trimmed after the restore.
        let info = restorer.nats.stream_info(&record.name).await?;
        let counted = info.state.messages;
        if equal_messages < counted && info.state.last_seq == record.contents.last_seq {
            return Err(SnapshotError::Mismatch(format!(
                "only {equal_messages} of its {counted} messages can be read"
            )));
        }
    }

    Ok(restored.messages)
}

/// Returns an unnamed file in `dir` with a snapshot of `stream`. The server gives up on a reader that pauses for five
/// seconds, so the snapshot cannot be read at the pace of the backup.
async fn download_snapshot(nats: &NatsClient, stream: &str, dir: &Path) -> Result<File, SnapshotError> {
    let file_error = |cause| SnapshotError::TempFile { dir: dir.to_owned(), cause };
    let mut file = tempfile::tempfile_in(dir).map_err(file_error)?;

    let mut download = SnapshotDownload::start(nats, stream, false).await?;
    loop {
        let chunk = download.next_chunk().await?;
        if chunk.is_empty() {
            file.rewind().map_err(file_error)?;
            return Ok(file);
        }
        file.write_all(&chunk).map_err(file_error)?;
    }
}

/// Checks that each message in the archive `served` equals the one with its sequence in `stored`, and returns their
/// number. The server may have dropped messages, and may have added some at the end.
async fn compare_messages(
    mut stored: FrameReader<impl ChunkSource>,
    mut served: FrameReader<impl ChunkSource>,
    mut meter: TransferMeter<'_>,
) -> Result<u64, SnapshotError> {
    archive::skip_preamble(&mut stored).await?;
    archive::skip_preamble(&mut served).await?;

    let mut equal_messages = 0;
    while let Some((original, stored_length)) = archive::peek_message(&mut stored).await?
        && let Some((restored, served_length)) = archive::peek_message(&mut served).await?
    {
        if restored.seq <= original.seq {
            if restored != original {
                return Err(SnapshotError::Mismatch(format!(
                    "message {} differs after the restore",
                    restored.seq
                )));
            }
            equal_messages += 1;
            served.skip(served_length);
        }
        stored.skip(stored_length);
        meter.advance(stored_length);
    }

    served.finish().await?;
    Ok(equal_messages)
}
