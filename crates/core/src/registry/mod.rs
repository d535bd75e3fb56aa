//! The registry, the file in which the nodes of all forests discover each other. The module is pure:
//! [`forest_shared_file`] reads and updates the file.
//!
//! - [`model`] represents the file. [`register()`], [`change`] and [`forests`] are pure changes to it, and [`diff`]
//!   displays them.
//! - [`Registry::verified`] reduces the file to what the members of a forest have signed. Only that may be acted on.
//! - [`source_addresses`] determines the source addresses from which a node is accepted.

pub mod change;
pub mod diff;
pub mod forests;
pub mod model;
pub mod peers;
pub mod register;
mod repair;
mod revision;
pub mod source_addresses;
pub(crate) mod statements;
mod verify;

pub use change::{ComputedNodeRegistration, RegistryEntryAction, add_tombstone, remove_entry};
pub use forests::{edit_forest, remove_forest};
pub use model::{Registry, RegistryNodeEntry};
pub use peers::{PeerSet, RegisteredNode, SkippedRegistryEntries};
pub use register::{
    NodeLivenessResults, NodePorts, NodeRegistration, RegistrationError, record_clone_address, register,
};
pub use source_addresses::MAX_SOURCE_ADDRESSES;
pub use statements::{add_signed_tombstone, remove_node};
pub use verify::VerifiedRegistry;
