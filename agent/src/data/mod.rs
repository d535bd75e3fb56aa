//! The streams and consumers of the forest. The requests that change them are in forest-jetstream.
//!
//! ```text
//!  each server's /jsz ─────┐                              ┌─► GET /streams ──► morpheus
//!                          ├─► stream_inventory::gather ──┤
//!  the meta leader's names ┘                              └─► stream_inventory::monitor ──► /health, /metrics
//! ```
//!
//! - [`stream_inventory`] gathers the model of all streams, and records what it could not read.
//! - [`replica_restore`] watches the replica counts, and [`wish_executor`] makes the changes that [`crate::placement`] plans.
//! - [`backup`] writes and reads backups, and [`schedule`] starts backups and verifications on one node at a time.

pub mod backup;
pub mod replica_restore;
pub mod schedule;
pub mod stream_inventory;
pub mod wish_executor;
