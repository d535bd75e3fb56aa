//! Accompanies the NimsForest process on this node, in a forest of any size.
//!
//! [`probe`] and [`run_tracking`] observe it, and `watchdog` runs the tasks that a released process needs. A
//! [`planned_stop`] waits until it has finished its events.

pub(crate) mod client_port;
pub(super) mod forest_yaml;
pub(super) mod installed_config;
pub(crate) mod planned_stop;
pub(super) mod port_discovery;
pub(crate) mod probe;
pub(crate) mod run_tracking;
pub(crate) mod store_sync;
pub(super) mod watchdog;
