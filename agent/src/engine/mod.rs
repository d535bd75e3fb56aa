//! The engine: the child with the NATS server in it, nats-server itself or NimsForest.
//!
//! What is here: how the child is started ([`nats_server`], [`nimsforest`]), where its executable comes
//! from ([`binary`], [`download`]), what its store is ([`store`]) and whether it may serve it ([`writer`]), by which
//! credentials it dials the others ([`routes`]), by which [`certificate`] they know it, how it answers ([`probe`]) and what its last words mean
//! ([`diagnose`], [`ports`]). Running it is the supervisor's work; when, is the driver's. Nothing here deletes
//! data, and nothing here touches the share.

pub mod behind;
pub mod binary;
pub mod certificate;
pub mod client_port;
pub mod diagnose;
pub mod download;
pub mod encrypted;
pub mod gifts;
pub mod lame_duck;
pub mod limits;
mod logged;
pub mod nats_config;
pub mod nats_server;
pub mod nimsforest;
pub mod plain;
pub mod planned;
pub mod ports;
pub mod probe;
pub mod program;
pub mod restart;
pub mod routes;
pub mod said;
pub mod started;
pub mod store;
pub mod writer;
pub mod written;
