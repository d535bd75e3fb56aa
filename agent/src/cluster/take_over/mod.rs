//! Imports the store of a standalone server into the forest. A clustered server would delete the streams in such a
//! store.
//!
//! ```text
//!   reading:   a server of its own on the store, heard on loopback alone ──► snapshots of all streams, with consumers
//!   moving:    the store is moved aside whole, and kept ──► the agent founds or joins the group on an empty one
//!   restoring: each stream from its snapshot, compared with what was noted of it
//! ```
//!
//! A command performs the import, and the daemon never touches a standalone store. Progress is recorded in a journal,
//! so a killed command resumes when it is run again. A pure function plans each action. The import deletes only its own
//! snapshots, at the end, and streams that it failed to restore completely and that no client has written to.

pub mod journal;
pub mod machine;
pub mod obstacles;
pub mod others;
pub mod server;
pub mod streams;
