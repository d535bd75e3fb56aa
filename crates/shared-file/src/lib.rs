//! Race-free updates of a file that many machines share, such as `registry.json` on a CIFS or WebDAV share.
//!
//! An update waits its turn behind an [`flock`], takes a lease, and commits by renaming a file out of that lease. No
//! update is lost, even if a writer is killed or stalls at any step. `docs/design/registry.md` explains why.
//!
//! - [`update()`] changes a file under the lease, including the changes of waiting updaters. [`read()`] needs no lease.
//! - [`SharedFile`] is what the caller implements: how to parse, render and repair the content.
//! - [`RegistryBackend`] is the storage. [`fs`] implements it for a file system, where every file is opened through
//!   [`safe_open`], and [`remote`] for the file system of another machine.
//! - [`rebuild`] makes a share usable again after an attacker has written to it.
//!
//! This crate must not know what a file means: it has no nodes, forests or signatures. Its calls block, and it uses
//! neither an async runtime nor HTTP.

pub mod backend;
mod cleanup;
pub mod clock;
mod commit;
pub mod content;
pub mod flock;
mod format;
pub mod fs;
mod group_commit;
mod lease;
pub mod owner;
mod quarantine;
pub mod read;
pub mod rebuild;
pub mod remote;
mod remove;
pub mod safe_open;
#[doc(hidden)]
pub mod testing;
mod timeouts;
pub mod update;

pub use backend::{
    DirectoryStorage, FileReplacePrecondition, FileVersionTag, MAX_SHARED_FILE_BYTES, RegistryBackend,
    RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
};
pub use clock::{Clock, SystemClock};
pub use content::{CorruptFileError, SharedFile, SharedFilePaths};
pub use flock::{
    RegistryLeaseQueueHeadGuard, RegistryUpdateQueue, SingleInstanceLock, SingleInstanceLockError,
};
pub use fs::FsRegistryBackend;
pub use lease::{RegistryLeaseHolder, overdue_lease_holder};
pub use owner::ProcessIdentity;
pub use quarantine::RegistryRestoreDetails;
pub use read::{FileReadError, MissingFile, ParsedFile, list_quarantined, read, repair_from_last_good};
pub use timeouts::RegistryTimeouts;
pub use update::{FileUpdateError, FileUpdateOptions, FileUpdateOutcome, update, update_with_cache};
