//! The agent's HTTP endpoints, such as `/health`. Reports are built from the status that the reconciler publishes, so
//! the server responds from memory. Only the metrics and the views of the whole forest query servers or other nodes.
//!
//! The checks themselves are evaluated in `reconciler::checks`. [`fanout`] collects the reports of all agents, and
//! [`notifier`] sends notifications and heartbeats without using the share or NATS.

mod caller;
mod client_certificate;
pub mod fanout;
mod forest_cache;
mod forest_state;
mod metrics;
mod nats_metrics;
pub mod notifier;
mod prometheus;
mod report;
mod report_cache;
mod server;

pub use report::{HttpCallerTrustLevel, build_report, full_report, redact_peer_report};
pub use server::{router, serve};

#[cfg(test)]
pub(crate) use report::tests::{healthy_node_status as test_node_status, status_with_spec};
