//! The registry: the one file in which the nodes of all forests find each other, and the one algorithm by
//! which every program changes it.
//!
//! - [`model`] is the file's text as a value, [`claim()`], [`change`] and [`forests`] the pure changes to it, [`diff`]
//!   their picture.
//! - [`senders`] says from which addresses a node is let in.
//! - [`door`] is the small trait over the directory the file lies in; [`fs`] is its file-system side. The other,
//!   WebDAV, is morpheus's: this crate knows no HTTP.
//! - [`update()`] changes a document under the lease, for those too who wait for it (`intent`); [`read()`] reads one without it.
//! - [`clock`], [`owner`] and [`Limits`] are what the algorithm needs to know of time and of itself.
//!
//! Only `fs`, `beneath`, `flock`, `owner` and `clock` touch the system; `beneath` opens every file of the share.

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
