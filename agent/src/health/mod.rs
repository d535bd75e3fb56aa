//! The agent's HTTP endpoints, such as `/health`. Reports are built from the snapshot that the reconciler publishes, so
//! the server responds from memory.

mod accept;
mod answers;
pub mod client;
mod gathering;
mod guests;
pub mod metrics;
mod page;
mod patience;
mod report;
mod server;
mod tls;

pub use gathering::NodeHealth;
pub use report::{CallerTrust, redact_peer_report, build_report};
pub use server::{ForestHealthSource, HealthServer};

#[cfg(test)]
pub(crate) use report::tests::healthy_snapshot as test_snapshot;
