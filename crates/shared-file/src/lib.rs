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
//!
//! # Example
//!
//! Three writers add their names to one file at the same time. An update may apply its change more than once, so the
//! change must be idempotent.
//!
//! ```
//! use std::collections::BTreeSet;
//! use std::path::Path;
//!
//! use forest_shared_file::{
//!     CorruptFileError, FileUpdateError, FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts,
//!     SharedFile, SharedFilePaths, SystemClock,
//! };
//!
//! #[derive(Clone)]
//! struct Names(BTreeSet<String>);
//!
//! impl SharedFile for Names {
//!     fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError> {
//!         serde_json::from_slice(bytes).map(Self).map_err(|_| CorruptFileError("not a list of names".to_owned()))
//!     }
//!
//!     fn render(&self) -> String {
//!         serde_json::json!(self.0).to_string()
//!     }
//!
//!     fn empty() -> Self {
//!         Self(BTreeSet::new())
//!     }
//!
//!     // Revisions and repairs undo the damage of programs that ignore the lease. This file has no such writers.
//!     fn with_next_revision(self, _previous: &Self) -> Self {
//!         self
//!     }
//!
//!     fn repaired_from(&self, _copy: &Self) -> Option<Self> {
//!         None
//!     }
//! }
//!
//! fn add_name(share: &Path, name: &str) -> Result<(), FileUpdateError<!>> {
//!     let backend = FsRegistryBackend::open(share, None)?;
//!     let owner = ProcessIdentity::current(name);
//!     let timeouts = RegistryTimeouts::default();
//!     let options = FileUpdateOptions { files: SharedFilePaths::new("names.json"), create_missing: true, intent: None };
//!
//!     forest_shared_file::update(&backend, &SystemClock, &owner, &timeouts, &options, |names: &Names| {
//!         if names.0.contains(name) {
//!             return Ok(None);
//!         }
//!
//!         let mut names = names.clone();
//!         names.0.insert(name.to_owned());
//!         Ok(Some(names))
//!     })?;
//!     Ok(())
//! }
//!
//! let share = tempfile::tempdir()?;
//! std::thread::scope(|scope| {
//!     for name in ["ash", "birch", "cedar"] {
//!         scope.spawn(|| add_name(share.path(), name).expect("the update should succeed"));
//!     }
//! });
//!
//! assert_eq!(std::fs::read_to_string(share.path().join("names.json"))?, r#"["ash","birch","cedar"]"#);
//! # Ok::<(), std::io::Error>(())
//! ```

pub mod backend;
mod cleanup;
pub mod clock;
mod commit;
pub mod concurrent;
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
    BackendResult, DirectoryStorage, FileReplacePrecondition, FileVersionTag, MAX_SHARED_FILE_BYTES,
    RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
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
