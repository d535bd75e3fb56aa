//! Operations on JetStream that keep messages and consumer positions, on every supported nats-server version.
//!
//! The crate knows nothing about the registry, providers or the daemon. Every operation takes a [`client::NatsClient`]
//! that [reaches the accounts](accounts) of its streams, and one that checks replicas also takes an
//! [`observer::ClusterObserver`]. Only the [`mover`] changes a replica count or a placement.

pub mod accounts;
pub mod api;
pub mod client;
pub mod declared;
pub mod error;
pub mod hedge;
pub mod leadership;
pub mod liveness;
pub mod messages;
pub mod meta_leader;
pub mod monitor;
pub mod mover;
pub mod mqtt;
pub mod observer;
mod oldest_server;
pub mod peer_remove;
pub mod sequence_gap;
pub mod snapshot;
pub mod source_position;
mod stream_fields;
pub mod system;
mod time_search;
pub mod verify;
