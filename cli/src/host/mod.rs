//! The operator's machine: its environment variables and its files.

pub mod atomic_file;
pub mod environment;
