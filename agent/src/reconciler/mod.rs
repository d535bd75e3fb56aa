//! The reconciler: the task that checks and applies the node's steps.
//!
//! [`task::Reconciler`] is the loop and owns the observed state. Each of its components owns its own state and
//! background jobs: [`step_runner`] performs what the pure [`state_machine`] decides, [`schedule`] times the periodic
//! passes, [`children`] holds the supervisors, [`server_monitor`] detects hung servers, [`engine_guard`] says whether the
//! engine may run, [`diagnosis`] explains why it is not running, [`shutdown`] decides when to exit, and [`publish`]
//! publishes the health [`checks`] in a [`crate::node::NodeStatus`] for the rest of the agent to read.
//!
//! The [`steps`] make most changes to the node. These components act independently, so consider them when you reason
//! about concurrent changes:
//!
//! | Component | Why it is separate |
//! | --- | --- |
//! | `forest_host::supervisor` | A crashed server must restart while a step is blocked. |
//! | `membership::client_gate`, `membership::first_joins` | They must react as soon as a server is ready. |
//! | `membership::planned_restart` | A command, a step and the failover controller all need it. |
//! | `placement`, `data::schedule` | They take long, which must not delay a step. |
//! | The loops in `nimsforest` | The lease and the store sync have deadlines, and the relay carries clients' messages. |
//! | The server in `share::built_in` | Other nodes wait for it. |
//! | `control` | It records an operator's request, and waits for the reconciler's result. |
//! | One-shot `commands` | They must work without a daemon, and also store the node key, signed documents and the times of manual jobs. |

mod checks;
mod children;
mod crash_cause;
mod diagnosis;
mod disk_guard;
mod disk_space;
mod engine_guard;
pub mod event_log;
mod events;
mod host_changes;
mod inbox;
mod kernel_events;
mod log_errors;
mod peer_changes;
pub mod probe;
mod publish;
pub mod registry_watcher;
mod schedule;
mod server_monitor;
mod shutdown;
pub mod state_machine;
mod step_runner;
pub mod steps;
mod store_probe;
pub mod systemd;
mod task;
mod timers;
mod watchdog;

pub use children::ChildSupervisors;
pub(crate) use disk_space::DiskSpace;
pub use inbox::ReconcilerInbox;
pub use publish::ReconcilerOutputs;
pub use shutdown::{ReloadCheck, ShutdownRequests};
pub use task::Reconciler;
