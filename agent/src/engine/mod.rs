//! The engine: the child process that contains the NATS server, either nats-server itself or NimsForest.
//!
//! This module covers:
//!
//! - the command line ([`nats_server`], [`nimsforest`]) and the binary ([`binary`], [`download`])
//! - the kind of store on disk ([`store`]) and the downgrade guard ([`store::downgrade_guard`])
//! - route credentials ([`routes`]) and the node's [`certificate`]
//! - health probes ([`probe`]) and the diagnosis of exits ([`diagnose`], [`ports`])
//!
//! The supervisor runs the process, and the reconciler decides when. Nothing here deletes data or accesses the share.

pub mod binary;
pub mod certificate;
pub mod diagnose;
pub mod download;
pub mod lame_duck;
pub mod launch_digest;
pub mod launch_options;
pub mod launch_spec;
pub mod log_cursor;
pub mod nats_config;
pub mod nats_server;
pub mod nimsforest;
pub mod ports;
pub mod probe;
pub mod restart_request;
pub mod routes;
pub mod store;
pub mod version;
