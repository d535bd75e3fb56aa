//! The manifest of a backup, which lists its streams and their files.
//!
//! A manifest is not encrypted, because nodes need it to reuse snapshots and to delete old ones. It holds the names,
//! sizes, sequences and times of streams, but no subject, message or secret.

use std::fmt;

use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::time::Rfc3339Schema;
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FileDigest, SnapshotFileKind, SplitArchive, StoredRange, snapshot_file_path};
use crate::backup_location::BackupId;
use crate::signed_document::StatementSignature;
use crate::streams::format_name_list;

/// The version of the repository's layout and of the manifest. The signature covers the fields in their order, so any
/// change to them needs a new version.
pub const MANIFEST_FORMAT: u32 = 2;
/// Tolerated difference between the clocks of two machines.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

/// Everything that a backup consists of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    /// See [`MANIFEST_FORMAT`].
    pub format: u32,
    /// The description of the backup as a whole.
    pub backup: BackupSummary,
    /// The public age keys that can read the backup.
    pub recipients: Vec<String>,
    /// The copy of the signed document.
    pub document: FileDigest,
    /// The streams, in the order in which they were copied.
    pub streams: Vec<BackedUpStream>,
    /// The signature of the node that took the backup, which covers all other fields.
    pub signature: Option<StatementSignature>,
}

impl BackupManifest {
    /// Returns the path and the digest of every file that the backup needs, whichever backup wrote it.
    pub fn files(&self) -> impl Iterator<Item = (String, FileDigest)> {
        let document = (self.backup.id.document_path(), self.document);
        self.streams.iter().flat_map(BackedUpStream::files).chain([document])
    }
}

/// The description of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupSummary {
    /// The id of the backup.
    pub id: BackupId,
    /// The forest that was backed up.
    pub forest_id: ForestId,
    /// Distinguishes that forest from any other of the same name.
    pub instance: String,
    /// The node that took the backup.
    pub node_id: String,
    /// The start of the backup. It holds what was acknowledged before this time.
    #[schemars(with = "Rfc3339Schema")]
    pub started_at: Timestamp,
    /// Whether the schedule started the backup. Retention deletes only such backups.
    pub scheduled: bool,
    /// Whether the backup was limited to some streams.
    pub filtered: bool,
    /// Set only in a safety backup: the backup whose restore was about to replace these streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_restore_of: Option<BackupId>,
    /// Whether a restore was unfinished, so that the backup may lack streams that were yet to be restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub during_restore: bool,
    /// Number of streams in the backup.
    pub streams: usize,
    /// Number of those that had not changed, and whose snapshot is that of an earlier backup.
    pub reused_streams: usize,
    /// Streams of which an earlier file was missing, damaged or replaced, and was therefore not reused.
    pub recopied: Vec<String>,
    /// Number of messages in all streams.
    pub messages: u64,
    /// Size of all snapshots in bytes, including reused ones.
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that this backup wrote.
    pub new_bytes: u64,
    /// Streams that no attempt could copy, such as memory streams before nats-server 2.15.
    pub skipped: Vec<OmittedStream>,
    /// Streams that could not be copied this time, for example because they were offline, or declared and missing.
    pub failed: Vec<OmittedStream>,
}

impl BackupSummary {
    /// Returns whether the backup holds every stream that the forest's servers can back up.
    #[must_use]
    pub fn is_good(&self) -> bool {
        !self.filtered && !self.during_restore && self.failed.is_empty()
    }

