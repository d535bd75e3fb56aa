//! Test helpers for all crates: executable files, the samples of formats and the sampling of exhaustive tests.

pub mod sampling;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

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

/// Writes the executable from a separate process. A file that this process has open for writing is also open in every
/// child that another thread is just spawning, and the kernel refuses to execute such a file ("text file busy").
fn replace_via_shell(path: &Path, commands: &str, argument: &std::ffi::OsStr) {
    let temp = path.with_added_extension("new");
    let mut shell = Command::new("/bin/sh");
    let status = shell.args(["-c", commands, "sh"]).args([&temp, path]).arg(argument).status();
    assert!(status.expect("failed to run /bin/sh").success(), "failed to write {}", path.display());
}

/// Returns the path of a frozen sample of a format, such as `0.1/share/registry.json`.
#[must_use]
pub fn sample_path(name: &str) -> PathBuf {
    // Cargo runs a crate's tests in its directory. An absolute path would be compiled into this library.
    let root = if Path::new("../Cargo.lock").exists() { ".." } else { "../.." };
    Path::new(root).join("tests/formats").join(name)
}

/// Returns the text of a frozen sample.
///
/// # Panics
/// Panics if the file cannot be read.
#[must_use]
pub fn read_sample(name: &str) -> String {
    std::fs::read_to_string(sample_path(name)).unwrap_or_else(|err| panic!("failed to read {name}: {err}"))
}

/// Parses `json`, and asserts that the result is written with all of its values. Parsing alone would not notice that an
/// optional key was renamed.
///
/// # Panics
/// Panics if the text is not a `T`, or if a value is lost or changed.
#[track_caller]
pub fn parse_losslessly<T: Serialize + DeserializeOwned>(json: &str) -> T {
    let parsed = serde_json::from_str(json).unwrap_or_else(|err| panic!("failed to parse {json}: {err}"));
    assert_json_includes(&serde_json::json!(parsed), &json.parse().expect("the sample should be JSON"));
    parsed
}

/// Asserts that `actual` equals `sample`, except that its objects may have further keys.
///
/// # Panics
/// Panics at the first difference.
#[track_caller]
pub fn assert_json_includes(actual: &Value, sample: &Value) {
    match (actual, sample) {
        (Value::Object(actual), Value::Object(sample)) => {
            for (key, value) in sample {
                assert!(actual.contains_key(key), "the key `{key}` of the sample is no longer written");
                assert_json_includes(&actual[key], value);
            }
        }
        (Value::Array(actual), Value::Array(sample)) if actual.len() == sample.len() => {
            for (actual, sample) in actual.iter().zip(sample) {
                assert_json_includes(actual, sample);
            }
        }
        _ => assert_eq!(actual, sample),
    }
}
