//! The cluster: how the nodes of a forest become one group of NATS servers, and stay one.
//!
//! ```text
//!   registry ─┐
//!   secrets ──┤
//!   store ────┼──► machine: decides, pure ──► steps `witness` and `engine`
//!   marker ───┤          (may the engine start? who keeps the witness?)
//!   view ─────┘
//! ```
//!
//! A lone server in cluster mode never elects a meta leader, and a standalone one cannot become a member later
//! without losing its streams. So a forest is clustered from its first day: below three real nodes one of them
//! keeps a [`witness`], a small second nats-server that has a vote and no stream. [`machine`] decides; [`marker`] says
//! what this node did, [`own_store`] whether the store is its own; [`reload`] tells a running server of its peers;
//! [`renewal`] decides when an engine may be replaced for its store's sake;
//! [`gather`] asks all agents for their health; [`leave`] takes a node out without a loss, [`rescue`] brings back a
//! quorum that went with the dead; [`handover`] keeps the lead from older servers during an upgrade. Beside NimsForest,
//! [`companion`] carries orders where no server of ours runs; [`front`] takes clients from outside. A store is never
//! deleted here but the witness's own.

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
