//! Reads the state of a forest. Nothing here changes a node or a machine, except that `signed_document` can deliver a
//! document for the executor.

pub(crate) mod backup;
mod catch_up;
pub(crate) mod drift;
pub(crate) mod logs;
pub(crate) mod lost_streams;
pub(crate) mod majority;
pub(crate) mod members;
pub(crate) mod node_progress;
pub(crate) mod node_result;
pub(crate) mod quorum;
pub mod readiness;
pub(crate) mod root_ca;
pub(crate) mod share;
pub(crate) mod signed_document;
pub(crate) mod startup_phase;
pub(crate) mod state;
pub(crate) mod streams;
pub mod wait;
