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

pub use gathering::Told;
pub use report::{Audience, passed_on, report};
pub use server::{Forest, Server};

#[cfg(test)]
pub(crate) use report::tests::snapshot as some_snapshot;
