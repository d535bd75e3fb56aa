//! The snapshot format of servers before 2.15: a tar file of the stream's store, as defined in `server/filestore.go`
//! of nats-server.
//!
//! ```text
//!  meta.inf, meta.sum                   the configuration and its checksum
//!  msgs/N.blk                           blocks of message records
//!  msgs/index.db                        optional, because the server can rebuild it from the blocks
//!  obs/NAME/{meta.inf,meta.sum,o.dat}   the configuration and the state of each consumer
//! ```
//!
//! A record has these little-endian fields, with their sizes in bytes: length (4), sequence (8), time (8), subject
//! length (2), subject, header length (4) and headers if there are any, payload, checksum (8).

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use forest_core::nats::account::unqualified;
use forest_core::nats::monitor::{ConsumerConfig, StreamConfig};
use highway::{HighwayHash as _, HighwayHasher, Key};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::frames::{ChunkSink, ChunkSource, FrameReader, FrameWriter};
use crate::snapshot::consumer_state::StoredConsumerState;
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::{SnapshotError, StreamBackupRecord};

const TAR_BLOCK_BYTES: usize = 512;
const CONSUMER_DIR: &str = "obs/";
const CONSUMER_STATE_SUFFIX: &str = "/o.dat";
const RECORD_PREFIX_BYTES: usize = 22;
const LENGTH_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 8;
/// The flag in a record's length that announces headers.
const HAS_HEADERS: u32 = 1 << 31;
/// The flag in a record's sequence that marks the place of a removed message.
const ERASED: u64 = 1 << 63;
/// The flag in a record's sequence that deletes an earlier record.
const TOMBSTONE: u64 = 1 << 62;
/// Size limit of a written block, which is the server's own for a KV bucket.
const MAX_BLOCK_BYTES: usize = 4 << 20;
/// Limit for the sequences that a written block spans, because the server needs memory for each, even a deleted one.
const MAX_BLOCK_SEQUENCES: u64 = 1 << 17;
const INVALID_RECORD: SnapshotError = SnapshotError::Malformed("it has an invalid message record");
const INVALID_HEADER: SnapshotError = SnapshotError::Malformed("it has an invalid tar header");

/// Returns the size of the record of `message` in bytes. The size of a file stream is the sum of these.
pub(crate) fn record_bytes(message: &SnapshotMessage<'_>) -> usize {
    let header_bytes = if message.headers.is_empty() { 0 } else { LENGTH_BYTES + message.headers.len() };
    RECORD_PREFIX_BYTES + message.subject.len() + header_bytes + message.payload.len() + CHECKSUM_BYTES
}

/// The facts that [`copy_messages`] has gathered.
#[derive(Debug, Default)]
pub(crate) struct CopiedStoreFiles {
    /// The highest sequence in the blocks, including those of removed messages.
    pub last_seq: u64,
    /// The state of each consumer that the snapshot had, by name.
    pub consumer_states: BTreeMap<String, StoredConsumerState>,
}

