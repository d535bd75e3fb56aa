//! The error type of steps and health checks: a stable reason code and a message.

pub use forest_core::error::format_chain;
pub use forest_core::fault::Fault;

/// Remedy for errors caused by missing privileges.
pub const SUDO_REMEDY: &str = "run with sudo";
