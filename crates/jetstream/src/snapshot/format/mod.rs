//! Reads and writes the two formats in which nats-server takes and restores snapshots. Both are S2 streams.

pub(crate) mod archive;
pub(crate) mod frames;
pub(crate) mod store_files;
#[cfg(test)]
mod tests;

use forest_core::nats::account::unqualified;
use frames::{ChunkSink, FrameWriter};
use store_files::MessageBlockBuilder;

use super::SnapshotError;
use super::message::SnapshotMessage;
use super::record::{SnapshotFormat, StreamBackupRecord};

/// Writes a snapshot from messages in ascending order.
pub(crate) struct SnapshotWriter<K> {
    pub frames: FrameWriter<K>,
    /// The current message block. It is `None` for an archive.
    blocks: Option<MessageBlockBuilder>,
}

impl<K: ChunkSink> SnapshotWriter<K> {
    /// Starts the snapshot that `record` describes.
    pub(crate) async fn start(
        mut frames: FrameWriter<K>,
        record: &StreamBackupRecord,
    ) -> Result<Self, SnapshotError> {
        let blocks = match record.format {
            SnapshotFormat::Archive => {
                archive::write_preamble(&mut frames, record).await?;
                None
            }
            SnapshotFormat::StoreFiles => {
                store_files::write_stream_config(&mut frames, record).await?;
                Some(MessageBlockBuilder::new(unqualified(&record.name)))
            }
        };
        Ok(Self { frames, blocks })
    }

    pub(crate) async fn write_message(&mut self, message: &SnapshotMessage<'_>) -> Result<(), SnapshotError> {
        match &mut self.blocks {
            Some(blocks) => blocks.append(&mut self.frames, message).await,
            None => archive::write_entry(&mut self.frames, message).await,
        }
    }

    /// Completes the snapshot, which `record` now describes, and returns its sink.
    pub(crate) async fn finish(mut self, record: &StreamBackupRecord) -> Result<K, SnapshotError> {
        match self.blocks {
            Some(blocks) => {
                blocks.finish(&mut self.frames, record).await?;
                store_files::write_consumers_and_end(&mut self.frames, record).await?;
            }
            None => archive::write_entry(&mut self.frames, &SnapshotMessage::default()).await?,
        }
        self.frames.finish().await
    }
}
