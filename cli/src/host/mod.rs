//! The operator's machine: its environment variables, its files and the certificate authorities that it trusts.

pub mod atomic_file;
pub mod environment;
pub mod request_failure;
pub mod system_roots;
