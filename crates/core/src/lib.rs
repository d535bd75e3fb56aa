//! The formats and decisions that forest-agent and morpheus share: what a forest should be, what its nodes report, and
//! what is wrong with it.
//!
//! | Subject | Modules |
//! | --- | --- |
//! | What the operator wants | [`spec`], and the [`signed_document`] that carries it to the nodes |
//! | The other files on the share | [`registry`], [`cluster_record`], [`operation_lock`] |
//! | NimsForest's application | [`nimsforest`] |
//! | A forest's data | [`streams`], [`backup`], [`backup_location`] |
//! | The interfaces of a node | [`node_files`], [`health`], [`output`], [`rpc`], [`log_level`] |
//! | Problems and their remedies | [`diagnosis`], [`status_page`] |
//! | What all of these build on | [`keys`], [`nats`] |
//!
//! To get to know the crate, read [`spec::ForestSpec`], [`signed_document`], [`registry::register()`] and
//! [`diagnosis::diagnose`], in that order. `docs/ARCHITECTURE.md` lists which module may import which.
//!
//! # What the crate must not know
//!
//! It does not know which program calls it, how a machine is created or reached, or how the share is mounted. It starts
//! no process and has no NATS client. Callers pass in what they have observed, and act on the result. Only [`backup`] and
//! [`operation_lock`] access storage, at a place that the caller chooses.
//!
//! # Features
//!
//! `async` adds `streams::data_guard` and `backup::S3Storage`. Nothing else uses tokio or HTTP.

pub mod backup;
pub mod backup_location;
pub mod cluster_record;
pub mod diagnosis;
pub mod health;
pub mod keys;
pub mod log_level;
pub mod nats;
pub mod nimsforest;
pub mod node_files;
pub mod operation_lock;
pub mod output;
pub mod registry;
pub mod rpc;
#[cfg(feature = "async")]
pub mod server_trial;
pub mod signed_document;
pub mod spec;
pub mod status_page;
pub mod streams;
#[doc(hidden)]
pub mod testing;
