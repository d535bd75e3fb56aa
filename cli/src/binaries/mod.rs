//! Finds, downloads and checks the binaries and files that nodes run.

pub(crate) mod binary_search;
pub(crate) mod cache;
pub(crate) mod engine_binary;
pub(crate) mod fetch;
pub(crate) mod server_download;
pub(crate) mod set;
pub mod upgrade_check;
