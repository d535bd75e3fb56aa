//! The registry, the file in which the nodes of all forests discover each other, and the algorithm that every program
//! uses to change it.
//!
//! - [`model`] represents the file. [`claim()`], [`change`] and [`forests`] are pure changes to it, and [`diff`]
//!   displays them.
//! - [`senders`] determines the source addresses from which a node is accepted.
//! - [`door`] defines the storage backend trait, and [`fs`] implements it for a file system. The WebDAV backend is in
//!   morpheus, because this crate has no HTTP.
//! - [`update()`] changes a document under the lease, including the changes of waiting updaters. [`read()`] reads a
//!   document without the lease.
//! - [`clock`], [`owner`] and [`Limits`] provide time, process identity and timeouts.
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

pub use change::{Action, Change, bury, readmit, remove_entry, take_out};
pub use claim::{Claim, ClaimError, Ports, Probes, claim, tell_of_copy};
pub use clock::{Clock, SystemClock};
pub use document::{Corrupt, Document, Files};
pub use door::{Base, Door, DoorError, Kind, MAX_BYTES, Op, Publish, Tag};
pub use flock::{InstanceError, InstanceLock, Queue, Turn};
pub use followed::{Followed, LeftOut, Node};
pub use forests::{edit_forest, remove_forest};
pub use fs::FsDoor;
pub use lease::Holder;
pub use limits::Limits;
pub use model::{Entry, Registry};
pub use owner::Owner;
pub use read::{Absent, ReadError, Snapshot, corrupt_copies, read, whole};
pub use restore::Restored;
pub use senders::MOST_ADDRESSES;
pub use update::{Outcome, UpdateError, UpdateOptions, update, update_knowing};
