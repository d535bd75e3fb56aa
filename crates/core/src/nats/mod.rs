//! The names, responses, settings and voting rules of nats-server. The module is pure, and has no client.

pub mod account;
pub mod jetstream_config;
pub mod meta_voters;
pub mod monitor;
pub mod names;
pub mod quirks;
pub mod subjects;
