//! Requests to NATS servers: through the monitoring port ([`monitor`]), the system account ([`sys`]) and the JetStream
//! API ([`api`], [`client`]). Callers choose which servers to contact.

pub mod api;
pub mod client;
mod hedge;
pub mod holdings;
pub mod monitor;
pub mod removal;
pub mod signs;
pub mod strays;
pub mod streams;
pub mod sys;
pub mod untagged;
pub mod version;