    /// Returns what the backup was taken of, for people.
    #[must_use]
    pub fn scope(&self) -> &'static str {
        match (self.during_restore, self.filtered) {
            (true, _) => "partly restored forest",
            (false, true) => "selected streams",
            (false, false) => "all streams",
        }
    }

    /// Returns what has started the backup, for people.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match (self.scheduled, &self.before_restore_of) {
            (true, _) => "scheduled",
            (false, Some(_)) => "safety",
            (false, None) => "manual",
        }
    }

    /// Returns whether the backup was dated by a wrong clock, and must therefore not count as the latest.
    #[must_use]
    pub fn is_in_future(&self, now: Timestamp) -> bool {
        now.duration_until(self.started_at) > MAX_CLOCK_SKEW
    }

    /// Returns the warning about the [recopied](Self::recopied) streams, if there are any.
    #[must_use]
    pub fn damage_warning(&self) -> Option<String> {
        let streams = format_name_list(&self.recopied);
        if streams.is_empty() {
            return None;
        }
        Some(format!(
            "earlier backups of {streams} have missing or damaged files, which this backup does not need"
        ))
    }

    /// Returns the error that names the streams that could not be copied, if there are any.
    #[must_use]
    pub fn incompleteness(&self) -> Option<Fault> {
        let mut failed: Vec<_> = self.failed.iter().map(|stream| stream.name.clone()).collect();
        // The reasons are long and mostly the same, so only the first is given.
        *failed.first_mut()? = self.failed.first()?.to_string();
        let message =
            format!("backup {} lacks these streams or consumers: {}", self.id, format_name_list(&failed));
        Some(Fault::new(Reason::BackupIncomplete, message))
    }
}

/// A stream that is not in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OmittedStream {
    /// The name of the stream.
    pub name: String,
    /// Why the stream was not copied.
    pub reason: String,
}

impl fmt::Display for OmittedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.reason)
    }
}

/// One stream of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackedUpStream {
    /// The name of the stream.
    pub name: String,
    /// The backup that took the snapshot. Its ranges may be older.
    pub copied_by: BackupId,
    /// The number of the snapshot within that backup.
    pub index: usize,
    /// A value that changes whenever the stream or one of its consumers does.
    pub fingerprint: String,
    /// The version of the nats-server that made the snapshot.
    pub server_version: String,
    /// Number of messages.
    pub messages: u64,
    /// The stream's last sequence, if it was recorded. Unlike the number of messages, it does not fall when they are
    /// consumed or purged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seq: Option<u64>,
    /// Number of consumers.
    pub consumers: usize,
    /// The snapshot's own key, encrypted to the backup's recipients, in hexadecimal.
    pub wrapped_key: String,
    /// See [`SnapshotFileKind::Archive`].
    pub archive: FileDigest,
    /// The rest of the archive, or `None` if it is one piece, as for a tiny stream or a server before 2.15.
    pub split: Option<SplitArchive>,
    /// Selects the files that the next backup reads back. It counts up to [`READ_BACK_TURNS`](super::READ_BACK_TURNS),
    /// and then starts again.
    pub read_back_turn: u8,
    /// See [`SnapshotFileKind::Metadata`].
    pub metadata: FileDigest,
    /// See [`SnapshotFileKind::Record`].
    pub record: FileDigest,
}

impl BackedUpStream {
    /// Returns the ranges of the archive, or none if it is one piece.
    #[must_use]
    pub fn ranges(&self) -> &[StoredRange] {
        self.split.as_ref().map_or(&[], |split| &split.ranges)
    }

    /// Returns the path of a file that [`Self::copied_by`] wrote, relative to the repository.
    #[must_use]
    pub fn path(&self, kind: SnapshotFileKind) -> String {
        snapshot_file_path(&self.copied_by, self.index, &self.name, kind)
    }

    /// Returns the path and the digest of each file of the archive, in order.
    pub fn archive_files(&self) -> impl Iterator<Item = (String, FileDigest)> {
        let ranges = self.ranges().iter().map(|range| (range.path(&self.name), range.file));
        let end = self.split.as_ref().map(|split| (self.path(SnapshotFileKind::End), split.end));
        [(self.path(SnapshotFileKind::Archive), self.archive)].into_iter().chain(ranges).chain(end)
    }

    /// Returns the path and the digest of each of the snapshot's files.
    pub fn files(&self) -> impl Iterator<Item = (String, FileDigest)> {
        self.archive_files().chain([
            (self.path(SnapshotFileKind::Metadata), self.metadata),
            (self.path(SnapshotFileKind::Record), self.record),
        ])
    }

    /// Returns the size of the archive in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.archive_files().map(|(_, file)| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the number of the archive's bytes that `backup` wrote.
    #[must_use]
    pub fn new_bytes(&self, backup: &BackupId) -> u64 {
        let dir = backup.data_dir();
        let own = self.archive_files().filter(|(path, _)| path.starts_with(&dir));
        own.map(|(_, file)| file.bytes).fold(0, u64::saturating_add)
    }
}
