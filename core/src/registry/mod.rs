//! The registry, the file in which the nodes of all forests discover each other, and the algorithm that every program
//! uses to change it.
//!
//! - [`model`] represents the file. [`register()`], [`change`] and [`forests`] are pure changes to it, and [`diff`]
//!   displays them.
//! - [`senders`] determines the source addresses from which a node is accepted.
//! - [`door`] defines the storage backend trait, and [`fs`] implements it for a file system. The WebDAV backend is in
//!   morpheus, because this crate has no HTTP.
//! - [`update()`] changes a document under the lease, including the changes of waiting updaters. [`read()`] reads a
//!   document without the lease.
//! - [`clock`], [`owner`] and [`RegistryTimeouts`] provide time, process identity and timeouts.
//!
//! Only the file system backend, safe file opening, file locks, process identity and the clock access the operating
//! system. Every file on the share is opened through the safe-open module.

pub mod beneath;
pub mod change;
pub mod claim;
pub mod clock;
mod commit;
pub mod diff;
pub mod document;
pub mod door;
pub mod flock;
pub mod followed;
pub mod forests;
mod format;
pub mod fs;
mod intent;
mod lease;
mod limits;
pub mod model;
pub mod owner;
pub mod read;
mod recall;
mod restore;
pub(crate) mod revision;
pub mod senders;
mod shared;
mod sweep;
pub mod update;
mod waiter;

pub use change::{RegistrationAction, RegistrationChange, add_tombstone, remove_tombstone, remove_entry, remove_node};
pub use claim::{Registration, RegistrationError, NodePorts, ProbeResults, register, record_clone_address};
pub use clock::{Clock, SystemClock};
pub use document::{CorruptDocument, SharedDocument, DocumentPaths};
pub use door::{CommitBase, Backend, BackendError, BackendErrorKind, MAX_DOCUMENT_BYTES, BackendOp, PublishRequest, VersionTag};
pub use flock::{InstanceLockError, InstanceLock, UpdateQueue, QueueGuard};
pub use followed::{PeerSet, SkippedEntries, PeerNode};
pub use forests::{edit_forest, remove_forest};
pub use fs::FsBackend;
pub use lease::LeaseHolder;
pub use limits::RegistryTimeouts;
pub use model::{NodeEntry, Registry};
pub use owner::ProcessIdentity;
pub use read::{MissingDocument, DocumentReadError, DocumentSnapshot, list_quarantined, read, repair_from_last_good};
pub use restore::RestoreDetails;
pub use senders::MAX_SOURCE_ADDRESSES;
pub use update::{UpdateOutcome, UpdateError, UpdateOptions, update, update_with_cache};
