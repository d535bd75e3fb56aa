//! Locates built binaries and writes executables for tests.

use std::path::PathBuf;

pub use forest_basics::testing::{copy_executable, write_script};

/// Returns the path of a binary from the same build as the caller. If `FOREST_TEST_PROGRAMS` is set, forest-agent and
/// morpheus come from that directory instead.
///
/// # Panics
/// Panics if the binary has not been built.
#[must_use]
pub fn built_binary(name: &str) -> PathBuf {
    if let Some(dir) = std::env::var_os("FOREST_TEST_PROGRAMS")
        && ["forest-agent", "morpheus"].contains(&name)
    {
        return PathBuf::from(dir).join(name);
    }
    development_binary(name)
}

/// Returns the path of a binary from the same build as the caller, even if `FOREST_TEST_PROGRAMS` is set.
///
/// # Panics
/// Panics if the binary has not been built.
#[must_use]
pub fn development_binary(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("failed to get the test binary's path");
    let dir = test.ancestors().find(|dir| dir.join(name).is_file());
    dir.unwrap_or_else(|| {
        panic!(
            "binary {name} not found in any directory above {}; run `cargo build --workspace`",
            test.display()
        )
    })
    .join(name)
}
