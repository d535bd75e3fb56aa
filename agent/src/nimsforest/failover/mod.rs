//! Runs NimsForest's application on exactly one node. The [`controller`] chooses that node and prepares the start.
//!
//! ```text
//!   leader lease ──┐
//!   stream state ──┼──► plan: pure decisions ──► one action at a time, until NimsForest can start
//!   meta group ────┘
//! ```
//!
//! Every node runs NimsForest, held: its server is a member of the cluster, and its application waits. On the node that
//! holds the leader [`lease`], it is released once [`plan`] allows it. By then the consumers of previous runs are
//! deleted, and nothing is bound to `decomposer`. Whenever NimsForest exits, a held one follows and the cycle repeats.

pub(crate) mod controller;
mod down_nodes;
pub(crate) mod fence;
pub(crate) mod lease;
mod pending_leaders;
pub(crate) mod plan;
pub(crate) mod shutdown;
pub(crate) mod stale_routes;
mod stop_preparation;