/// Copies all files except those of consumers, and leaves the tar file open for [`write_consumers_and_end`].
///
/// The stream's own configuration is replaced with `config`, which has no creation time. A restored stream then counts
/// as a new one on every server version, and not as the old one that has lost messages.
///
/// `on_message` is called for each message record. Those include deleted messages that are still in their blocks.
///
/// # Errors
/// Fails if a record has a wrong checksum. The server sends a damaged block of `stream` as it is.
pub(crate) async fn copy_messages(
    stream: &str,
    config: &StreamConfig,
    mut reader: FrameReader<impl ChunkSource>,
    writer: &mut FrameWriter<impl ChunkSink>,
    mut on_message: impl FnMut(&SnapshotMessage<'_>),
) -> Result<CopiedStoreFiles, SnapshotError> {
    let mut copied = CopiedStoreFiles::default();
    write_config(writer, "", stream, &json!(config)).await?;

    while let Some(file) = peek_file_header(&mut reader).await? {
        let padded_bytes = file.bytes.next_multiple_of(TAR_BLOCK_BYTES);
        if file.path.starts_with(CONSUMER_DIR) || ["meta.inf", "meta.sum"].contains(&file.path.as_str()) {
            reader.flush_kept(writer).await?;
            reader.skip(file.header_bytes);
            let content = &reader.peek(padded_bytes).await?[..file.bytes];
            if let Some(path) = file.path.strip_prefix(CONSUMER_DIR)
                && let Some(name) = path.strip_suffix(CONSUMER_STATE_SUFFIX)
                && let Some(state) = StoredConsumerState::decode(content)
            {
                copied.consumer_states.insert(name.to_owned(), state);
            }
            reader.skip(padded_bytes);
            continue;
        }

        reader.keep(file.header_bytes, writer).await?;
        if file.path == "errors.txt" {
            // The status of the server's closing message can miss this failure.
            return Err(SnapshotError::BrokenOff(
                String::from_utf8_lossy(reader.peek(file.bytes).await?).into(),
            ));
        }

        let mut offset = 0;
        let block_index = file.path.strip_prefix("msgs/").and_then(|name| name.strip_suffix(".blk"));
        let block_hasher = block_index.map(|index| keyed_hasher(&format!("{stream}-{index}")));
        while let Some(hasher) = &block_hasher
            && offset < file.bytes
        {
            let length = (reader.peek(LENGTH_BYTES).await?.get_u32_le() & !HAS_HEADERS) as usize;
            if length > file.bytes - offset {
                return Err(INVALID_RECORD);
            }
            let record = reader.peek(length).await?;
            let message = parse_record(record).ok_or(INVALID_RECORD)?;

            copied.last_seq = copied.last_seq.max(message.seq & !(ERASED | TOMBSTONE));
            if message.seq != 0 && message.seq & (ERASED | TOMBSTONE) == 0 {
                if !record.ends_with(&record_checksum(hasher, &message).to_le_bytes()) {
                    return Err(INVALID_RECORD);
                }
                on_message(&message);
            }

            reader.keep(length, writer).await?;
            offset += length;
        }
        reader.keep(padded_bytes - offset, writer).await?;
    }

    reader.flush_kept(writer).await?;
    reader.finish().await?;
    Ok(copied)
}

struct TarFileHeader {
    path: String,
    /// Size of the header with its extensions.
    header_bytes: usize,
    /// Size of the content without padding.
    bytes: usize,
}

/// Returns the header of the next file, or `None` at the end of the tar file.
async fn peek_file_header(
    reader: &mut FrameReader<impl ChunkSource>,
) -> Result<Option<TarFileHeader>, SnapshotError> {
    let mut header_bytes = 0;
    let mut long_path = None;
    loop {
        let block = &reader.peek(header_bytes + TAR_BLOCK_BYTES).await?[header_bytes..];
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        header_bytes += TAR_BLOCK_BYTES;
        let header = tar::Header::from_byte_slice(block);
        let bytes =
            header.entry_size().ok().and_then(|size| u32::try_from(size).ok()).ok_or(INVALID_HEADER)?
                as usize;
        let kind = header.entry_type();
        if kind.is_file() {
            let path =
                long_path.unwrap_or_else(|| String::from_utf8_lossy(&header.path_bytes()).into_owned());
            return Ok(Some(TarFileHeader { path, header_bytes, bytes }));
        }

        let extension = &reader.peek(header_bytes + bytes).await?[header_bytes..];
        let path = match kind {
            tar::EntryType::GNULongName => extension.strip_suffix(&[0]),
            tar::EntryType::XHeader => {
                let mut fields = tar::PaxExtensions::new(extension).flatten();
                fields.find(|field| field.key_bytes() == b"path").map(|field| field.value_bytes())
            }
            _ => return Err(INVALID_HEADER),
        };
        long_path = path.map(|path| String::from_utf8_lossy(path).into_owned());
        header_bytes += bytes.next_multiple_of(TAR_BLOCK_BYTES);
    }
}

fn record_checksum(block_hasher: &HighwayHasher, message: &SnapshotMessage<'_>) -> u64 {
    let mut hasher = block_hasher.clone();
    hasher.append(&message.seq.to_le_bytes());
    hasher.append(&message.time_nanos.to_le_bytes());
    for part in [message.subject, message.headers, message.payload] {
        hasher.append(part);
    }
    hasher.finalize64()
}

fn parse_record(record: &[u8]) -> Option<SnapshotMessage<'_>> {
    let (mut prefix, rest) = record.split_at_checked(RECORD_PREFIX_BYTES)?;
    let has_headers = prefix.get_u32_le() & HAS_HEADERS != 0;
    let seq = prefix.get_u64_le();
    let time_nanos = prefix.get_i64_le();
    let (subject, mut rest) = rest.split_at_checked(prefix.get_u16_le().into())?;
    let header_bytes = if has_headers { rest.try_get_u32_le().ok()? } else { 0 };
    let (headers, rest) = rest.split_at_checked(header_bytes as usize)?;
    let payload = &rest[..rest.len().checked_sub(CHECKSUM_BYTES)?];
    Some(SnapshotMessage { seq, time_nanos, subject, headers, payload })
}

/// Packs messages into block files.
#[derive(Default)]
pub(super) struct MessageBlockBuilder {
    stream: String,
    /// The number in the current block's file name.
    index: u32,
    /// An empty hasher with the key of the current block.
    hasher: HighwayHasher,
    records: Vec<u8>,
    block_first_seq: u64,
    last_seq: u64,
}

impl MessageBlockBuilder {
    pub(super) fn new(stream: &str) -> Self {
        Self { stream: stream.to_owned(), ..Self::default() }
    }

    pub(super) async fn append(
        &mut self,
        writer: &mut FrameWriter<impl ChunkSink>,
        message: &SnapshotMessage<'_>,
    ) -> Result<(), SnapshotError> {
        let seq = message.seq & !ERASED;
        if seq <= self.last_seq {
            return Err(SnapshotError::Malformed("its messages are out of order"));
        }
        self.last_seq = seq;
        let is_full = self.records.len() + record_bytes(message) > MAX_BLOCK_BYTES;
        if is_full || seq - self.block_first_seq >= MAX_BLOCK_SEQUENCES {
            self.write_block(writer).await?;
        }
        if self.records.is_empty() {
            self.index += 1;
            self.hasher = keyed_hasher(&format!("{}-{}", self.stream, self.index));
            self.block_first_seq = seq;
        }
        self.push_record(message).ok_or(INVALID_RECORD)
    }

