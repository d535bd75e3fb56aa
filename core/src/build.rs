//! Build information. Release builds get their commit and its date from the compile-time variables `FOREST_COMMIT` and
//! `FOREST_DATE`. Other builds have neither.

use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

/// The version of all binaries in the workspace, such as `0.1.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated commit hash.
pub const COMMIT: Option<&str> = option_env!("FOREST_COMMIT");
/// The commit date, such as `2026-12-20`.
pub const DATE: Option<&str> = option_env!("FOREST_DATE");

/// Returns the target platform, such as `x86_64-linux`.
#[must_use]
pub fn target() -> String {
    format!("{ARCH}-{OS}")
}

/// The full version string, such as `0.1.0 (1f3c9ab, 2026-12-20, x86_64-linux)`.
pub static FULL_VERSION: LazyLock<String> = LazyLock::new(|| {
    let details = COMMIT.into_iter().chain(DATE).map(str::to_owned);
    format!("{VERSION} ({})", details.chain([target()]).collect::<Vec<_>>().join(", "))
});
