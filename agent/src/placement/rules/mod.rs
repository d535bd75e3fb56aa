//! The rules. Each turns what its watcher has read into wishes, and does no I/O.

pub mod output_leaders;
pub mod replica_restore;
pub mod stalled_origins;
pub mod suspect_leaders;
pub mod webhook_leader;
pub mod witness_replicas;
