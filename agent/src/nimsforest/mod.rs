//! NimsForest failover: chooses the node that runs NimsForest and prepares its start.
//!
//! ```text
//!   leader lease ──┐
//!   stream state ──┼──► plan: pure decisions ──► one action at a time, until NimsForest can start
//!   meta group ────┘
//! ```
//!
//! Every node runs a standby server on its store. On the node that holds the leader lease ([`claim`]), NimsForest
//! replaces that server once [`machine`] allows it. By then the consumers of previous runs are deleted, nothing is
//! bound to `decomposer`, and the standby server has transferred its leaderships ([`streams`]). Whenever NimsForest
//! exits, the standby server returns and the cycle repeats.

pub mod claim;
mod due;
mod fence;
pub mod keeper;
pub mod machine;
pub mod streams;
