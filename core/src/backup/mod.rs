//! The backup repository: a directory, on the share or elsewhere, that holds the backups of one forest.
//!
//! ```text
//!   FOREST/ID.json                      the manifest; a backup exists once this file does
//!          ID.running                   marks a backup in progress, and is renamed to its manifest
//!          data/ID/document.json        the signed document, with the spec and the sealed secrets
//!          data/ID/N-STREAM/            one snapshot, to which later manifests may refer too
//! ```
//!
//! Every node can write to the share, so no content of a repository grants authority: paths are built from validated
//! parts, links are not followed, and a manifest counts only with a node's signature. All I/O here blocks. The agent
//! produces and consumes the contents of snapshots.

mod directory;
mod encryption;
mod error;
mod manifest;
mod pending;
mod repository;
mod retention;
#[cfg(test)]
mod tests;
mod trust;

pub use directory::{BackupDirectory, ReserveKeepingFile};
pub use encryption::{BackupIdentity, BackupRecipient, EncryptingWriter, decrypt_reader, encrypt_writer};
pub use error::BackupError;
pub use manifest::{
    BackedUpStream, BackupId, BackupManifest, BackupSummary, DigestingWriter, FileDigest, MANIFEST_FORMAT,
    OmittedStream, SnapshotFileKind, snapshot_file_path,
};
pub use pending::PendingBackup;
pub use repository::{BackupRepository, BackupStorage, LatestBackups};
pub use trust::{BackupAuthor, BackupTrust, VerifiedBackup};

/// The directory of all forests' repositories, relative to the registry's directory.
pub const SHARE_BACKUP_DIR: &str = "backups";
