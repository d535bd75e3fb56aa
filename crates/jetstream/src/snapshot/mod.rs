//! Copies streams and their consumers out of a forest and back. `docs/guides/backup.md` states the guarantee.
//!
//! ```text
//!  capture:  consumer positions ─► the server's snapshot ─► keys that it missed ─► SnapshotSink
//!  restore:  plan ─► SnapshotSource ─► a stream that clients cannot publish to ─► count on each replica ─► open it
//! ```
//!
//! This module knows nothing about where snapshots are kept. It calls the blocking reader or writer of a snapshot
//! directly, so its futures belong on the main thread of a command, with a runtime worker for the NATS connection.

mod capture;
mod consumer_state;
mod error;
mod expiry;
mod format;
mod message;
mod origin_order;
mod progress;
mod record;
pub mod restore;
mod restore_marker;
mod sources;
mod transfer;
mod varint;
mod verify;

use std::io::{self, Read, Write};

use forest_core::backup::SnapshotFileKind;

pub(crate) use capture::keys::SubjectPager;
pub(crate) use capture::messages::MessageFetcher;
pub use capture::ranges::{CapturedRanges, RangeOptions};
pub use capture::{
    BackupCandidate, CaptureOutcome, capture_stream, list_backup_candidates, stream_fingerprint,
};
pub use error::SnapshotError;
pub use format::frames::ChunkSink;
pub use progress::ProgressCallback;
pub use record::{ConsumerBackupRecord, StreamBackupRecord};
pub use transfer::SnapshotUpload;
pub use verify::verify_snapshots;

/// The destination of one stream's snapshot. An I/O error that wraps a `Fault` is reported as that fault.
pub trait SnapshotSink: Write {
    /// Completes the current file of the archive, and starts the next. [`SnapshotFileKind::Archive`] starts each attempt,
    /// and discards the files of the previous one.
    ///
    /// # Errors
    /// Fails if a file cannot be written or created.
    fn start_file(&mut self, kind: SnapshotFileKind) -> io::Result<()>;
}

/// The snapshots of a backup. An I/O error that wraps a `Fault` is reported as that fault.
pub trait SnapshotSource {
    /// Returns the memory that [`Self::prefetch`] would take for the snapshot of `stream`, in bytes.
    fn prefetch_bytes(&self, _stream: &str) -> u64 {
        0
    }

    /// Announces that the snapshots of `streams` are about to be read at the same time, on one thread. A source whose
    /// reads can wait for a network, or for each other, loads them now.
    fn prefetch(&self, _streams: &[&str]) {}

    /// Opens the snapshot of `stream`. The reader may report damage as late as at the end of the file, because no
    /// restore is completed before that.
    ///
    /// # Errors
    /// Fails if the snapshot is missing or cannot be read.
    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>>;
}
