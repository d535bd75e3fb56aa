//! Edits an S2 stream without compressing all of it again.
//!
//! The stream consists of [independent frames](https://github.com/google/snappy/blob/main/framing_format.txt). A frame
//! whose whole content is kept is copied as it is, so only the frames around an edit cost compression time. The frames'
//! checksums are not verified here, because a backup has a digest of the whole file.

use std::collections::VecDeque;
use std::io::{Read, Write};

use bytes::{Buf as _, Bytes, BytesMut};

use crate::snapshot::SnapshotError;

/// Uncompressed bytes in a frame, as in the snapshots of nats-server.
pub(crate) const DEFAULT_FRAME_BYTES: usize = 1 << 20;
/// The format's limit for the uncompressed bytes in a frame.
const MAX_FRAME_BYTES: usize = 4 << 20;
/// Limit for one item of a snapshot, which is twice the highest `max_payload` that nats-server accepts by default.
const MAX_ITEM_BYTES: usize = 128 << 20;
const FILE_CHUNK_BYTES: usize = 256 << 10;
/// The frame that starts a stream. It has no content, and may be repeated between any two frames.
pub(crate) const STREAM_IDENTIFIER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
const FRAME_HEADER_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;
const COMPRESSED_FRAME: u8 = 0;
const UNCOMPRESSED_FRAME: u8 = 1;
/// Frames of this type and above have no content.
const FIRST_SKIPPABLE_FRAME: u8 = 0x80;
const TRUNCATED: SnapshotError = SnapshotError::Malformed("it is truncated");
const INVALID_FRAME: SnapshotError = SnapshotError::Malformed("it has an invalid S2 frame");

/// A supplier of a compressed snapshot.
pub(crate) trait ChunkSource {
    /// Returns the next bytes. They are empty at the end.
    async fn next_chunk(&mut self) -> Result<Bytes, SnapshotError>;
}

/// A receiver of a compressed snapshot.
pub trait ChunkSink {
    /// Writes one or more whole frames.
    ///
    /// # Errors
    /// Fails if the receiver accepts no more data.
    fn write_chunk(&mut self, chunk: Bytes) -> impl Future<Output = Result<(), SnapshotError>>;
}

/// A snapshot behind a blocking reader or writer.
pub(crate) struct SnapshotFile<T>(pub T);

impl<R: Read> ChunkSource for SnapshotFile<R> {
    async fn next_chunk(&mut self) -> Result<Bytes, SnapshotError> {
        // Reading never waits for the runtime, so a cancellation would otherwise go unnoticed.
        tokio::task::yield_now().await;
        let mut chunk = Vec::with_capacity(FILE_CHUNK_BYTES);
        self.0
            .by_ref()
            .take(FILE_CHUNK_BYTES as u64)
            .read_to_end(&mut chunk)
            .map_err(SnapshotError::from_io)?;
        Ok(chunk.into())
    }
}

impl<W: Write> ChunkSink for SnapshotFile<W> {
    async fn write_chunk(&mut self, chunk: Bytes) -> Result<(), SnapshotError> {
        self.0.write_all(&chunk).map_err(SnapshotError::from_io)
    }
}

struct BufferedFrame {
    encoded: Bytes,
    content_bytes: usize,
}

/// Reads the content of an S2 stream. The caller peeks at each item, and then either keeps or skips it.
pub(crate) struct FrameReader<S> {
    source: S,
    has_source_ended: bool,
    /// Received bytes that are not yet part of `frames`.
    input: BytesMut,
    frames: VecDeque<BufferedFrame>,
    /// The content of `frames`.
    content: BytesMut,
    /// The read position in `content`. It is always within the first frame.
    position: usize,
    /// The content from here to `position` has been kept, but not written yet.
    kept_from: usize,
}

impl<S: ChunkSource> FrameReader<S> {
    pub(crate) fn new(source: S) -> Self {
        Self {
            source,
            has_source_ended: false,
            input: BytesMut::new(),
            frames: VecDeque::new(),
            content: BytesMut::new(),
            position: 0,
            kept_from: 0,
        }
    }

    /// Returns the next `length` bytes without consuming them, or fewer at the end of the stream.
    pub(crate) async fn peek_up_to(&mut self, length: usize) -> Result<&[u8], SnapshotError> {
        if length > MAX_ITEM_BYTES {
            return Err(SnapshotError::Malformed("it has an implausibly large entry"));
        }
        let end = self.position + length;
        while self.content.len() < end && self.read_frame().await? {}
        Ok(&self.content[self.position..end.min(self.content.len())])
    }

    /// Returns the next `length` bytes without consuming them.
    pub(crate) async fn peek(&mut self, length: usize) -> Result<&[u8], SnapshotError> {
        self.peek_up_to(length).await?.get(..length).ok_or(TRUNCATED)
    }

    /// Drops `length` bytes that have been peeked at. After [`Self::keep`], call [`Self::flush_kept`] first.
    pub(crate) fn skip(&mut self, length: usize) {
        assert_eq!(self.kept_from, self.position, "kept bytes would be lost");
        self.position += length;
        while self.pop_consumed_frame().is_some() {}
        self.kept_from = self.position;
    }

    /// Copies the next `length` bytes to `writer`. The last of them are held back until their frame is complete.
    pub(crate) async fn keep(
        &mut self,
        mut length: usize,
        writer: &mut FrameWriter<impl ChunkSink>,
    ) -> Result<(), SnapshotError> {
        while length > 0 {
            let step = self.peek(length.min(DEFAULT_FRAME_BYTES)).await?.len();
            self.position += step;
            length -= step;
            while let Some((encoded, content)) = self.pop_consumed_frame() {
                match std::mem::take(&mut self.kept_from) {
                    0 => writer.write_frame(encoded).await?,
                    start => writer.write(&content[start..]).await?,
                }
            }
        }
        Ok(())
    }

