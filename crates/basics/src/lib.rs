//! The small types and helpers that every other crate uses.
//!
//! - Values that are valid by construction: [`id`], [`address`], [`version`], [`binary`] and [`secret`].
//! - Errors: the table of [`reason`] codes, and [`fault`] and [`error`], which carry them.
//! - Text for people: [`size`], [`time`], [`suggest`], [`sanitize`] and [`redact`].
//! - Configuration files whose errors have a line and a column: [`yaml`].
//! - The differences between Linux, macOS and Android: [`platform`].
//!
//! This crate must not know the registry, the spec, the signed document or streams, and depends on no other crate of the
//! workspace. Only the modules `http` and `wait`, which the feature `async` enables, use tokio or the network.

pub mod address;
pub mod binary;
pub mod binary_location;
pub mod build;
pub mod clock_skew;
pub mod engine_exit;
pub mod env_var;
pub mod error;
pub mod fault;
pub mod format_version;
#[cfg(feature = "async")]
pub mod http;
pub mod id;
pub mod platform;
pub mod reason;
pub mod redact;
pub mod sanitize;
pub mod secret;
mod serde_text;
pub mod size;
pub mod storage_box;
pub mod suggest;
#[doc(hidden)]
pub mod testing;
pub mod time;
pub mod umask;
pub mod version;
pub mod version_command;
#[cfg(feature = "async")]
pub mod wait;
pub mod yaml;