    /// Writes the last block. If the stream's last message has been deleted, a placeholder keeps its sequence and time.
    pub(super) async fn finish(
        mut self,
        writer: &mut FrameWriter<impl ChunkSink>,
        record: &StreamBackupRecord,
    ) -> Result<(), SnapshotError> {
        if record.contents.last_seq > self.last_seq {
            let time_nanos = record.last_message_at.and_then(|time| time.as_nanosecond().try_into().ok());
            let placeholder = SnapshotMessage {
                seq: record.contents.last_seq | ERASED,
                time_nanos: time_nanos.unwrap_or_default(),
                ..Default::default()
            };
            self.append(writer, &placeholder).await?;
        }
        self.write_block(writer).await
    }

    /// Returns `None` if a part of the message is too long for its length field.
    fn push_record(&mut self, message: &SnapshotMessage<'_>) -> Option<()> {
        let flags = if message.headers.is_empty() { 0 } else { HAS_HEADERS };
        self.records.put_u32_le(u32::try_from(record_bytes(message)).ok()? | flags);
        self.records.put_u64_le(message.seq);
        self.records.put_i64_le(message.time_nanos);
        self.records.put_u16_le(message.subject.len().try_into().ok()?);
        self.records.put_slice(message.subject);
        if !message.headers.is_empty() {
            self.records.put_u32_le(message.headers.len().try_into().ok()?);
            self.records.put_slice(message.headers);
        }
        self.records.put_slice(message.payload);
        self.records.put_u64_le(record_checksum(&self.hasher, message));
        Some(())
    }

    async fn write_block(&mut self, writer: &mut FrameWriter<impl ChunkSink>) -> Result<(), SnapshotError> {
        if !self.records.is_empty() {
            write_file(writer, &format!("msgs/{}.blk", self.index), &self.records).await?;
            self.records.clear();
        }
        Ok(())
    }
}

pub(super) async fn write_stream_config(
    writer: &mut FrameWriter<impl ChunkSink>,
    record: &StreamBackupRecord,
) -> Result<(), SnapshotError> {
    write_config(writer, "", unqualified(&record.name), &json!(record.config)).await
}

/// Writes the files of the consumers in `record`, and ends the tar file.
///
/// Every consumer gets file storage, because the server would not read the state of one with `mem_storage`.
pub(crate) async fn write_consumers_and_end(
    writer: &mut FrameWriter<impl ChunkSink>,
    record: &StreamBackupRecord,
) -> Result<(), SnapshotError> {
    for consumer in &record.consumers {
        let name = &consumer.name;
        let mut config = ConsumerConfig { mem_storage: false, ..consumer.config.clone() };
        config.other.insert("Name".to_owned(), json!(name));
        let dir = format!("{CONSUMER_DIR}{name}");
        write_config(
            writer,
            &format!("{dir}/"),
            &format!("{}/{name}", unqualified(&record.name)),
            &json!(config),
        )
        .await?;
        write_file(writer, &format!("{dir}{CONSUMER_STATE_SUFFIX}"), &consumer.state.encode()).await?;
    }
    writer.write(&[0; 2 * TAR_BLOCK_BYTES]).await
}

async fn write_config(
    writer: &mut FrameWriter<impl ChunkSink>,
    path_prefix: &str,
    checksum_key: &str,
    config: &Value,
) -> Result<(), SnapshotError> {
    let text = config.to_string();
    let checksum = const_hex::encode(keyed_hasher(checksum_key).hash64(text.as_bytes()).to_le_bytes());
    write_file(writer, &format!("{path_prefix}meta.inf"), text.as_bytes()).await?;
    write_file(writer, &format!("{path_prefix}meta.sum"), checksum.as_bytes()).await
}

async fn write_file(
    writer: &mut FrameWriter<impl ChunkSink>,
    path: &str,
    content: &[u8],
) -> Result<(), SnapshotError> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o600);
    header.set_size(content.len() as u64);
    // The builder renders only the header and the extension for a long path, which saves a copy of the content.
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, path, std::io::empty()).map_err(SnapshotError::from_io)?;
    writer.write(builder.get_ref()).await?;
    writer.write(content).await?;
    let padding_bytes = content.len().next_multiple_of(TAR_BLOCK_BYTES) - content.len();
    writer.write(&[0; TAR_BLOCK_BYTES][..padding_bytes]).await
}

/// Returns the hasher for the checksums of the object `name`. Its key is the SHA-256 digest of that name.
fn keyed_hasher(name: &str) -> HighwayHasher {
    let digest = Sha256::digest(name);
    let mut words = &digest[..];
    HighwayHasher::new(Key(std::array::from_fn(|_| words.get_u64_le())))
}
