//! The ranges of messages into which the archive of a stream is split, so that later backups can refer to them.
//!
//! ```text
//!   start.s2 (state and consumers) │ range │ range │ … │ end.s2
//! ```
//!
//! Each file is compressed and encrypted by itself, and never changes. Decrypted and joined in this order, the files are
//! a snapshot that nats-server restores.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{FileDigest, SnapshotFileKind, snapshot_file_path};
use crate::backup_location::BackupId;

/// The files that follow the start of a split archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitArchive {
    /// The creation time of the stream, which tells it from a later one of the same name.
    pub stream_created_at: Option<Timestamp>,
    /// The last sequence of the stream, even if that message has been deleted.
    pub last_seq: u64,
    /// All ranges in ascending order, whichever backup wrote them.
    pub ranges: Vec<StoredRange>,
    /// See [`SnapshotFileKind::End`].
    pub end: FileDigest,
}

impl SplitArchive {
    /// Returns whether the ranges ascend and hold exactly this many `messages`. The server would take the messages of
    /// an omitted range for deleted.
    pub(super) fn holds_exactly(&self, messages: u64) -> bool {
        let ranges = || self.ranges.iter().map(|range| range.contents);
        ranges().all(|range| range.first_seq <= range.last_seq)
            && ranges().is_sorted_by(|earlier, later| earlier.last_seq < later.first_seq)
            && ranges().map(|range| range.messages).try_fold(0, u64::checked_add) == Some(messages)
    }
}

/// The file of one range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRange {
    /// The backup that wrote the file.
    pub copied_by: BackupId,
    /// The number of the stream within that backup.
    pub index: usize,
    /// The messages in the file.
    pub contents: MessageRange,
    /// The range's own key, encrypted to the backup's recipients, in hexadecimal.
    pub wrapped_key: String,
    /// The size and digest of the file.
    pub file: FileDigest,
}

impl StoredRange {
    /// Returns the path of this range of `stream`, relative to the repository.
    #[must_use]
    pub fn path(&self, stream: &str) -> String {
        snapshot_file_path(
            &self.copied_by,
            self.index,
            stream,
            SnapshotFileKind::Range(self.contents.first_seq),
        )
    }
}

/// The facts that a node needs to reuse a range, whose file it cannot decrypt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageRange {
    /// Sequence number of the first message.
    pub first_seq: u64,
    /// Sequence number of the last message.
    pub last_seq: u64,
    /// The time at which the last message was stored.
    pub last_message_at: Option<Timestamp>,
    /// Number of messages.
    pub messages: u64,
    /// A hash of the gaps between the sequences, or `None` if none was recorded. It only serves to decide on reuse.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gaps_digest: Option<u64>,
    /// Whether a message has a `Nats-TTL` header with a duration.
    pub has_ttl_duration: bool,
    /// Whether a message has the header `Nats-TTL: never`.
    pub has_ttl_never: bool,
    /// Uncompressed size of the messages in bytes.
    pub bytes: u64,
    /// Size of the largest message with its headers, in bytes.
    pub largest_message_bytes: u64,
}
