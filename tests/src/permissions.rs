//! Checks the owner and permissions of files that the binaries under test have written.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

use crate::command;

/// Runs the body of a test that needs umask 0, so that only the binaries under test restrict the modes of their files.
/// The body receives the function that clears the umask, and calls it after it has written its own fixtures.
///
/// The umask belongs to the whole process, so the test binary is started again for this test alone.
///
/// # Panics
/// Panics if the test fails in that process.
pub fn with_own_umask(test: impl FnOnce(fn())) {
    const IS_CHILD: &str = "FOREST_TEST_OPEN_UMASK";
    if std::env::var_os(IS_CHILD).is_some() {
        return test(|| _ = umask(Mode::empty()));
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the test thread has no name");
    let mut command = Command::new(std::env::current_exe().expect("failed to get the test binary's path"));
    let output =
        command::run_with_timeout(command.args([name, "--exact", "--include-ignored"]).env(IS_CHILD, "1"));
    let stdout = String::from_utf8_lossy(&output.stdout);
    // The prefix keeps this output apart from the results of the enclosing run.
    assert!(output.status.success() && stdout.contains(" 1 passed"), "{}", stdout.replace('\n', "\n| "));
}

/// Checks `path` and everything below it, and returns the number of files and directories.
///
/// Each must be owned by the current user and not be writable by others. A file that contains one of `secrets` must not
/// be readable by others.
///
/// # Panics
/// Panics with a list of the entries that violate these rules.
#[track_caller]
pub fn assert_safe_permissions(path: &Path, secrets: &[String]) -> usize {
    let mut violations = Vec::new();
    let count = walk(path, secrets, &mut violations);
    assert_eq!(violations, [""; 0], "these files have an unsafe owner or mode");
    count
}

fn walk(path: &Path, secrets: &[String], violations: &mut Vec<String>) -> usize {
    // Skip symlinks, and files that were deleted during the walk.
    let Some(meta) = path.symlink_metadata().ok().filter(|meta| !meta.is_symlink()) else { return 0 };
    let mode = meta.mode() & 0o7777;
    let contains_secret = |secret: &String| {
        let bytes = fs::read(path).unwrap_or_default();
        memchr::memmem::find(&bytes, secret.as_bytes()).is_some()
    };
    let exposes_secret = mode & 0o077 != 0 && meta.is_file() && secrets.iter().any(contains_secret);
    if meta.uid() != geteuid().as_raw() || mode & 0o022 != 0 || exposes_secret {
        violations.push(format!("{mode:04o} {} {}", meta.uid(), path.display()));
    }
    let children = fs::read_dir(path).into_iter().flatten().flatten();
    1 + children.map(|entry| walk(&entry.path(), secrets, violations)).sum::<usize>()
}
