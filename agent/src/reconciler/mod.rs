//! The reconciler: the task that checks and applies the node's steps.
//!
//! [`state_machine`] is the pure state machine that decides what to do. [`task::Reconciler`] performs its actions,
//! merges the results into the observed state and publishes a [`crate::node::NodeStatusSnapshot`] for the rest of the agent
//! to read. [`checks`] computes the health checks from that state.

mod checks;
mod crash_cause;
mod diagnosis;
mod log_errors;
mod log_policy;
mod publish;
pub mod state_machine;
mod task;
mod watchdog;

pub use task::{AgentStopOrReload, ChildSupervisors, Reconciler, ReconcilerDeps, ReloadCheck};
