//! Imports the store of a standalone server into the forest. A clustered server would delete the streams in such a
//! store.
//!
//! ```text
//!   reading:   a temporary server opens the store, on loopback only ──► snapshots of all streams, with consumers
//!   moving:    the whole store is moved aside and kept ──► the agent bootstraps or joins the cluster with an empty store
//!   restoring: the snapshots are restored like those of a backup
//! ```
//!
//! A command performs the import, and the daemon never touches a standalone store. The store is moved only when the
//! snapshots and their manifest are durable. A killed command starts again before that, and resumes the restore after it.

pub mod manifest;
pub mod preflight;
pub mod running_servers;
pub mod snapshot;
pub mod store_copy;
pub mod temp_server;
