//! Types and algorithms shared by all of a forest's programs: ids, addresses, the shared registry, node-info.json, the
//! health report and configuration parsing.
//!
//! Only the modules `data_guard`, `http` and `wait`, which the feature `async` enables, use tokio or HTTP. The registry
//! algorithm accesses files only through the storage backend ([`registry::RegistryBackend`]) that it is given.

// Lets the `config_sections!` macro name this crate in a serde attribute, where `$crate` is not expanded.
extern crate self as forest_core;

pub mod account;
pub mod address;
pub mod agent_yaml;
pub mod backup;
pub mod binary;
pub mod binary_location;
pub mod build;
pub mod ca;
pub mod clock_skew;
pub mod cluster_record;
#[cfg(feature = "async")]
pub mod data_guard;
pub mod diagnosis;
pub mod engine_files;
pub mod env_var;
pub mod error;
pub mod fault;
pub mod format_version;
pub mod health;
#[cfg(feature = "async")]
pub mod http;
pub mod id;
pub mod jetstream_config;
pub mod meta_voters;
pub mod nats_monitor;
pub mod nats_names;
pub mod node_hosts;
pub mod node_info;
pub mod node_key;
pub mod operation_lock;
pub mod output;
pub mod platform;
pub mod reason;
pub mod redact;
pub mod registry;
pub mod rpc;
pub mod sanitize;
pub mod seal;
pub mod secret;
mod serde_text;
pub mod server_config;
pub mod signed_document;
pub mod size;
pub mod spec;
pub mod status_page;
pub mod storage_box;
pub mod streams;
pub mod subjects;
pub mod suggest;
pub mod suggested_command;
#[doc(hidden)]
pub mod testing;
pub mod time;
pub mod umask;
pub mod version;
pub mod version_command;
#[cfg(feature = "async")]
pub mod wait;
pub mod yaml;
