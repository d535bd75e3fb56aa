//! The backup repository: a directory or a place in a bucket that holds the backups of one forest.
//!
//! ```text
//!   FOREST/ID.json                      the manifest; a backup exists once this file does
//!          ID.running                   marks a backup or a restore in progress
//!          data/ID/document.json        the signed document, with the spec and the sealed secrets
//!          data/ID/N-STREAM.*.age       the files of one stream, to which later manifests may refer too
//! ```
//!
//! Every node can write to the share, so no content of a repository grants authority: paths are built from validated
//! parts, links are not followed, and a manifest counts only with a node's signature. All I/O here blocks. The agent
//! produces and consumes the contents of snapshots.

mod catalog;
mod directory;
mod encryption;
mod file;
mod manifest;
mod pending;
mod range;
mod repository;
mod retention;
#[cfg(feature = "async")]
mod s3;
mod schedule;
mod storage;
#[cfg(test)]
mod tests;
mod trust;

pub use catalog::{BackupCatalog, BackupOutline, RejectedBackup, StreamOutline, UnknownBackupSigner};
pub use directory::BackupDirectory;
pub use encryption::{BackupIdentity, EncryptingWriter, decrypt_reader, encrypt_writer};
pub use file::{DigestingWriter, FileDigest, SnapshotFileKind, snapshot_file_path};
pub use manifest::{BackedUpStream, BackupManifest, BackupSummary, MANIFEST_FORMAT, OmittedStream};
pub use pending::{PendingBackup, READ_BACK_TURNS, ReadBack, StoragePermissions};
pub use range::{MessageRange, SplitArchive, StoredRange};
pub use repository::{BackupRepository, DataListings, WritableRepository};
#[cfg(feature = "async")]
pub use s3::S3Storage;
pub use schedule::LatestBackups;
pub use storage::{
    BackupStorage, FileSizes, RangeReader, StoredFileInfo, WritableBackupStorage, map_concurrently,
};
pub use trust::{BackedUpDocument, BackupAuthor, BackupTrust, VerifiedBackup};

/// The directory of all forests' repositories, relative to the registry's directory.
pub const SHARE_BACKUP_DIR: &str = "backups";
