//! Locates built binaries and writes executables for tests.
//!
//! Executables are written by a separate process. A file that this process has open for writing is also open in every
//! child that another thread is just spawning, and the kernel refuses to execute such a file ("text file busy").

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of a binary from the same build as the caller.
///
/// # Panics
/// Panics if the binary has not been built.
#[must_use]
pub fn built_binary(name: &str) -> PathBuf {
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

/// Atomically replaces `path` with an executable script.
///
/// # Panics
/// Panics if the script cannot be written.
pub fn write_script(path: &Path, text: &str) {
    replace_via_shell(
        path,
        "printf %s \"$3\" >\"$1\" && chmod 755 \"$1\" && mv \"$1\" \"$2\"",
        text.as_ref(),
    );
}

/// Atomically replaces `path` with a copy of the executable `from`.
///
/// # Panics
/// Panics if the file cannot be copied.
pub fn copy_executable(from: &Path, path: &Path) {
    replace_via_shell(path, "cp \"$3\" \"$1\" && chmod 755 \"$1\" && mv \"$1\" \"$2\"", from.as_ref());
}

fn replace_via_shell(path: &Path, commands: &str, argument: &std::ffi::OsStr) {
    let temp = path.with_added_extension("new");
    let mut shell = Command::new("/bin/sh");
    let status = shell.args(["-c", commands, "sh"]).args([&temp, path]).arg(argument).status();
    assert!(status.expect("failed to run /bin/sh").success(), "failed to write {}", path.display());
}
