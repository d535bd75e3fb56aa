//! Reads YAML configuration files. Every error names the key, line and column, and never shows another line.
//!
//! ```text
//!   text ──raw::parse──► tree ──ConfigKeySchema::check──► ConfigField ──decode──► typed structs
//! ```
//!
//! The structs define the file ([`ConfigFile`]). The tree keeps the positions for rules that are checked after decoding,
//! and for the commands that edit a file. Invalid input yields a [`ConfigProblem`], which becomes a [`ConfigError`] once
//! the file's path is added.

mod decode;
pub mod edit;
mod error;
mod field;
mod plain_numbers;
pub mod raw;
mod schema;

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::path::Path;

use serde::Serialize;

pub use error::{ConfigError, ConfigProblem, YamlLineAndColumn};
pub use field::ConfigField;
pub use plain_numbers::serialize_with_plain_numbers;
pub use schema::{ConfigFile, ConfigKey, ConfigKeySchema, is_unset};
pub use serde_saphyr::SerializeError as YamlWriteError;

/// Maximum size of a configuration file, in bytes. A larger file is assumed to be the wrong file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads the configuration file at `path`.
///
/// # Errors
/// Returns [`ConfigError`] if the file cannot be read, is larger than 1 MiB, or is not UTF-8.
pub fn load(path: &Path) -> Result<String, ConfigError> {
    load_checked(path, |_| Ok(()))
}

/// Reads the configuration file at `path` if `check` accepts its metadata. `check` rejects the file by returning a
/// problem and a remedy. The metadata comes from the open file, so replacing the path cannot bypass the check.
///
/// # Errors
/// Fails like [`load`], and if `check` rejects the file.
pub fn load_checked(
    path: &Path,
    check: impl FnOnce(&Metadata) -> Result<(), (String, &'static str)>,
) -> Result<String, ConfigError> {
    let file = File::open(path).map_err(|err| read_error(path, &err))?;
    let meta = file.metadata().map_err(|err| read_error(path, &err))?;
    check(&meta).map_err(|(message, remedy)| ConfigError::unreadable(path, message, remedy))?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(|err| read_error(path, &err))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(ConfigError::unreadable(
            path,
            "is larger than 1 MiB",
            "check that this is the right configuration file",
        ));
    }
    String::from_utf8(bytes).map_err(|err| {
        let valid = err.utf8_error().valid_up_to();
        ConfigError::invalid(path, &invalid_utf8_problem(&err.as_bytes()[..valid]))
    })
}

/// Serializes `value` as YAML. Strings use the plainest style that preserves them and are never folded, so that every
/// setting stays on one line.
///
/// # Errors
/// Returns [`YamlWriteError`] if a value cannot be represented in YAML.
pub fn to_yaml(value: &impl Serialize) -> Result<String, YamlWriteError> {
    let options = serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX, min_fold_chars: usize::MAX };
    serde_saphyr::to_string_with_options(value, options)
}

fn read_error(path: &Path, err: &io::Error) -> ConfigError {
    let remedy = match err.kind() {
        io::ErrorKind::PermissionDenied => "run with sudo",
        io::ErrorKind::NotFound => "create it, or pass another file with --config",
        io::ErrorKind::IsADirectory => "pass a file, not a directory, to --config",
        _ => "check the file and its disk",
    };
    ConfigError::unreadable(path, format!("cannot be read: {err}"), remedy)
}

/// Returns the problem at the position just after `valid`, the prefix of the file that is valid UTF-8.
fn invalid_utf8_problem(valid: &[u8]) -> ConfigProblem {
    let text = String::from_utf8_lossy(valid);
    let line = text.rsplit('\n').next().unwrap_or_default();
    let position = YamlLineAndColumn {
        line: text.matches('\n').count() as u64 + 1,
        column: line.chars().count() as u64 + 1,
    };
    ConfigProblem::without_key(position, "invalid UTF-8", "save the file as UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error is constructed directly, because the tests may run as root, which can read every file.
    #[test]
    fn permission_error_reading_a_yaml_config_file_suggests_sudo() {
        let err = read_error(Path::new("/etc/morpheus/agent.yaml"), &io::ErrorKind::PermissionDenied.into());
        let text = "/etc/morpheus/agent.yaml: cannot be read: permission denied; run with sudo";
        assert_eq!(err.to_string(), text);
    }
}
