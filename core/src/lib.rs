//! Types and algorithms shared by all of a forest's programs: ids, addresses, the shared registry, node-info.json, the
//! health report and configuration parsing.
//!
//! This crate uses neither tokio nor HTTP. The registry algorithm accesses files only through the storage backend
//! ([`registry::Backend`]) that it is given.

pub mod address;
pub mod agent_yaml;
pub mod authority;
pub mod build;
pub mod error;
pub mod health;
pub mod id;
pub mod masks;
pub mod node_info;
pub mod proc;
pub mod program;
pub mod reason;
pub mod registry;
pub mod secret;
pub mod secrets;
pub mod size;
pub mod suggest;
#[doc(hidden)]
pub mod testing;
pub mod time;
pub mod umask;
pub mod variable;
pub mod version;
pub mod yaml;
