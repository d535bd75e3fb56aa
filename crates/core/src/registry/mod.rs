//! The registry, the file in which the nodes of all forests discover each other, and the algorithm that every program
//! uses to change it.
//!
//! - [`model`] represents the file. [`register()`], [`change`] and [`forests`] are pure changes to it, and [`diff`]
//!   displays them.
//! - [`Registry::verified`] reduces the file to what the members of a forest have signed. Only that may be acted on.
//! - [`source_addresses`] determines the source addresses from which a node is accepted.
//! - [`backend`] defines the storage backend trait, and [`fs`] implements it for a file system. The WebDAV backend is
//!   in morpheus, because this crate has no HTTP. [`remote`] reaches the file system of another machine.
//! - [`update()`] changes a document under the lease, including the changes of waiting updaters. [`read()`] reads a
//!   document without the lease. [`rebuild`] makes a share usable again after an attacker has written to it.
//! - [`clock`], [`owner`] and [`RegistryTimeouts`] provide time, process identity and timeouts.
//!
//! Only the file system backend, safe file opening, file locks, process identity and the clock access the operating
//! system. Every file on the share is opened through [`safe_open`].

pub mod backend;
pub mod change;
mod cleanup;
pub mod clock;
mod commit;
pub mod diff;
pub mod document;
pub mod flock;
pub mod forests;
mod format;
pub mod fs;
mod group_commit;
mod lease;
pub mod model;
pub mod owner;
pub mod peers;
mod quarantine;
pub mod read;
pub mod rebuild;
pub mod register;
pub mod remote;
mod remove;
mod repair;
mod revision;
pub mod safe_open;
pub mod source_addresses;
pub(crate) mod statements;
mod timeouts;
pub mod update;
mod verify;

pub use backend::{
    DirectoryStorage, FileReplacePrecondition, FileVersionTag, MAX_DOCUMENT_BYTES, RegistryBackend,
    RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
};
pub use change::{ComputedNodeRegistration, RegistryEntryAction, add_tombstone, remove_entry};
pub use clock::{Clock, SystemClock};
pub use document::{CorruptDocumentError, SharedDocument, SharedDocumentPaths};
pub use flock::{
    RegistryLeaseQueueHeadGuard, RegistryUpdateQueue, SingleInstanceLock, SingleInstanceLockError,
};
pub use forests::{edit_forest, remove_forest};
pub use fs::FsRegistryBackend;
pub use lease::{RegistryLeaseHolder, overdue_lease_holder};
pub use model::{Registry, RegistryNodeEntry};
pub use owner::ProcessIdentity;
pub use peers::{PeerSet, RegisteredNode, SkippedRegistryEntries};
pub use quarantine::RegistryRestoreDetails;
pub use read::{
    DocumentReadError, DocumentSnapshot, MissingDocument, list_quarantined, read, repair_from_last_good,
};
pub use register::{
    NodeLivenessResults, NodePorts, NodeRegistration, RegistrationError, record_clone_address, register,
};
pub use source_addresses::MAX_SOURCE_ADDRESSES;
pub use statements::{add_signed_tombstone, remove_node};
pub use timeouts::RegistryTimeouts;
pub use update::{
    DocumentUpdateError, DocumentUpdateOptions, DocumentUpdateOutcome, update, update_with_cache,
};
pub use verify::VerifiedRegistry;
