//! Imports the store of a standalone server into the forest. A clustered server would delete the streams in such a
//! store.
//!
//! ```text
//!   reading:   a temporary server opens the store, on loopback only ──► snapshots of all streams, with consumers
//!   moving:    the whole store is moved aside and kept ──► the agent bootstraps or joins the cluster with an empty store
//!   restoring: each stream is restored from its snapshot, after its origins, and compared with its recorded state
//! ```
//!
//! A command performs the import, and the daemon never touches a standalone store. Progress is recorded in a journal,
//! so a killed command resumes when it is run again. A pure function plans each action. The import deletes only its own
//! snapshots, at the end, and streams that it failed to restore completely and that no client has written to.

pub mod journal;
pub mod message_scan;
pub mod plan;
pub mod preflight;
pub mod running_servers;
pub mod snapshot;
pub mod store_copy;
pub mod temp_server;
