//! The reconciler: the task that checks and applies the node's steps.
//!
//! [`task::Reconciler`] is the loop and owns the observed state. Each of its components owns its own state and
//! background jobs: [`step_runner`] performs what the pure [`state_machine`] decides, [`schedule`] times the periodic
//! passes, [`children`] holds the supervisors, [`server_monitor`] detects hung servers, [`diagnosis`] explains why the
//! engine is not running, [`shutdown`] decides when to exit, and [`publish`] publishes the health [`checks`] in a
//! [`crate::node::NodeStatusSnapshot`] for the rest of the agent to read.

mod checks;
mod children;
mod crash_cause;
mod diagnosis;
mod events;
mod host_changes;
mod kernel_events;
mod log_errors;
mod nimsforest_runs;
mod peer_changes;
mod publish;
mod schedule;
mod server_monitor;
mod shutdown;
pub mod state_machine;
mod step_runner;
mod store_probe;
mod task;
mod timers;
mod watchdog;

pub use children::ChildSupervisors;
pub use publish::ReconcilerOutputs;
pub use shutdown::{AgentStopOrReload, ReloadCheck, ShutdownRequests};
pub use task::{Reconciler, ReconcilerInbox};
