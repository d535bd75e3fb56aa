//! Types and algorithms shared by all of a forest's programs: ids, addresses, the shared registry, node-info.json, the
//! health report and configuration parsing.
//!
//! Only the modules `data_guard`, `http` and `wait`, which the feature `async` enables, use tokio or HTTP. The registry
//! algorithm accesses files only through the storage backend ([`registry::RegistryBackend`]) that it is given.

pub mod account;
pub mod agent_yaml;
pub mod backup;
pub mod backup_location;
pub mod ca;
pub mod cluster_record;
#[cfg(feature = "async")]
pub mod data_guard;
pub mod diagnosis;
pub mod engine_files;
pub mod health;
pub mod jetstream_config;
pub mod keys;
pub mod meta_voters;
pub mod nats_monitor;
pub mod nats_names;
pub mod node_hosts;
pub mod node_info;
pub mod node_key;
pub mod operation_lock;
pub mod output;
pub mod registry;
pub mod rpc;
pub mod seal;
pub mod server_config;
pub mod signed_document;
pub mod spec;
pub mod status_page;
pub mod streams;
pub mod subjects;
pub mod suggested_command;
#[doc(hidden)]
pub mod testing;
