//! The paths and the digests of the files in a backup.

use std::io::{self, Write};

use forest_basics::binary::{Sha256, Sha256Hasher};
use serde::{Deserialize, Serialize};

use crate::backup_location::BackupId;

/// Maximum number of characters of a stream's name in the names of its files.
const MAX_FILE_NAME_CHARS: usize = 64;

/// The files of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotFileKind {
    /// `start.s2`, the archive up to its first range. It has the consumers, and also the messages unless the archive is
    /// [split](super::SplitArchive).
    Archive,
    /// `SEQUENCE.s2`, the range of messages that starts at this sequence.
    Range(u64),
    /// `end.s2`, the entry that ends a split archive.
    End,
    /// `backup.json`, which only `nats stream restore` reads.
    Metadata,
    /// `record.json`, with the configuration and the positions of the consumers.
    Record,
}

/// Returns the path of a file of the snapshot number `index` of `backup`, relative to the repository.
#[must_use]
pub fn snapshot_file_path(backup: &BackupId, index: usize, stream: &str, kind: SnapshotFileKind) -> String {
    let suffix = match kind {
        SnapshotFileKind::Archive => "start.s2",
        SnapshotFileKind::Range(first_seq) => &format!("{first_seq}.s2"),
        SnapshotFileKind::End => "end.s2",
        SnapshotFileKind::Metadata => "backup.json",
        SnapshotFileKind::Record => "record.json",
    };
    // The index makes the name unique, because SMB ignores case and forbids characters that a stream's name may have.
    let portable = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' };
    let name: String = stream.chars().take(MAX_FILE_NAME_CHARS).map(portable).collect();
    format!("{}/{index}-{name}.{suffix}.age", backup.data_dir())
}

/// The size and digest of a file as it is stored, so that `sha256sum` can check it without a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileDigest {
    /// Size in bytes.
    pub bytes: u64,
    /// Digest of the stored content.
    pub sha256: Sha256,
}

/// A writer that computes the [`FileDigest`] of what passes through it.
pub struct DigestingWriter<W> {
    inner: W,
    hasher: Sha256Hasher,
    bytes: u64,
}

impl<W> DigestingWriter<W> {
    /// Wraps `inner`.
    pub fn new(inner: W) -> Self {
        Self { inner, hasher: Sha256Hasher::default(), bytes: 0 }
    }

    /// Returns the inner writer, and the digest of everything that it has accepted.
    pub fn finish(self) -> (W, FileDigest) {
        (self.inner, FileDigest { bytes: self.bytes, sha256: self.hasher.finish() })
    }
}

impl<W: Write> Write for DigestingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
