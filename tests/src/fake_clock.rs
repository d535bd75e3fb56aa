//! Shifts the wall clock of a program with libfaketime. It has no effect on nats-server, which does not use libc for it.

use std::fs;
use std::path::Path;

/// Returns the environment variables with which a program reads its clock offset, such as `+3d`, from `offset_file`.
/// The file may change while the program runs.
///
/// # Panics
/// Panics if libfaketime is not installed.
#[must_use]
pub fn environment(offset_file: &Path) -> [(&'static str, String); 5] {
    let dirs = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let library = dirs.map(|dir| dir.path().join("faketime/libfaketime.so.1")).find(|file| file.exists());
    let library = library.expect("libfaketime should be installed; run make test-system");
    [
        ("LD_PRELOAD", library.display().to_string()),
        ("FAKETIME_TIMESTAMP_FILE", offset_file.display().to_string()),
        ("FAKETIME_NO_CACHE", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ]
}
