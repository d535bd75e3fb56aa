//! Finds, downloads and checks the binaries and files that nodes run.

pub(crate) mod binary_search;
pub(crate) mod cache;
pub mod download;
pub mod elf;
pub(crate) mod engine_binary;
pub(crate) mod file;
pub mod nats_release;
mod nimsforest_download;
pub(crate) mod server_download;
pub mod server_version;
pub(crate) mod set;
pub mod upgrade_check;
