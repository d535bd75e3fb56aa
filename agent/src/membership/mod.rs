//! Forms one cluster of NATS servers from the nodes of a forest, and maintains it.
//!
//! ```text
//!   registry ─┐
//!   record ───┤
//!   store ────┼──► plan: pure decisions ──► steps `witness` and `engine`
//!   marker ───┤          (may the engine start? which node runs the witness?)
//!   observe ──┘
//! ```
//!
//! A single server in cluster mode never elects a meta leader, and a standalone server cannot join a cluster later
//! without losing its streams. A forest is therefore clustered from the start. With fewer than three nodes, one of them
//! runs a witness, a small second nats-server that votes but holds no streams.
//!
//! - [`plan`] plans membership changes, and [`join_marker`] records how this node joined.
//! - [`first_joins`] shortens the wait of the servers that join right after the bootstrap.
//! - [`store_identity`] verifies that the store belongs to this node.
//! - [`planned_restart`] moves memory streams before a restart, and [`gate`] checks the replicas afterwards.
//! - [`restart_order`] decides when an engine may be restarted to recover its store.
//! - [`leave`] removes a node without data loss, and [`rescue`] restores a quorum that was lost with dead nodes.
//! - [`leader_transfer`] moves meta leadership off older servers during an upgrade.
//! - [`meta_leader`] finds a way to the system account of the meta leader.
//!
//! This module deletes no store, and an interrupted operation resumes.

pub mod client_gate;
pub mod first_joins;
pub mod gate;
pub mod inputs;
pub mod join_marker;
pub mod leader_transfer;
pub mod leave;
pub mod meta_leader;
pub mod observe;
pub mod plan;
pub mod planned_restart;
pub mod removal_marker;
pub mod rescue;
pub mod restart_order;
pub mod route_mesh;
pub mod start_order;
pub mod store_identity;
pub mod stray_voters;
