//! Sends a snapshot to a server, in the format that restores it best.
//!
//! nats-server 2.15.1 restores an archive message by message. It syncs each one if `sync_interval` is `always`, refuses
//! one above `max_payload`, keeps a partial stream after a failure, and forgets the message ids for deduplication. None
//! of this happens with store files, so an archive is converted to those on the way. Store files cannot hold a memory
//! stream or the state of a memory consumer.
//!
//! An archive also loses the messages whose TTL has expired, even in a stream that does not honour TTLs.

use forest_core::nats::account::unqualified;
use forest_core::streams::restore::TransferStage;

use crate::snapshot::format::frames::{
    ChunkSink, DEFAULT_FRAME_BYTES, FrameReader, FrameWriter, SnapshotFile,
};
use crate::snapshot::format::store_files::{self, record_bytes};
use crate::snapshot::format::{SnapshotWriter, archive};
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::record::SnapshotFormat;
use crate::snapshot::{ProgressCallback, SnapshotError, SnapshotSource, StreamBackupRecord};

/// Maximum number of messages in a frame if the server may sync them one by one. It accepts the next chunk only after it
/// has stored the previous frame, and aborts a restore that accepts nothing for five seconds (`processStreamRestore` in
/// its source). This allows 150 ms for a sync.
const SYNCED_FRAME_MESSAGES: u64 = 32;

/// Returns the format in which to send the snapshot `record` to a server with `max_payload_bytes`.
pub(crate) fn select_format(record: &StreamBackupRecord, max_payload_bytes: u64) -> SnapshotFormat {
    let has_memory_consumer = record.consumers.iter().any(|consumer| consumer.config.mem_storage);
    let fits = record.largest_message_bytes <= max_payload_bytes;
    if !record.ignores_ttls() && (record.is_in_memory() || (has_memory_consumer && fits)) {
        record.format
    } else {
        SnapshotFormat::StoreFiles
    }
}

/// Reads the snapshot of a stream, which is stored in `stored_format`, and writes it to `sink` with the format and the
/// consumers of `restored`. The end is written only after the whole file has been read without an error.
pub(crate) async fn send_snapshot(
    source: &dyn SnapshotSource,
    stored_format: SnapshotFormat,
    restored: &StreamBackupRecord,
    sink: impl ChunkSink,
    mut on_message: impl FnMut(&SnapshotMessage<'_>),
) -> Result<(), SnapshotError> {
    let file = source.open(&restored.name).map_err(SnapshotError::from_io)?;
    let mut reader = FrameReader::new(SnapshotFile(file));
    let may_sync_messages = restored.format == SnapshotFormat::Archive && !restored.is_in_memory();
    let mut frames = FrameWriter::new(sink, DEFAULT_FRAME_BYTES);

    if stored_format == SnapshotFormat::StoreFiles {
        store_files::copy_messages(
            unqualified(&restored.name),
            &restored.config,
            reader,
            &mut frames,
            on_message,
        )
        .await?;
        store_files::write_consumers_and_end(&mut frames, restored).await?;
        return frames.finish().await.map(drop);
    }

    archive::skip_preamble(&mut reader).await?;
    let mut writer = SnapshotWriter::start(frames, restored).await?;
    for count in 1.. {
        let Some((message, length)) = archive::peek_message(&mut reader).await? else { break };
        on_message(&message);
        writer.write_message(&message).await?;
        reader.skip(length);
        if may_sync_messages && count % SYNCED_FRAME_MESSAGES == 0 {
            writer.frames.flush().await?;
        }
    }

    reader.finish().await?;
    writer.finish(restored).await.map(drop)
}

/// Reads a whole snapshot, and fails if it cannot be decrypted or is damaged.
pub(crate) async fn check_readable(
    source: &dyn SnapshotSource,
    record: &StreamBackupRecord,
    progress: ProgressCallback<'_>,
) -> Result<(), SnapshotError> {
    let mut meter =
        TransferMeter::start(progress, &record.name, TransferStage::Checking, record.contents.bytes);
    let sink = SnapshotFile(std::io::sink());
    send_snapshot(source, record.format, record, sink, |message| meter.advance(record_bytes(message))).await
}
