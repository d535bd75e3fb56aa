//! The snapshot format of nats-server 2.15, as defined in `server/stream_backup.go` and `server/archive` of its source.
//!
//! ```text
//!  "NATSARC1" │ state.json │ consumers/NAME … │ messages in ascending order … │ an empty entry
//! ```
//!
//! Every entry has the shape of a message. Five varints give the length of its name or subject, its time, its sequence
//! and the lengths of its headers and payload. The three byte strings follow.

use serde_json::{Value, json};

use super::frames::{ChunkSink, ChunkSource, FrameReader, FrameWriter};
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::varint::{MAX_VARINT_BYTES, put_signed, put_unsigned, take_signed, take_unsigned};
use crate::snapshot::{SnapshotError, StreamBackupRecord};

const MAGIC: &[u8] = b"NATSARC1";
const MAX_ENTRY_HEADER_BYTES: usize = 5 * MAX_VARINT_BYTES;

/// The numbers that start an entry, with the lengths turned into offsets within the entry.
struct ArchiveEntryHeader {
    seq: u64,
    time_nanos: i64,
    subject_start: usize,
    headers_start: usize,
    payload_start: usize,
    end: usize,
}

impl ArchiveEntryHeader {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let take_length = |rest: &mut &[u8]| usize::try_from(take_unsigned(rest)?).ok();
        let mut rest = bytes;
        let subject_bytes = take_length(&mut rest)?;
        let time_nanos = take_signed(&mut rest)?;
        let seq = take_unsigned(&mut rest)?;
        let header_bytes = take_length(&mut rest)?;
        let payload_bytes = take_length(&mut rest)?;
        let subject_start = bytes.len() - rest.len();
        let headers_start = subject_start.checked_add(subject_bytes)?;
        let payload_start = headers_start.checked_add(header_bytes)?;
        let end = payload_start.checked_add(payload_bytes)?;
        Some(Self { seq, time_nanos, subject_start, headers_start, payload_start, end })
    }
}

/// Skips everything before the first message.
pub(crate) async fn skip_preamble(reader: &mut FrameReader<impl ChunkSource>) -> Result<(), SnapshotError> {
    if reader.peek(MAGIC.len()).await? != MAGIC {
        return Err(SnapshotError::Malformed("it is not in the archive format of nats-server 2.15"));
    }
    reader.skip(MAGIC.len());
    loop {
        let (entry, length) = peek_entry(reader).await?;
        if entry.seq != 0 || entry.subject.is_empty() {
            return Ok(());
        }
        reader.skip(length);
    }
}

/// Returns the next message and the length of its entry in bytes, or `None` after the last message.
pub(crate) async fn peek_message(
    reader: &mut FrameReader<impl ChunkSource>,
) -> Result<Option<(SnapshotMessage<'_>, usize)>, SnapshotError> {
    match peek_entry(reader).await? {
        (entry, length) if entry.seq != 0 => Ok(Some((entry, length))),
        (entry, _) if entry == SnapshotMessage::default() => Ok(None),
        _ => Err(SnapshotError::Malformed("it has a message without a sequence number")),
    }
}

/// Returns the next entry and its length in bytes.
async fn peek_entry(
    reader: &mut FrameReader<impl ChunkSource>,
) -> Result<(SnapshotMessage<'_>, usize), SnapshotError> {
    let header = ArchiveEntryHeader::parse(reader.peek_up_to(MAX_ENTRY_HEADER_BYTES).await?);
    let header = header.ok_or(SnapshotError::Malformed("it has an incomplete entry"))?;
    let bytes = reader.peek(header.end).await?;
    let entry = SnapshotMessage {
        seq: header.seq,
        time_nanos: header.time_nanos,
        subject: &bytes[header.subject_start..header.headers_start],
        headers: &bytes[header.headers_start..header.payload_start],
        payload: &bytes[header.payload_start..],
    };
    Ok((entry, header.end))
}

/// Writes the stream's state and its consumers. The server accepts messages beyond the last sequence of that state.
pub(super) async fn write_preamble(
    writer: &mut FrameWriter<impl ChunkSink>,
    record: &StreamBackupRecord,
) -> Result<(), SnapshotError> {
    writer.write(MAGIC).await?;
    write_json(writer, "state.json", &record.api_state()).await?;
    for consumer in &record.consumers {
        let content = json!({"config": consumer.config, "state": consumer.state});
        write_json(writer, &format!("consumers/{}", consumer.name), &content).await?;
    }
    Ok(())
}

async fn write_json(
    writer: &mut FrameWriter<impl ChunkSink>,
    name: &str,
    content: &Value,
) -> Result<(), SnapshotError> {
    let text = content.to_string();
    let entry = SnapshotMessage { subject: name.as_bytes(), payload: text.as_bytes(), ..Default::default() };
    write_entry(writer, &entry).await
}

pub(super) async fn write_entry(
    writer: &mut FrameWriter<impl ChunkSink>,
    entry: &SnapshotMessage<'_>,
) -> Result<(), SnapshotError> {
    let mut header = Vec::with_capacity(MAX_ENTRY_HEADER_BYTES);
    put_unsigned(&mut header, entry.subject.len() as u64);
    put_signed(&mut header, entry.time_nanos);
    put_unsigned(&mut header, entry.seq);
    put_unsigned(&mut header, entry.headers.len() as u64);
    put_unsigned(&mut header, entry.payload.len() as u64);
    for part in [header.as_slice(), entry.subject, entry.headers, entry.payload] {
        writer.write(part).await?;
    }
    Ok(())
}
