//! Requests to NATS servers: through the monitoring port ([`monitor`]), the system account ([`system`]) and the
//! JetStream API ([`jetstream`], [`client`]). Callers choose which servers to contact.

pub mod client;
pub mod error;
pub mod evacuation;
pub(crate) mod hedge;
pub mod jetstream;
pub mod liveness;
pub mod monitor;
pub mod mqtt;
pub mod peer_remove;
pub mod quirks;
mod scale_down;
mod scale_up;
pub mod source_position;
pub mod system;
pub mod witness_replicas;
