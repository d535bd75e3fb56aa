//! Helpers that several test targets share. Each target compiles this module and uses a part of it.

pub(crate) mod backup;
pub(crate) mod built_in_share;
pub(crate) mod cli_host;
pub(crate) mod cloud;
pub(crate) mod cluster;
pub(crate) mod consumer_positions;
pub(crate) mod debian_package;
pub(crate) mod faulty_engine;
pub(crate) mod incompatible;
pub(crate) mod quiet;
pub(crate) mod registrars;
pub(crate) mod s3;
pub(crate) mod schema;
pub(crate) mod server_options;
pub(crate) mod spec_pairs;
pub(crate) mod ssh;
pub(crate) mod standalone_server;
pub(crate) mod status_page;
pub(crate) mod streams;
pub(crate) mod ufw;
