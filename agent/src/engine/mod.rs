//! The engine: the child process that contains the NATS server, either nats-server itself or NimsForest.
//!
//! This module covers:
//!
//! - the command line ([`nats_server`], [`nimsforest`]) and the binary ([`binary`], [`download`])
//! - the kind of store on disk ([`store`]) and the downgrade guard ([`writer`])
//! - route credentials ([`routes`]) and the node's [`certificate`]
//! - health probes ([`probe`]) and the diagnosis of exits ([`diagnose`], [`ports`])
//!
//! The supervisor runs the process, and the reconciler decides when. Nothing here deletes data or accesses the share.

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
