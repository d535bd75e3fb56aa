//! The update algorithm's view of a shared file: content that can be parsed and rendered, and the paths of its copies.

use serde_json::{Map, Value};

use crate::backend::MAX_SHARED_FILE_BYTES;

/// Maximum number of commas and opening brackets in a shared JSON file, enough for a few thousand nodes. Each may
/// represent a value whose two or three bytes take a hundred times as much memory once parsed.
const MAX_JSON_VALUES: usize = 50_000;

/// A human-readable description of why a file's content is invalid. It names only keys and positions, because values
/// may be secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CorruptFileError(pub String);

impl CorruptFileError {
    /// Returns the error for a shared file that is empty.
    pub(super) fn empty() -> Self {
        Self("the file is empty".to_owned())
    }
}

/// Checks that a shared file's content is small enough to parse in little memory. Writers check it too, so that
/// they never write a file that readers reject.
///
/// # Errors
/// Fails if the content has too many bytes or values.
pub fn check_size(bytes: &[u8]) -> Result<(), CorruptFileError> {
    check_size_within(bytes, 100)
}

/// Like [`check_size`], with only `percent` of each limit.
///
/// # Errors
/// Fails like [`check_size`].
pub fn check_size_within(bytes: &[u8], percent: u8) -> Result<(), CorruptFileError> {
    let max_bytes = MAX_SHARED_FILE_BYTES * u64::from(percent) / 100;
    let max_values = MAX_JSON_VALUES * usize::from(percent) / 100;
    if bytes.len() as u64 > max_bytes {
        return Err(CorruptFileError(format!(
            "too large: {} bytes exceed the limit of {max_bytes}",
            bytes.len()
        )));
    }

    let mut value_count = 0;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in bytes {
        if is_escaped {
            is_escaped = false;
            continue;
        }
        match byte {
            b'\\' => is_escaped = in_string,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => value_count += 1,
            _ => {}
        }
    }

    if value_count > max_values {
        return Err(CorruptFileError(format!(
            "too large: {value_count} values exceed the limit of {max_values}"
        )));
    }
    Ok(())
}

/// Parses a JSON object that contains secrets.
///
/// # Errors
/// Fails if the content is too large, is not JSON, or is not an object.
pub fn parse_object(bytes: &[u8]) -> Result<Map<String, Value>, CorruptFileError> {
    check_size(bytes)?;
    // Report only the position, so that the error never contains a value from the file.
    let value = serde_json::from_slice(bytes).map_err(|err| {
        CorruptFileError(format!("invalid JSON at line {} column {}", err.line(), err.column()))
    })?;
    let Value::Object(json) = value else {
        return Err(CorruptFileError(format!("expected a JSON object, found {}", json_type_name(&value))));
    };
    Ok(json)
}

/// Returns the type of a JSON value, for use in error messages.
#[must_use]
pub fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// The content of one file on the share, such as the registry.
pub trait SharedFile: Clone {
    /// Whether a waiting updater tries its change before it queues an intent. Otherwise its caller must have seen that the
    /// file lacks the change.
    const TRIES_CHANGE_BEFORE_INTENT: bool = true;
    /// The newest [format version](forest_basics::format_version) that [`Self::parse`] reads.
    const NEWEST_FORMAT: u64 = forest_basics::format_version::SUPPORTED_VERSION;

    /// Parses the file's content.
    ///
    /// # Errors
    /// Returns [`CorruptFileError`] if the content is invalid.
    fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError>;

    /// Returns the complete text to write to the file.
    fn render(&self) -> String;

    /// Returns the empty value that stands for a missing file.
    fn empty() -> Self;

    /// Returns the shared file with its revision advanced past that of `previous`, which it replaces. Revisions
    /// identify the newer of two copies.
    #[must_use]
    fn with_next_revision(self, previous: &Self) -> Self;

    /// Returns the shared file with lost data repaired from `copy`, or `None` if nothing was lost.
    fn repaired_from(&self, copy: &Self) -> Option<Self>;

    /// Applies the change that a waiting updater has queued, its intent
    /// ([`FileUpdateOptions::intent`](crate::FileUpdateOptions)). Returns `None` if nothing changes, or if only that updater
    /// can apply it.
    ///
    /// # Errors
    /// Returns [`CorruptFileError`] if the intent is invalid or not completely written yet.
    fn with_intent(&self, _intent: &[u8]) -> Result<Option<Self>, CorruptFileError> {
        Err(CorruptFileError("this kind of shared file does not support queued changes".to_owned()))
    }

    /// Returns whether the shared file's content suggests that another program has dropped keys that it does not
    /// know.
    fn may_have_lost_keys(&self) -> bool {
        false
    }
}

/// The paths of a shared file and its copy, relative to the backend's directory and separated by `/`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedFilePaths {
    /// The path of the shared file itself, such as `registry.json`.
    pub file: String,
    /// The path of the backup copy written before each commit, such as `.registry.last-good.json`.
    pub last_good: String,
}

impl SharedFilePaths {
    /// Returns the paths for the file at `file`, such as `registry.json` or `secrets/grove.json`.
    #[must_use]
    pub fn new(file: &str) -> Self {
        let (dir, name) = file.rsplit_once('/').unwrap_or(("", file));
        let stem = name.strip_suffix(".json").unwrap_or(name);
        Self { file: file.to_owned(), last_good: join(dir, &format!(".{stem}.last-good.json")) }
    }

    /// Returns the path prefix of quarantined copies of a corrupt file. A timestamp follows it.
    pub(super) fn corrupt_prefix(&self) -> String {
        format!("{}.corrupt-", self.file)
    }

    /// Returns the file's directory, or an empty string for the backend's own directory.
    pub(super) fn dir(&self) -> &str {
        self.file.rsplit_once('/').map_or("", |(dir, _)| dir)
    }
}

impl Default for SharedFilePaths {
    fn default() -> Self {
        Self::new("registry.json")
    }
}

/// Joins `dir` and `name`. An empty `dir` is the backend's own directory.
pub(super) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_size_check_limits_bytes_and_value_count_and_ignores_commas_inside_strings() {
        let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
        assert_eq!(check_size(list("1", MAX_JSON_VALUES).as_bytes()), Ok(()));
        assert!(check_size(list("1", MAX_JSON_VALUES + 1).as_bytes()).is_err());
        assert_eq!(check_size(list(r#""\\\",[{,,,""#, MAX_JSON_VALUES).as_bytes()), Ok(()));
        assert!(
            check_size(&vec![b' '; 3 << 20]).unwrap_err().to_string().starts_with("too large: 3145728 bytes")
        );
    }

    #[test]
    fn last_good_backup_of_a_shared_json_file_is_in_the_same_directory_as_the_file() {
        let files = SharedFilePaths::default();
        assert_eq!(files.last_good, ".registry.last-good.json");
        assert_eq!(files.corrupt_prefix(), "registry.json.corrupt-");
        let files = SharedFilePaths::new("secrets/grove.json");
        assert_eq!(files.last_good, "secrets/.grove.last-good.json");
        assert_eq!(files.dir(), "secrets");
    }
}
