//! The pinned nats-server binaries that tests run against. They are in `.tools/` at the root of the workspace.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::executables;

/// The version of the newest nats-server in the tests, [`server`]. To try a later release, put it into `.tools/`, and
/// name it in `FOREST_TEST_NEWEST_NATS` while the tests are compiled.
pub const NEWEST_VERSION: &str = match option_env!("FOREST_TEST_NEWEST_NATS") {
    Some(version) => version,
    None => "2.15.1",
};
/// The version of the nats-server that can be upgraded directly to the newest, [`previous`].
pub const PREVIOUS_VERSION: &str = "2.14.6";
/// The version of the oldest supported nats-server in the tests, [`oldest_supported`].
pub const OLDEST_SUPPORTED_VERSION: &str = "2.12.8";
/// The version of the nats-server that the tested NimsForest embeds, [`nimsforest_embedded`].
pub const NIMSFOREST_EMBEDDED_VERSION: &str = "2.12.3";
/// The nats-server version that [`write_unsupported`] prints. It is the last release below the supported range.
pub const UNSUPPORTED_VERSION: &str = "2.11.11";

/// Returns the path of the newest nats-server. Tests use it unless they need a particular version.
///
/// # Panics
/// Panics if the binary is not installed.
#[must_use]
pub fn server() -> PathBuf {
    pinned_binary(NEWEST_VERSION, "make test")
}

/// Returns the path of a nats-server of the minor version between the oldest and the newest. No upgrade may skip it.
///
/// # Panics
/// Panics if the binary is not installed.
#[must_use]
pub fn previous() -> PathBuf {
    pinned_binary(PREVIOUS_VERSION, "make test")
}

/// Returns the path of a nats-server of the oldest supported minor version, which is also the one that NimsForest
/// embeds.
///
/// # Panics
/// Panics if the binary is not installed.
#[must_use]
pub fn oldest_supported() -> PathBuf {
    pinned_binary(OLDEST_SUPPORTED_VERSION, "make test")
}

/// Returns the path of the nats-server that the fake NimsForest runs. As in a real forest, its patch version differs
/// from that of the standby servers.
///
/// # Panics
/// Panics if the binary is not installed.
#[must_use]
pub fn nimsforest_embedded() -> PathBuf {
    pinned_binary(NIMSFOREST_EMBEDDED_VERSION, "make test")
}

/// Replaces `path` with a fake nats-server that prints [`UNSUPPORTED_VERSION`] and rejects every other argument.
///
/// # Panics
/// Panics if the file cannot be written.
pub fn write_unsupported(path: &Path) {
    let script = format!("#!/bin/sh\n[ \"$1\" = --version ] && echo 'nats-server: v{UNSUPPORTED_VERSION}'\n");
    executables::write_script(path, &script);
}

fn pinned_binary(version: &str, installed_by: &str) -> PathBuf {
    let workspace =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the test kit has no parent directory");
    let path = workspace.join(format!(".tools/nats-server-{version}"));
    assert!(path.is_file(), "{} is missing; `{installed_by}` installs it", path.display());
    path
}

/// Returns the `notes` of `doctor` without its advice to upgrade nats-server, which the tests' versions may get.
///
/// # Panics
/// Panics unless `notes` is a list.
#[must_use]
pub fn without_upgrade_advice(mut notes: Value) -> Value {
    notes.as_array_mut().unwrap().retain(|note| !note.to_string().contains("--engine-version"));
    notes
}
