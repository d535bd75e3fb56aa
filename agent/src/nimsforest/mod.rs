//! Support for NimsForest as the engine. [`probe`] and [`run_tracking`] observe it, and [`proxy`] and [`webhooks`] carry its
//! traffic. Only the parts that lower layers need are elsewhere: its command line, ports and log in
//! [`crate::servers::engine::nimsforest`], and its observed state in [`crate::node::nimsforest`].
//!
//! The rest is failover. The [`controller`] chooses the node that runs NimsForest and prepares its start.
//!
//! ```text
//!   leader lease ──┐
//!   stream state ──┼──► plan: pure decisions ──► one action at a time, until NimsForest can start
//!   meta group ────┘
//! ```
//!
//! Every node runs NimsForest, held: its server is a member of the cluster, and its application waits. On the node that
//! holds the leader lease ([`lease`]), it is released once [`plan`] allows it. By then the consumers of previous runs are
//! deleted, and nothing is bound to `decomposer` ([`streams`]). Whenever NimsForest exits, a held one follows and the
//! cycle repeats. Once it runs, the leaders of the streams that it writes to move to its node (`output_leaders`).
//!
//! Its events stay in a [`queue`] until it has finished them, which only its `internals` show. The [`operator`] can list and
//! replay them. A [`planned_stop`] waits for
//! that. `findings/nimsforest-changes.md` lists the changes to NimsForest that would make much of this unnecessary.

pub mod client_port;
pub mod controller;
mod down_nodes;
pub(crate) mod fence;
pub mod forest_yaml;
mod installed_config;
mod internals;
mod leader_evacuation;
pub mod lease;
pub(crate) mod operator;
pub(crate) mod output_leaders;
mod pending_leaders;
pub mod plan;
pub(crate) mod planned_stop;
mod port_discovery;
pub mod probe;
pub(crate) mod proxy;
pub(crate) mod queue;
pub mod run_tracking;
pub(crate) mod shutdown;
pub mod stale_routes;
mod stop_preparation;
pub(crate) mod store_sync;
pub mod stream_status;
pub mod streams;
mod watchdog;
pub(crate) mod webhooks;
