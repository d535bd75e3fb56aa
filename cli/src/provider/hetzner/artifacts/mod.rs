//! The binaries and engine files that cloud nodes fetch from the share.

mod upload;

/// Directory of binaries on the share.
pub const SHARE_BIN_DIR: &str = "bin";
