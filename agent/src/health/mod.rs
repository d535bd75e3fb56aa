//! The agent's HTTP endpoints, such as `/health`. Reports are built from the snapshot that the reconciler publishes, so
//! the server responds from memory. Only the NATS metrics and the views of the whole forest query servers or other nodes.

mod accept;
mod caller;
pub mod client;
mod conn_limit;
mod forest_cache;
pub mod member_tls;
pub mod metrics;
mod nats_metrics;
mod report;
mod report_cache;
mod server;
mod timeout;
mod tls;

pub use accept::{listen, serve_plain_http};
pub use forest_cache::NodeHealth;
pub use report::{HttpCallerTrustLevel, build_report, redact_peer_report};
pub use server::{ForestHealthSource, HealthServer};
pub use tls::TlsAcceptorCache;

#[cfg(test)]
pub(crate) use report::tests::healthy_snapshot as test_snapshot;
