//! Forms one cluster of NATS servers from the nodes of a forest, and maintains it.
//!
//! ```text
//!   registry ─┐
//!   record ───┤
//!   store ────┼──► membership: pure plan ──► steps `witness` and `engine`
//!   marker ───┤          (may the engine start? which node runs the witness?)
//!   observe ──┘
//! ```
//!
//! A single server in cluster mode never elects a meta leader, and a standalone server cannot join a cluster later
//! without losing its streams. A forest is therefore clustered from the start. With fewer than three nodes, one of them
//! runs a [`witness`], a small second nats-server that votes but holds no streams.
//!
//! - [`machine`] plans membership changes, and [`marker`] records how this node joined.
//! - [`own_store`] verifies that the store belongs to this node.
//! - [`reload`] makes a running server load a new list of peers.
//! - [`renewal`] decides when an engine may be restarted to recover its store.
//! - [`gather`] collects the health of all agents.
//! - [`leave`] removes a node without data loss, and [`rescue`] restores a quorum that was lost with dead nodes.
//! - [`handover`] moves meta leadership off older servers during an upgrade.
//! - [`companion`] runs the admin server, which sends system account requests in a NimsForest cluster.
//! - [`front`] configures the ingress server for external clients.
//!
//! This module never deletes a store other than the witness's.

pub mod companion;
pub mod door;
pub mod first_vote;
pub mod front;
pub mod gather;
pub mod handover;
pub mod leave;
pub mod machine;
pub mod marker;
pub mod own_store;
pub mod reload;
pub mod renewal;
pub mod rescue;
pub mod situation;
pub mod take_over;
pub mod view;
pub mod witness;
