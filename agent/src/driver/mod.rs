//! The reconciler: the task that checks and applies the node's steps.
//!
//! [`machine`] is the pure state machine that decides what to do. [`task::Reconciler`] performs its actions, merges the
//! results into the observed state and publishes a [`crate::node::NodeSnapshot`] for the rest of the agent to read.
//! [`findings`] computes the health checks from that state.

mod complaint;
mod diagnosis;
mod findings;
pub mod machine;
mod publish;
mod task;
mod telling;
mod vigil;
mod voice;

pub use task::{Reconciler, ShutdownMode, ReconcilerDeps, ReloadCheck, ChildSupervisors};
