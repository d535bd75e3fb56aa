use std::io::{self, Read, Write as _};

use forest_core::nats::monitor::ConsumerPosition;
use forest_core::streams::StreamContents;
use proptest::prelude::*;

use super::frames::{FrameReader, SnapshotFile};
use super::*;
use crate::snapshot::SnapshotSource;
use crate::snapshot::consumer_state::{PendingDelivery, StoredConsumerState};
use crate::snapshot::record::ConsumerBackupRecord;
use crate::snapshot::restore::send::send_snapshot;

const SMALL_FRAME_BYTES: usize = 4096;
const SEQUENCES: [u64; 3] = [3, 4, 900_000];

impl SnapshotSource for Vec<u8> {
    fn open(&self, _stream: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.as_slice()))
    }
}

fn compress(content: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    minlz::Writer::with_block_size(&mut compressed, SMALL_FRAME_BYTES).write_all(content).unwrap();
    compressed
}

fn decompress(compressed: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    minlz::Reader::new(compressed).read_to_end(&mut content).unwrap();
    content
}

fn message(seq: u64) -> SnapshotMessage<'static> {
    let headers: &[u8] = if seq == 4 { b"NATS/1.0\r\nk: v\r\n\r\n" } else { b"" };
    SnapshotMessage {
        seq,
        time_nanos: 1_700_000_000_000_000_001,
        subject: b"a.b",
        headers,
        payload: &[7; 5000],
    }
}

fn record(format: SnapshotFormat) -> StreamBackupRecord {
    let state = StoredConsumerState {
        delivered: ConsumerPosition { consumer_seq: 9, stream_seq: 4 },
        ack_floor: ConsumerPosition { consumer_seq: 2, stream_seq: 3 },
        pending: [(4, PendingDelivery { sequence: 3, timestamp: 1_700_000_000_000_000_000 })].into(),
        redelivered: [(1, 5), (4, 2)].into(),
    };
    StreamBackupRecord {
        name: "ORDERS".to_owned(),
        format,
        contents: StreamContents { last_seq: 900_005, ..Default::default() },
        consumers: vec![ConsumerBackupRecord { name: "c".repeat(200), state, ..Default::default() }],
        ..Default::default()
    }
}

async fn write_snapshot(record: &StreamBackupRecord) -> Vec<u8> {
    let frames = FrameWriter::new(SnapshotFile(Vec::new()), SMALL_FRAME_BYTES);
    let mut writer = SnapshotWriter::start(frames, record).await.unwrap();
    for seq in SEQUENCES {
        writer.write_message(&message(seq)).await.unwrap();
    }
    writer.finish(record).await.unwrap().0
}

#[tokio::test]
async fn archive_converted_to_store_files_keeps_messages_last_sequence_and_consumer_state() {
    let archive = write_snapshot(&record(SnapshotFormat::Archive)).await;
    let restored = record(SnapshotFormat::StoreFiles);
    let mut converted = Vec::new();

    send_snapshot(&archive, SnapshotFormat::Archive, &restored, SnapshotFile(&mut converted), |_| {})
        .await
        .unwrap();

    let reader = FrameReader::new(SnapshotFile(converted.as_slice()));
    let mut writer = FrameWriter::new(SnapshotFile(io::sink()), SMALL_FRAME_BYTES);
    let mut expected = SEQUENCES.into_iter().map(message);
    let files = store_files::copy_messages("ORDERS", &restored.config, reader, &mut writer, |read| {
        assert_eq!(*read, expected.next().unwrap());
    });
    let files = files.await.unwrap();
    assert_eq!(expected.next(), None);
    assert_eq!(files.last_seq, 900_005);
    assert_eq!(files.consumer_states[&restored.consumers[0].name], restored.consumers[0].state);
}

#[tokio::test]
async fn truncated_snapshot_is_refused_in_both_formats() {
    for format in [SnapshotFormat::Archive, SnapshotFormat::StoreFiles] {
        let record = record(format);
        let content = decompress(&write_snapshot(&record).await);
        for length in (0..content.len() - 512).step_by(256) {
            let truncated = compress(&content[..length]);
            let result = send_snapshot(&truncated, format, &record, SnapshotFile(io::sink()), |_| {}).await;
            assert!(matches!(result, Err(SnapshotError::Malformed(_))), "{format:?} cut at {length}");
        }
    }
}

#[tokio::test]
async fn message_block_with_a_flipped_bit_is_refused() {
    let record = record(SnapshotFormat::StoreFiles);
    let mut content = decompress(&write_snapshot(&record).await);
    let payload_start = content.windows(100).position(|bytes| bytes == [7; 100]).unwrap();
    content[payload_start] ^= 1;

    let result =
        send_snapshot(&compress(&content), record.format, &record, SnapshotFile(io::sink()), |_| {}).await;

    assert!(matches!(result, Err(SnapshotError::Malformed(_))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn edited_stream_has_exactly_the_kept_and_the_inserted_bytes(
        edits in prop::collection::vec((any::<bool>(), prop_oneof![Just(SMALL_FRAME_BYTES), 0..10_000_usize]), 1..12),
    ) {
        let content: Vec<u8> = (0..251).cycle().take(edits.iter().map(|(_, length)| length).sum()).collect();
        let compressed = compress(&content);
        let mut reader = FrameReader::new(SnapshotFile(compressed.as_slice()));
        let mut writer = FrameWriter::new(SnapshotFile(Vec::new()), SMALL_FRAME_BYTES);
        let mut expected = Vec::new();
        let mut offset = 0;
        let edited = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            for (is_kept, length) in edits {
                let item = &content[offset..offset + length];
                offset += length;
                assert_eq!(reader.peek(length).await.unwrap(), item);
                if is_kept {
                    reader.keep(length, &mut writer).await.unwrap();
                    expected.extend_from_slice(item);
                } else {
                    reader.flush_kept(&mut writer).await.unwrap();
                    reader.skip(length);
                    writer.write(b"new").await.unwrap();
                    expected.extend_from_slice(b"new");
                }
            }
            reader.flush_kept(&mut writer).await.unwrap();
            writer.write(b"end").await.unwrap();
            expected.extend_from_slice(b"end");
            writer.finish().await.unwrap().0
        });
        prop_assert_eq!(decompress(&edited), expected);
    }
}