    /// Writes the bytes that [`Self::keep`] has held back.
    pub(crate) async fn flush_kept(
        &mut self,
        writer: &mut FrameWriter<impl ChunkSink>,
    ) -> Result<(), SnapshotError> {
        let start = std::mem::replace(&mut self.kept_from, self.position);
        writer.write(&self.content[start..self.position]).await
    }

    /// Reads the source to its end, where a server reports a failure and a backup reports a wrong digest.
    pub(crate) async fn finish(mut self) -> Result<(), SnapshotError> {
        while !self.has_source_ended {
            self.has_source_ended = self.source.next_chunk().await?.is_empty();
        }
        Ok(())
    }

    /// Removes the first frame if the position is past it, and returns it in encoded and in decoded form.
    fn pop_consumed_frame(&mut self) -> Option<(Bytes, BytesMut)> {
        let frame = self.frames.pop_front_if(|frame| frame.content_bytes <= self.position)?;
        self.position -= frame.content_bytes;
        Some((frame.encoded, self.content.split_to(frame.content_bytes)))
    }

    /// Decodes one more frame. Returns `false` at the end of the stream.
    async fn read_frame(&mut self) -> Result<bool, SnapshotError> {
        if !self.fill_input(FRAME_HEADER_BYTES).await? {
            return if self.input.is_empty() { Ok(false) } else { Err(TRUNCATED) };
        }

        let kind = self.input[0];
        let length = FRAME_HEADER_BYTES + ((&self.input[..]).get_u32_le() >> 8) as usize;
        if !self.fill_input(length).await? {
            return Err(TRUNCATED);
        }
        let encoded = self.input.split_to(length).freeze();
        if kind >= FIRST_SKIPPABLE_FRAME {
            return Ok(true);
        }

        let body = encoded.get(FRAME_HEADER_BYTES + CHECKSUM_BYTES..).ok_or(INVALID_FRAME)?;
        let start = self.content.len();
        match kind {
            UNCOMPRESSED_FRAME => self.content.extend_from_slice(body),
            COMPRESSED_FRAME => {
                let lengths = minlz::decode_len(body).ok().filter(|(bytes, _)| *bytes <= MAX_FRAME_BYTES);
                let (content_bytes, _) = lengths.ok_or(INVALID_FRAME)?;
                self.content.resize(start + content_bytes, 0);
                minlz::decode_into(&mut self.content[start..], body).map_err(|_| INVALID_FRAME)?;
            }
            _ => return Err(INVALID_FRAME),
        }
        self.frames.push_back(BufferedFrame { encoded, content_bytes: self.content.len() - start });
        Ok(true)
    }

    /// Returns whether `input` could be filled to `length` bytes.
    async fn fill_input(&mut self, length: usize) -> Result<bool, SnapshotError> {
        while self.input.len() < length && !self.has_source_ended {
            let chunk = self.source.next_chunk().await?;
            self.has_source_ended = chunk.is_empty();
            self.input.reserve(length - self.input.len() + chunk.len());
            self.input.extend_from_slice(&chunk);
        }
        Ok(self.input.len() >= length)
    }
}

/// Writes an S2 stream. Each chunk that it passes to its sink has at most one frame with content.
pub(crate) struct FrameWriter<K> {
    sink: K,
    encoder: minlz::Writer<Vec<u8>>,
    frame_bytes: usize,
    has_started: bool,
}

impl<K: ChunkSink> FrameWriter<K> {
    /// Creates a writer that puts `frame_bytes` of content into each frame that it compresses.
    pub(crate) fn new(sink: K, frame_bytes: usize) -> Self {
        let encoder = minlz::Writer::with_block_size(Vec::new(), frame_bytes);
        Self { sink, encoder, frame_bytes, has_started: false }
    }

    pub(crate) async fn write(&mut self, content: &[u8]) -> Result<(), SnapshotError> {
        for piece in content.chunks(self.frame_bytes) {
            self.encoder.write_all(piece).map_err(SnapshotError::from_io)?;
            self.send_encoded().await?;
        }
        Ok(())
    }

    /// Writes the remaining content, and returns the sink.
    pub(crate) async fn finish(mut self) -> Result<K, SnapshotError> {
        self.flush().await?;
        Ok(self.sink)
    }

    /// Ends the S2 stream, and returns the sink. Later content forms a stream that can be read by itself.
    pub(crate) async fn cut(&mut self) -> Result<&mut K, SnapshotError> {
        self.flush().await?;
        self.encoder = minlz::Writer::with_block_size(Vec::new(), self.frame_bytes);
        self.has_started = false;
        Ok(&mut self.sink)
    }

    async fn write_frame(&mut self, encoded: Bytes) -> Result<(), SnapshotError> {
        self.flush().await?;
        if !std::mem::replace(&mut self.has_started, true) {
            // The encoder repeats the identifier before its own first frame, which the format allows.
            self.sink.write_chunk(Bytes::from_static(STREAM_IDENTIFIER)).await?;
        }
        self.sink.write_chunk(encoded).await
    }

    /// Ends the current frame.
    pub(crate) async fn flush(&mut self) -> Result<(), SnapshotError> {
        self.encoder.flush().map_err(SnapshotError::from_io)?;
        self.send_encoded().await
    }

    async fn send_encoded(&mut self) -> Result<(), SnapshotError> {
        if self.encoder.get_ref().is_empty() {
            return Ok(());
        }
        self.has_started = true;
        self.sink.write_chunk(std::mem::take(self.encoder.get_mut()).into()).await
    }
}
