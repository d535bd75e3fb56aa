//! Cuts a stream snapshot into chunks that the server can store before its restore times out.
//!
//! nats-server 2.15 stores a restored stream message by message, and with `sync_interval: always` it syncs each one. It
//! accepts the next chunk only after it has stored the previous S2 block, and aborts a restore that accepts nothing for
//! five seconds (`processStreamRestore` in its source). The blocks of a snapshot hold 1 MiB, which can be tens of
//! thousands of messages. Smaller chunks alone do not help, so the snapshot is compressed again with small blocks.

use std::io::{self, Read, Write as _};

/// Uncompressed bytes in one chunk. These are at most a few hundred messages, so that a sync may take over 10 ms.
const BLOCK_BYTES: usize = 8 << 10;

/// Reads a snapshot, and returns it as chunks that each hold one small S2 block.
pub struct RestoreChunkReader<R: Read> {
    decoder: minlz::Reader<R>,
    encoder: minlz::Writer<Vec<u8>>,
}

impl<R: Read> RestoreChunkReader<R> {
    /// Creates a reader of `snapshot`, which holds the bytes that `STREAM.SNAPSHOT` delivered.
    pub fn new(snapshot: R) -> Self {
        Self {
            decoder: minlz::Reader::new(snapshot),
            encoder: minlz::Writer::with_block_size(Vec::new(), BLOCK_BYTES),
        }
    }

    /// Returns the next chunk. The chunk after the last one is empty, which is also how a restore is ended.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read or is damaged.
    pub fn next_chunk(&mut self) -> io::Result<Vec<u8>> {
        io::copy(&mut (&mut self.decoder).take(BLOCK_BYTES as u64), &mut self.encoder)?;
        self.encoder.flush()?;
        Ok(std::mem::take(self.encoder.get_mut()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(compressed: &[u8]) -> Vec<u8> {
        let mut decoded = Vec::new();
        minlz::Reader::new(compressed).read_to_end(&mut decoded).unwrap();
        decoded
    }

    #[test]
    fn each_chunk_of_a_highly_compressed_snapshot_adds_one_small_block() {
        let content = b"orders.new ".repeat(5_000);
        let mut snapshot = Vec::new();
        minlz::Writer::new(&mut snapshot).write_all(&content).unwrap();
        let mut reader = RestoreChunkReader::new(snapshot.as_slice());

        let mut sent = Vec::new();
        for count in 1..=content.len().div_ceil(BLOCK_BYTES) {
            sent.extend(reader.next_chunk().unwrap());
            assert_eq!(decode(&sent), content[..content.len().min(count * BLOCK_BYTES)]);
        }

        assert!(reader.next_chunk().unwrap().is_empty());
    }
}
